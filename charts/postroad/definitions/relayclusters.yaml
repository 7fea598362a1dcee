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
        description: "One mail relay: its certificates, keys and policies. Pools and domains refer to it by clusterRef."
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
                            description: Further requirements for labels.
                            items:
                              description: One requirement of a [`LabelSelector`].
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
                                  description: Values to compare it with; empty for `Exists` and `DoesNotExist`.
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
                    - message: "selector is written exactly with `from: Selector`"
                      rule: (self.from == 'Selector') == has(self.selector)
                  domainOwnership:
                    description: |-
                      Whether a namespace must prove that a domain is its own. Absent: `Trust` when only the cluster's
                      own namespace may declare domains, else `DNS`.
                    enum:
                    - Trust
                    - DNS
                    type: string
                  maxTokenLifetimeSeconds:
                    description: |-
                      Maximum lifetime of a ServiceAccount token that may log in, in seconds. A token outlives its
                      pod by at most this time. Absent: 86400.
                    maximum: 315360000.0
                    minimum: 600.0
                    type: integer
                  networks:
                    default: []
                    description: |-
                      Every network of a RelayDomain must lie inside one of these, never /0. An empty list allows
                      none. So does an absent one, except that in files (`-f`) it does not restrict the
                      RelayCluster's own namespace.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        each network is CIDR with no bits behind its prefix, like 192.0.2.0/24 or
                        2001:db8::/32, and never /0
                      rule: >-
                        self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                        cidr(n).masked())
                  nextHopNetworks:
                    description: |-
                      Private and loopback networks in which targets, tenants' smart hosts and MX hosts may be, as
                      CIDR. Absent: all. Empty: none. A DeliveryPool's smart hosts are not restricted. Link-local
                      and metadata addresses are never allowed.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        each network is CIDR with no bits behind its prefix, like 192.0.2.0/24 or
                        2001:db8::/32, and never /0
                      rule: >-
                        self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                        cidr(n).masked())
                  privateTokenEndpoints:
                    description: |-
                      Allows smart host token endpoints at loopback and private addresses. Anyone who declares a
                      smart host chooses the URL, and nodes may reach otherwise inaccessible networks.
                    type: boolean
                  sinkNetworks:
                    description: |-
                      Private networks in which the receivers of EventSinks may be, as CIDR. Every admitted
                      namespace can have requests sent there.
                    items:
                      maxLength: 49
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        each network is CIDR with no bits behind its prefix, like 192.0.2.0/24 or
                        2001:db8::/32, and never /0
                      rule: >-
                        self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                        cidr(n).masked())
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
                      The `postroad inbox` server that gets all mail that `onlyTo` does not name. It keeps one
                      inbox for each tenant. Cannot be combined with `redirectTo`.
                    properties:
                      host:
                        description: Host name or IP address.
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
                      Domains (`shop.example`), all domains below one (`*.shop.example`) and addresses
                      (`ann@shop.example`) that mail is delivered to. Other mail goes to `redirectTo` or `catch`;
                      without them it is returned as undeliverable. Empty, without either of them: mail is
                      delivered to everybody.
                    items:
                      maxLength: 254
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                  redirectTo:
                    description: The address that gets all mail that `onlyTo` does not name.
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
                description: Name servers, and where DKIM records are looked for.
                properties:
                  keyCheck:
                    default: Authoritative
                    description: Where a DKIM record must have been seen before its key signs.
                    enum:
                    - Authoritative
                    - Resolver
                    - None
                    type: string
                  resolvers:
                    default: []
                    description: DNS servers as `ip` or `ip:port`. Empty uses the system's resolv.conf.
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
                      How long events are kept, days. 0 turns history off, and with it search, reports and
                      webhooks.
                    maximum: 400.0
                    minimum: 0.0
                    type: integer
                  maxShare:
                    default: 15
                    description: The share of a queue node's volume that history may use, percent.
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
                - message: write a name like mail.example.org, without scheme, port or spaces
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
                  description: Names another object of the same namespace.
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
                - message: "the CA must live at least four times as long as leaves: raise caDays or lower leafDays"
                  rule: self.caDays >= 4 * self.leafDays
              logAddresses:
                default: Full
                description: >-
                  How much of senders' and recipients' addresses the logs of edge and delivery
                  nodes show.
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
                      description: "Days on which the window opens; empty: every day."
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
                      - message: start is a time of day from 00:00 to 23:59
                        rule: self.matches('^([01]?[0-9]|2[0-3]):[0-5][0-9]$')
                    timeZone:
                      description: "IANA time zone, like `Europe/Berlin`. Absent: UTC."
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
                    description: Whether the built-in reply rules apply after those of `replies`.
                    enum:
                    - Enabled
                    - Disabled
                    type: string
                  providers:
                    description: |-
                      Mailbox providers: changes to built-in ones, and further ones. All domains whose MX hosts
                      belong to a provider share its limits and pauses.
                    items:
                      description: A receiver that hosts the mail of many domains.
                      properties:
                        limits:
                          description: >-
                            Limits for the provider across all delivery nodes. An absent limit keeps its
                            built-in value.
                          properties:
                            connections:
                              description: "Open connections; 0: no limit."
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                            messagesPerHour:
                              description: "Messages per hour, spread evenly; 0: no limit."
                              maximum: 4294967295.0
                              minimum: 0.0
                              type: integer
                            messagesPerSecond:
                              description: "Messages per second; 0: no limit."
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                          type: object
                        messagesPerConnection:
                          description: |-
                            Messages before a connection to the provider is closed. Absent: the built-in value, else
                            that of the DeliveryPool.
                          maximum: 10000.0
                          minimum: 1.0
                          type: integer
                        mx:
                          description: |-
                            Suffixes of its MX host names, matched at label boundaries: `google.com` matches
                            `aspmx.l.google.com`. The longest suffix decides between providers. Required unless the
                            provider is built in.
                          items:
                            maxLength: 256
                            minLength: 1
                            type: string
                          maxItems: 64
                          type: array
                        name:
                          description: |-
                            Name of the provider. If it names a built-in provider, like `gmail`, the fields set here
                            override the built-in values.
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
                      What to do when a next hop refuses or defers mail. These rules come before the built-in
                      ones, and the first that matches counts.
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
                      - message: "Return and Suppress need codes, enhanced or text: without them all deferred mail would be returned"
                        rule: >-
                          (self.action != 'Return' && self.action != 'Suppress') || (has(self.codes) &&
                          self.codes.size() > 0) || (has(self.enhanced) && self.enhanced.size() > 0) ||
                          (has(self.text) && self.text.size() > 0)
                      - message: pauseSeconds is for SlowDown, PauseProvider and PauseSender
                        rule: "!has(self.pauseSeconds) || self.action == 'SlowDown' || self.action == 'PauseProvider' || self.action == 'PauseSender'"
                    maxItems: 128
                    type: array
                  tenants:
                    description: >-
                      Weights and limits of tenants. A tenant that is not listed has weight 1 and no
                      limit.
                    items:
                      description: A tenant's share of delivery.
                      properties:
                        limits:
                          description: Limits on the tenant's mail to all next hops, across all delivery nodes.
                          properties:
                            connections:
                              description: "Open connections; 0: no limit."
                              maximum: 1000000.0
                              minimum: 0.0
                              type: integer
                            messagesPerHour:
                              description: "Messages per hour, spread evenly; 0: no limit."
                              maximum: 4294967295.0
                              minimum: 0.0
                              type: integer
                            messagesPerSecond:
                              description: "Messages per second; 0: no limit."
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
                            The tenant's share when several tenants wait for the same next hop: weight 3 sends three
                            messages for each one of weight 1.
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
                - message: delayNoticeAfterHours must be at most giveUpAfterHours; 0 sends no notice
                  rule: self.delayNoticeAfterHours <= self.giveUpAfterHours
              suppression:
                description: Automatic additions to the suppression list.
                properties:
                  automatic:
                    default: true
                    description: |-
                      Suppress recipients who complained, or whom their own host refused as unknown on two
                      different days.
                    type: boolean
                  days:
                    default: 30
                    description: How long a recipient who was refused as unknown stays suppressed, days.
                    maximum: 3650.0
                    minimum: 1.0
                    type: integer
                type: object
              template:
                default: {}
                description: Settings that are added to the pods of every pool.
                properties:
                  affinity:
                    description: Which Kubernetes nodes and other pods the pods are placed near to, or away from.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nodeSelector:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Labels of Kubernetes nodes that pods may run on.
                    maxProperties: 64
                    type: object
                  podAnnotations:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Annotations of the pods.
                    maxProperties: 64
                    type: object
                  podLabels:
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    description: Labels of the pods, beside the operator's own.
                    maxProperties: 64
                    type: object
                  priorityClassName:
                    description: Priority of the pods.
                    maxLength: 253
                    type: string
                  resources:
                    description: "Requests and limits of the container; absent: requests of 100m of CPU and 128Mi of memory."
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
                    description: "How pods spread; absent: over zones and Kubernetes nodes, as far as there are enough."
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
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
                  Value of the annotation `postroad.dev/rotate-ca` whose rotation is complete. Absent during a
                  rotation.
                maxLength: 253
                type: string
              clusterID:
                description: Id of the queue that was made for this cluster.
                maxLength: 36
                type: string
              conditions:
                default: []
                description: |-
                  Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, MaintenanceWindowOpen,
                  CertificateAuthorityReady, ConfigSynced, HostnameQualified, Programmed.
                items:
                  description: One aspect of an object's state, as `metav1.Condition`.
                  properties:
                    lastTransitionTime:
                      description: When `status` last changed (RFC 3339).
                      format: date-time
                      type: string
                    message:
                      description: Human-readable cause and remedy.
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
                      description: "Type of the condition: `Ready`, `Accepted`, …"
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
                description: Revision of the configuration that the queue holds.
                format: int64
                type: integer
              delivery:
                description: Delivery nodes, `ready/desired`.
                maxLength: 23
                type: string
              edge:
                description: Edge nodes, `ready/desired`.
                maxLength: 23
                type: string
              image:
                description: Image of the nodes.
                maxLength: 512
                type: string
              nextMaintenanceWindow:
                description: When the next maintenance window opens.
                format: date-time
                type: string
              nodes:
                description: How many nodes have that revision.
                properties:
                  programmed:
                    default: 0
                    description: Nodes that have the newest revision.
                    format: int32
                    type: integer
                  total:
                    default: 0
                    description: Ready nodes.
                    format: int32
                    type: integer
                type: object
              observedGeneration:
                description: Most recently observed generation of the spec.
                format: int64
                type: integer
              queue:
                description: Queue nodes, `ready/desired`.
                maxLength: 23
                type: string
            type: object
        required:
        - spec
        title: RelayCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            the name has at most 40 lower-case letters, digits and inner hyphens, and
            begins with a letter
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
