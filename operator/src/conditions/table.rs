//! All condition types and reasons, with their meanings and remedies.
//! `docs/reference/conditions.md` is generated from this file.

/// Each condition type and its meaning when `True`.
pub const TYPES: &[(&str, &str)] = &[
    (
        "Accepted",
        "The operator has accepted the resource. DeliveryPool, EdgePool or QueuePool: its \
         RelayCluster exists and is not paused. RelayDomain: it is allowed to claim the domain, \
         and the cluster relays mail for the domain. SubmissionAccount: its username is allowed, \
         and it may send from at least one of its senders. EventSink: it is valid, and its \
         namespace is allowed.",
    ),
    (
        "CertificateAuthorityReady",
        "The CA for connections between nodes exists and is valid.",
    ),
    (
        "CertificatesReady",
        "The Secrets with the TLS certificates presented to SMTP clients exist, or no listener \
         references a Secret.",
    ),
    (
        "ConfigSynced",
        "The current configuration is stored in the queue.",
    ),
    (
        "CopiesSpread",
        "The replicas of every shard are on different Kubernetes nodes. This condition does not \
         affect `Ready`.",
    ),
    (
        "CredentialsReady",
        "The Secrets with smart host credentials, CA certificates and alias files exist and are valid. Set only on a DeliveryPool or RelayDomain that references such Secrets.",
    ),
    (
        "Degraded",
        "Nodes that should be serving are not ready, a queue node's PersistentVolumeClaim is being deleted, or a change failed. A normal rollout does not count as degraded.",
    ),
    (
        "DKIMReady",
        "A DKIM key is signing the domain's mail, or no mail needs to be signed.",
    ),
    (
        "DNSReady",
        "The DNS records for the domain's DKIM keys, and those requested in `outbound.dns`, have the \
         expected values.",
    ),
    (
        "HostnameQualified",
        "The relay has a fully qualified hostname that other mail servers can resolve.",
    ),
    (
        "KeyReady",
        "The key's Secret exists and contains the private key.",
    ),
    (
        "LoginRequired",
        "Every submission listener of the pool (Submission and Submissions) requires clients to log in.",
    ),
    (
        "MailServed",
        "A DeliveryPool serves the mail of every domain and account. Set only on a RelayCluster \
         with a pool that has `serves` or `overflowPool`. This condition does not affect `Ready`.",
    ),
    (
        "MaintenanceWindowOpen",
        "A maintenance window is open, so the operator may restart healthy pods. Set only on a \
         RelayCluster with `maintenanceWindows`.",
    ),
    (
        "NotBlockListed",
        "No address or domain of the relay is on a DNS block list. Set only on a RelayCluster with \
         `blockListChecks`. This condition does not affect `Ready`.",
    ),
    (
        "OwnershipVerified",
        "The TXT record that proves domain ownership was found in DNS.",
    ),
    (
        "Programmed",
        "The configuration is active on every ready node that it applies to.",
    ),
    (
        "Progressing",
        "Nodes are being added, removed or replaced. The condition message shows the progress.",
    ),
    (
        "QuorumHealthy",
        "Every Raft group in the queue has a leader, so all mail can be accepted and delivered.",
    ),
    (
        "Ready",
        "The resource is working as configured. DeliveryPool, EdgePool or QueuePool: all its \
         nodes are ready and match the spec. RelayCluster: all its pools are ready. RelayDomain: \
         mail is relayed as configured. SubmissionAccount: applications can log in and send as \
         configured. DkimKey: the key is signing mail. EventSink: delivery nodes have the \
         webhook's configuration and Secret; whether the endpoint responds is not considered.",
    ),
    (
        "Reconciling",
        "The operator is still working on the resource: it is neither `Ready` nor `Stalled`. \
         Tools that wait for readiness, such as Helm 4 and Flux, keep waiting.",
    ),
    (
        "RecordSeen",
        "The key's DNS record was found by the check configured in `dns.keyCheck` of the \
         RelayCluster.",
    ),
    (
        "RecordsPublished",
        "The domain's DNSEndpoint has all requested records. `DNSReady` shows whether external-dns \
         has published them. Set only on a RelayDomain that has `outbound.dns`, or whose earlier \
         records are still published.",
    ),
    (
        "ScaleBlocked",
        "A change to the set of queue nodes was rejected or cannot proceed. The condition message \
         gives the cause.",
    ),
    (
        "SourceAddressReliable",
        "The pool sees the real IP addresses of its clients, so the `networks` of RelayDomains \
         can authorize clients by address.",
    ),
    (
        "SourcesRestricted",
        "The listeners with `allowedSources` refuse a test connection from the operator. Set only \
         on an EdgePool that has such a listener. This condition does not affect `Ready`.",
    ),
    (
        "Stalled",
        "The resource will not become `Ready` without manual intervention. Tools that wait for \
         readiness, such as Helm 4 and Flux, report the resource as failed.",
    ),
];

