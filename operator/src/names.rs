//! Names, labels and annotations of all objects that the operator creates, each defined once.

use serde_json::{Map, Value, json};

/// The operator's value of the `app.kubernetes.io/managed-by` label.
pub const MANAGED_BY_LABEL_VALUE: &str = "postroad-operator";
/// Label: the RelayCluster's name. Argo CD tracks objects by this label, so ownerless objects do
/// not get it.
pub const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";
/// Label: the RelayCluster that an object belongs to.
pub const CLUSTER_LABEL: &str = "postroad.dev/cluster";
/// Label: the pool that an object belongs to.
pub const POOL_LABEL: &str = "postroad.dev/pool";
/// Label on a queue node's objects: the node id.
pub const NODE_ID_LABEL: &str = "postroad.dev/node-id";
/// Label on a volume claim: the id of the queue whose data it holds.
pub const CLUSTER_ID_LABEL: &str = "postroad.dev/cluster-id";
/// The zone label of Kubernetes nodes and of the pods bound to them.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Label on queue pods that have joined the queue. The disruption budget counts these pods.
pub const QUEUE_MEMBER_LABEL: &str = "postroad.dev/member";
/// Annotation on the volume claims of the initial queue nodes: the members for `--initial-cluster`.
pub const INITIAL_CLUSTER_ANNOTATION: &str = "postroad.dev/initial-cluster";
/// Annotation on a volume claim that a pod has used. Once it is set, the queue may have
/// bootstrapped, so no more initial nodes are created.
pub const USED_BY_NODE_ID_ANNOTATION: &str = "postroad.dev/used-by-node-id";
/// Annotation on a volume claim whose node left the queue. Its data is obsolete, and its node id is
/// never reused.
pub const RETIRED_NODE_ID_ANNOTATION: &str = "postroad.dev/retired-node-id";
/// Annotation on a QueuePool that is being deleted: allows its mail to be discarded.
pub const DISCARD_MAIL_ANNOTATION: &str = "postroad.dev/force-forget";
/// Annotation on the trust bundle ConfigMap: the last declared RelayCluster, for a queue that
/// outlives the cluster.
pub const LAST_DECLARED_CLUSTER_ANNOTATION: &str = "postroad.dev/last-declared";
/// Annotation on a pod: the hash of its template. A pod with an outdated hash is replaced.
pub const TEMPLATE_HASH_ANNOTATION: &str = "postroad.dev/template-hash";
/// Annotation on a pod: the declared image, even if the cluster rewrites the container's image.
pub const IMAGE: &str = "postroad.dev/image";
/// Annotation on an edge pool's Deployment: the behavior when `clientAddress` is unset. Pools that
/// predate the field start without it.
pub const UNSET_CLIENT_ADDRESS_ANNOTATION: &str = "postroad.dev/missing-client-address";
/// Annotation on an edge pool's Deployment: the behavior of submission listeners whose `auth` is
/// unset. Pools that predate the field start without it.
pub const UNSET_AUTH_POLICY_ANNOTATION: &str = "postroad.dev/missing-auth";
/// Annotation of a RelayCluster: `true` allows restarts outside its maintenance windows.
pub const IGNORE_MAINTENANCE_WINDOWS_ANNOTATION: &str = "postroad.dev/ignore-maintenance-windows";
/// Annotation of a Deployment: digests of the last pod template that was allowed to roll out.
pub const ROLLED_OUT_TEMPLATE_ANNOTATION: &str = "postroad.dev/rolled-out";
/// On a Deployment: the image before the current one, unless that image was rolled back.
pub const PREVIOUS_IMAGE_ANNOTATION: &str = "postroad.dev/previous-image";
/// Annotation of a pod: whether the cluster autoscaler may evict it.
pub const SAFE_TO_EVICT_ANNOTATION: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
/// Annotation of a pod: local volumes that do not keep the cluster autoscaler from evicting it.
pub const EVICTABLE_VOLUMES_ANNOTATION: &str =
    "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
/// Annotation on a certificate Secret: when to renew the certificate (RFC 3339).
pub const CERT_RENEW_AFTER_ANNOTATION: &str = "postroad.dev/renew-after";
/// Annotation of a Secret with a certificate: digest of the CA that signed it.
pub const ISSUING_CA_ANNOTATION: &str = "postroad.dev/issued-by";
/// Annotation on a certificate Secret and on the pods that use it: `true` if the certificate has
/// the right that an EdgePool's `http.readAccess` needs.
pub const READ_ACCESS_ANNOTATION: &str = "postroad.dev/read-access";
/// Annotation of a RelayCluster: each new value starts a rotation of its generated CA.
pub const ROTATE_CA_ANNOTATION: &str = "postroad.dev/rotate-ca";
/// Annotation of a pod: when the operator last made its kubelet refresh the volumes (RFC 3339).
pub const VOLUMES_REFRESHED_AT_ANNOTATION: &str = "postroad.dev/volumes-refreshed";

