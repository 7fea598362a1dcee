# The providers and reply rules that Postroad knows, in the form of `spec.pacing` of a RelayCluster.
# replies.txt beside this file has at least one reply for each rule.
#
# Each number says whose it is, and what was read:
#   [page]    the receiver's own page, in an archived copy
#   [quoted]  somebody's quotation or summary of the receiver's page
#   [ours]    Postroad's choice, because no number of the receiver was found: 100 connections for very large
#             and hosting providers, 20 for national ones
# A limit holds for the whole cluster, also where the receiver counts for each sending address.
# No provider has a rate: receivers set it by reputation, so it is learned from their replies.

providers:
  # Gmail and Google Workspace. The guidelines ask for an even rate that grows slowly, and name no number.
  # https://support.google.com/mail/answer/81126 [quoted]
  - name: gmail
    mx: [google.com, googlemail.com]
    limits: {connections: 100} # [ours]

  # Outlook.com, Hotmail, Live. More than 500 connections at once need an arrangement with Microsoft.
  # https://substrate.office.com/ip-domain-management-snds/Postmaster/Policies [quoted]
  - name: microsoft
    mx: [olc.protection.outlook.com]
    limits: {connections: 500} # [quoted]

  # Exchange Online. Domains with DNSSEC have their MX under mx.microsoft.
  - name: microsoft-365
    mx: [mail.protection.outlook.com, mx.microsoft]
    limits: {connections: 100} # [ours]

  # Yahoo and AOL. Yahoo closes a connection after 20 messages, and says that it publishes no number of connections.
  # https://help.yahoo.com/kb/SLN3433.html [page; older than senders.yahooinc.com]
  - name: yahoo
    mx: [yahoodns.net]
    limits: {connections: 100} # [ours]
    messagesPerConnection: 20 # [page]

  # iCloud Mail. Its practices for bulk mail name no number. https://support.apple.com/en-us/102322 [page]
  - name: apple
    mx: [mail.icloud.com]
    limits: {connections: 100} # [ours]

  # Filters and hosting: each stands before the domains of many customers.
  - name: proofpoint
    mx: [pphosted.com, ppe-hosted.com]
    limits: {connections: 100} # [ours]
  - name: mimecast
    mx: [mimecast.com, mimecast.co.za, mimecast-offshore.com]
    limits: {connections: 100} # [ours]
  - name: ionos
    mx: [ionos.com, ionos.de, ionos.fr, ionos.es, ionos.co.uk]
    limits: {connections: 100} # [ours]
  - name: ovh
    mx: [mail.ovh.net]
    limits: {connections: 100} # [ours]

  # Internet access providers are listed by their MX hosts: other names in their domains may be subscribers' lines.

  # Orange and Wanadoo recommend 2 connections for each sending address, and 100 messages for each connection.
  # Orange's postmaster page of May 2026, as https://egressif.io/resources/sender-requirements/orange gives it [quoted]
  - name: orange
    mx: [smtp-in.orange.fr, smtp-in2.orange.fr]
    limits: {connections: 2} # [quoted]
    messagesPerConnection: 100 # [quoted]

  # Comcast allows 25 connections for each sending address. Its 1000 messages an hour for each IPv6 network are not
  # set, because they do not hold for IPv4.
  # http://postmaster.comcast.net/block-removal-request.html, and avoidblocksv6.html of the same site [page]
  - name: comcast
    mx:
      - mxge.comcast.net
      - mx1a1.comcast.net
      - mx1c1.comcast.net
      - mx1h1.comcast.net
      - mx2a1.comcast.net
      - mx2c1.comcast.net
      - mx2h1.comcast.net
    limits: {connections: 25} # [page]

  # GMX, WEB.DE and mail.com belong to one operator.
  - name: gmx
    mx: [gmx.net, web.de, mx00.mail.com, mx01.mail.com]
    limits: {connections: 20} # [ours]
  - name: t-online
    mx: [mx00.t-online.de, mx01.t-online.de, mx02.t-online.de, mx03.t-online.de]
    limits: {connections: 20} # [ours]
  - name: free
    mx: [mx1.free.fr, mx2.free.fr]
    limits: {connections: 20} # [ours]
  - name: laposte
    mx: [laposte.net]
    limits: {connections: 20} # [ours]
  - name: sfr
    mx: [smtp-in.sfr.fr]
    limits: {connections: 20} # [ours]
  # Libero and Virgilio belong to one operator.
  - name: libero
    mx: [smtp-in.libero.it, smtp-in.virgilio.it]
    limits: {connections: 20} # [ours]
  - name: seznam
    mx: [seznam.cz]
    limits: {connections: 20} # [ours]
  - name: mail-ru
    mx: [mxs.mail.ru, emx.mail.ru]
    limits: {connections: 20} # [ours]
  - name: yandex
    mx: [mx.yandex.ru, mx.yandex.net]
    limits: {connections: 20} # [ours]

