apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: edgepools.postroad.dev
spec:
  group: postroad.dev
  names:
    categories:
    - postroad
    kind: EdgePool
    plural: edgepools
    shortNames:
    - ep
    singular: edgepool
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .spec.replicas
      name: Desired
      type: integer
    - jsonPath: .status.autoscaledReplicas
      name: Autoscaled
      priority: 1
      type: integer
    - jsonPath: .status.readyReplicas
      name: Ready-Pods
      type: integer
    - jsonPath: .status.addresses[0]
      name: Address
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The edge nodes of a RelayCluster, which accept mail over SMTP and HTTP.
        properties:
          spec:
            description: A pool of edge nodes.
            properties:
              authenticationId:
                description: |-
                  Name under which nodes write Authentication-Results (the authserv-id of RFC 8601), and which
                  mail servers behind the relay trust. Absent: the name in the banner.
                maxLength: 253
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                type: string
              autoscaling:
                description: Lets the operator choose the number of nodes from their load. Kubernetes only.
                properties:
                  maxReplicas:
                    description: Maximum number of nodes.
                    format: int32
                    maximum: 500.0
                    minimum: 1.0
                    type: integer
                  minReplicas:
                    default: 2
                    description: Minimum number of nodes.
                    format: int32
                    maximum: 500.0
                    minimum: 1.0
                    type: integer
                  scaleDownAfterSeconds:
                    default: 600
                    description: How long the load must stay low before each step down, in seconds.
                    maximum: 3600.0
                    minimum: 30.0
                    type: integer
                required:
                - maxReplicas
                type: object
                x-kubernetes-validations:
                - message: maxReplicas must be at least minReplicas, which is 2 by default
                  rule: self.maxReplicas >= self.minReplicas
              blockLists:
                description: |-
                  DNS block lists (RFC 5782) in which clients are looked up that may not relay, or that send
                  to another tenant.
                items:
                  description: A DNS block list of client addresses (RFC 5782).
                  properties:
                    action:
                      default: Reject
                      description: The action for mail from a listed client.
                      enum:
                      - Reject
                      - Mark
                      type: string
                    answers:
                      description: |-
                        DNS answers that mean a client is listed. Defaults to all of 127.0.0.0/8 except 127.0.0.1
                        and 127.255.255.0/24, which block lists use to report errors.
                      items:
                        maxLength: 15
                        type: string
                      maxItems: 64
                      type: array
                      x-kubernetes-validations:
                      - message: each answer must be an address in 127.0.0.0/8, like 127.0.0.2
                        rule: self.all(a, a.startsWith('127.') && isIP(a))
                    zone:
                      description: The list's DNS zone, like `zen.spamhaus.org`.
                      maxLength: 189
                      minLength: 1
                      pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                      type: string
                  required:
                  - zone
                  type: object
                maxItems: 16
                type: array
              clientAddress:
                description: |-
                  Where edge nodes get the client IP address that they compare with the `networks` of
                  RelayDomains.
                  Outside Kubernetes, the default is `Connection`. On Kubernetes, if this field is unset, no
                  client matches `networks`, and the SourceAddressReliable condition reports this. For pools
                  created before this field existed, see docs/operations/upgrade.md.
                enum:
                - Connection
                - ProxyProtocol
                - Unknown
                type: string
              clusterRef:
                default:
                  name: postroad
                description: The RelayCluster that this pool belongs to.
                properties:
                  name:
                    default: postroad
                    description: Name of the RelayCluster.
                    maxLength: 63
                    type: string
                  namespace:
                    description: |-
                      Namespace of the RelayCluster. Defaults to this resource's namespace. Pools must be in the
                      same namespace as their RelayCluster.
                    maxLength: 63
                    type: string
                type: object
                x-kubernetes-validations:
                - message: clusterRef is immutable; create a new resource instead
                  rule: self == oldSelf
              disabledExtensions:
                description: |-
                  SMTP extensions to omit from the EHLO reply, for clients that mishandle them. Disabling
                  8BITMIME also disables SMTPUTF8.
                items:
                  description: An SMTP extension that can be omitted from the EHLO response.
                  enum:
                  - PIPELINING
                  - SIZE
                  - 8BITMIME
                  - SMTPUTF8
                  - ENHANCEDSTATUSCODES
                  - DSN
                  - MT-PRIORITY
                  - CHUNKING
                  type: string
                maxItems: 8
                type: array
                x-kubernetes-list-type: set
              drain:
                description: Shutdown behaviour before `drainSeconds` starts.
                properties:
                  acceptSeconds:
                    description: |-
                      How long a terminating pod keeps accepting connections, in seconds, so that load balancers
                      have time to remove it. Defaults to 5 for a ClusterIP Service, 30 for NodePort and 60 for
                      LoadBalancer. Kubernetes only.
                    maximum: 600.0
                    minimum: 0.0
                    type: integer
                type: object
              drainSeconds:
                default: 60
                description: How long a terminating node waits for its SMTP sessions, in seconds.
                maximum: 3600.0
                minimum: 5.0
                type: integer
              greetingPauseSeconds:
                default: 0
                description: |-
                  Delay before the greeting, in seconds. A client that talks during the delay is rejected. 0
                  disables both the delay and the check.
                maximum: 60.0
                minimum: 0.0
                type: integer
              hostname:
                description: |-
                  Name in the banner, in EHLO's answer and in trace headers. Absent: the RelayCluster's
                  `hostname`, and without one `<pool>-edge.<namespace>.svc`.
                maxLength: 253
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                type: string
              http:
                description: Settings of the listeners with protocol HTTP.
                properties:
                  readAccess:
                    default: false
                    description: |-
                      Lets clients look up and cancel their tenant's messages and manage its suppression list.
                      The nodes' certificate then carries the right to do so for any tenant, so prefer a pool that
                      the internet cannot reach. Without Kubernetes, issue that certificate with
                      `postroad pki issue --role edge --read-access`. Under `postroad up`, the default is true.
                    type: boolean
                  trustedProxies:
                    default: []
                    description: |-
                      Networks of the reverse proxies whose X-Forwarded-For and X-Forwarded-Proto header fields
                      are believed, in CIDR notation; /0 is not allowed.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        each network must be in CIDR notation with no host bits set, like 192.0.2.0/24
                        or 2001:db8::/32; /0 is not allowed
                      rule: >-
                        self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                        cidr(n).masked())
                type: object
              limits:
                default:
                  connections: 1000
                  connectionsPerSource: 50
                  messageSize: 50Mi
                  recipients: 1000
                description: Limits of each node of the pool.
                properties:
                  connections:
                    default: 1000
                    description: Maximum concurrent SMTP sessions.
                    maximum: 100000.0
                    minimum: 1.0
                    type: integer
                  connectionsPerSource:
                    default: 50
                    description: >-
                      Maximum concurrent SMTP sessions per client address. IPv6 clients are grouped
                      by /64.
                    maximum: 100000.0
                    minimum: 1.0
                    type: integer
                  messageSize:
                    default: 50Mi
                    description: >-
                      Maximum message size in bytes, as a Kubernetes quantity from 64Ki to 128Mi (RFC
                      1870).
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: messageSize must be a quantity from 64Ki to 128Mi
                      rule: >-
                        isQuantity(self) && quantity(self).compareTo(quantity('64Ki')) >= 0 &&
                        quantity(self).compareTo(quantity('128Mi')) <= 0
                  recipients:
                    default: 1000
                    description: >-
                      Maximum recipients per message (RFC 5321 section 4.5.3.1.8 requires at least
                      100).
                    maximum: 10000.0
                    minimum: 100.0
                    type: integer
                type: object
              listeners:
                default: []
                description: |-
                  Ports that mail is accepted on. Needed on Kubernetes; elsewhere the program's flags say
                  where it listens.
                items:
                  description: A port that mail is accepted on.
                  properties:
                    allowedSources:
                      description: |-
                        Who may connect to this port. Absent or empty: everyone. On Kubernetes, the list goes into
                        the pool's NetworkPolicy. If it has only networks, the nodes enforce it too.
                      items:
                        description: A network, or pods of one namespace, that may connect to a listener.
                        properties:
                          namespace:
                            description: |-
                              A namespace whose pods may connect. Kubernetes only; the network plugin must enforce
                              NetworkPolicies.
                            maxLength: 63
                            minLength: 1
                            pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                            type: string
                          network:
                            description: >-
                              A network in CIDR notation. Behind a proxy, this is the proxy's network, not
                              its clients'.
                            maxLength: 49
                            type: string
                          podLabels:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Labels that the pods of `namespace` must have.
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: set either network, or namespace with optional podLabels
                          rule: "has(self.network) ? !has(self.__namespace__) && !has(self.podLabels) : has(self.__namespace__)"
                      maxItems: 64
                      type: array
                    auth:
                      description: |-
                        Whether clients authenticate (SMTP AUTH) on this listener. Defaults to `Off` for the SMTP
                        protocol, and is always `Required` for HTTP. For the other protocols, the default is `Optional`
                        outside Kubernetes and `Required` on Kubernetes, except in pools created before this field
                        existed.
                      enum:
                      - "Off"
                      - Optional
                      - Required
                      type: string
                    clearTextLoginNetworks:
                      description: |-
                        Networks of clients that may log in without TLS, as CIDR. Their passwords and API keys are
                        exposed on the network, so only private networks are allowed.
                      items:
                        maxLength: 49
                        type: string
                      maxItems: 16
                      type: array
                      x-kubernetes-validations:
                      - message: >-
                          each network must be within a private address range, such as 192.168.7.0/24
                          within 192.168.0.0/16
                        rule: >-
                          self.all(n, isCIDR(n) && (cidr('10.0.0.0/8').containsCIDR(n) ||
                          cidr('172.16.0.0/12').containsCIDR(n) || cidr('192.168.0.0/16').containsCIDR(n) ||
                          cidr('127.0.0.0/8').containsCIDR(n) || cidr('fc00::/7').containsCIDR(n) ||
                          cidr('::1/128').containsCIDR(n)))
                    containerPort:
                      description: "Port of the pod. Absent: `port`, or `port` + 2500 below 1024."
                      maximum: 65535.0
                      minimum: 1024.0
                      type: integer
                    name:
                      description: Name of the port.
                      maxLength: 15
                      pattern: ^[a-z][a-z0-9-]{0,14}$
                      type: string
                    port:
                      description: Port of the Service.
                      maximum: 65535.0
                      minimum: 1.0
                      type: integer
                    protocol:
                      description: Protocol of the port.
                      enum:
                      - SMTP
                      - Submission
                      - Submissions
                      - HTTP
                      type: string
                    tls:
                      description: TLS on this port.
                      properties:
                        issuerRef:
                          description: |-
                            The cert-manager issuer of a certificate for the pool's hostname. That certificate becomes
                            the default. Kubernetes only.
                          properties:
                            group:
                              default: cert-manager.io
                              description: API group of the issuer.
                              maxLength: 253
                              minLength: 1
                              type: string
                            kind:
                              default: Issuer
                              description: |-
                                Kind of the issuer: `Issuer` (in the pool's namespace), `ClusterIssuer`, or the kind of an
                                external issuer.
                              maxLength: 63
                              minLength: 1
                              type: string
                            name:
                              description: Name of the issuer.
                              maxLength: 253
                              minLength: 1
                              type: string
                          required:
                          - name
                          type: object
                        mode:
                          description: TLS mode of the listener.
                          enum:
                          - Disabled
                          - Optional
                          - Required
                          - Implicit
                          type: string
                        secretNames:
                          default: []
                          description: |-
                            Names of Secrets of type kubernetes.io/tls. The certificate is selected by SNI, and the
                            first is the default. Certificates are shared by all listeners of a pool.
                          items:
                            maxLength: 253
                            minLength: 1
                            type: string
                          maxItems: 16
                          type: array
                      type: object
                  required:
                  - name
                  - port
                  - protocol
                  type: object
                  x-kubernetes-validations:
                  - message: >-
                      tls.mode must be Implicit for protocol Submissions, and Implicit is not allowed
                      for protocols SMTP and Submission
                    rule: >-
                      self.protocol == 'HTTP' || !has(self.tls) || !has(self.tls.mode) ||
                      (self.tls.mode == 'Implicit') == (self.protocol == 'Submissions')
                  - message: >-
                      HTTP has no STARTTLS; set tls.mode to Implicit for HTTPS, or to Disabled for
                      plain HTTP
                    rule: >-
                      self.protocol != 'HTTP' || !has(self.tls) || !has(self.tls.mode) ||
                      self.tls.mode == 'Implicit' || self.tls.mode == 'Disabled'
                  - message: an HTTP listener always requires an API key or token; remove `auth`
                    rule: self.protocol != 'HTTP' || !has(self.auth) || self.auth == 'Required'
                  - message: >-
                      containerPort is required, because no default can be derived from this
                      listener's port
                    rule: has(self.containerPort) || self.port >= 1024 || self.port + 2500 <= 65535
                  - message: >-
                      the listener name admin and container port 9090 are reserved for health checks
                      and metrics
                    rule: "self.name != 'admin' && (has(self.containerPort) ? self.containerPort : (self.port < 1024 ? self.port + 2500 : self.port)) != 9090"
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              milters:
                description: |-
                  Mail filters, such as rspamd and ClamAV, that run in this order before a message is
                  accepted.
                items:
                  description: A mail filter that uses the milter protocol.
                  properties:
                    address:
                      description: "The milter's address: `HOST:PORT` or `unix:/PATH`."
                      maxLength: 260
                      type: string
                      x-kubernetes-validations:
                      - message: expected a milter address such as rspamd.mail.svc:11332 or unix:/run/milter.sock
                        rule: self.matches('^(unix:/.+|(\\[[0-9a-fA-F:.]+\\]|[^ :/@]+):[0-9]{1,5})$')
                    mail:
                      default: All
                      description: Which mail the milter receives.
                      enum:
                      - All
                      - Inbound
                      - Submitted
                      type: string
                    name:
                      description: Name of the milter in logs and metrics. Must be a DNS label.
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                      type: string
                    onFailure:
                      default: Defer
                      description: |-
                        What happens to a message when the milter is unreachable, times out or violates the
                        protocol.
                      enum:
                      - Defer
                      - Accept
                      - Reject
                      - Hold
                      type: string
                    timeoutSeconds:
                      default: 30
                      description: Timeout in seconds for each of the sender, a recipient and the content.
                      maximum: 300.0
                      minimum: 1.0
                      type: integer
                  required:
                  - address
                  - name
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-validations:
                - message: each milter must have a unique name
                  rule: self.all(a, self.exists_one(b, a.name == b.name))
              postmaster:
                description: |-
                  Address that receives mail to `Postmaster` and to `postmaster@` the hostname, which every
                  mail server must accept (RFC 5321 section 4.5.1), and notices of undeliverable bounces.
                  Absent: such mail is rejected, and a notice goes to `postmaster@` the sender's domain.
                maxLength: 318
                minLength: 3
                pattern: >-
                  ^[A-Za-z0-9._+-]{1,64}@[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                type: string
              proxyProtocol:
                description: Trusted proxies that send PROXY protocol headers.
                properties:
                  trustedNetworks:
                    default: []
                    description: |-
                      Networks of the trusted proxies, in CIDR notation; /0 is not allowed. On every listener, a
                      connection from these networks is closed unless it starts with a PROXY protocol header. A
                      proxy's own address never matches the `networks` of a RelayDomain.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        each network must be in CIDR notation with no host bits set, like 192.0.2.0/24
                        or 2001:db8::/32; /0 is not allowed
                      rule: >-
                        self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                        cidr(n).masked())
                type: object
              replicas:
                default: 2
                description: >-
                  Number of nodes. While `autoscaling` is set, this has no effect and changes are
                  rejected.
                format: int32
                maximum: 500.0
                minimum: 0.0
                type: integer
              selfSignedCertificate:
                description: |-
                  Whether a pool without another certificate offers STARTTLS to every client with a
                  self-signed one; otherwise it does so only where accounts log in. Absent: true, unless the
                  pool already runs without a certificate. Kubernetes only.
                type: boolean
              service:
                default:
                  annotations: {}
                  externalTrafficPolicy: Local
                  loadBalancerSourceRanges: []
                  type: ClusterIP
                description: The Service in front of the pool.
                properties:
                  annotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    default: {}
                    description: Annotations of the Service.
                    maxProperties: 64
                    type: object
                  externalTrafficPolicy:
                    default: Local
                    description: |-
                      External traffic policy of the Service. `Local` preserves the client IP address, which is
                      needed to match allowed networks. Ignored for ClusterIP.
                    enum:
                    - Local
                    - Cluster
                    type: string
                  ipFamilyPolicy:
                    description: |-
                      IP family policy of the Service. If unset, a new Service uses `PreferDualStack` and an existing
                      Service keeps its policy.
                    enum:
                    - SingleStack
                    - PreferDualStack
                    - RequireDualStack
                    type: string
                  loadBalancerClass:
                    description: "`loadBalancerClass` of the Service."
                    maxLength: 253
                    type: string
                  loadBalancerSourceRanges:
                    default: []
                    description: Client networks that the load balancer accepts connections from.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                  type:
                    default: ClusterIP
                    description: Type of the Service.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                type: object
              template:
                default: {}
                description: |-
                  Settings that are added to the pods; each field replaces that of the RelayCluster's
                  `template`.
                properties:
                  affinity:
                    description: Node affinity, pod affinity and pod anti-affinity rules for the pods.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nodeSelector:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Labels that a Kubernetes node must have to run the pods.
                    maxProperties: 64
                    type: object
                  podAnnotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Annotations added to the pods.
                    maxProperties: 64
                    type: object
                  podLabels:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Labels added to the pods, in addition to those that the operator sets.
                    maxProperties: 64
                    type: object
                  priorityClassName:
                    description: Name of the PriorityClass for the pods.
                    maxLength: 253
                    type: string
                  resources:
                    description: |-
                      Resource requests and limits of the container. Defaults to requests of 100m CPU and 128Mi
                      memory.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  tolerations:
                    description: Taints that the pods tolerate.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
                  topologySpreadConstraints:
                    description: |-
                      Topology spread constraints for the pods. By default, pods are spread across zones and
                      Kubernetes nodes where possible.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
                type: object
            type: object
            x-kubernetes-validations:
            - message: "at least one listener is required, like {name: smtp, protocol: SMTP, port: 25}"
              rule: has(self.listeners) && self.listeners.size() > 0
            - message: each listener must have a unique port
              rule: "!has(self.listeners) || self.listeners.all(a, self.listeners.exists_one(b, a.port == b.port))"
            - message: >-
                two listeners have the same container port (by default `port`, or `port` + 2500
                for ports below 1024); set a different containerPort on one of them
              rule: "!has(self.listeners) || self.listeners.all(a, self.listeners.exists_one(b, (has(a.containerPort) ? a.containerPort : (a.port < 1024 ? a.port + 2500 : a.port)) == (has(b.containerPort) ? b.containerPort : (b.port < 1024 ? b.port + 2500 : b.port))))"
            - message: >-
                all STARTTLS listeners of a pool must have the same tls.mode; use one mode, or
                create another EdgePool
              rule: "!has(self.listeners) || self.listeners.all(a, a.protocol == 'Submissions' || a.protocol == 'HTTP' || self.listeners.all(b, b.protocol == 'Submissions' || b.protocol == 'HTTP' || (has(a.tls) && has(a.tls.mode) ? a.tls.mode : 'Optional') == (has(b.tls) && has(b.tls.mode) ? b.tls.mode : 'Optional')))"
            - message: >-
                a listener that requires TLS needs a certificate; set tls.secretNames or
                tls.issuerRef
              rule: "!has(self.listeners) || self.listeners.all(a, a.protocol != 'Submissions' && !(has(a.tls) && has(a.tls.mode) && a.tls.mode == 'Required')) || self.listeners.exists(a, has(a.tls) && (has(a.tls.issuerRef) || (has(a.tls.secretNames) && a.tls.secretNames.size() > 0)))"
            - message: "loadBalancerClass and loadBalancerSourceRanges require `type: LoadBalancer`"
              rule: >-
                self.service.type == 'LoadBalancer' || (!has(self.service.loadBalancerClass) &&
                self.service.loadBalancerSourceRanges.size() == 0)
            - message: "`clientAddress: ProxyProtocol` requires proxyProtocol.trustedNetworks; set it to the networks of your proxies"
              rule: "!has(self.clientAddress) || self.clientAddress != 'ProxyProtocol' || (has(self.proxyProtocol) && has(self.proxyProtocol.trustedNetworks) && self.proxyProtocol.trustedNetworks.size() > 0)"
            - message: >-
                replicas has no effect while autoscaling is set; change autoscaling.minReplicas
                and maxReplicas instead, or remove autoscaling
              rule: "!has(self.autoscaling) || !has(oldSelf.autoscaling) || self.replicas == oldSelf.replicas || self.replicas == 2"
          status:
            default:
              observedGeneration: -1
            description: Observed state of an edge pool.
            properties:
              addresses:
                default: []
                description: Addresses at which clients reach the pool.
                items:
                  maxLength: 253
                  type: string
                maxItems: 16
                type: array
              autoscaledReplicas:
                description: Number of nodes that autoscaling has chosen. Absent without `autoscaling`.
                format: int32
                type: integer
              conditions:
                default: []
                description: |-
                  Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, Accepted, Programmed,
                  CertificatesReady, SourceAddressReliable, LoginRequired, SourcesRestricted.
                items:
                  description: One aspect of an object's state, as `metav1.Condition`.
                  properties:
                    lastTransitionTime:
                      description: When `status` last changed (RFC 3339).
                      format: date-time
                      type: string
                    message:
                      description: Human-readable message that gives the cause and how to fix it.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: Generation of the spec that the condition is based on.
                      format: int64
                      minimum: 0.0
                      type: integer
                    reason:
                      description: Machine-readable reason, in one word.
                      maxLength: 1024
                      minLength: 1
                      type: string
                    status:
                      description: Status of the condition.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Type of the condition, such as `Ready` or `Accepted`.
                      maxLength: 316
                      minLength: 1
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              listeners:
                default: []
                description: State of the listeners.
                items:
                  description: Observed state of a listener.
                  properties:
                    certificateNotAfter:
                      description: Earliest expiry time of the listener's certificates.
                      format: date-time
                      type: string
                    name:
                      description: Name of the listener.
                      maxLength: 15
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              observedClusterGeneration:
                description: Generation of the RelayCluster that this status is based on.
                format: int64
                type: integer
              observedGeneration:
                description: Most recently observed generation of the spec.
                format: int64
                type: integer
              readyReplicas:
                default: 0
                description: Number of ready pods.
                format: int32
                type: integer
              replicas:
                default: 0
                description: Number of pods.
                format: int32
                type: integer
              selector:
                default: ""
                description: Label selector of the pods, for the scale subresource.
                maxLength: 1024
                type: string
              updatedReplicas:
                default: 0
                description: Number of pods that run the current spec.
                format: int32
                type: integer
            type: object
        required:
        - spec
        title: EdgePool
        type: object
        x-kubernetes-validations:
        - message: >-
            name must start with a letter, contain at most 40 lowercase letters, digits and
            hyphens, and not end with a hyphen
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
