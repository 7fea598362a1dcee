//! State shared by all controllers.

use std::any::Any;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dns::AuthoritativeResolver;
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Client, Resource};
use parking_lot::Mutex;
use rpc::Role;
use rpc::client::{ClientConfig, QueueClient};
use rpc::pki::{self, CertificateAndKey};
use rpc::tls::NodeTls;
use tokio::time::Instant;
use util::{AddressScope, address_scope};

use crate::conditions::sanitize_message;
use crate::error::{Error, ReconcileBackoff};
use crate::index::ResourceIndex;
use crate::names;
use crate::settings::{Grant, Run};

/// Lifetime of the operator's client certificates. They are renewed at half of it.
const CLIENT_CERT_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum size of an event's note, in bytes (events.k8s.io/v1).
const NOTE_BYTES_MAX: usize = 1024;
/// Maximum number of resolver lists with a cached client. Each edit of `dns.resolvers` adds one.
const RESOLVER_LISTS_MAX: usize = 256;
/// The port of DNS (RFC 1035 section 4.2).
const DNS_PORT: u16 = 53;

/// State shared by all controllers.
pub struct ControllerContext {
    /// The Kubernetes API client.
    pub client: Client,
    /// The operator's own namespace.
    pub namespace: String,
    /// The default node image, for clusters that specify none.
    pub node_image: String,
    /// Architectures on which nodes may run; empty for any.
    pub node_architectures: Vec<String>,
    /// Who may publish records in which DNS zone.
    pub dns_zones: Vec<Grant>,
    /// The namespace of the DNSEndpoints.
    pub dns_namespace: String,
    /// Who may use which issuer of cert-manager, other than a namespace's own.
    pub cluster_issuers: Vec<Grant>,
    /// Whether test annotations may speed up the clock. See [`Run::test_clock`].
    pub test_clock: bool,
    /// Backoff state for failed reconciles.
    pub backoff: ReconcileBackoff,
    /// Publishes Kubernetes events.
    recorder: Recorder,
    /// Directory of the operator's client certificates, with one subdirectory per cluster.
    state_dir: PathBuf,
    queues: Mutex<HashMap<String, CachedQueueClient>>,
    /// In-memory caches of the watched resources, such as RelayDomains and DkimKeys.
    pub index: ResourceIndex,
    caches: CacheTypeMap,
    /// DNS clients, keyed by a cluster's resolver list.
    dns_resolver_cache: Mutex<HashMap<Vec<String>, Arc<AuthoritativeResolver>>>,
}

/// A type map for the controllers' caches, with at most one value per type. There are only a few,
/// so a list is enough.
#[derive(Default)]
struct CacheTypeMap(Mutex<Vec<Arc<dyn Any + Send + Sync>>>);

impl CacheTypeMap {
    fn get_or_default<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut all = self.0.lock();
        if let Some(found) = all.iter().find_map(|one| one.clone().downcast::<T>().ok()) {
            return found;
        }
        let created = Arc::new(T::default());
        all.push(created.clone());
        created
    }
}

/// A cached queue client.
struct CachedQueueClient {
    client: QueueClient,
    ca: String,
    address: String,
    created: Instant,
}

impl ControllerContext {
    /// Creates the context.
    pub fn new(
        client: Client,
        settings: &Run,
        recorder: Recorder,
        index: ResourceIndex,
    ) -> ControllerContext {
        let dns_namespace = settings
            .dns_namespace
            .as_ref()
            .unwrap_or(&settings.namespace);
        ControllerContext {
            client,
            namespace: settings.namespace.clone(),
            node_image: settings.node_image.clone(),
            node_architectures: settings.node_architectures.clone(),
            dns_zones: settings.dns_zones.clone(),
            dns_namespace: dns_namespace.clone(),
            cluster_issuers: settings.cluster_issuers.clone(),
            test_clock: settings.test_clock,
            backoff: ReconcileBackoff::default(),
            recorder,
            state_dir: settings.state.clone(),
            queues: Mutex::new(HashMap::new()),
            index,
            caches: CacheTypeMap::default(),
            dns_resolver_cache: Mutex::new(HashMap::new()),
        }
    }

