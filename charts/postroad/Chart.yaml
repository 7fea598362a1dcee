apiVersion: v2
name: postroad
description: The operator of Postroad, a distributed SMTP relay, and its custom resource definitions
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.33.0-0"
home: https://postroad.dev
keywords: [smtp, mail, relay, operator]
maintainers:
- name: Postroad