/// Defines [`Reason`] from rows of name, meaning and remedy. An empty remedy means that no action
/// is needed.
macro_rules! reasons {
    ($($name:ident: $meaning:literal, $remedy:literal;)*) => {
        /// The machine-readable reason of a condition.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $(#[doc = $meaning] $name,)*
        }

        /// The name, meaning and remedy of every reason.
        pub const REASONS: &[(&str, &str, &str)] = &[$((stringify!($name), $meaning, $remedy),)*];
    };
}

reasons! {
    AsDeclared: "The resource matches its spec.", "";
    BlockListed: "An address or domain of the relay is on a DNS block list.",
        "Stop the cause, then ask the list for removal. See [block lists](../guides/block-lists.md).";
    BlockListUnusable: "A list of `spec.blockListChecks` does not answer, or fails its test lookups.",
        "Check the zone name, and that the list accepts queries from your DNS servers.";
    CASourceUnusable: "The operator cannot use the Secret in `spec.internalTLS.caSecretName`, or is not allowed to rotate the CA. Nodes keep their current CA.",
        "Fix the problem described in the condition message.";
    CertificateMissing: "A listener's Secret is missing `tls.crt` or `tls.key`, or cert-manager has not issued the certificate for `tls.issuerRef`.",
        "Create the Secret (type `kubernetes.io/tls`), or install cert-manager and check the Certificate named in the condition message.";
    ClaimBeingDeleted: "The PersistentVolumeClaim of a running queue node is being deleted. The node's data will be lost when the pod stops.",
        "Keep the pod running until the operator has replaced the node, and find out what deleted the claim. See [GitOps](../operations/kubernetes.md#gitops).";
    ClientAddressAssumed: "`spec.clientAddress` is not set on a pool created before this field existed. The pool \
         treats the connection's source address as the client's address, so behind a proxy in an \
         allowed network it is an open relay.",
        "Set `spec.clientAddress` immediately. See [client addresses](../guides/client-addresses.md).";
    ClientAddressDeferred: "`spec.clientAddress` is not set on a pool created before this field existed. Clients that `networks` would allow are deferred with a 451 reply.",
        "Set `spec.clientAddress`. See [client addresses](../guides/client-addresses.md).";
    ClientAddressMissing: "`spec.clientAddress` is not set, so `networks` does not authorize any client.",
        "Set `spec.clientAddress`. See [client addresses](../guides/client-addresses.md).";
    ClusterNotFound: "The RelayCluster referenced by `spec.clusterRef` does not exist.",
        "Create the missing RelayCluster, or recreate this resource with a `clusterRef` that \
         refers to an existing one.";
    ContainerNotCreated: "The kubelet cannot create a pod's container, for example because a volume cannot be mounted.",
        "Fix the problem shown in the condition message or in the events from `kubectl describe \
         pod`.";
    CrashLoop: "A pod's container keeps exiting, or runs out of memory.",
        "Fix the error shown by `kubectl logs --previous`, raise the memory limit in `spec.template.resources`, or revert the last change.";
    DistributingCA: "The CA is being rotated: nodes are receiving a trust bundle that includes the new CA.",
        "Wait. If this persists, fix or delete the pods listed in the condition message.";
    DomainConflict: "An older RelayDomain already claims the same domain.",
        "Delete one of the two RelayDomains.";
    Ended: "The CA for connections between nodes has expired, and the operator cannot rotate it.",
        "Renew the CA in the Secret referenced by `spec.internalTLS.caSecretName`, or set `spec.paused` to `false`.";
    EndsSoon: "The CA for connections between nodes expires soon, and the operator cannot rotate it.",
        "Renew the CA in the Secret referenced by `spec.internalTLS.caSecretName`, or set `spec.paused` to `false`.";
    EveryGroupHasALeader: "Every Raft group in the queue has a leader.", "";
    ExternalDNSMissing: "`spec.outbound.dns` is set, but the DNSEndpoint CRD of external-dns is not installed.",
        "Install external-dns. See [publish DNS records](../guides/publish-dns.md).";
    GroupsWithoutLeader: "Some Raft groups in the queue have no leader, so they cannot accept or deliver mail.",
        "Restore the unavailable queue nodes: a majority of each group's replicas must be running. [`postroad queue groups`](../operations/kubernetes.md#run-commands-in-a-queue-pod) shows which replicas are missing.";
    HostnameMissing: "The relay has no fully qualified hostname that other mail servers can resolve.",
        "Set `spec.hostname` of the RelayCluster. See [hostname](../guides/hostname.md).";
    ImageNotLoaded: "A pod's image is not present on its Kubernetes node. The image cannot be \
     pulled, because the Helm charts' default repository is only a placeholder.",
        "Push the image to your registry and set `spec.image` of the RelayCluster, or load the image onto every Kubernetes node. See [image](../operations/image.md).";
    ImagePullFailed: "A pod's image cannot be pulled.",
        "Check `spec.image` and `spec.imagePullSecrets` of the RelayCluster, and that the Kubernetes nodes can reach the registry.";
    InPhase: "The DKIM key is in the lifecycle phase shown in `status.phase`.",
        "[DkimKey](resources.md#dkimkey) explains the phases.";
    Invalid: "The spec is invalid, or the API server rejects the objects generated from it.",
        "Fix the field named in the condition message.";
    KeyUnreadable: "A private key's Secret is missing or does not contain a valid key.",
        "Restore the Secret named in the condition message. If a DKIM key is lost, revoke it.";
    LoginNotStated: "`auth` is not set on a submission listener of a pool created before this field existed. \
         Clients in the `networks` of RelayDomains can send without logging in.",
        "Once every application has a SubmissionAccount, set `auth: Required` on the listeners named in the condition message.";
    LoginOptional: "`auth` is `Off` or `Optional` on a submission listener. Clients in the `networks` of RelayDomains can send without logging in.",
        "";
    MachineShared: "Some shards have multiple replicas on the same Kubernetes node, although enough \
         Kubernetes nodes are available.",
        "Wait for the queue to move the replicas. See [replica placement](../operations/scale.md#spread-over-kubernetes-nodes).";
    NamespaceNotAllowed: "The RelayCluster does not allow this resource from its namespace.",
        "Add the namespace to `spec.access.allowedNamespaces` of the RelayCluster. The domain `*` is allowed only in the RelayCluster's own namespace.";
    NetworkNotAllowed: "A network in `spec.outbound.networks` is outside the networks that the RelayCluster allows.",
        "Remove the network, or add it to `spec.access.networks` of the RelayCluster.";
    NoAnswer: "Not all DNS servers responded, so the state of the record is unknown.",
        "The operator retries automatically. If this persists, check that the operator's pod can reach the DNS servers.";
    NoKeySigns: "No DKIM key is signing the domain's mail.",
        "Publish the records that `kubectl postroad dns DOMAIN` prints. A new key starts signing one hour after its record is found in DNS.";
    NoPoolServes: "Some mail waits because no DeliveryPool serves it.",
        "Add the mail to a pool's `serves`, or add a pool without `serves`. See [delivery pools](../guides/delivery-pools.md).";
    NotAccepted: "The RelayDomain is not accepted, so the operator does not manage its DKIM keys and DNS \
         records.",
        "Check the `Accepted` condition of the RelayDomain.";
    NotAcknowledged: "Some nodes have not acknowledged the configuration yet.",
        "Wait a few seconds. If this persists, [`postroad config status`](../operations/kubernetes.md#run-commands-in-a-queue-pod) shows which nodes do not have the configuration.";
    NotBlocked: "Nothing is blocking the addition, removal or replacement of queue nodes.", "";
    NotChecked: "The DNS record is not checked, because `dns.keyCheck` of the RelayCluster is `None` or `access.domainOwnership` is `Trust`.", "";
    NotItsTurn: "The pool is waiting for other nodes to be updated. A new image is rolled out to queue nodes first, then delivery nodes, then edge nodes.",
        "Wait. If this persists, check the pool named in the condition message.";
    NotLookedAt: "The operator has not evaluated this condition yet.",
        "Wait a few seconds. If this persists, check the operator's log.";
    NothingToSign: "No mail needs to be signed: the RelayDomain has no `outbound` section, or `dkim.mode` is \
         `Off`.", "";
    OutsideMaintenanceWindow: "No maintenance window is open, so healthy pods are not restarted.",
        "Wait until the time given in the condition message, or [override the windows](../operations/maintenance.md#override-the-windows).";
    OwnershipNotVerified: "The TXT record that proves domain ownership was not found in DNS.",
        "Publish the value of `status.ownershipRecord` as a TXT record at `_postroad-challenge.DOMAIN`.";
    Paused: "`spec.paused` is set on the RelayCluster, so the operator only renews the certificates used between nodes.",
        "Set `spec.paused` to `false` to resume reconciliation.";
    PodsNotReady: "Not all nodes are ready.",
        "Run `kubectl describe pod` and `kubectl logs` on the pods that are not ready to find the \
         cause.";
    QueuePoolConflict: "The RelayCluster already has an older QueuePool. Only one QueuePool per cluster is \
         allowed.",
        "Delete one of the two QueuePools, or recreate one so that it references a different \
         RelayCluster.";
    QueuePoolNotFound: "The RelayCluster has no QueuePool.",
        "Create a QueuePool that references the RelayCluster in `spec.clusterRef`.";
    QueueUnreachable: "The operator cannot reach the queue.",
        "Check that the queue pods are running and reachable from the operator. The condition message contains the error.";
    RecordConflict: "A DNS record or DNSEndpoint that the operator did not create for this RelayDomain has a name that the operator needs. It is left unchanged.",
        "Follow the instructions in the condition message. See [existing records](../guides/publish-dns.md#existing-records).";
    RecordMissing: "A DNS record is missing or has the wrong value.",
        "Publish the record shown in the condition message or by `kubectl postroad dns DOMAIN`.";
    RecordSeen: "The DNS record has the expected value.", "";
    RefusedByQueue: "The queue rejected a request to add or remove a queue node or to change the \
     replication factor, or the requested change would lose \
     mail.",
        "Follow the instructions in the condition message.";
    ReissuingCertificates: "The CA is being rotated: nodes are receiving certificates issued by the new CA.",
        "Wait. If this persists, fix or delete the pods listed in the condition message.";
    Rejected: "A node cannot apply the configuration, a namespace exceeds its configuration limits, a Kubernetes quota or policy forbids an object, or \
     the operator cannot create a Secret because another Secret already has that name.",
        "Fix the cause given in the condition message: upgrade nodes whose image is older than \
         the operator, relax the Kubernetes quota or admission policy, or remove the Secret whose \
         name the operator needs.";
    RetiringCA: "The CA is being rotated: nodes are receiving a trust bundle without the previous CA.",
        "Wait. If this persists, fix or delete the pods listed in the condition message.";
    RolloutStalled: "New pods did not become ready within the progress deadline of the Deployment, or a queue pod has not started for 10 minutes.",
        "Run `kubectl describe pod` and `kubectl logs` on the new pods to find the cause. Fix or revert the change.";
    SecretUnreadable: "A Secret that should contain a password, signing secret or CA certificate is missing or has no valid value.",
        "Create or fix the Secret named in the condition message. Until then, the last valid \
         password stays in effect, unless the Secret was deleted.";
    SelfSigned: "No listener references a Secret or an issuer, so the pool uses a self-signed certificate.",
        "If clients verify certificates, use a certificate issued by a CA: set `issuerRef` or `secretNames` in `spec.listeners[].tls`.";
    SenderNotAllowed: "`spec.senders` contains a domain that the account's namespace is not allowed to send \
         from.",
        "Create a RelayDomain with `outbound` for that domain in the account's namespace, or remove the sender.";
    ServiceAccountConflict: "An older SubmissionAccount already uses the same ServiceAccount.",
        "Delete one of the two SubmissionAccounts.";
    Settled: "No change is in progress.", "";
    Signing: "At least one DKIM key is signing the domain's mail.", "";
    SourceAddressHidden: "`clientAddress` is `Unknown`, or client IP addresses are hidden by `externalTrafficPolicy: Cluster` or the load balancer, so `networks` does not authorize any client.",
        "To authorize clients by network, see [client addresses](../guides/client-addresses.md).";
    SourcesNotEnforced: "A listener admits connections from outside its `allowedSources`.",
        "See [restrict who may connect](../guides/client-addresses.md#restrict-who-may-connect).";
    Suspended: "SubmissionAccount: `spec.state` is `Suspended`, so logins are rejected. EventSink: `spec.suspended` is set, so no events are sent.", "";
    TokenIssuerUnknown: "The operator cannot read the API server's token signing keys, so ServiceAccount logins may fail.",
        "Bind the ClusterRole `system:service-account-issuer-discovery` to the operator's ServiceAccount.";
    TooFewMachines: "The queue nodes run on fewer Kubernetes nodes than the number of replicas per shard.",
        "Add Kubernetes nodes and move queue nodes to them. See [replica \
         placement](../operations/scale.md#spread-over-kubernetes-nodes).";
    Unschedulable: "A pod cannot be scheduled on any Kubernetes node. The condition message quotes the \
         scheduler.",
        "Add a Kubernetes node, or change `resources`, `nodeSelector`, `affinity` or `tolerations` in `spec.template`.";
    UsernameConflict: "Another SubmissionAccount has the same username. The account that is already using the username keeps it; otherwise the older account gets it.",
        "Set a different `spec.username`, or delete one of the two SubmissionAccounts.";
    UsernameNotAllowed: "The part of the username after `@` is neither the account's namespace nor a domain that the namespace may send from.",
        "Set a different `spec.username`.";
    Valid: "The CA for connections between nodes is valid.", "";
    VolumeCannotGrow: "Kubernetes rejected the request to expand a volume to `spec.storage.size`, or towards `spec.storage.maxSize`.",
        "Set `allowVolumeExpansion` on the StorageClass, replace the queue nodes to get larger \
         volumes, or restore the previous `spec.storage.size`. See [volumes](../operations/scale.md#volumes).";
    VolumeNotBound: "A queue pod's PersistentVolumeClaim is not bound to a volume, for example because the Kubernetes cluster has no default StorageClass.",
        "Mark a StorageClass as the default, or create the StorageClass that the claim references. `kubectl describe pvc` shows provisioner errors.";
    Working: "The operator is applying the change described in the condition message.", "";
    ZoneNotAllowed: "The operator's settings or the RelayCluster do not allow the zone of the domain's records. Existing records stay as they are.",
        "Follow the instructions in the condition message. See [allow zones](../guides/publish-dns.md#allow-zones).";
}
