tests:
  ip4: {host: "192.0.2.9", helo: out.example, mailfrom: ann@shop.example, result: "pass"}
  ip6: {host: "2001:db8:1::9", helo: out.example, mailfrom: ann@shop.example, result: "pass"}
  a: {host: "198.51.100.1", helo: out.example, mailfrom: ann@shop.example, result: "pass"}
  mx: {host: "198.51.100.2", helo: out.example, mailfrom: ann@shop.example, result: "pass"}
  include: {host: "203.0.113.5", helo: out.example, mailfrom: ann@shop.example, result: "pass"}
  hard-fail: {host: "203.0.113.200", helo: out.example, mailfrom: ann@shop.example, result: "fail"}
  soft-fail: {host: "192.0.2.9", helo: out.example, mailfrom: ann@sender.example, result: "softfail"}
  redirect: {host: "203.0.113.200", helo: out.example, mailfrom: ann@brand.example, result: "fail"}
  no-record: {host: "192.0.2.9", helo: out.example, mailfrom: ann@silent.example, result: "none"}
  two-records: {host: "192.0.2.9", helo: out.example, mailfrom: ann@twice.example, result: "permerror"}
  include-loop: {host: "192.0.2.9", helo: out.example, mailfrom: ann@loop.example, result: "permerror"}
  timeout: {host: "192.0.2.9", helo: out.example, mailfrom: ann@slow.example, result: "temperror"}
zonedata:
  shop.example:
    - TXT: v=spf1 ip4:192.0.2.0/24 ip6:2001:db8:1::/48 a mx include:sender.example -all
    - A: 198.51.100.1
    - MX: [10, mx.shop.example]
  mx.shop.example:
    - A: 198.51.100.2
  sender.example:
    - TXT: v=spf1 ip4:203.0.113.0/28 ~all
  brand.example:
    - TXT: v=spf1 redirect=shop.example
  silent.example:
    - TXT: site-verification=1234
  twice.example:
    - TXT: v=spf1 +all
    - TXT: v=spf1 -all
  loop.example:
    - TXT: v=spf1 include:loop.example -all
  slow.example:
    - TIMEOUT
