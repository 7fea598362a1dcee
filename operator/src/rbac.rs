//! The operator's RBAC permissions. Its ClusterRole is generated from this table (`cargo run -p
//! gen`). A test checks the table against the kinds and verbs that the code uses.

/// The permissions on one resource.
pub struct Right {
    /// The API group. Empty for the core group.
    pub group: &'static str,
    /// The resource name, as in API paths.
    pub resource: &'static str,
    /// The Rust type of the resource. Empty for a subresource.
    pub kind: &'static str,
    /// The allowed verbs.
    pub verbs: &'static [&'static str],
    /// Why the operator needs the permission.
    pub reason: &'static str,
}

const WATCH: &[&str] = &["list", "watch"];
/// Server-side apply of a missing object also needs `create`.
const APPLY: &[&str] = &["list", "watch", "create", "patch"];
const MANAGE: &[&str] = &["list", "watch", "create", "patch", "delete"];
/// Verbs for objects that may outlive their owner for a queue's sake, and are deleted with the
/// queue.
const OUTLIVES: &[&str] = &["get", "list", "watch", "create", "patch", "delete"];
const STATUS: &[&str] = &["patch"];
const OWN: &[&str] = &["update"];

const fn right(
    group: &'static str,
    resource: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
    reason: &'static str,
) -> Right {
    Right {
        group,
        resource,
        kind,
        verbs,
        reason,
    }
}

/// Postroad's API group.
pub const POSTROAD: &str = "postroad.dev";
const READ_ONLY_REASON: &str = "what people declare is read and never written";
const STATUS_REASON: &str = "what became of it";
const OWNER_REASON: &str =
    "blockOwnerDeletion in what belongs to it, where the API server asks for that";

/// All cluster-wide permissions. The Lease is covered by a Role in the operator's own namespace.
pub const RIGHTS: &[Right] = &[
    right(
        POSTROAD,
        "relayclusters",
        "RelayCluster",
        &["get", "list", "watch"],
        READ_ONLY_REASON,
    ),
    right(POSTROAD, "edgepools", "EdgePool", WATCH, READ_ONLY_REASON),
    right(
        POSTROAD,
        "queuepools",
        "QueuePool",
        &["list", "watch", "patch"],
        "read, and held by a finalizer while volumes with mail would go with it",
    ),
    right(
        POSTROAD,
        "deliverypools",
        "DeliveryPool",
        WATCH,
        READ_ONLY_REASON,
    ),
    right(
        POSTROAD,
        "relaydomains",
        "RelayDomain",
        WATCH,
        READ_ONLY_REASON,
    ),
    right(POSTROAD, "eventsinks", "EventSink", WATCH, READ_ONLY_REASON),
    right(
        POSTROAD,
        "submissionaccounts",
        "SubmissionAccount",
        WATCH,
        READ_ONLY_REASON,
    ),
    right(
        POSTROAD,
        "dkimkeys",
        "DkimKey",
        &["get", "list", "watch", "create", "delete"],
        "keys are made and end; none is changed",
    ),
    right(POSTROAD, "relayclusters/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "edgepools/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "queuepools/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "deliverypools/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "relaydomains/status", "", STATUS, STATUS_REASON),
    right(
        POSTROAD,
        "submissionaccounts/status",
        "",
        STATUS,
        STATUS_REASON,
    ),
    right(POSTROAD, "eventsinks/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "dkimkeys/status", "", STATUS, STATUS_REASON),
    right(POSTROAD, "relayclusters/finalizers", "", OWN, OWNER_REASON),
    right(POSTROAD, "edgepools/finalizers", "", OWN, OWNER_REASON),
    right(POSTROAD, "queuepools/finalizers", "", OWN, OWNER_REASON),
    right(POSTROAD, "deliverypools/finalizers", "", OWN, OWNER_REASON),
    right(POSTROAD, "relaydomains/finalizers", "", OWN, OWNER_REASON),
    right(POSTROAD, "dkimkeys/finalizers", "", OWN, OWNER_REASON),
    right(
        "",
        "secrets",
        "Secret",
        &["get", "list", "watch", "create", "patch", "delete"],
        "certificates, sealing keys, signing keys, passwords that accounts and smart hosts name; keys that never sign again are deleted",
    ),
    right(
        "",
        "configmaps",
        "ConfigMap",
        OUTLIVES,
        "what nodes trust, and pools' own resources",
    ),
    right(
        "",
        "services",
        "Service",
        APPLY,
        "in front of edge and queue pools",
    ),
    right(
        "",
        "pods",
        "Pod",
        MANAGE,
        "queue nodes; all nodes are annotated during a CA rotation",
    ),
    right(
        "",
        "persistentvolumeclaims",
        "PersistentVolumeClaim",
        MANAGE,
        "of queue nodes",
    ),
    right(
        "",
        "namespaces",
        "Namespace",
        &["get"],
        "a RelayCluster admits them by their labels",
    ),
    right(
        "apps",
        "deployments",
        "Deployment",
        OUTLIVES,
        "edge and delivery pools",
    ),
    right(
        "policy",
        "poddisruptionbudgets",
        "PodDisruptionBudget",
        &["get", "create", "patch", "delete"],
        "of pools with several nodes",
    ),
    right(
        "networking.k8s.io",
        "networkpolicies",
        "NetworkPolicy",
        &["get", "create", "patch", "delete"],
        "who reaches which pool",
    ),
    right(
        "cert-manager.io",
        "certificates",
        "Certificate",
        &["get", "create", "patch", "delete"],
        "of edge pools that name an issuer",
    ),
    right(
        "events.k8s.io",
        "events",
        "",
        &["create", "patch"],
        "what people are told",
    ),
];

/// The `rules` of the ClusterRole.
pub fn rules() -> String {
    let mut text = String::from("# Written by `cargo run -p gen` from operator/src/rbac.rs.\n");
    for right in RIGHTS {
        let list = |items: &[&str]| items.join(", ");
        text += &format!(
            "# {}\n- apiGroups: [{:?}]\n  resources: [{}]\n  verbs: [{}]\n",
            right.reason,
            right.group,
            right.resource,
            list(right.verbs)
        );
    }
    text
}
