apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: relayclusters.postroad.dev
spec:
  group: postroad.dev
  names:
    categories:
    - postroad
    kind: RelayCluster
    plural: relayclusters
    shortNames:
    - rc
    singular: relaycluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: edge nodes ready/desired
      jsonPath: .status.edge
      name: Edge
      type: string
    - description: queue nodes ready/desired
      jsonPath: .status.queue
      name: Queue
      type: string
    - description: delivery nodes ready/desired
      jsonPath: .status.delivery
      name: Delivery
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A Postroad mail relay, with its certificates, keys and policies. Pools and
          domains reference it with clusterRef.
        properties:
          spec:
            description: Cluster-wide settings, including access control, DNS and retries.
            properties:
              access:
                default:
                  allowedNamespaces:
                    from: Same
                  networks: []
                description: Which namespaces may declare domains, and for which client networks.
                properties:
                  allowedNamespaces:
                    default:
                      from: Same
                    description: Namespaces whose RelayDomains are accepted.
                    properties:
                      from:
                        default: Same
                        description: Namespaces whose RelayDomains are accepted.
                        enum:
                        - Same
                        - All
                        - Selector
                        type: string
                      selector:
                        description: "Chooses namespaces by their labels, with `from: Selector`."
                        properties:
                          matchExpressions:
                            default: []
                            description: Additional label requirements that a namespace must meet.
                            items:
                              description: A requirement of a label selector.
                              properties:
                                key:
                                  description: Key of the label.
                                  maxLength: 317
                                  type: string
                                operator:
                                  description: How the value of the label is compared.
                                  enum:
                                  - In
                                  - NotIn
                                  - Exists
                                  - DoesNotExist
                                  type: string
                                values:
                                  default: []
                                  description: Values to compare the label with. Must be empty for `Exists` and `DoesNotExist`.
                                  items:
                                    maxLength: 63
                                    type: string
                                  maxItems: 32
                                  type: array
                              required:
                              - key
                              - operator
                              type: object
                            maxItems: 16
                            type: array
                          matchLabels:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            default: {}
                            description: Labels that a namespace must have, with these values.
                            maxProperties: 64
                            type: object
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: "selector is required with `from: Selector` and not allowed otherwise"
                      rule: (self.from == 'Selector') == has(self.selector)
                  domainOwnership:
                    description: |-
                      Whether a namespace must prove that it owns a domain. Defaults to `Trust` if only the
                      RelayCluster's namespace may configure domains, and to `DNS` otherwise.
                    enum:
                    - Trust
                    - DNS
                    type: string
                  maxTokenLifetimeSeconds:
                    description: |-
                      Maximum lifetime of a ServiceAccount token that is accepted for login, in seconds. A token
                      stays usable for at most this long after its pod is deleted. Defaults to 86400.
                    maximum: 315360000.0
                    minimum: 600.0
                    type: integer
                  networks:
                    default: []
                    description: |-
                      Client networks that RelayDomains may allow; /0 is not permitted. Every network of a
                      RelayDomain must be within one of these. If the list is empty or unset, no networks are
                      allowed. Exception: with configuration files (`-f`) and no list, RelayDomains in the
                      RelayCluster's own namespace may allow any network.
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
                  nextHopNetworks:
                    description: |-
                      Private and loopback networks that are allowed for inbound targets, tenants' smart hosts and
                      MX hosts, in CIDR notation. If unset, all are allowed; if empty, none are. A DeliveryPool's
                      smart hosts are not restricted. Link-local and cloud metadata addresses are never allowed.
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
                  privateTokenEndpoints:
                    description: |-
                      Whether the OAuth token endpoints of smart hosts may have loopback or private addresses. If
                      enabled, anyone who can configure a smart host can make nodes send requests to otherwise
                      inaccessible networks.
                    type: boolean
                  sinkNetworks:
                    description: |-
                      Private networks that webhooks (EventSinks) may send requests to, in CIDR notation. Every
                      allowed namespace can direct requests to these networks.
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
              blockListChecks:
                description: >-
                  DNS block lists on which the relay's own addresses and domains are looked up
                  every hour.
                properties:
                  addressLists:
                    description: >-
                      Lists of IP addresses, on which the source addresses of all DeliveryPools are
                      looked up.
                    items:
                      description: A DNS block list.
                      properties:
                        answers:
                          description: |-
                            DNS answers that mean a listing. Defaults to all of 127.0.0.0/8 except 127.0.0.1 and
                            127.255.255.0/24, which block lists use to report errors.
                          items:
                            maxLength: 15
                            type: string
                          maxItems: 64
                          type: array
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
                  addresses:
                    description: >-
                      Further IP addresses that receivers see mail from, such as that of a NAT
                      gateway.
                    items:
                      maxLength: 45
                      minLength: 2
                      type: string
                    maxItems: 256
                    type: array
                  domainLists:
                    description: |-
                      Lists of domains, on which the outbound and return path domains and the relay's `hostname`
                      are looked up.
                    items:
                      description: A DNS block list.
                      properties:
                        answers:
                          description: |-
                            DNS answers that mean a listing. Defaults to all of 127.0.0.0/8 except 127.0.0.1 and
                            127.255.255.0/24, which block lists use to report errors.
                          items:
                            maxLength: 15
                            type: string
                          maxItems: 64
                          type: array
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
                type: object
              deletionPolicy:
                default: Retain
                description: |-
                  What happens to the CA and the sealing key when the RelayCluster is deleted, and to
                  generated DKIM keys when their RelayDomain is deleted. Changes also apply to existing keys.
                enum:
                - Retain
                - Delete
                type: string
              delivery:
                description: Restricts recipients, so that mail from test systems cannot reach customers.
                properties:
                  catch:
                    description: |-
                      The `postroad inbox` server that receives all mail for recipients that do not match
                      `onlyTo`. It keeps one inbox per tenant. Cannot be combined with `redirectTo`.
                    properties:
                      host:
                        description: Hostname or IP address.
                        maxLength: 253
                        minLength: 1
                        type: string
                      port:
                        default: 2526
                        description: TCP port.
                        maximum: 65535.0
                        minimum: 1.0
                        type: integer
                    required:
                    - host
                    type: object
                  onlyTo:
                    default: []
                    description: |-
                      Recipients that mail may be delivered to: domains (`shop.example`), all subdomains of a
                      domain (`*.shop.example`) or addresses (`ann@shop.example`). All other mail goes to
                      `redirectTo` or `catch`, or bounces if neither is set. If the list is empty and neither is
                      set, delivery is unrestricted.
                    items:
                      maxLength: 254
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                  redirectTo:
                    description: Address that receives all mail for recipients that do not match `onlyTo`.
                    maxLength: 318
                    minLength: 3
                    pattern: >-
                      ^[A-Za-z0-9._+-]{1,64}@[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                    type: string
                type: object
              dns:
                default:
                  keyCheck: Authoritative
                  resolvers: []
                description: Name servers, and where records are published and looked for.
                properties:
                  delegationZone:
                    description: |-
                      A zone that external-dns manages, for the records of RelayDomains whose DNS is elsewhere
                      (`outbound.dns.mode: Delegated`). Changing it breaks their CNAMEs.
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                    type: string
                  keyCheck:
                    default: Authoritative
                    description: Where a DKIM record must be visible before its key is used for signing.
                    enum:
                    - Authoritative
                    - Resolver
                    - None
                    type: string
                  publishZones:
                    description: |-
                      Zones that external-dns manages, like `shop.example`. RelayDomains in these zones may have
                      their records published with `outbound.dns`, if the operator's settings allow it too.
                    items:
                      maxLength: 253
                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      type: string
                    maxItems: 1024
                    type: array
                  resolvers:
                    default: []
                    description: DNS servers as `ip` or `ip:port`. If empty, the system's resolv.conf is used.
                    items:
                      maxLength: 53
                      type: string
                    maxItems: 8
                    type: array
                type: object
              events:
                description: How much history queue nodes keep.
                properties:
                  days:
                    default: 7
                    description: |-
                      Number of days that events are kept. 0 disables message history, which also disables search,
                      reports and webhooks.
                    maximum: 400.0
                    minimum: 0.0
                    type: integer
                  maxShare:
                    default: 15
                    description: Maximum percentage of a queue node's volume that message history may use.
                    maximum: 50.0
                    minimum: 1.0
                    type: integer
                type: object
              hostname:
                description: |-
                  Host name of the relay, like `mail.example.org`, used in the greeting, EHLO, trace fields
                  and the sender of bounces. A pool may override it. Absent: EHLO uses an address, and bounces
                  come from a domain of the message's tenant.
                maxLength: 255
                type: string
                x-kubernetes-validations:
                - message: expected a DNS name such as mail.example.org, without scheme, port or spaces
                  rule: self.matches('^[^ @:/*_]*$')
              image:
                description: |-
                  Image of all nodes. Absent: the operator's `--node-image` at the time it first saw the
                  cluster, so upgrading the operator alone replaces no pods.
                maxLength: 512
                type: string
              imagePullSecrets:
                default: []
                description: Secrets that the image is pulled with.
                items:
                  description: Reference to another object in the same namespace.
                  properties:
                    name:
                      description: Name of the object.
                      maxLength: 253
                      minLength: 1
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 8
                type: array
              internalTLS:
                default:
                  caDays: 365
                  leafDays: 30
                description: Certificates between nodes.
                properties:
                  caDays:
                    default: 365
                    description: Lifetime of a generated CA, days. The operator rotates it after two thirds.
                    maximum: 3650.0
                    minimum: 30.0
                    type: integer
                  caSecretName:
                    description: |-
                      Secret in the same namespace with a CA of your own, a root or an intermediate: `tls.crt` and
                      `tls.key`, or `ca.crt` and `ca.key`. Changing the CA in it, or this field, starts a
                      rotation. Absent: the operator generates the CA.
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    type: string
                  leafDays:
                    default: 30
                    description: Lifetime of a node's certificate, in days. It is renewed after two thirds.
                    maximum: 90.0
                    minimum: 1.0
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: caDays must be at least 4 times leafDays; increase caDays or decrease leafDays
                  rule: self.caDays >= 4 * self.leafDays
              logAddresses:
                default: Full
                description: >-
                  How much of senders' and recipients' addresses the logs and traces of nodes
                  show.
                enum:
                - Full
                - Domain
                - None
                type: string
              maintenanceWindows:
                description: |-
                  When the operator may restart healthy pods for another image or `template`; empty: at any
                  time.
                items:
                  description: A weekly period in which the operator may restart healthy pods.
                  properties:
                    days:
                      default: []
                      description: Days on which the window opens. An empty list means every day.
                      items:
                        description: A day of the week.
                        enum:
                        - Monday
                        - Tuesday
                        - Wednesday
                        - Thursday
                        - Friday
                        - Saturday
                        - Sunday
                        type: string
                      maxItems: 7
                      type: array
                    durationMinutes:
                      description: Length of the window in minutes. It may extend past midnight.
                      maximum: 10080.0
                      minimum: 5.0
                      type: integer
                    start:
                      description: Local time at which the window opens, like `02:30`.
                      maxLength: 5
                      type: string
                      x-kubernetes-validations:
                      - message: start must be a time of day from 00:00 to 23:59
                        rule: self.matches('^([01]?[0-9]|2[0-3]):[0-5][0-9]$')
                    timeZone:
                      description: IANA time zone, like `Europe/Berlin`. Defaults to UTC.
                      maxLength: 64
                      minLength: 1
                      type: string
                  required:
                  - durationMinutes
                  - start
                  type: object
                maxItems: 16
                type: array
              networkPolicy:
                default: Enabled
                description: >-
                  Whether the operator writes NetworkPolicies, which restrict who may connect to
                  which pods.
                enum:
                - Enabled
                - Disabled
                type: string
              pacing:
                description: "Delivery pacing: mailbox provider limits, tenant shares and reply rules."
                properties:
                  builtInReplies:
                    default: Enabled
                    description: Whether the built-in reply rules apply after the rules in `replies`.
                    enum:
                    - Enabled
                    - Disabled
                    type: string
                  providers:
                    description: |-
                      Additional mailbox providers and overrides for the built-in ones. All domains whose MX hosts
                      belong to a provider share its limits and pauses.
                    items:
                      description: A mailbox provider that hosts mail for many domains.
                      properties:
                        limits:
                          description: >-
                            Limits for the provider across all delivery nodes. An unset limit keeps its
                            built-in value.
                          properties:
                            connections:
                              description: Maximum number of concurrent connections. 0 means no limit.
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                            messagesPerHour:
                              description: >-
                                Maximum number of messages per hour, spread evenly over the hour. 0 means no
                                limit.
                              maximum: 4294967295.0
                              minimum: 0.0
                              type: integer
                            messagesPerSecond:
                              description: Maximum number of messages per second. 0 means no limit.
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                          type: object
                        messagesPerConnection:
                          description: |-
                            Maximum number of messages sent over one connection to the provider. Defaults to the
                            provider's built-in value, if any, and otherwise to the DeliveryPool's setting.
                          maximum: 10000.0
                          minimum: 1.0
                          type: integer
                        mx:
                          description: |-
                            Domain suffixes of the provider's MX hostnames, matched at label boundaries: `google.com`
                            matches `aspmx.l.google.com`. If several providers match, the longest suffix wins. Required
                            unless the provider is built in.
                          items:
                            maxLength: 256
                            minLength: 1
                            type: string
                          maxItems: 64
                          type: array
                        name:
                          description: |-
                            Name of the provider. For a built-in provider, like `gmail`, the fields set here override
                            the built-in values.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 128
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  replies:
                    description: |-
                      Rules for what to do when a next hop rejects or defers mail. They are checked before the
                      built-in rules, and the first match applies.
                    items:
                      description: >-
                        A rule that maps SMTP replies to an action. A reply must meet all conditions
                        that are set.
                      properties:
                        action:
                          description: What happens when a reply matches.
                          enum:
                          - SlowDown
                          - FewerConnections
                          - PauseProvider
                          - PauseSender
                          - RetryLater
                          - Return
                          - Suppress
                          type: string
                        codes:
                          description: "Reply codes in quotes, with `x` for any digit: `\"421\"`, `\"4xx\"`. Empty: any 4xx and 5xx."
                          items:
                            maxLength: 3
                            pattern: ^[45][0-9xX*]{2}$
                            type: string
                          maxItems: 16
                          type: array
                        enhanced:
                          description: "Enhanced status codes, with `*` for any number: `4.7.28`, `4.7.*`. Empty: any, or none."
                          items:
                            maxLength: 9
                            pattern: ^[45xX*]([.]([0-9]{1,3}|[xX*])){2}$
                            type: string
                          maxItems: 64
                          type: array
                        name:
                          description: |-
                            Name of the rule, as `postroad why` shows it. A built-in rule of the same name no longer
                            applies.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        pauseSeconds:
                          description: |-
                            Length of the pause, seconds. Absent: 300 for `PauseProvider` and `PauseSender`, 2 for
                            `SlowDown`. Other actions have no pause.
                          maximum: 86400.0
                          minimum: 1.0
                          type: integer
                        provider:
                          description: "The provider whose replies it matches, built in or of `providers`. Absent: any next hop."
                          maxLength: 63
                          minLength: 1
                          type: string
                        text:
                          description: |-
                            Phrases of which the reply must contain one, in any letter case. Mail addresses in the reply
                            are not searched. Empty: any text.
                          items:
                            maxLength: 200
                            minLength: 1
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - action
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          actions Return and Suppress require `codes`, `enhanced` or `text`; otherwise
                          all deferred mail would bounce
                        rule: >-
                          (self.action != 'Return' && self.action != 'Suppress') || (has(self.codes) &&
                          self.codes.size() > 0) || (has(self.enhanced) && self.enhanced.size() > 0) ||
                          (has(self.text) && self.text.size() > 0)
                      - message: >-
                          pauseSeconds is allowed only with the actions SlowDown, PauseProvider and
                          PauseSender
                        rule: "!has(self.pauseSeconds) || self.action == 'SlowDown' || self.action == 'PauseProvider' || self.action == 'PauseSender'"
                    maxItems: 128
                    type: array
                  sendAheadExceptions:
                    description: |-
                      Next hops that get a message's envelope only after they have answered the previous message.
                      An entry is a hostname, which includes its subdomains, an IP address, or `*` for all. It
                      matches MX hosts, smart hosts and inbound targets.
                    items:
                      maxLength: 256
                      minLength: 1
                      type: string
                    maxItems: 100
                    type: array
                  tenants:
                    description: >-
                      Weights and limits of tenants. A tenant that is not listed has weight 1 and no
                      limit.
                    items:
                      description: Delivery weight and limits of a tenant.
                      properties:
                        limits:
                          description: Limits on the tenant's mail to all next hops, across all delivery nodes.
                          properties:
                            connections:
                              description: Maximum number of concurrent connections. 0 means no limit.
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                            messagesPerHour:
                              description: >-
                                Maximum number of messages per hour, spread evenly over the hour. 0 means no
                                limit.
                              maximum: 4294967295.0
                              minimum: 0.0
                              type: integer
                            messagesPerSecond:
                              description: Maximum number of messages per second. 0 means no limit.
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                          type: object
                        name:
                          description: The tenant's namespace.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        weight:
                          default: 1
                          description: |-
                            Relative weight of the tenant when several tenants have mail waiting for the same next hop.
                            A tenant with weight 3 sends three messages for every message of a tenant with weight 1.
                          maximum: 1000.0
                          minimum: 1.0
                          type: integer
                      required:
                      - name
                      type: object
                    maxItems: 512
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
              paused:
                default: false
                description: |-
                  Pauses the operator. It then only updates status and renews the certificates that nodes need
                  to reach each other. All other changes wait, including `deletionPolicy`.
                type: boolean
              queueLimits:
                description: >-
                  Fixed limits on tenants' queued mail. The limits of other tenants shrink with
                  the free space.
                items:
                  description: A fixed limit on one tenant's queued mail.
                  properties:
                    size:
                      description: |-
                        Disk space on each queue node for the tenant's outbound mail, and as much again for its
                        inbound mail, as a Kubernetes quantity of at least 1Mi. Half of it may be scheduled or held.
                      maxLength: 32
                      type: string
                    tenant:
                      description: The tenant's namespace.
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                      type: string
                  required:
                  - size
                  - tenant
                  type: object
                maxItems: 256
                type: array
              reputation:
                description: |-
                  Watches the bounce and complaint rates of each account and sender domain. `{}` turns it on
                  with the defaults.
                properties:
                  holdAccounts:
                    default: false
                    description: >-
                      Holds the new mail of an account that passes a threshold, until someone
                      releases it.
                    type: boolean
                  holdDomains:
                    default: false
                    description: |-
                      Holds the new mail of a sender domain that passes a threshold, from all of its accounts and
                      networks, until someone releases it.
                    type: boolean
                  maxBouncePercent:
                    default: 5.0
                    description: >-
                      Highest acceptable percentage of recipients whose address or domain does not
                      exist.
                    maximum: 100.0
                    minimum: 0.01
                    type: number
                  maxComplaintPercent:
                    default: 0.3
                    description: Highest acceptable percentage of recipients who report the mail as spam.
                    maximum: 100.0
                    minimum: 0.01
                    type: number
                  minComplaints:
                    default: 10
                    description: >-
                      Number of different recipients who must complain before the complaint rate is
                      judged.
                    maximum: 10000000.0
                    minimum: 1.0
                    type: integer
                  minRecipients:
                    default: 200
                    description: Number of recipients in 24 hours below which a sender's rates are not judged.
                    maximum: 10000000.0
                    minimum: 1.0
                    type: integer
                type: object
              retry:
                default:
                  delayNoticeAfterHours: 4
                  firstSeconds: 300
                  giveUpAfterHours: 120
                  maxSeconds: 14400
                description: Retry schedule for deferred mail.
                properties:
                  delayNoticeAfterHours:
                    default: 4
                    description: "Age in hours at which a delay notification is sent, at most `giveUpAfterHours`; 0: never."
                    maximum: 720.0
                    minimum: 0.0
                    type: integer
                  firstSeconds:
                    default: 300
                    description: Wait after the first deferral, seconds.
                    maximum: 3600.0
                    minimum: 30.0
                    type: integer
                  giveUpAfterHours:
                    default: 120
                    description: |-
                      Age in hours at which mail is bounced. RFC 5321 section 4.5.4.1 recommends four to five
                      days.
                    maximum: 720.0
                    minimum: 1.0
                    type: integer
                  maxSeconds:
                    default: 14400
                    description: Maximum delay between attempts, in seconds; at least `firstSeconds`.
                    maximum: 86400.0
                    minimum: 30.0
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: maxSeconds must be at least firstSeconds
                  rule: self.maxSeconds >= self.firstSeconds
                - message: >-
                    delayNoticeAfterHours must be at most giveUpAfterHours; 0 disables delay
                    notifications
                  rule: self.delayNoticeAfterHours <= self.giveUpAfterHours
              suppression:
                description: Automatic additions to the suppression list.
                properties:
                  automatic:
                    default: true
                    description: |-
                      Whether a recipient is added to the suppression list after a spam complaint, or after the
                      recipient's mail server rejects the address as unknown on two different days.
                    type: boolean
                  days:
                    default: 30
                    description: >-
                      Number of days that a recipient who was rejected as unknown stays on the
                      suppression list.
                    maximum: 3650.0
                    minimum: 1.0
                    type: integer
                type: object
              template:
                default: {}
                description: Settings that are added to the pods of every pool.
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
              tracing:
                description: |-
                  OpenTelemetry traces. Only the operator reads this; without Kubernetes, set the variables
                  in each node's environment.
                properties:
                  env:
                    default: []
                    description: |-
                      `OTEL_*` environment variables for the pods of every pool, such as
                      `OTEL_EXPORTER_OTLP_ENDPOINT`. A change replaces the pods.
                    items:
                      description: An environment variable, as in a container.
                      properties:
                        name:
                          description: Name of the variable, which starts with `OTEL_`.
                          maxLength: 128
                          pattern: ^OTEL_[A-Z0-9_]+$
                          type: string
                        value:
                          description: The value.
                          maxLength: 4096
                          type: string
                        valueFrom:
                          description: Source of the value, such as `secretKeyRef` or `fieldRef`. It replaces `value`.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      required:
                      - name
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
            type: object
          status:
            default:
              observedGeneration: -1
            description: Observed state of a cluster.
            properties:
              caNotAfter:
                description: When the CA's certificate expires.
                format: date-time
                type: string
              caRotation:
                description: |-
                  Value of the `postroad.dev/rotate-ca` annotation for the last completed CA rotation. Unset
                  while a rotation is in progress.
                maxLength: 253
                type: string
              clusterID:
                description: Unique ID of the queue that was created for this cluster.
                maxLength: 36
                type: string
              conditions:
                default: []
                description: |-
                  Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, MaintenanceWindowOpen,
                  CertificateAuthorityReady, ConfigSynced, HostnameQualified, MailServed,
                  NotBlockListed, Programmed.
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
              configRevision:
                description: Revision of the configuration stored in the queue.
                format: int64
                type: integer
              delivery:
                description: Number of ready and desired delivery nodes, like `2/3`.
                maxLength: 23
                type: string
              edge:
                description: Number of ready and desired edge nodes, like `2/3`.
                maxLength: 23
                type: string
              image:
                description: Container image that the nodes run.
                maxLength: 512
                type: string
              nextMaintenanceWindow:
                description: When the next maintenance window opens.
                format: date-time
                type: string
              nodes:
                description: Number of nodes that have the current configuration revision.
                properties:
                  programmed:
                    default: 0
                    description: Number of nodes that have the latest configuration revision.
                    format: int32
                    type: integer
                  total:
                    default: 0
                    description: Number of ready nodes.
                    format: int32
                    type: integer
                type: object
              observedGeneration:
                description: Most recently observed generation of the spec.
                format: int64
                type: integer
              queue:
                description: Number of ready and desired queue nodes, like `2/3`.
                maxLength: 23
                type: string
            type: object
        required:
        - spec
        title: RelayCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            name must start with a letter, contain at most 40 lowercase letters, digits and
            hyphens, and not end with a hyphen
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
