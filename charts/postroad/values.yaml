# Image for the operator, and for the nodes of every RelayCluster that does not specify its own.
image:
  # Set this to your own repository. ghcr.io/postroad/postroad is a placeholder that this project does not own. It is never pulled,
  # so it works only if you have loaded the image onto the Kubernetes nodes.
  repository: ghcr.io/postroad/postroad
  # Defaults to the chart's appVersion.
  tag: ""
  # Image digest (sha256:…). Takes precedence over the tag.
  digest: ""
  # Pull policy for the operator's pods. Always Never with the placeholder repository.
  pullPolicy: IfNotPresent
  # CPU architectures that the image supports. Operator and relay pods are scheduled only on these. If empty, there is no restriction.
  architectures: [amd64, arm64]
imagePullSecrets: []

# Number of operator replicas. One is the leader; the others are on standby until they acquire the Lease.
operators: 2

watch:
  # Restrict the operator and its RBAC permissions to this namespace. If empty, the operator watches all namespaces.
  namespace: ""

dns:
  # The zones in which namespaces may publish records through external-dns (see docs/guides/publish-dns.md). For example:
  #   - {name: shop.example, namespaces: [shop]}    # RelayDomains in the namespace shop
  #   - {name: relay.example, tenantsOf: [mail]}    # RelayDomains that a RelayCluster in the namespace mail accepts
  zones: []
  # Namespace of the DNSEndpoints; defaults to the release's. external-dns must watch it, and deleting it withdraws all records.
  namespace: ""

certManager:
  # The ClusterIssuers and external issuers that EdgePools may name in tls.issuerRef. An Issuer needs no entry. For example:
  #   - {name: letsencrypt, namespaces: [mail]}
  clusterIssuers: []

crds:
  # Install and upgrade the CRDs with this chart.
  enabled: true
  # Keep the CRDs when the release is uninstalled. Deleting a CRD also deletes all of its resources.
  keep: true

serviceAccount:
  annotations: {}

rbac:
  # Create the operator's roles and bindings. If false, create your own based on templates/rbac.yaml.
  create: true
  # Extend the built-in view, edit and admin roles to cover Postroad's resources.
  aggregate: true

resources:
  requests: {cpu: 20m, memory: 64Mi}
  limits: {memory: 256Mi}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}

podDisruptionBudget:
  enabled: true

# Inbox server that receives the mail caught by `delivery.catch` in a staging cluster. Exposed as the Service RELEASE-inbox.
inbox:
  enabled: false
  # Name of a Secret in the release's namespace. Each key is a tenant name, and its value is that tenant's password.
  passwordsSecret: inbox-passwords
  # Hostnames at which the web interface is accessed, in addition to the Service's own names.
  hosts: []
  # The RelayCluster's namespace; required. A NetworkPolicy allows SMTP connections only from this namespace.
  relayNamespace: ""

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

# Log filter, such as info or info,kube_client=debug.
# Keep kube_client::client=error: that module's warnings include whole API server responses, which may contain Secrets.
log: info,kube_client=warn,kube_client::client=error,kube_runtime=warn
