apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: submissionaccounts.postroad.dev
spec:
  group: postroad.dev
  names:
    categories:
    - postroad
    kind: SubmissionAccount
    plural: submissionaccounts
    shortNames:
    - sacc
    singular: submissionaccount
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.username
      name: Username
      type: string
    - jsonPath: .spec.senders
      name: Senders
      type: string
    - jsonPath: .spec.state
      name: State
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
          The password, API keys or ServiceAccount that an application uses to log in to
          a RelayCluster, and the sender addresses that it may use.
        properties:
          spec:
            description: An application that logs in to send mail, and what it may send.
            properties:
              access:
                description: |-
                  What the account may do through the HTTP API besides sending, if the EdgePool has
                  `http.readAccess`. Absent: `Tenant`.
                enum:
                - Tenant
                - OwnMail
                - SendOnly
                type: string
              apiKeyHashes:
                description: |-
                  Hashes of API keys for the HTTP APIs, from `postroad account key`. They are valid in
                  addition to the account's other credentials. A hash does not contain the key.
                items:
                  maxLength: 256
                  minLength: 1
                  type: string
                maxItems: 8
                type: array
                x-kubernetes-validations:
                - message: >-
                    each entry must be a hash starting with API-KEY-1$, not the API key itself;
                    generate one with `postroad account key`
                  rule: self.all(h, h.startsWith('API-KEY-1$'))
              class:
                description: |-
                  Class of the account's mail, a DNS label. Absent: that of the RelayDomain of its first
                  sender.
                maxLength: 63
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                type: string
              clusterRef:
                default:
                  name: postroad
                description: The RelayCluster that this account belongs to.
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
              limits:
                description: How much the account may send in an hour; each edge node has an equal share.
                properties:
                  messagesPerHour:
                    default: 0
                    description: Maximum number of messages per hour. 0 means no limit.
                    maximum: 4294967295.0
                    minimum: 0.0
                    type: integer
                  recipientsPerHour:
                    default: 0
                    description: Maximum number of recipients per hour. 0 means no limit.
                    maximum: 4294967295.0
                    minimum: 0.0
                    type: integer
                type: object
              networks:
                description: "Networks that the account logs in from, as CIDR; empty: from anywhere."
                items:
                  maxLength: 49
                  type: string
                maxItems: 32
                type: array
                x-kubernetes-validations:
                - message: >-
                    each network must be in CIDR notation with no host bits set, like 192.0.2.0/24
                    or 2001:db8::/32; /0 is not allowed
                  rule: >-
                    self.all(n, isCIDR(n) && cidr(n).prefixLength() > 0 && cidr(n) ==
                    cidr(n).masked())
              secretName:
                description: |-
                  The Secret, in the same namespace, with `password`, `apiKey` or both, and optionally
                  `username`. `previousPassword` and `previousApiKey` stay valid while applications switch.
                  Without Kubernetes: the directory `secrets/<secretName>` beside the resources, with files of
                  these names.
                maxLength: 128
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              sendOnBehalf:
                description: |-
                  Lets the account send with a From in a domain that no RelayDomain declares, as a contact
                  form or a mailing list does. Sender then names one of `senders`, and the mail is signed only
                  for that domain.
                type: boolean
              senders:
                default: []
                description: |-
                  What the account may send from, in the envelope and in From: a domain (`shop.example`), all
                  domains below one (`*.shop.example`), or one address (`ann@shop.example`, which stands for
                  `ann+orders@shop.example` too). Each domain needs a RelayDomain of the same namespace with
                  `outbound`.
                items:
                  maxLength: 254
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              serviceAccountName:
                description: |-
                  The ServiceAccount, of the same namespace, whose pods log in with their tokens for the
                  audience `postroad`: there is no password then. Understood on Kubernetes only. A
                  ServiceAccount has one account.
                maxLength: 253
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              state:
                default: Active
                description: Whether the account may log in.
                enum:
                - Active
                - Suspended
                type: string
              username:
                description: |-
                  Login name, case-insensitively unique in a cluster. The part after an `@` must be the
                  namespace or one of its domains. Absent: `username` of the Secret, or else
                  `<name>@<namespace>`.
                maxLength: 254
                minLength: 1
                pattern: ^[^ \t\r\n]+$
                type: string
              verifiers:
                description: |-
                  Password verifiers from `postroad account`, instead of a Secret. A verifier can check a
                  password but does not contain it. List two during a password change.
                items:
                  maxLength: 512
                  minLength: 1
                  type: string
                maxItems: 2
                type: array
                x-kubernetes-validations:
                - message: >-
                    each verifier must be a password hash starting with SCRAM-SHA-256$, not the
                    password itself; generate one with `postroad account`
                  rule: self.all(v, v.startsWith('SCRAM-SHA-256$'))
            type: object
            x-kubernetes-validations:
            - message: >-
                exactly one of secretName (the Secret with the password or API key),
                serviceAccountName and verifiers must be set, unless the account has only apiKeyHashes
              rule: "[has(self.secretName), has(self.serviceAccountName), has(self.verifiers) && self.verifiers.size() > 0].exists_one(one, one) || has(self.apiKeyHashes) && !has(self.secretName) && !has(self.serviceAccountName) && (!has(self.verifiers) || self.verifiers.size() == 0)"
            - message: >-
                senders is required; list the domains or addresses that the account may send
                from
              rule: has(self.senders) && self.senders.size() > 0
          status:
            description: Observed state of an account.
            properties:
              conditions:
                default: []
                description: "Conditions: Ready, Accepted, Programmed."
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
              observedGeneration:
                description: Most recently observed generation of the spec.
                format: int64
                type: integer
              programmedRevision:
                description: |-
                  Number of the relay's configuration revision in which the current spec of this account was
                  sent to the nodes.
                format: int64
                type: integer
              username:
                description: Username that the application logs in with.
                maxLength: 254
                type: string
            type: object
        required:
        - spec
        title: SubmissionAccount
        type: object
        x-kubernetes-validations:
        - message: name must be at most 63 characters long
          rule: self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
