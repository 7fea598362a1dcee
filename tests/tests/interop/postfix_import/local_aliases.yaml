# Debian's "Internet with smarthost" setup, in which /etc/aliases sends root's mail to a person.
main: |
  myhostname = db1.shop.example
  mydestination = $myhostname, localhost.$mydomain, localhost
  relayhost = %relay%
  alias_maps = hash:%DIR%/aliases
  alias_database = hash:%DIR%/aliases
  mailbox_size_limit = 0
  recipient_delimiter = +
  biff = no
  append_dot_mydomain = no
  smtpd_relay_restrictions = permit_mynetworks permit_sasl_authenticated defer_unauth_destination
tables:
  aliases: |
    # See man 5 aliases for format
    postmaster:    root
    webmaster:     root
    Root:          ops@shop.example,
                   ann@else.example
messages:
  - from: root
    to: [root]
    header: "From: root (Cron Daemon)"
    outcome:
      - relay gets <root@db1.shop.example> to <ops@shop.example>; From=root@db1.shop.example (Cron Daemon)
      - relay gets <root@db1.shop.example> to <ann@else.example>; From=root@db1.shop.example (Cron Daemon)
  - from: app@shop.example
    to: [webmaster@localhost, bob@else.example]
    outcome:
      - relay gets <app@shop.example> to <ops@shop.example>; From=app@shop.example
      - relay gets <app@shop.example> to <ann@else.example>; From=app@shop.example
      - relay gets <app@shop.example> to <bob@else.example>; From=app@shop.example
