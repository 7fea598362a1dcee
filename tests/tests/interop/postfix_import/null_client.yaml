# A machine that only sends its own mail, as in Postfix's STANDARD_CONFIGURATION_README.
main: |
  myhostname = web1.shop.example
  myorigin = $mydomain
  relayhost = %relay%
  inet_interfaces = loopback-only
  mydestination =
messages:
  - from: root
    to: [root, bob@else.example]
    header: |
      From: root (Cron Daemon)
      To: root
    show: [To]
    outcome:
      - relay gets <root@shop.example> to <root@shop.example>; From=root@shop.example (Cron Daemon); To=root@shop.example
      - relay gets <root@shop.example> to <bob@else.example>; From=root@shop.example (Cron Daemon); To=root@shop.example
  - from: app@anywhere.example
    to: [ann]
    header: "From: Backup <backup>"
    outcome:
      - relay gets <app@anywhere.example> to <ann@shop.example>; From=Backup <backup@shop.example>
  - from: ""
    to: [bob@else.example]
    header: "From: MAILER-DAEMON@web1.shop.example"
    outcome:
      - relay gets <> to <bob@else.example>; From=MAILER-DAEMON@web1.shop.example