    /// The state that a controller keeps between reconciles, created empty on first use. Each
    /// controller defines a type of its own for it, so the context depends on no controller.
    pub fn cache<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.caches.get_or_default()
    }

    /// Returns the DNS client for a cluster's resolvers, or for the system resolvers if the list is
    /// empty.
    pub fn authoritative_resolver(
        &self,
        resolvers: &[String],
    ) -> Result<Arc<AuthoritativeResolver>, Error> {
        let mut known = self.dns_resolver_cache.lock();
        if let Some(known) = known.get(resolvers) {
            return Ok(known.clone());
        }
        let parsed: Result<Vec<SocketAddr>, _> = resolvers
            .iter()
            .map(|text| resource::parse_resolver_address(text))
            .collect();
        let parsed = parsed.map_err(|error| Error::Refused(error.to_string()))?;
        if let Some(server) = parsed.iter().find(|server| !may_be_resolver(**server)) {
            return Err(Error::Refused(format!(
                "dns.resolvers has {server}, but a link-local or metadata address is queried only \
                 on port {DNS_PORT}; correct the RelayCluster"
            )));
        }
        let made = if parsed.is_empty() {
            Ok(AuthoritativeResolver::from_system_config())
        } else {
            AuthoritativeResolver::with_name_servers(&parsed)
        };
        let made = made.map_err(|error| Error::Dns(error.to_string()))?;
        let made = Arc::new(made.with_address_filter(may_be_name_server));
        if known.len() >= RESOLVER_LISTS_MAX {
            known.clear();
        }
        known.insert(resolvers.to_vec(), made.clone());
        Ok(made)
    }

    /// Returns a queue client with the operator role.
    pub fn queue_client(
        &self,
        namespace: &str,
        cluster: &str,
        address: &str,
        ca: &CertificateAndKey,
    ) -> Result<QueueClient, Error> {
        let key = names::trust_domain(namespace, cluster);
        let mut queues = self.queues.lock();
        let good = |known: &&CachedQueueClient| {
            known.ca == ca.certificate
                && known.address == address
                && known.created.elapsed() < CLIENT_CERT_LIFETIME / 2
        };
        if let Some(known) = queues.get(&key).filter(good) {
            return Ok(known.client.clone());
        }
        let dir = self.state_dir.join(&key);
        let problem = |error: std::io::Error| {
            Error::Queue(format!("failed to write {}: {error}", dir.display()))
        };
        // Make the directory private to the owner, because it holds a private key.
        let mut private = std::fs::DirBuilder::new();
        private
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(problem)?;
        let own = pki::generate_leaf_certificate(
            ca,
            Role::Operator,
            "operator",
            SystemTime::now(),
            CLIENT_CERT_LIFETIME,
        )?;
        for (file, text) in [
            (pki::CA_CERTIFICATE_FILE, &ca.certificate),
            (pki::NODE_CERTIFICATE_FILE, &own.certificate),
            (pki::NODE_KEY_FILE, &own.key),
        ] {
            std::fs::write(dir.join(file), text).map_err(problem)?;
        }
        let tls = NodeTls::load(&dir).map_err(|error| Error::Queue(error.to_string()))?;
        let client = QueueClient::new(ClientConfig {
            endpoints: vec![address.to_owned()],
            tls: Arc::new(tls),
            name: "operator".into(),
        });
        let known = CachedQueueClient {
            client: client.clone(),
            ca: ca.certificate.clone(),
            address: address.to_owned(),
            created: Instant::now(),
        };
        queues.insert(key, known);
        Ok(client)
    }

    /// Publishes a Normal event on the object.
    pub async fn publish_normal_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: String,
    ) {
        self.publish_event(object, EventType::Normal, reason, reason, note)
            .await;
    }

    /// Publishes a Normal event with a custom `action`. Use a different action for each distinct
    /// event: the recorder treats an event with the same reason and action as a recent one as a
    /// repetition, and drops its note.
    pub async fn publish_action_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        action: &str,
        note: String,
    ) {
        self.publish_event(object, EventType::Normal, reason, action, note)
            .await;
    }

    /// Publishes a Warning event on the object.
    pub async fn publish_warning_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: String,
    ) {
        self.publish_event(object, EventType::Warning, reason, reason, note)
            .await;
    }

    async fn publish_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        type_: EventType,
        reason: &str,
        action: &str,
        note: String,
    ) {
        let event = Event {
            type_,
            reason: reason.into(),
            note: Some(sanitize_message(&note, NOTE_BYTES_MAX)),
            action: action.into(),
            secondary: None,
        };
        // A lost event does not affect mail, so only log the error.
        if let Err(error) = self.recorder.publish(&event, &object.object_ref(&())).await {
            tracing::warn!(%error, reason, "failed to publish a Kubernetes event");
        }
    }
}

/// Returns whether the operator may send DNS queries to this address when a tenant's zone names it
/// as a name server.
fn may_be_name_server(address: IpAddr) -> bool {
    address_scope(address) != AddressScope::Never
}

/// Returns whether the operator may send DNS queries to a resolver that a RelayCluster names.
/// Node-local caches and the resolvers of clouds have link-local addresses, as do metadata services.
fn may_be_resolver(server: SocketAddr) -> bool {
    server.port() == DNS_PORT || may_be_name_server(server.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_has_one_cache() {
        let caches = CacheTypeMap::default();
        let (number, text) = (
            caches.get_or_default::<u32>(),
            caches.get_or_default::<String>(),
        );
        assert!(Arc::ptr_eq(&number, &caches.get_or_default()));
        assert!(Arc::ptr_eq(&text, &caches.get_or_default()));
    }

    #[test]
    fn link_local_resolvers_must_use_the_dns_port() {
        for (server, allowed) in [
            ("169.254.20.10:53", true),
            ("169.254.20.10:80", false),
            ("10.0.0.53:5353", true),
        ] {
            assert_eq!(
                may_be_resolver(server.parse().unwrap()),
                allowed,
                "{server}"
            );
        }
    }

    #[test]
    fn name_servers_may_be_private_but_not_link_local() {
        for (address, allowed) in [
            ("192.0.2.1", true),
            ("10.0.0.53", true),
            ("169.254.169.254", false),
            ("::ffff:169.254.169.254", false),
            ("fe80::1", false),
            ("fd00:ec2::254", false),
            ("224.0.0.251", false),
        ] {
            assert_eq!(
                may_be_name_server(address.parse().unwrap()),
                allowed,
                "{address}"
            );
        }
    }
}
