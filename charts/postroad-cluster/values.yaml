# Name of the RelayCluster and of each pool. RelayDomains use the cluster `postroad` unless they specify another.
name: postroad

# The RelayCluster's spec. See: kubectl explain relaycluster.spec
cluster: {}
# Image for all nodes, by tag or digest. If unset, nodes keep the image that the operator had when the relay was installed:
#   image: registry.example.com/postroad@sha256:DIGEST
# Hostname that the relay presents to other mail servers:
#   hostname: mail.example.com
# OpenTelemetry traces (see docs/operations/traces.md):
#   tracing: {env: [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector.monitoring.svc:4318"}]}
# Client networks that RelayDomains may allow to relay; their own networks must lie within these. Most clusters need this setting:
#   access: {networks: [10.0.0.0/8]}
# Zones in which to publish records through external-dns. The operator's chart must allow them too (see docs/guides/publish-dns.md):
#   dns: {publishZones: [shop.example], delegationZone: relay.example}
# Rate limits for mailbox providers, tenant weights, and rules for SMTP replies. Reply codes must be quoted:
#   pacing:
#     providers: [{name: gmail, limits: {connections: 5, messagesPerSecond: 10}}]
#     tenants: [{name: shop, weight: 3}]
#     replies: [{name: busy, codes: ["421"], text: [server busy], action: SlowDown}]

# The spec of each pool. See: kubectl explain edgepool.spec (likewise queuepool and deliverypool).
# If spec.replicas is unset, the chart does not manage the node count, so a count set by kubectl scale or an autoscaler survives upgrades.
# Edge and delivery pools can follow their load, and queue volumes can grow before they fill (see docs/operations/scale.md):
#   edge: {spec: {autoscaling: {minReplicas: 2, maxReplicas: 10}}}
#   delivery: {spec: {autoscaling: {minReplicas: 2, maxReplicas: 10}}}
#   queue: {spec: {storage: {size: 20Gi, maxSize: 200Gi}}}
# A replication factor of 5 requires five queue nodes: {replicas: 5, replicationFactor: 5}.
edge:
  enabled: true
  spec:
    listeners:
    - {name: smtp, protocol: SMTP, port: 25}
    # A listener for the HTTP APIs. It serves HTTPS unless tls.mode is Disabled (see docs/guides/api-keys.md):
    #   - {name: https, protocol: HTTP, port: 443}
    # Reverse proxies whose X-Forwarded-For is believed, and whether HTTP clients may look up and cancel messages:
    #   http: {trustedProxies: [10.30.0.0/24], readAccess: true}
    # Source of the client IP address that is matched against the networks in RelayDomains: Connection, ProxyProtocol or Unknown.
    # Until this is set, those networks match no client. See docs/guides/client-addresses.md for the value that your load balancer needs:
    #   clientAddress: Connection
    # Proxies that are trusted to send the client address in a PROXY protocol header:
    #   proxyProtocol: {trustedNetworks: [10.20.0.0/24]}
    # Address that receives mail sent to Postmaster. If unset, that mail is rejected, which violates RFC 5321:
    #   postmaster: postmaster@example.com
    # Milters and DNS block lists (see docs/guides/filters.md):
    #   milters: [{name: rspamd, address: "rspamd.mail.svc:11332", onFailure: Defer}]
    #   blockLists: [{zone: zen.spamhaus.org, action: Reject}]
queue:
  enabled: true
  spec: {}
delivery:
  enabled: true
  spec: {}
  # Send all mail through a smart host that requires a login. The Secret, in the release's namespace, needs the keys username and password:
  #   spec: {egress: {smartHost: {host: smtp.example.net, auth: {secretName: provider}}}}
  # This pool sends all mail that no other DeliveryPool names in its serves (see docs/guides/delivery-pools.md).
  # Send from a fixed address, through a gateway (see docs/guides/source-addresses.md):
  #   spec: {egress: {sources: [{address: 203.0.113.10, hostname: out.example.org, gateway: {protocol: SOCKS5, host: 10.9.0.1, port: 1080}}]}}
  # Combined limits for all delivery nodes:
  #   spec: {poolLimits: {connections: 100, messagesPerHour: 50000}}
  # MTA-STS policies are applied unless mtaSts is Disabled. DANE requires DNSSEC-validating DNS servers in cluster.dns.resolvers:
  #   spec: {dane: TrustResolver}

# RelayDomains to create, keyed by name. See: kubectl explain relaydomain.spec
#   example-com: {domain: example.com, inbound: {targets: [{host: mail.example.com}]}}
# An Authentication-Results header is added to inbound mail. With inbound.verification: Enforce, mail is also rejected if the
# sender's DMARC policy requires it. The value "Off" must be quoted.
domains: {}

# Accounts for applications that log in to send mail. See: kubectl explain submissionaccount.spec
# Each Secret, in the release's namespace, needs the key password, apiKey or both, and may have the key username.
# The chart adds a listener on port 587 if no SMTP listener in edge.spec.listeners allows logins.
#   - {name: shop, secretName: shop-smtp, senders: [example.com]}
# Pods can log in with their ServiceAccount token (audience postroad) instead of a Secret:
#   - {name: web, serviceAccountName: web, senders: [example.com]}
# The domain of each sender must be listed in domains above, with outbound: {}.
accounts: []

# Webhooks (EventSinks) to create, keyed by name. See: kubectl explain eventsink.spec
# Each Secret, in the release's namespace, holds the signing secret under the key current.
#   crm: {url: "https://crm.example.com/mail-events", secretName: crm-webhook, events: [bounced, complained]}
# An endpoint with a private IP address must be allowed in cluster.access.sinkNetworks.
sinks: {}

# helm test sends one message through an edge node to the queue.
test:
  # Recipient. Defaults to postmaster at the first domain above that has inbound set. With no recipient, there is no test.
  to: ""
  # Envelope sender. Defaults to the null sender, which never receives bounces.
  from: "<>"
  # Image of the test pod. Defaults to cluster.image, or else to the default repository with the chart's appVersion as the tag.
  image: ""
  # CPU architectures that the test image supports. If empty, the pod can run on any architecture.
  architectures: [amd64, arm64]

metrics:
  podMonitor:
    # Create a PodMonitor. Ignored if the Prometheus Operator CRDs are not installed.
    enabled: true
    # Extra labels. By default, kube-prometheus-stack selects only objects with its release label: {release: NAME-OF-ITS-RELEASE}.
    labels: {}
    # Scrape interval, such as 30s. If empty, the Prometheus default applies.
    interval: ""
    # If true, a metric's own labels take precedence over the pod's target labels.
    honorLabels: false
  rules:
    enabled: true
    labels: {}
  # Creates a ConfigMap with a dashboard for Grafana's sidecar to load.
  dashboard:
    enabled: false
    # Namespace that the sidecar watches. Defaults to the release's namespace.
    namespace: ""
    # Extra labels for the ConfigMap. They can override the value of the default label grafana_dashboard: "1".
    labels: {}
    # Annotations for the ConfigMap, for example to select the Grafana folder: {grafana_folder: Mail}.
    annotations: {}