/// Label on a DKIM key's objects: the RelayDomain that the key was created for.
pub const RELAY_DOMAIN_LABEL: &str = "postroad.dev/relay-domain";
/// Label on a DNSEndpoint: the namespace of the RelayDomain that it was created for.
pub const DOMAIN_NAMESPACE_LABEL: &str = "postroad.dev/relay-domain-namespace";
/// Annotation on a DNSEndpoint: the UID of that namespace, which a later one of the same name lacks.
pub const NAMESPACE_UID_ANNOTATION: &str = "postroad.dev/namespace-uid";
/// Prefix of the labels on a DNSEndpoint that have the digest of a host whose records it holds.
pub const DNS_HOST_LABEL_PREFIX: &str = "dns.postroad.dev/";
/// Annotation on a RelayDomain: a new value starts a key rotation. On a DkimKey, it holds the value
/// at the key's creation.
pub const ROTATE_DKIM_KEY_ANNOTATION: &str = "postroad.dev/rotate";
/// Test annotation on a RelayDomain: all key lifecycle durations are divided by this number.
pub const TEST_CLOCK_DIVISOR_ANNOTATION: &str = "postroad.dev/test-clock-divisor";
/// Annotation on a DKIM key Secret: the domain that the key signs for. Together with the Secret's
/// other annotations, it allows the DkimKey to be recreated.
pub const DKIM_DOMAIN_ANNOTATION: &str = "postroad.dev/domain";
/// Annotation of a Secret with a signing key: its selector.
pub const DKIM_SELECTOR_ANNOTATION: &str = "postroad.dev/selector";
/// Annotation on a DKIM key Secret: the UID of the RelayDomain that owns, or owned, its DkimKey.
pub const DKIM_OWNER_UID_ANNOTATION: &str = "postroad.dev/relay-domain-uid";
/// Annotation on a DKIM key Secret: the key's lifecycle phase.
pub const DKIM_PHASE_ANNOTATION: &str = "postroad.dev/phase";
/// Annotation of a Secret with a signing key: when its record was seen (RFC 3339).
pub const DKIM_PUBLISHED_AT_ANNOTATION: &str = "postroad.dev/published-time";
/// Annotation on a DKIM key Secret: when the key started signing (RFC 3339).
pub const DKIM_ACTIVATED_AT_ANNOTATION: &str = "postroad.dev/active-time";
/// Annotation on a DKIM key Secret: when the key stopped signing (RFC 3339).
pub const DKIM_RETIRING_AT_ANNOTATION: &str = "postroad.dev/retiring-time";
/// Type of a Secret with a signing key.
pub const DKIM_SECRET_TYPE: &str = "postroad.dev/dkim-key";
/// The entry of a DKIM key Secret that holds the private key, as PKCS#8 PEM.
pub const PRIVATE_KEY_SECRET_ENTRY: &str = "private.key";

/// Where a node's certificates are mounted.
pub const PKI_DIR: &str = "/etc/postroad/pki";
/// Mount path of the sealing keys, which decrypt the secrets in the config. Only delivery pods have
/// it.
pub const SEALING_KEYS_DIR: &str = "/etc/postroad/seal";
/// Mount path of the certificates presented to SMTP clients, with one subdirectory per Secret.
pub const SMTP_TLS_DIR: &str = "/etc/postroad/tls";
/// Mount path of the ConfigMap with the node's own EdgePool or DeliveryPool resource.
pub const POOL_CONFIG_DIR: &str = "/etc/postroad/pool";
/// A node's data directory.
pub const DATA_DIR: &str = "/var/lib/postroad";
/// Port for clients of queue nodes.
pub const QUEUE_CLIENT_PORT: u16 = 7100;
/// Port for peers of queue nodes.
pub const QUEUE_PEER_PORT: u16 = 7101;
/// Port for health and metrics of every node.
pub const ADMIN_PORT: u16 = 9090;
/// The user id that the container runs as.
pub const RUN_AS_USER: i64 = 65532;

/// The role of a pool's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolRole {
    /// Nodes that accept mail.
    Edge,
    /// Nodes that store mail.
    Queue,
    /// Nodes that deliver mail.
    Delivery,
}

impl PoolRole {
    /// Returns the role's name as used in labels, object names and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            PoolRole::Edge => "edge",
            PoolRole::Queue => "queue",
            PoolRole::Delivery => "delivery",
        }
    }
}

/// The identity of a pool, from which its objects' names and labels are derived.
#[derive(Clone, Debug)]
pub struct PoolIdentity {
    /// The pool's namespace.
    pub namespace: String,
    /// The name of the pool's RelayCluster.
    pub cluster: String,
    /// The pool's name.
    pub pool: String,
    /// The role of the pool's nodes.
    pub component: PoolRole,
}

impl PoolIdentity {
    /// Returns `<pool>-<component>`, the name of the pool's Deployment, Service, PDB and other
    /// objects.
    pub fn object_name(&self) -> String {
        format!("{}-{}", self.pool, self.component.as_str())
    }

    /// Returns the labels that select exactly the pool's pods.
    pub fn pod_selector_labels(&self) -> Map<String, Value> {
        let labels = [
            ("app.kubernetes.io/name", "postroad"),
            ("app.kubernetes.io/component", self.component.as_str()),
            (CLUSTER_LABEL, &self.cluster),
            (POOL_LABEL, &self.pool),
        ];
        let pairs = labels.map(|(name, value)| (name.to_owned(), json!(value)));
        Map::from_iter(pairs)
    }

    /// Returns the pod selector as a string, for `status.selector`.
    pub fn pod_selector_string(&self) -> String {
        let pairs: Vec<String> = self
            .pod_selector_labels()
            .iter()
            .map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()))
            .collect();
        pairs.join(",")
    }

    /// Returns a selector for the pods of all pools with this role in the cluster.
    pub fn role_pods_selector(&self) -> String {
        let component = self.component.as_str();
        let cluster = &self.cluster;
        format!("app.kubernetes.io/component={component},{CLUSTER_LABEL}={cluster}")
    }

    /// Returns the labels for all of the pool's objects.
    pub fn labels(&self) -> Map<String, Value> {
        let mut labels = self.pod_selector_labels();
        labels.insert(INSTANCE_LABEL.into(), json!(self.cluster));
        labels.insert(
            "app.kubernetes.io/managed-by".into(),
            json!(MANAGED_BY_LABEL_VALUE),
        );
        labels
    }
}

/// Returns the name of the Secret with a cluster's CA.
pub fn ca_secret_name(cluster: &str) -> String {
    format!("{cluster}-ca")
}

/// Returns the name of the ConfigMap with the CA certificates that a cluster's nodes trust.
pub fn ca_bundle_config_map_name(cluster: &str) -> String {
    format!("{cluster}-ca-bundle")
}

/// Returns the name of the ConfigMap that exists once an operator has copied the DNSEndpoints of
/// release 3. Operators that watch different namespaces each have one.
pub fn dns_copied_config_map_name(watched: Option<&str>) -> String {
    let suffix = watched.map(|namespace| format!("-{namespace}"));
    format!("postroad-dns-copied{}", suffix.unwrap_or_default())
}

/// Returns the name of the Secret with the keys that encrypt DKIM keys for the nodes.
pub fn sealing_key_secret_name(cluster: &str) -> String {
    format!("{cluster}-seal")
}

/// Returns the hexadecimal xxh3-64 hash of `text`, for annotations and labels. The hash is
/// persisted, so it must be stable across compiler versions, unlike the standard library's hasher.
/// A change would replace every pod.
pub fn stable_hash_hex(text: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// Returns the cluster's name in certificates. It includes the namespace, because RelayCluster
/// names are unique only within one.
pub fn trust_domain(namespace: &str, cluster: &str) -> String {
    format!("{cluster}.{namespace}")
}

/// Returns the address at which clients reach a queue pool.
pub fn queue_service_address(queue_pool: &str, namespace: &str) -> String {
    format!("{queue_pool}-queue.{namespace}.svc:{QUEUE_CLIENT_PORT}")
}

/// Returns a queue node's pod name, from which its other object names are derived.
pub fn queue_pod_name(queue_pool: &str, node: u64) -> String {
    format!("{queue_pool}-queue-{node}")
}

/// Returns the name of the headless Service that gives each queue pod a DNS name.
pub fn queue_peers_service_name(queue_pool: &str) -> String {
    format!("{queue_pool}-queue-peers")
}

/// Returns a queue node's DNS name, without a port.
pub fn queue_pod_dns_name(queue_pool: &str, namespace: &str, node: u64) -> String {
    let (pod, peers) = (
        queue_pod_name(queue_pool, node),
        queue_peers_service_name(queue_pool),
    );
    format!("{pod}.{peers}.{namespace}.svc")
}

/// Returns the name of a queue node's PersistentVolumeClaim.
pub fn queue_pvc_name(queue_pool: &str, node: u64) -> String {
    format!("data-{}", queue_pod_name(queue_pool, node))
}

/// Returns the name of the Secret with an object's internal node certificate. The suffix is not
/// plain `-tls`, because users name their public certificates that way.
pub fn node_cert_secret_name(object: &str) -> String {
    format!("{object}-node-tls")
}

/// Returns the name of the Secret with an edge pool's self-signed certificate.
pub fn self_signed_secret(object: &str) -> String {
    format!("{object}-self-signed-tls")
}

/// Returns the name of an edge pool's cert-manager Certificate, which is also the name of the
/// Secret that cert-manager writes for it.
pub fn cert_manager_secret_name(object: &str) -> String {
    format!("{object}-issued-tls")
}

#[cfg(test)]
mod tests {
    #[test]
    fn digest_matches_xxh3_reference_value() {
        assert_eq!(super::stable_hash_hex(""), "2d06800538d394c2");
    }
}
