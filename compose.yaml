# A relay to try: `docker compose up`, send mail for example.com to 127.0.0.1:2525, and read it at http://127.0.0.1:8025.
# Mailpit stands for your mail server. Needs Docker Compose 2.23.1 or later.
services:
  postroad:
    build: .
    command: [up, -f, /etc/postroad, --listen, "0.0.0.0:2525", --hostname, relay.example.com]
    # Behind a published port all clients may have the engine's address. Never allow that address to relay.
    ports: ["127.0.0.1:2525:2525"]
    configs:
      - {source: domain, target: /etc/postroad/domain.yaml}
    # Without this volume, accepted mail is lost with the container.
    volumes: ["queue:/postroad-data"]
    # SMTP sessions may take 60 s to end, deliveries 120 s.
    stop_grace_period: 200s
    restart: unless-stopped
  mailpit:
    image: docker.io/axllent/mailpit
    ports: ["127.0.0.1:8025:8025"]

configs:
  domain:
    content: |
      apiVersion: postroad.dev/v1alpha1
      kind: RelayDomain
      metadata: {name: example-com}
      spec:
        domain: example.com
        inbound:
          targets: [{host: mailpit, port: 1025}]
      ---
      apiVersion: postroad.dev/v1alpha1
      kind: EdgePool
      metadata: {name: edge}
      spec: {postmaster: postmaster@example.com}

volumes:
  queue:
