# A machine without a real host name, as in Postfix's SOHO_README.
main: |
  myhostname = home.localdomain
  relayhost = %relay%
  smtp_generic_maps = hash:%DIR%/generic
tables:
  generic: |
    his@home.localdomain    hisaccount@hisisp.example
    her@home.localdomain    heraccount@herisp.example
    @home.localdomain       hisaccount+local@hisisp.example
messages:
  - from: her
    to: [bob@else.example]
    header: |
      From: Her Name <her>
      Reply-To: his@home.localdomain
    show: [Reply-To]
    outcome:
      - relay gets <heraccount@herisp.example> to <bob@else.example>; From=Her Name <heraccount@herisp.example>; Reply-To=hisaccount@hisisp.example
  - from: root@home.localdomain
    to: [bob@else.example]
    header: "From: root (Cron Daemon)"
    outcome:
      - relay gets <hisaccount+local@hisisp.example> to <bob@else.example>; From=hisaccount+local@hisisp.example (Cron Daemon)
  # The table also applies to recipients.
  - from: app@shop.example
    to: [her, root]
    outcome:
      - relay gets <app@shop.example> to <heraccount@herisp.example>; From=app@shop.example
      - relay gets <app@shop.example> to <hisaccount+local@hisisp.example>; From=app@shop.example
