//! All condition types and reasons, with their meanings and remedies.
//! `docs/reference/conditions.md` is generated from this file.

/// Each condition type and its meaning when `True`.
pub const TYPES: &[(&str, &str)] = &[
    (
        "Accepted",
        "The operator takes the resource into account. Of a DeliveryPool, EdgePool or QueuePool: its RelayCluster exists and is not paused. \
         Of a RelayDomain: it may declare the domain, and the cluster relays for it. Of a SubmissionAccount: it may have its name, and \
         send from at least one of its senders. Of an EventSink: it is valid, and its namespace is admitted.",
    ),
    (
        "CertificateAuthorityReady",
        "The CA for connections between nodes exists and is valid.",
    ),
    (
        "CertificatesReady",
        "The Secrets with the certificates for SMTP clients exist, or no listener names one.",
    ),
    (
        "ConfigSynced",
        "The queue holds the declared configuration.",
    ),
    (
        "CopiesSpread",
        "The copies of every shard are on different machines. It does not affect `Ready`.",
    ),
    (
        "CredentialsReady",
        "The Secrets with smart hosts' logins and with CA certificates exist and can be used. Only on a DeliveryPool or RelayDomain that names such Secrets.",
    ),
    (
        "Degraded",
        "Nodes that should serve are not ready, a queue node's volume claim is being deleted, or a change failed. An orderly rollout does not count.",
    ),
    (
        "DKIMReady",
        "A DKIM key signs the domain's mail, or nothing is to be signed.",
    ),
    (
        "DNSReady",
        "The DNS records of the domain's DKIM keys are as expected.",
    ),
    (
        "HostnameQualified",
        "The relay has a host name that other mail servers can look up.",
    ),
    (
        "KeyReady",
        "The Secret with the private key exists and holds it.",
    ),
    (
        "LoginRequired",
        "Clients must log in on every listener of the pool that is for applications (Submission and Submissions).",
    ),
    (
        "MaintenanceWindowOpen",
        "The operator may restart healthy pods. Only on a RelayCluster with `maintenanceWindows`.",
    ),
    (
        "OwnershipVerified",
        "The TXT record that proves the ownership of the domain was seen.",
    ),
    (
        "Programmed",
        "The configuration is in effect at every ready node that it is for.",
    ),
    (
        "Progressing",
        "Nodes are being added, removed or replaced; the message says how far that is.",
    ),
    (
        "QuorumHealthy",
        "Every group of the queue has a leader, so all mail can be accepted and delivered.",
    ),
    (
        "Ready",
        "The resource does what it is for. Of a pool: all its nodes are ready and run what is declared. Of a RelayCluster: all its pools are. \
         Of a RelayDomain: mail is relayed as declared. Of a SubmissionAccount: \
         applications can log in and send as declared. Of a DkimKey: it signs. Of an EventSink: delivery nodes have it and its Secret; \
         whether the receiver answers does not count.",
    ),
    (
        "Reconciling",
        "The resource is not `Ready` and not `Stalled`. Helm 4, Flux and other users of kstatus keep waiting.",
    ),
    (
        "RecordSeen",
        "The DNS record of the key was seen where `dns.keyCheck` of the RelayCluster asks for it.",
    ),
    (
        "ScaleBlocked",
        "A change of the queue's nodes is refused or cannot go on; the message says why.",
    ),
    (
        "SourceAddressReliable",
        "The pool knows the addresses of its clients, so `networks` of RelayDomains permit them.",
    ),
    (
        "Stalled",
        "The resource will not become `Ready` until somebody acts. kstatus reports it as failed.",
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
    AsDeclared: "The resource is as declared.", "";
    CASourceUnusable: "The operator cannot use the Secret of `spec.internalTLS.caSecretName`, or may not rotate the CA. Nodes keep the CA that they have.",
        "Correct what the message names.";
    CertificateMissing: "A Secret of a listener lacks `tls.crt` or `tls.key`, or cert-manager has not issued the certificate of `tls.issuerRef`.",
        "Create the Secret (type `kubernetes.io/tls`), or install cert-manager and check the Certificate that the message names.";
    ClaimBeingDeleted: "The volume claim of a running queue node is being deleted. Its data is lost when the pod ends.",
        "Leave the pod running until the operator has replaced the node, and find out what deleted the claim: [GitOps](../kubernetes.md#gitops).";
    ClientAddressAssumed: "`spec.clientAddress` is not set on a pool that is older than the field. The pool takes the address of the connection for \
        the client's: behind a proxy in a permitted network it relays for strangers.",
        "Set `spec.clientAddress` at once: [client addresses](../client-addresses.md).";
    ClientAddressDeferred: "`spec.clientAddress` is not set on a pool that is older than the field. Clients that `networks` would permit get 451.",
        "Set `spec.clientAddress`: [client addresses](../client-addresses.md).";
    ClientAddressMissing: "`spec.clientAddress` is not set, so `networks` permit no client.",
        "Set `spec.clientAddress`: [client addresses](../client-addresses.md).";
    ClusterNotFound: "The RelayCluster that `spec.clusterRef` names does not exist.",
        "Create the RelayCluster, or make the resource anew with another `clusterRef`.";
    ContainerNotCreated: "The kubelet cannot create a pod's container, for example because a volume cannot be mounted.",
        "Correct what the message or the events in `kubectl describe pod` show.";
    CrashLoop: "A pod's container keeps exiting, or runs out of memory.",
        "Correct what `kubectl logs --previous` shows, raise the memory limit in `spec.template.resources`, or undo the last change.";
    DistributingCA: "The CA is being rotated: nodes are getting a bundle with the new CA.",
        "Wait. If it lasts, repair or delete the pods that the message names.";
    DomainConflict: "An older RelayDomain declares the same domain.",
        "Delete one of the two.";
    Ended: "The CA for connections between nodes has expired, and the operator cannot rotate it.",
        "Renew the CA in the Secret of `spec.internalTLS.caSecretName`, or set `spec.paused` to `false`.";
    EndsSoon: "The CA for connections between nodes expires soon, and the operator cannot rotate it.",
        "Renew the CA in the Secret of `spec.internalTLS.caSecretName`, or set `spec.paused` to `false`.";
    EveryGroupHasALeader: "Every group of the queue has a leader.", "";
    GroupsWithoutLeader: "Some groups of the queue have no leader: their mail is neither accepted nor delivered.",
        "Bring the missing queue nodes back: more than half of a group's copies must run. [`postroad queue groups`](../kubernetes.md#questions-to-the-queue) shows which are missing.";
    HostnameMissing: "The relay has no host name that other mail servers can look up.",
        "Set `spec.hostname` of the RelayCluster: [hostname](../hostname.md).";
    ImageNotLoaded: "A pod's image is in the charts' default repository, which is never pulled, and is not on the pod's machine.",
        "Push the image to your registry and set `spec.image` of the RelayCluster, or load it onto every machine: [image](../image.md).";
    ImagePullFailed: "A pod's image cannot be pulled.",
        "Check `spec.image` and `spec.imagePullSecrets` of the RelayCluster, and that the machines reach the registry.";
    InPhase: "The key is in the state that `status.phase` names.",
        "[DkimKey](resources.md#dkimkey) explains the phases.";
    Invalid: "The declaration is wrong, or the API server refuses objects that are made from it.",
        "Correct the field that the message names.";
    KeyUnreadable: "A Secret with a private key is missing or holds no usable key.",
        "Restore the Secret that the message names. Revoke a DKIM key that is lost.";
    LoginNotStated: "`auth` is not set on a listener for applications, and the pool is older than the field. Clients in the `networks` of \
        RelayDomains send without a login.",
        "When every application has a SubmissionAccount, set `auth: Required` on the listeners that the message names.";
    LoginOptional: "`auth` is `Off` or `Optional` on a listener for applications. Clients in the `networks` of RelayDomains send without a login.",
        "";
    MachineShared: "There are enough machines, but copies of some shards share one.",
        "Wait while the queue moves them: [machines](../scale.md#machines).";
    NamespaceNotAllowed: "The RelayCluster does not admit this declaration from the resource's namespace.",
        "Add the namespace to `spec.access.allowedNamespaces` of the RelayCluster. The domain `*` is for the RelayCluster's own namespace only.";
    NetworkNotAllowed: "A network in `spec.outbound.networks` lies outside of those that the RelayCluster allows.",
        "Remove the network, or add it to `spec.access.networks` of the RelayCluster.";
    NoAnswer: "The name servers did not all answer, so the record is not known.",
        "The operator asks again by itself. If it stays so, check that its pod reaches the name servers.";
    NoKeySigns: "No DKIM key signs the domain's mail.",
        "Publish the records that `kubectl postroad dns DOMAIN` prints. A new key signs an hour after its record was seen.";
    NotAccepted: "The RelayDomain is not accepted, so its keys and records are not looked after.",
        "Look at its condition `Accepted`.";
    NotAcknowledged: "Some nodes have not confirmed the configuration yet.",
        "Wait some seconds. If it stays so, [`postroad config status`](../kubernetes.md#questions-to-the-queue) shows which nodes lack it.";
    NotBlocked: "No change of the queue is refused.", "";
    NotChecked: "The record is not looked for: `dns.keyCheck` of the RelayCluster is `None`, or `access.domainOwnership` is `Trust`.", "";
    NotItsTurn: "The pool waits for other nodes. A new image reaches queue nodes first, then delivery nodes, then edges.",
        "Wait. If it stays so, look at the pool that the message names.";
    NotLookedAt: "The operator has not looked at this yet.",
        "Wait some seconds. If it stays so, look at the operator's log.";
    NothingToSign: "The domain has no `outbound`, or `dkim.mode` is `Off`.", "";
    OutsideMaintenanceWindow: "No maintenance window is open, so healthy pods are not restarted.",
        "Wait until the time in the message, or [override the windows](../maintenance.md#override-the-windows).";
    OwnershipNotVerified: "The TXT record that proves the ownership of the domain was not seen.",
        "Publish the value of `status.ownershipRecord` as a TXT record at `_postroad-challenge.DOMAIN`.";
    Paused: "`spec.paused` of the RelayCluster is set: the operator only renews certificates between nodes.",
        "Set it to `false` when the operator is to go on.";
    PodsNotReady: "Not all nodes are ready.",
        "`kubectl describe pod` and `kubectl logs` of the pods that are not ready say why.";
    QueuePoolConflict: "The RelayCluster has an older QueuePool, and a cluster has one.",
        "Delete one of the two, or name another RelayCluster in a new one.";
    QueuePoolNotFound: "The RelayCluster has no QueuePool.",
        "Create a QueuePool that names the RelayCluster in `spec.clusterRef`.";
    QueueUnreachable: "The operator gets no answer from the queue.",
        "Check that the queue's pods run and that the operator reaches them; the message has the error.";
    RecordMissing: "A DNS record is missing or has another value.",
        "Publish the record that the message or `kubectl postroad dns DOMAIN` shows.";
    RecordSeen: "The DNS record is as expected.", "";
    RefusedByQueue: "The queue refuses the change, or mail would be lost by it.",
        "Do what the message says.";
    ReissuingCertificates: "The CA is being rotated: nodes are getting certificates of the new CA.",
        "Wait. If it lasts, repair or delete the pods that the message names.";
    Rejected: "A node cannot use the configuration, a namespace declares too much, a quota or a policy of Kubernetes does not permit an object, or somebody else's Secret has a name that the operator needs.",
        "The message has the cause. Upgrade nodes whose image is older than the operator; raise the quota, change the policy, or remove the Secret.";
    RetiringCA: "The CA is being rotated: nodes are getting a bundle without the previous CA.",
        "Wait. If it lasts, repair or delete the pods that the message names.";
    RolloutStalled: "New pods did not become ready within the progress deadline of the Deployment, or a queue pod has not started for 10 minutes.",
        "`kubectl describe pod` and `kubectl logs` of the new pods say why. Correct the change or take it back.";
    SecretUnreadable: "A Secret with a password, signing secret or CA certificate is missing, or holds no usable one.",
        "Create the Secret that the message names, or correct it. Until then a password that was good before stays in effect, unless the Secret \
        was deleted.";
    SelfSigned: "No listener names a Secret or an issuer, so the pool uses a self-signed certificate.",
        "Clients that verify certificates need one from a CA: set `issuerRef` or `secretNames` in `spec.listeners[].tls`.";
    SenderNotAllowed: "The namespace does not send from a domain in `spec.senders`.",
        "Create a RelayDomain with `outbound` for the domain in the namespace of the account, or remove the sender.";
    ServiceAccountConflict: "An older account has the same ServiceAccount.",
        "Delete one of the two.";
    Settled: "No change is in progress.", "";
    Signing: "At least one DKIM key signs the domain's mail.", "";
    SourceAddressHidden: "`clientAddress` is `Unknown`, or `externalTrafficPolicy: Cluster` or the load balancer replaces clients' addresses: `networks` permit no client.",
        "Where clients are to be permitted by their networks: [client addresses](../client-addresses.md).";
    Suspended: "`spec.state` is `Suspended`: nobody can log in. Of an EventSink: `spec.suspended` is set, and nothing is sent.", "";
    TokenIssuerUnknown: "The operator cannot read by which keys the API server signs tokens, so ServiceAccounts may not be able to log in.",
        "Bind the ClusterRole `system:service-account-issuer-discovery` to the operator's ServiceAccount.";
    TooFewMachines: "The queue nodes run on fewer machines than a shard has copies.",
        "Add Kubernetes nodes and move queue nodes to them: [machines](../scale.md#machines).";
    Unschedulable: "A pod fits on no Kubernetes node. The message quotes the scheduler.",
        "Add a node, or change `resources`, `nodeSelector`, `affinity` or `tolerations` in `spec.template`.";
    UsernameConflict: "Another account has the same username. The account that already uses it keeps it; otherwise the older one gets it.",
        "Set another `spec.username`, or delete one of the two.";
    UsernameNotAllowed: "Behind the `@` of the username stands neither the account's namespace nor a domain that the namespace sends from.",
        "Set another `spec.username`.";
    Valid: "The CA for connections between nodes is valid.", "";
    VolumeCannotGrow: "Kubernetes refuses to expand a volume to `spec.storage.size`.",
        "Allow expansion, replace the queue nodes, or restore the size: [volumes](../scale.md#volumes).";
    VolumeNotBound: "The volume claim of a queue pod has no volume, for example because the cluster has no default StorageClass.",
        "Mark a StorageClass as the default, or create the one that the claim names. `kubectl describe pvc` shows errors of the provisioner.";
    Working: "The operator is making the change that the message names.", "";
}
