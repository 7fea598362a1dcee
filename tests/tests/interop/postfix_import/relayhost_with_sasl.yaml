# All mail goes to a provider that wants a login, as in Postfix's SOHO_README.
main: |
  myhostname = mail.shop.example
  relayhost = %relay%
  smtp_sasl_auth_enable = yes
  smtp_sasl_password_maps = hash:%DIR%/sasl_passwd
  smtp_sasl_security_options = noanonymous
  smtp_tls_security_level = encrypt
  message_size_limit = 26214400
tables:
  sasl_passwd: |
    # provider
    %relay%   apikey:SG.s3cr:et#1
messages:
  - from: shop@shop.example
    to: [bob@else.example, Eve@other.example]
    header: 'From: "Shop, Inc." <shop@shop.example>'
    outcome:
      - relay as apikey:SG.s3cr:et#1 gets <shop@shop.example> to <bob@else.example>; From="Shop, Inc." <shop@shop.example>
      - relay as apikey:SG.s3cr:et#1 gets <shop@shop.example> to <Eve@other.example>; From="Shop, Inc." <shop@shop.example>
  - from: www-data
    to: [bob@else.example]
    outcome:
      - relay as apikey:SG.s3cr:et#1 gets <www-data@mail.shop.example> to <bob@else.example>; From=www-data@mail.shop.example
