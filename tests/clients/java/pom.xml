<?xml version="1.0" encoding="UTF-8"?>
<!--
  Fetches Jakarta Mail through its Spring Boot starter. It is declared as an extension of an empty
  build because Maven fetches extensions itself, while the dependency plugin would first download 20
  MB of its own.
-->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>postroad</groupId>
  <artifactId>clients</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <build>
    <extensions>
      <extension>
        <groupId>org.springframework.boot</groupId>
        <artifactId>spring-boot-starter-mail</artifactId>
        <version>4.2.0</version>
      </extension>
    </extensions>
  </build>
</project>
