//! The test environment of a delivery node: a fake queue node over real mutual TLS, scripted next
//! hops and in-memory DNS.

pub mod chains;
pub mod login;
pub mod policies;
pub mod queue;
pub mod remote;
pub mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use delivery::{CredentialsBySecretName, DeliveryNodeConfig, SigningKeys, SmartHostCredential};
use dns::{Resolver, ScriptedDns};
use resource::{Catalog, DeliverySettings, ProcessHostnames};
use rpc::client::{ClientConfig, QueueClient};
use rpc::{NodeTls, Role, pki};
use rustls_pki_types::PrivateKeyDer;
pub use test_support::eventually;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use queue::FakeQueue;
use remote::{ScriptedHost, ServerAction};
use test_support::{DEADLINE, NEVER, SHORT_TIMEOUT};

pub struct TestEnv {
    pub dir: tempfile::TempDir,
    pub queue: FakeQueue,
    pub dns: Arc<ScriptedDns>,
    /// The resolver for new nodes. Uses `dns` unless a test runs name servers.
    pub resolver: Resolver,
    /// The port of all next hops; each has an address of its own.
    pub free_loopback_port: u16,
    /// The DKIM keys for new nodes.
    pub keys: Arc<SigningKeys>,
    /// Publishes smart host credentials to the delivery nodes under test.
    pub credentials: watch::Sender<Arc<CredentialsBySecretName>>,
    /// The resource catalog given to delivery nodes that are started from now on.
    pub catalog: Catalog,
    hosts: u8,
}

/// Returns a port that is free on every loopback address.
fn free_loopback_port() -> u16 {
    free_port::free_port_on(&[std::net::Ipv4Addr::UNSPECIFIED.into()]).unwrap()
}

impl TestEnv {
    pub async fn new() -> TestEnv {
        test_support::log::init();
        let dir = tempfile::tempdir().unwrap();
        pki::init_ca("mail", &dir.path().join("ca")).unwrap();
        let queue = FakeQueue::start(issue_node_tls(dir.path(), Role::Queue, "1")).await;
        let port = free_loopback_port();
        let dns = Arc::new(ScriptedDns::new());
        TestEnv {
            dir,
            queue,
            resolver: Resolver::scripted(dns.clone()),
            dns,
            free_loopback_port: port,
            keys: Arc::default(),
            credentials: watch::Sender::default(),
            catalog: Catalog::default(),
            hosts: 1,
        }
    }

    /// Sets the catalog for new nodes. `PORT` is replaced with the next hops' port.
    pub fn load_manifests(&mut self, text: &str) {
        let text = text.replace("PORT", &self.free_loopback_port.to_string());
        self.catalog = resource::compile_files_to_catalog(vec![("t.yaml".into(), text)]).unwrap();
    }

    /// Returns a config in which no timeout expires.
    pub fn node_config(&self) -> DeliveryNodeConfig {
        let settings = DeliverySettings {
            connect_timeout: NEVER,
            reply_timeout: NEVER,
            final_reply_timeout: NEVER,
            drain_timeout: NEVER,
            ..DeliverySettings::default()
        };
        DeliveryNodeConfig {
            smtp_port: self.free_loopback_port,
            settings: Some(settings),
            idle_timeout: NEVER,
            ..DeliveryNodeConfig::new(
                "d1",
                ProcessHostnames::from_explicit_name("relay.test"),
                self.dir.path().join("data"),
            )
        }
    }

    /// Returns a config in which the node gives up on a host that hangs.
    pub fn config_with_reply_timeouts(&self) -> DeliveryNodeConfig {
        let mut config = self.node_config();
        let settings = config.settings.as_mut().unwrap();
        (settings.reply_timeout, settings.final_reply_timeout) = (SHORT_TIMEOUT, SHORT_TIMEOUT);
        config
    }

    /// Returns a config in which the node soon loses a lease session that the queue ignores.
    pub fn config_with_short_leases(&self) -> DeliveryNodeConfig {
        DeliveryNodeConfig {
            keepalive_interval: Duration::from_millis(100),
            fence_after: SHORT_TIMEOUT,
            ..self.node_config()
        }
    }

    /// Starts a delivery node and waits until it has its lease sessions.
    pub async fn start_node(&self, config: DeliveryNodeConfig) -> RunningNode {
        let running = self.spawn_node(config);
        let mut ready = running.ready.clone();
        tokio::time::timeout(DEADLINE, ready.wait_for(|ready| *ready))
            .await
            .expect("ready in time")
            .unwrap();
        running
    }