# The first rule that fits counts. A RetryLater rule often stands before a broader one, so that a reply about one
# message, mailbox or customer does not slow down all mail for the provider.
replies:
  # Gmail's replies: https://support.google.com/a/answer/3726730 [quoted]

  # 4.7.28 is also said of one Message-ID that is sent too often, and of a DKIM signature that fails.
  - name: gmail-one-message
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.28"]
    text: ["Message-ID", "does not pass", "did not pass"]
    action: RetryLater
  # After 4.7.28 Google asks for ten minutes without mail, then one connection, then one more at a time.
  # https://support.google.com/mail/answer/81126 [quoted]
  # The quotas of a DKIM, SPF or URL domain are one sender's. Gmail breaks its lines anywhere, hence two phrases for each.
  - name: gmail-sender-rate
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.28"]
    text: ["your DKIM", "DKIM domain", "your SPF", "SPF domain", "your URL", "URL domain"]
    action: PauseSender
    pauseSeconds: 600 # [quoted]
  # The quota of the address or its network. A reply that names no quota means all of them, says Google.
  - name: gmail-rate
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.28"]
    action: PauseProvider
    pauseSeconds: 600 # [quoted]
  # No TLS, DKIM, alignment or DMARC record. These replies say "rate limited", but a lower rate does not cure them.
  - name: gmail-requirements
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.29", "4.7.30", "4.7.32", "4.7.40"]
    action: RetryLater
  - name: gmail-sender-reputation
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.0"]
    text: ["sending domain"]
    action: PauseSender
    pauseSeconds: 300 # [ours]
  # The content of one message, the policy of one Workspace customer, or the age of one connection.
  - name: gmail-not-the-pace
    provider: gmail
    codes: ["4xx"]
    enhanced: ["4.7.0"]
    text: ["nature of", "the content", "RCPT domain", "connection expired"]
    action: RetryLater

  # Outlook.com limits by reputation: RP-001 is the rate, RP-002 the rate on one connection, RP-003 the connections.
  # Its troubleshooting page [quoted]. 4.7.650 to 4.7.652 are known from senders' logs.
  - name: microsoft-connections
    provider: microsoft
    codes: ["4xx"]
    text: ["RP-003", "maximum number of connections"]
    action: FewerConnections
  - name: microsoft-rate
    provider: microsoft
    codes: ["4xx"]
    text: ["RP-001", "RP-002", "rate limited", "server busy"]
    action: SlowDown

  # 451 4.7.500 to 4.7.699: the address sends much more than before. Microsoft advises to grow over some days, and
  # names no pause. The words stand for the range of codes.
  # https://support.office.com/en-ie/article/fix-email-delivery-issues-for-error-code-451-4-7-500-699-asxxx-in-office-365-51356082-9fef-4639-a18a-fc7c5beae0c8 [page]
  - name: microsoft-365-rate
    provider: microsoft-365
    codes: ["4xx"]
    enhanced: ["4.7.*"]
    text: ["server busy", "access denied, please try again later"]
    action: SlowDown

  # TS03, TSS09, TSS11: the address is blocked. Yahoo says that retrying will not succeed, but the fault is not the
  # message's, and the mail can go once the block is lifted: a pause, not Return. Known from senders' logs.
  - name: yahoo-blocked
    provider: yahoo
    text: ["permanently deferred"]
    action: PauseProvider
    pauseSeconds: 600 # [ours]
  # TS01, TS02, TSS04 and their like: unusual traffic or complaints. No length of a pause was found.
  # https://help.yahoo.com/kb/postmaster/SLN3326.html [page]
  - name: yahoo-volume
    provider: yahoo
    codes: ["4xx"]
    text: ["[TS", "[IPTS", "temporarily deferred"]
    action: SlowDown

  # Comes with 421 4.7.1, but names one recipient. Known from senders: https://smtp.codes/icloud
  - name: apple-recipient
    provider: apple
    codes: ["4xx"]
    text: ["excessive volume"]
    action: RetryLater

  # Mimecast's list of SMTP error codes [quoted]: greylisting, and the connections of one customer's account.
  - name: mimecast-one-customer
    provider: mimecast
    codes: ["4xx"]
    text: ["internal resource", "account service"]
    action: RetryLater
  - name: mimecast-blocked
    provider: mimecast
    codes: ["4xx"]
    text: ["IP temporarily blacklisted"]
    action: PauseProvider
    pauseSeconds: 300 # [ours]

  # Orange's codes have the forms OFR_104 and OFR004_104. Their meanings are from senders' descriptions, such as
  # https://bentonow.com/smtp-errors/orange, not from Orange's page.
  - name: orange-connections
    provider: orange
    codes: ["4xx"]
    text: ["_104", "trop de connexions"]
    action: FewerConnections
  # The address is suspended. Senders report two hours and more; one connection asks again after each pause.
  - name: orange-suspended
    provider: orange
    codes: ["4xx"]
    text: ["_999"]
    action: PauseProvider
    pauseSeconds: 300 # [ours]
  - name: orange-rate
    provider: orange
    codes: ["4xx"]
    text: ["_105", "_108"]
    action: SlowDown

  # Free blocks an address that causes many errors or sends spam, for 24 hours at most. https://postmaster.free.fr [page]
  - name: free-blocked
    provider: free
    text: ["too many errors from your IP", "too many spams from your IP"]
    action: PauseProvider
    pauseSeconds: 600 # [ours]

  # GMX uses no enhanced codes: https://postmaster.gmx.com/en/error-messages [page]. Senders report that it refuses a
  # high rate in these words.
  - name: gmx-rate
    provider: gmx
    codes: ["421"]
    text: ["policy restrictions"]
    action: SlowDown

  # Comcast throttles with 4.2.0 too, which elsewhere speaks of a mailbox. Senders report that RL000020 is about mail
  # without authentication.
  - name: comcast-unauthenticated
    provider: comcast
    codes: ["4xx"]
    text: ["RL000020", "smtp-error-codes.php#RL000020"]
    action: RetryLater
  - name: comcast-rate
    provider: comcast
    codes: ["4xx"]
    text: ["throttled"]
    action: SlowDown

  # Every next hop. First what is not about the pace, whatever else it says.

  # X.2.Y is the state of a mailbox (RFC 3463).
  - name: mailbox
    codes: ["4xx"]
    enhanced: ["4.2.*"]
    action: RetryLater
  - name: recipient-busy
    codes: ["4xx"]
    text: ["receiving mail", "receiving email", "recipient thread limit", "mailbox full", "mailbox is full", "over quota"]
    action: RetryLater
  - name: greylisting
    codes: ["4xx"]
    text: ["greylist", "graylist", "grey-list", "gray-list", "grey list", "gray list"]
    action: RetryLater
  # DKIM, SPF and the reverse name (RFC 7372), and a sender with a null MX (RFC 7505).
  - name: authentication
    codes: ["4xx"]
    enhanced: ["4.7.20", "4.7.21", "4.7.22", "4.7.23", "4.7.24", "4.7.25", "4.7.26", "4.7.27"]
    action: RetryLater
  - name: authentication-in-words
    codes: ["4xx"]
    text: ["SPF", "DKIM", "DMARC", "authentication", "PTR record", "reverse DNS", "reverse hostname"]
    action: RetryLater
  # This comes again after the same number of messages at any rate, so slowing down would never end.
  - name: messages-per-connection
    codes: ["4xx"]
    text:
      - too many messages for this session
      - too many messages in this session
      - too many messages in this connection
    action: RetryLater

  # Some hosts say this with 5yz.
  - name: too-many-connections
    text:
      - too many connections
      - too many concurrent
      - too many simultaneous
      - too many sessions
      - concurrent connections
      - simultaneous connections
      - maximum number of connections
      - connection limit
    action: FewerConnections

  # The host closes the connection for a reason of policy. A 421 with another code, or none, is a host that is down.
  - name: closed-by-policy
    codes: ["421"]
    enhanced: ["4.7.*"]
    action: SlowDown
  - name: too-fast
    codes: ["4xx"]
    text:
      - rate limit
      - rate-limit
      - ratelimit
      - too many messages
      - throttl
      - too fast
      - too quickly
      - slow down
      - try again slower
    action: SlowDown
