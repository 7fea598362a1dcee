# Domains whose mail is only forwarded, as in Postfix's VIRTUAL_README. The client is a stranger.
main: |
  myhostname = mx.shop.example
  mynetworks = 192.0.2.0/24
  relayhost = %relay%
  virtual_alias_domains = shop.example, club.example
  virtual_alias_maps = hash:%DIR%/virtual
tables:
  virtual: |
    postmaster@shop.example   ann@else.example
    Sales@shop.example        ann@else.example,
                              bob@other.example
    info@shop.example         sales@shop.example

    # everything else
    @club.example             eve@else.example
messages:
  - from: customer@far.example
    to: [INFO@shop.example, nobody@shop.example]
    outcome:
      - relay gets <customer@far.example> to <ann@else.example>; From=customer@far.example
      - relay gets <customer@far.example> to <bob@other.example>; From=customer@far.example
      - refused nobody@shop.example
  - from: customer@far.example
    to: [anyone@club.example, bob@else.example]
    outcome:
      - relay gets <customer@far.example> to <eve@else.example>; From=customer@far.example
      - refused bob@else.example
