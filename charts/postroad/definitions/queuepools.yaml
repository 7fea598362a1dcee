apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: queuepools.postroad.dev
spec:
  group: postroad.dev
  names:
    categories:
    - postroad
    kind: QueuePool
    plural: queuepools
    shortNames:
    - qp
    singular: queuepool
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .spec.replicas
      name: Desired
      type: integer
    - description: nodes that are in the queue
      jsonPath: .status.replicas
      name: Members
      type: integer
    - jsonPath: .status.readyReplicas
      name: Ready-Pods
      type: integer
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.operation.type
      name: Operation
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: "The queue nodes of a RelayCluster: replicated mail on volumes of their own."
        properties:
          spec:
            description: The queue nodes of a cluster, one pool for each cluster.
            properties:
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
                    description: >-
                      Its namespace; the resource's own when absent. Pools live in their cluster's
                      namespace.
                    maxLength: 63
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "clusterRef cannot be changed: make a new object"
                  rule: self == oldSelf
              replaceAfterSeconds:
                default: 900
                description: |-
                  How long a node may be unavailable before it is replaced under a new id, in seconds; 0:
                  never.
                format: int32
                maximum: 604800.0
                minimum: 0.0
                type: integer
                x-kubernetes-validations:
                - message: write 0 to never replace a node, else at least 60
                  rule: self == 0 || self >= 60
              replicas:
                default: 3
                description: |-
                  Number of queue nodes. More nodes add capacity; each shard stays on `replicationFactor` of
                  them.
                format: int32
                maximum: 64.0
                minimum: 1.0
                type: integer
              replicationFactor:
                default: 3
                description: |-
                  Replicas of each shard: 1, 3 or 5. On a change, replicas are added or removed one at a time
                  while the queue keeps accepting mail.
                format: int32
                maximum: 5.0
                minimum: 1.0
                type: integer
                x-kubernetes-validations:
                - message: a shard has 1, 3 or 5 copies
                  rule: self in [1, 3, 5]
              shards:
                default: 16
                description: >-
                  Number of Raft groups besides the control group, a power of two. It cannot be
                  changed later.
                format: int32
                maximum: 256.0
                minimum: 1.0
                type: integer
                x-kubernetes-validations:
                - message: shards is a power of two, at most 256
                  rule: self in [1, 2, 4, 8, 16, 32, 64, 128, 256]
                - message: "shards cannot be changed: a message's shard is fixed by its id"
                  rule: self == oldSelf
              storage:
                default:
                  size: 20Gi
                  whenDeleted: Retain
                  whenScaled: Retain
                description: Volumes of the nodes.
                properties:
                  size:
                    default: 20Gi
                    description: |-
                      Size of each volume, a Kubernetes quantity; at least 2Gi. It can be lowered only to take
                      back an increase that failed (reason `VolumeCannotGrow`).
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: size is a quantity of at least 2Gi
                      rule: isQuantity(self) && quantity(self).compareTo(quantity('2Gi')) >= 0
                  storageClassName:
                    description: |-
                      StorageClass of the volumes; absent: the default one of Kubernetes. It cannot be changed
                      later.
                    maxLength: 253
                    type: string
                  whenDeleted:
                    default: Retain
                    description: What becomes of volumes when the pool is deleted.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  whenScaled:
                    default: Retain
                    description: What happens to a node's volume on scale-down.
                    enum:
                    - Retain
                    - Delete
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "storageClassName cannot be changed: make a new pool"
                  rule: >-
                    has(self.storageClassName) == has(oldSelf.storageClassName) &&
                    (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
              template:
                default: {}
                description: |-
                  Settings that are added to the pods; each field replaces that of the RelayCluster's
                  `template`.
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
            x-kubernetes-validations:
            - message: "fewer nodes than copies: replicas must be at least replicationFactor"
              rule: self.replicas >= self.replicationFactor
          status:
            default:
              observedGeneration: -1
            description: Observed state of a queue pool.
            properties:
              clusterID:
                description: Id of the queue, which also identifies its volumes.
                maxLength: 36
                type: string
              conditions:
                default: []
                description: |-
                  Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, Accepted, QuorumHealthy,
                  CopiesSpread, ScaleBlocked.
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
              groups:
                description: How many Raft groups there are, and how many of them are healthy.
                properties:
                  fullyReplicated:
                    default: 0
                    description: Groups whose copies are all up to date.
                    format: int32
                    type: integer
                  total:
                    default: 0
                    description: "All groups: the shards and the control group."
                    format: int32
                    type: integer
                  withLeader:
                    default: 0
                    description: Groups that have a leader.
                    format: int32
                    type: integer
                type: object
              members:
                default: []
                description: The queue nodes.
                items:
                  description: A queue node.
                  properties:
                    certificateNotAfter:
                      description: When the node's certificate expires.
                      format: date-time
                      type: string
                    groups:
                      description: Number of Raft groups with a replica on this node.
                      format: int32
                      type: integer
                    leads:
                      description: Number of Raft groups that this node leads.
                      format: int32
                      type: integer
                    machine:
                      description: Kubernetes node that it runs on.
                      maxLength: 253
                      type: string
                    nodeID:
                      description: Id of the node's disk. It is never reused.
                      format: int64
                      maximum: 4294967295.0
                      minimum: 1.0
                      type: integer
                    podName:
                      default: ""
                      description: Name of the node's pod.
                      maxLength: 253
                      type: string
                    pvcName:
                      default: ""
                      description: Name of the node's PersistentVolumeClaim.
                      maxLength: 253
                      type: string
                    state:
                      description: State of the node.
                      enum:
                      - Joining
                      - Ready
                      - Leaving
                      - Silent
                      - Lost
                      type: string
                    version:
                      description: Postroad version of the node.
                      maxLength: 64
                      type: string
                    zone:
                      description: Zone that the node runs in.
                      maxLength: 63
                      type: string
                  required:
                  - nodeID
                  - state
                  type: object
                maxItems: 128
                type: array
                x-kubernetes-list-map-keys:
                - nodeID
                x-kubernetes-list-type: map
              observedClusterGeneration:
                description: Generation of the RelayCluster that this status takes into account.
                format: int64
                type: integer
              observedGeneration:
                description: Most recently observed generation of the spec.
                format: int64
                type: integer
              operation:
                description: The change of nodes that is in progress.
                properties:
                  nodeID:
                    description: Id of the node that is changed.
                    format: int64
                    type: integer
                  startTime:
                    description: When the operation started.
                    format: date-time
                    type: string
                  step:
                    description: Current step of the operation.
                    maxLength: 64
                    type: string
                  type:
                    description: Kind of the change.
                    enum:
                    - Bootstrap
                    - Add
                    - Remove
                    - Replace
                    - Copies
                    - Roll
                    - Resize
                    type: string
                required:
                - startTime
                - step
                - type
                type: object
              readyReplicas:
                default: 0
                description: Nodes whose pods are ready.
                format: int32
                type: integer
              replicas:
                default: 0
                description: Nodes that are in the queue.
                format: int32
                type: integer
              selector:
                default: ""
                description: Label selector of the pods, for the scale subresource.
                maxLength: 1024
                type: string
              updatedReplicas:
                default: 0
                description: Nodes whose pods have the current spec.
                format: int32
                type: integer
            type: object
        required:
        - spec
        title: QueuePool
        type: object
        x-kubernetes-validations:
        - message: >-
            the name has at most 40 lower-case letters, digits and inner hyphens, and
            begins with a letter
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')
        - message: "a volume never shrinks: keep or raise storage.size"
          rule: "!isQuantity(self.spec.storage.size) || quantity(self.spec.storage.size).compareTo(quantity(oldSelf.spec.storage.size)) >= 0 || (has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.reason == 'VolumeCannotGrow'))"
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