    pub fn spawn_node(&self, config: DeliveryNodeConfig) -> RunningNode {
        let client = QueueClient::new(ClientConfig {
            endpoints: vec![self.queue.address.clone()],
            tls: issue_node_tls(self.dir.path(), Role::Delivery, "pool"),
            name: "d1".into(),
        });
        let (catalog_sender, catalog) = watch::channel(Some(Arc::new(self.catalog.clone())));
        let (_, keys) = watch::channel(self.keys.clone());
        let (ready_tx, ready) = watch::channel(false);
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(delivery::run(
            config,
            client,
            catalog,
            self.resolver.clone(),
            keys,
            self.credentials.subscribe(),
            ready_tx,
            shutdown.clone(),
        ));
        RunningNode {
            catalog: catalog_sender,
            ready,
            shutdown,
            task,
        }
    }

    /// Starts a next hop named `host` on its own address.
    pub async fn start_host(
        &mut self,
        host: &str,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        let address = self.allocate_address(host);
        ScriptedHost::start(address, script).await
    }

    /// Starts the only MX host of `domain`, offering STARTTLS with this certificate.
    pub async fn start_tls_mx_host(
        &mut self,
        domain: &str,
        certificate: &SelfSignedCert,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        let host = format!("mx.{domain}");
        self.set_mx(domain, &[(10, &host)]);
        self.start_tls_host(&host, certificate, script).await
    }

    /// Starts a next hop named `host` on its own address, offering STARTTLS with this certificate.
    pub async fn start_tls_host(
        &mut self,
        host: &str,
        certificate: &SelfSignedCert,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        let address = self.allocate_address(host);
        ScriptedHost::start_with_tls(address, Some(certificate.tls_acceptor()), script).await
    }

    /// Allocates a loopback address for `host` and adds it to DNS.
    pub fn allocate_address(&mut self, host: &str) -> SocketAddr {
        self.hosts += 1;
        let ip = IpAddr::from([127, 0, 0, self.hosts]);
        let found = dns::AddressAnswer::Found(vec![ip]);
        self.dns.set_addresses(host, found);
        SocketAddr::new(ip, self.free_loopback_port)
    }

    /// Sets a Secret to this username and password.
    pub fn set_secret(&self, name: &str, username: &str, password: &str) {
        let credential = SmartHostCredential {
            username: username.into(),
            password: password.into(),
            ..SmartHostCredential::default()
        };
        self.set_credential(name, credential);
    }

    /// Sets a Secret to a full credential.
    pub fn set_credential(&self, name: &str, credential: SmartHostCredential) {
        self.credentials.send_modify(|all| {
            Arc::make_mut(all).insert(name.into(), credential);
        });
    }

    /// Starts the only MX host of `domain`.
    pub async fn start_mx_host(
        &mut self,
        domain: &str,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        let host = format!("mx.{domain}");
        self.set_mx(domain, &[(10, &host)]);
        self.start_host(&host, script).await
    }

    pub fn set_mx(&self, domain: &str, records: &[(u16, &str)]) {
        let records = records
            .iter()
            .map(|(preference, host)| (*preference, host.to_string()));
        self.dns
            .set_mx(domain, dns::MxAnswer::from_records(records));
    }
}

/// A self-signed certificate with its key.
pub struct SelfSignedCert(pub rcgen::CertifiedKey<rcgen::KeyPair>);

impl SelfSignedCert {
    pub fn self_signed(name: &str) -> SelfSignedCert {
        SelfSignedCert(rcgen::generate_simple_self_signed([name.to_owned()]).unwrap())
    }

    fn tls_acceptor(&self) -> TlsAcceptor {
        let key = PrivateKeyDer::try_from(self.0.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![self.0.cert.der().clone()], key);
        TlsAcceptor::from(Arc::new(config.unwrap()))
    }
}

pub struct RunningNode {
    /// Changes the node's configuration.
    pub catalog: watch::Sender<Option<Arc<Catalog>>>,
    pub ready: watch::Receiver<bool>,
    pub shutdown: CancellationToken,
    pub task: tokio::task::JoinHandle<Result<(), delivery::Error>>,
}

impl RunningNode {
    /// Waits until the node has lost a lease session.
    pub async fn wait_until_fenced(&self) {
        eventually("fenced", || (!*self.ready.borrow()).then_some(())).await;
    }

    /// Shuts the node down gracefully.
    pub async fn shut_down(self) {
        self.shutdown.cancel();
        tokio::time::timeout(DEADLINE, self.task)
            .await
            .expect("leaves in time")
            .unwrap()
            .unwrap();
    }
}

fn issue_node_tls(dir: &Path, role: Role, name: &str) -> Arc<NodeTls> {
    let out = dir.join(format!("{role}-{name}"));
    if !out.exists() {
        pki::issue_node_certificate(&dir.join("ca"), role, name, &out).unwrap();
    }
    Arc::new(NodeTls::load(&out).unwrap())
}

/// Returns the verdict of each recipient result.
pub fn verdicts(results: &[proto::v1::RecipientResult]) -> Vec<proto::v1::Verdict> {
    results.iter().map(|one| one.verdict()).collect()
}
