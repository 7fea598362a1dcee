# Name of the RelayCluster and of each pool. RelayDomains refer to the cluster `postroad` unless they name another.
name: postroad

# spec of the RelayCluster: kubectl explain relaycluster.spec
cluster: {}
# Its image is that of all nodes, by tag or by digest. Absent, they keep the operator's image at installation:
#   image: registry.example.com/postroad@sha256:DIGEST
# Its hostname is what other mail servers know the relay by:
#   hostname: mail.example.com
# Its access.networks, the bound of every RelayDomain's networks, is the field that most clusters need:
#   access: {networks: [10.0.0.0/8]}
# Its pacing changes the limits of mailbox providers, the shares of tenants and the reply rules. Reply codes stand in quotes:
#   pacing:
#     providers: [{name: gmail, limits: {connections: 5, messagesPerSecond: 10}}]
#     tenants: [{name: shop, weight: 3}]
#     replies: [{name: busy, codes: ["421"], text: [server busy], action: SlowDown}]

# spec of the pools: kubectl explain edgepool.spec, and so on. Without spec.replicas the chart does not write the number of nodes, so
# kubectl scale and autoscalers keep theirs across upgrades. Five copies need five nodes: {replicas: 5, replicationFactor: 5}.
edge:
  enabled: true
  spec:
    listeners:
    - {name: smtp, protocol: SMTP, port: 25}
    # Where clients' addresses come from, by which RelayDomains' networks permit them: Connection, ProxyProtocol or Unknown.
    # Networks permit nobody until it is stated. docs/client-addresses.md says which balancer needs what:
    #   clientAddress: Connection
    # Proxies that send addresses in PROXY protocol headers:
    #   proxyProtocol: {trustedNetworks: [10.20.0.0/24]}
    # Who gets the mail to Postmaster; absent, it is refused, which RFC 5321 forbids:
    #   postmaster: postmaster@example.com
    # Mail filters and DNS block lists, as docs/filters.md describes them:
    #   milters: [{name: rspamd, address: "rspamd.mail.svc:11332", onFailure: Defer}]
    #   blockLists: [{zone: zen.spamhaus.org, action: Reject}]
queue:
  enabled: true
  spec: {}
delivery:
  enabled: true
  spec: {}
  # All mail goes by a provider that wants a login. The Secret, in the release's namespace, has the keys username and password:
  #   spec: {egress: {smartHost: {host: smtp.example.net, auth: {secretName: provider}}}}
  # Limits of all delivery nodes together:
  #   spec: {poolLimits: {connections: 100, messagesPerHour: 50000}}
  # MTA-STS is obeyed unless mtaSts is Disabled. DANE needs name servers that validate DNSSEC, in cluster.dns.resolvers:
  #   spec: {dane: TrustResolver}

# RelayDomains by name: kubectl explain relaydomain.spec
#   example-com: {domain: example.com, inbound: {targets: [{host: mail.example.com}]}}
# Inbound mail gets Authentication-Results. With inbound.verification: Enforce it is refused where DMARC says so; "Off" needs its quotes.
domains: {}

# Applications that log in to send mail: kubectl explain submissionaccount.spec. Each Secret, in the release's namespace, has the key
# password, and perhaps username. A listener on port 587 is added when edge.spec.listeners has none for applications.
#   - {name: shop, secretName: shop-smtp, senders: [example.com]}
# Pods log in without a Secret, with the tokens of their ServiceAccount (audience postroad):
#   - {name: web, serviceAccountName: web, senders: [example.com]}
# Each sender needs a domain above with outbound: {}.
accounts: []

# Webhook receivers by name: kubectl explain eventsink.spec. Each Secret, in the release's namespace, has the key current.
#   crm: {url: "https://crm.example.com/mail-events", secretName: crm-webhook, events: [bounced, complained]}
# A receiver on a private address needs cluster.access.sinkNetworks.
sinks: {}

# helm test sends one mail through an edge into the queue.
test:
  # Absent: to postmaster of the first of the domains above that takes mail; without any there is no test.
  to: ""
  # Absent: the null sender, to which nothing is ever returned.
  from: "<>"
  # Absent: cluster.image, or else the chart's appVersion in the default repository.
  image: ""
  # The architectures that this image has; empty: any.
  architectures: [amd64, arm64]

metrics:
  podMonitor:
    # Only where the Prometheus operator's kinds are there.
    enabled: true
    # By default kube-prometheus-stack selects only objects with its own label: {release: NAME-OF-ITS-RELEASE}.
    labels: {}
    # Time between scrapes, as 30s. Empty: that of Prometheus.
    interval: ""
    # A metric's own labels win over those of its pod.
    honorLabels: false
  rules:
    enabled: true
    labels: {}
  # A Grafana dashboard, as a ConfigMap for Grafana's sidecar.
  dashboard:
    enabled: false
    # Where the sidecar looks. Empty: the release's namespace.
    namespace: ""
    # Beside grafana_dashboard: "1", whose value they may replace.
    labels: {}
    # For a sidecar that reads the folder from an annotation: {grafana_folder: Mail}.
    annotations: {}
