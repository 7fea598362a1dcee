//! The operator's RBAC permissions. Its ClusterRole is generated from this table (`cargo run -p
//! gen`). A test checks the table against the kinds and verbs that the code uses.

/// The permissions on one resource.
pub struct Permission {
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

const WATCH_VERBS: &[&str] = &["list", "watch"];
/// RBAC verbs for watching objects and writing them with server-side apply, which also needs
/// `create` for a missing object.
const APPLY_VERBS: &[&str] = &["list", "watch", "create", "patch"];
const MANAGE_VERBS: &[&str] = &["list", "watch", "create", "patch", "delete"];
/// RBAC verbs for objects that may outlive their owner while a queue drains, and that the operator
/// deletes with the queue.
const OWNERLESS_OBJECT_VERBS: &[&str] = &["get", "list", "watch", "create", "patch", "delete"];
const STATUS_VERBS: &[&str] = &["patch"];
const FINALIZER_VERBS: &[&str] = &["update"];

const fn permission(
    group: &'static str,
    resource: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
    reason: &'static str,
) -> Permission {
    Permission {
        group,
        resource,
        kind,
        verbs,
        reason,
    }
}

/// Postroad's API group.
pub const POSTROAD: &str = "postroad.dev";
const READ_ONLY_REASON: &str = "Read user-managed resources. The operator never modifies them.";
const STATUS_PERMISSION_REASON: &str = "Update the resource's status.";
const FINALIZER_PERMISSION_REASON: &str =
    "Set blockOwnerDeletion on owned objects, on API servers that require this permission.";

/// All cluster-wide permissions. The Lease is covered by a Role in the operator's own namespace.
pub const PERMISSIONS: &[Permission] = &[
    permission(
        POSTROAD,
        "relayclusters",
        "RelayCluster",
        &["get", "list", "watch"],
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "edgepools",
        "EdgePool",
        WATCH_VERBS,
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "queuepools",
        "QueuePool",
        &["list", "watch", "patch"],
        "Read QueuePools, and set a finalizer that blocks deletion while queued mail would be \
         lost.",
    ),
    permission(
        POSTROAD,
        "deliverypools",
        "DeliveryPool",
        WATCH_VERBS,
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "relaydomains",
        "RelayDomain",
        WATCH_VERBS,
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "eventsinks",
        "EventSink",
        WATCH_VERBS,
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "submissionaccounts",
        "SubmissionAccount",
        WATCH_VERBS,
        READ_ONLY_REASON,
    ),
    permission(
        POSTROAD,
        "dkimkeys",
        "DkimKey",
        &["get", "list", "watch", "create", "delete"],
        "Create and delete DKIM keys. Existing keys are never modified.",
    ),
    permission(
        POSTROAD,
        "relayclusters/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "edgepools/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "queuepools/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "deliverypools/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "relaydomains/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "submissionaccounts/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "eventsinks/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "dkimkeys/status",
        "",
        STATUS_VERBS,
        STATUS_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "relayclusters/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "edgepools/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "queuepools/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "deliverypools/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "relaydomains/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        POSTROAD,
        "dkimkeys/finalizers",
        "",
        FINALIZER_VERBS,
        FINALIZER_PERMISSION_REASON,
    ),
    permission(
        "",
        "secrets",
        "Secret",
        &["get", "list", "watch", "create", "patch", "delete"],
        "Manage certificates, sealing keys and DKIM keys, read account and smart host passwords, and delete keys that will never sign again.",
    ),
    permission(
        "",
        "configmaps",
        "ConfigMap",
        OWNERLESS_OBJECT_VERBS,
        "Manage the nodes' CA bundles and the pools' configuration.",
    ),
    permission(
        "",
        "services",
        "Service",
        APPLY_VERBS,
        "Manage the Services of edge and queue pools.",
    ),
    permission(
        "",
        "pods",
        "Pod",
        MANAGE_VERBS,
        "Manage queue pods, and annotate the pods of all nodes during a CA rotation.",
    ),
    permission(
        "",
        "persistentvolumeclaims",
        "PersistentVolumeClaim",
        MANAGE_VERBS,
        "Manage the volumes of queue nodes.",
    ),
    permission(
        "",
        "namespaces",
        "Namespace",
        &["get"],
        "Check which namespaces a RelayCluster allows, and which are being deleted.",
    ),
    permission(
        "apps",
        "deployments",
        "Deployment",
        OWNERLESS_OBJECT_VERBS,
        "Manage the Deployments of edge and delivery pools.",
    ),
    permission(
        "policy",
        "poddisruptionbudgets",
        "PodDisruptionBudget",
        &["get", "create", "patch", "delete"],
        "Manage the disruption budgets of pools with more than one node.",
    ),
    permission(
        "networking.k8s.io",
        "networkpolicies",
        "NetworkPolicy",
        &["get", "create", "patch", "delete"],
        "Restrict network access to each pool.",
    ),
    permission(
        "cert-manager.io",
        "certificates",
        "Certificate",
        &["get", "create", "patch", "delete"],
        "Request certificates for edge pools that specify an issuer.",
    ),
    permission(
        "externaldns.k8s.io",
        "dnsendpoints",
        "DnsEndpoint",
        &["get", "list", "create", "patch", "delete"],
        "Publish the DNS records of domains that specify outbound.dns.",
    ),
    permission(
        "events.k8s.io",
        "events",
        "",
        &["create", "patch"],
        "Publish Kubernetes events.",
    ),
];

/// Returns the `rules` of the operator's ClusterRole, as YAML.
pub fn rules() -> String {
    let mut text = String::from("# Written by `cargo run -p gen` from operator/src/rbac.rs.\n");
    for right in PERMISSIONS {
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
