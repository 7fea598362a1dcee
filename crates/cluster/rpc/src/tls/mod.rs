//! Mutual TLS 1.3 between nodes, with certificates from the cluster's CA.
//!
//! rustls cannot check URI names, so a custom verifier ([`verify`]) checks the chain, validity
//! period, cluster and role. DNS names are ignored. [`NodeTls`] reloads its files when they change:
//! existing connections continue and new handshakes use the new certificate.
//!
//! # Diagnostics
//! A [`TlsError`] at startup ends the process. After that, an invalid file is logged and the
//! previous certificate stays in use.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use keys::{
    FileError, KeyError, order_chain, read_certificates, read_private_key, read_with_size_limit,
};
use parking_lot::{Mutex, RwLock};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor, UnixTime};
use tokio::io::BufReader;
use tokio::net::TcpStream;

use crate::identity::{Identity, Role};
use crate::pki::{CA_CERTIFICATE_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, sha256_first_48_bits};

mod accept;
mod connect;
mod verify;

pub use accept::{
    AcceptedTlsStream, IncomingTlsConnections, accept_tls_connections, grpc_server_builder,
};
pub use connect::{AddressError, QueueTlsConnector, format_error_chain, grpc_endpoint};
use verify::PeerCertVerifier;
pub use verify::{LeafCertificateError, VerifyError, verify_leaf};

/// Minimum interval between checks for changed certificate files. TLS handshakes trigger the check.
const CERT_RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// How often [`NodeTls::spawn_reload_task`] checks the files. Connected nodes may go weeks without
/// a handshake, and each step of a CA rotation waits for this check.
const RELOAD_TASK_INTERVAL: Duration = CERT_RELOAD_INTERVAL;
/// The ALPN protocol ID: HTTP/2.
const ALPN_HTTP2: &[u8] = b"h2";

/// HTTP/2 stream and connection window, in bytes. The default 64 KiB holds eight 8 KiB bodies; this
/// holds 6 ms of a 10 Gbit/s link.
pub const HTTP2_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
pub use proto::limits::MESSAGE_BYTES_MAX;
/// HTTP/2 frame size in bytes. With its 9-byte header, a frame fills eight TLS records. The size is
/// a trade-off: small frames need more system calls, but tonic copies the first frame of each gRPC
/// message twice, which costs more for large frames.
const HTTP2_FRAME_BYTES: u32 = 128 * 1024 - 9;
/// Maximum encrypted bytes that wait for a connection's socket. It exceeds an HTTP/2 frame plus the
/// small frames before it, so that they leave in one write.
const TLS_SEND_BUFFER_BYTES: usize = 256 * 1024;
/// Size in bytes of the buffer between a socket and rustls, which by itself reads only 4 to 18 KiB
/// per system call.
const SOCKET_READ_BUFFER_BYTES: usize = 64 * 1024;
/// Keepalive ping interval, also on idle connections.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(2);
/// A peer that has not answered a ping for this long is dead.
const HTTP2_PING_TIMEOUT: Duration = Duration::from_secs(4);

/// A TCP connection between nodes. Only reads are buffered.
type BufferedSocket = BufReader<TcpStream>;

/// Prepares a new TCP connection for its TLS handshake.
fn prepare_socket(socket: TcpStream) -> std::io::Result<BufferedSocket> {
    socket.set_nodelay(true)?;
    Ok(BufReader::with_capacity(SOCKET_READ_BUFFER_BYTES, socket))
}

/// Why a node's certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error(
        "failed to read {path}: {source}; to create node certificates, run: postroad pki issue --role ROLE --out DIR"
    )]
    Read {
        /// Path of the certificate or key file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path}: {problem}")]
    Bad {
        /// Path of the certificate or key file with invalid content.
        path: PathBuf,
        /// A description of the problem with the file and how to fix it.
        problem: String,
    },
}

/// A node's certificate, key and trusted CA, loaded from a directory and reloaded on change.
#[derive(Debug)]
pub struct NodeTls {
    dir: PathBuf,
    current: RwLock<Arc<TlsMaterial>>,
    last_check: Mutex<LastReloadCheck>,
}

/// The time and result of the last check for changed certificate files.
#[derive(Debug)]
struct LastReloadCheck {
    at: Instant,
    stat_certificate_files: CertFileMtimesAndSizes,
    /// The error from the last attempt to read the certificate files. It may be a transient
    /// resource shortage, so the files are reread even if unchanged.
    read_error: Option<String>,
}

/// Modification time and size of `ca.crt`, `tls.crt` and `tls.key`, used to detect changes. `None`
/// for a missing file.
type CertFileMtimesAndSizes = [Option<(SystemTime, u64)>; 3];

/// A node's identity and rustls configs, built from one load of its certificate files.
#[derive(Debug)]
struct TlsMaterial {
    identity: Identity,
    ca_pem: Vec<u8>,
    /// Expiry of the node's certificate and of the CA's, in seconds since the Unix epoch.
    expiries: [Option<i64>; 2],
    /// The [`sha256_first_48_bits`] of the node's certificate (DER) and of the CA bundle file, in
    /// that order.
    hashes: [u64; 2],
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl NodeTls {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` of `dir`.
    pub fn load(dir: &Path) -> Result<NodeTls, TlsError> {
        // Record the files' modification times before reading them, so that a change during the
        // read is seen by the next check.
        let stat_certificate_files = stamps(dir);
        let material = load_tls_material(dir)?;
        publish_metrics(&material);
        Ok(NodeTls {
            dir: dir.into(),
            current: RwLock::new(Arc::new(material)),
            last_check: Mutex::new(LastReloadCheck {
                at: Instant::now(),
                stat_certificate_files,
                read_error: None,
            }),
        })
    }

    /// Spawns a task that periodically reloads changed certificate files while this value is alive,
    /// keeping logs and metrics current. Must be called inside a tokio runtime.
    pub fn spawn_reload_task(self: &Arc<NodeTls>) {
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_TASK_INTERVAL).await;
                let Some(this) = this.upgrade() else {
                    return;
                };
                this.reload_if_changed();
            }
        });
    }

    /// Returns this node's identity.
    pub fn identity(&self) -> Identity {
        self.current_material().identity.clone()
    }

    /// Returns the raw CA bundle in use. A node acknowledges the bundle by its hash.
    pub fn ca_pem(&self) -> Vec<u8> {
        self.current_material().ca_pem.clone()
    }

    fn server_config(&self) -> Arc<ServerConfig> {
        self.reload_if_changed().server.clone()
    }

    fn client_config(&self) -> Arc<ClientConfig> {
        self.reload_if_changed().client.clone()
    }

    fn current_material(&self) -> Arc<TlsMaterial> {
        self.current.read().clone()
    }

    /// Returns the TLS material for a new handshake, reloading it if the files changed.
    fn reload_if_changed(&self) -> Arc<TlsMaterial> {
        let mut last_check = self.last_check.lock();
        if last_check.at.elapsed() < CERT_RELOAD_INTERVAL {
            return self.current_material();
        }
        last_check.at = Instant::now();
        let found = stamps(&self.dir);
        if found == last_check.stat_certificate_files && last_check.read_error.is_none() {
            return self.current_material();
        }
        // Record the new modification times even if the read fails, to log once per change rather
        // than once per handshake.
        last_check.stat_certificate_files = found;
        let previous_error = last_check.read_error.take();
        let read = load_tls_material(&self.dir);
        if let Err(error @ TlsError::Read { .. }) = &read {
            last_check.read_error = Some(error.to_string());
        }
        match read {
            Err(_) if previous_error.is_some() && previous_error == last_check.read_error => {}
            Ok(new) if new.identity.cluster != self.current_material().identity.cluster => {
                tracing::error!(
                    dir = %self.dir.display(), found = %new.identity,
                    running = %self.current_material().identity,
                    "the new node certificate belongs to a different cluster; keeping the \
                     previous certificate"
                );
            }
            Ok(new) => {
                tracing::info!(dir = %self.dir.display(), identity = %new.identity, "reloaded the node certificates");
                *self.current.write() = Arc::new(new);
                publish_metrics(&self.current_material());
            }
            Err(error) => tracing::error!(
                %error, "failed to reload the node certificates; keeping the previous certificates"
            ),
        }
        self.current_material()
    }

    /// Makes the next handshake check for changed certificate files, so that tests need not wait
    /// for the reload interval.
    #[doc(hidden)]
    pub fn force_reload_check(&self) {
        let mut last_check = self.last_check.lock();
        if let Some(past) = Instant::now().checked_sub(CERT_RELOAD_INTERVAL) {
            last_check.at = past;
        }
    }
}

/// Publishes the certificates' expiry and hashes as metrics. Alerts use the expiry, and the
/// operator uses both to confirm a CA rotation.
fn publish_metrics(material: &TlsMaterial) {
    for (which, hash) in ["node", "ca"].into_iter().zip(material.hashes) {
        metrics::gauge!("postroad_node_certificate_hash", "certificate" => which).set(hash as f64);
    }
    for (which, end) in ["node", "ca"].into_iter().zip(material.expiries) {
        if let Some(end) = end {
            metrics::gauge!("postroad_node_certificate_expiry_timestamp_seconds", "certificate" => which)
                .set(end as f64);
        }
    }
}

fn stamps(dir: &Path) -> CertFileMtimesAndSizes {
    [CA_CERTIFICATE_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE].map(|name| {
        let data = fs::metadata(dir.join(name)).ok()?;
        Some((data.modified().ok()?, data.len()))
    })
}

/// Converts a file read or content error into a TLS error.
fn from_file_error(error: FileError) -> TlsError {
    match error {
        FileError::Read { path, source } => TlsError::Read { path, source },
        FileError::Content { path, fault } => TlsError::Bad {
            path,
            problem: fault.to_string(),
        },
    }
}

fn invalid_file_error(path: &Path, problem: String) -> TlsError {
    TlsError::Bad {
        path: path.into(),
        problem,
    }
}

/// Loads the CA bundle, node certificate and private key from `dir`, and checks that they match
/// each other.
fn load_tls_material(dir: &Path) -> Result<TlsMaterial, TlsError> {
    let (ca_path, cert_path, key_path) = (
        dir.join(CA_CERTIFICATE_FILE),
        dir.join(NODE_CERTIFICATE_FILE),
        dir.join(NODE_KEY_FILE),
    );
    let content = |path: &Path, fault: KeyError| invalid_file_error(path, fault.to_string());
    let ca_pem = read_with_size_limit(&ca_path).map_err(from_file_error)?;
    let authorities =
        keys::parse_certificates(&ca_pem).map_err(|fault| content(&ca_path, fault))?;
    let anchors = authorities
        .iter()
        .map(|one| {
            let der = CertificateDer::from(one.der.as_slice());
            let anchor = webpki::anchor_from_trusted_cert(&der).map_err(|e| {
                invalid_file_error(
                    &ca_path,
                    format!("contains a certificate that is not a valid CA certificate ({e})"),
                )
            })?;
            Ok(anchor.to_owned())
        })
        .collect::<Result<Vec<TrustAnchor<'static>>, TlsError>>()?;
    let own = read_certificates(&cert_path).map_err(from_file_error)?;
    let key = read_private_key(&key_path).map_err(from_file_error)?;
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()));
    let provider = Arc::new(aws_lc_rs::default_provider());
    // Never expose the library's error text about a private key.
    let key_mismatch = || {
        let text = format!(
            "does not match {NODE_CERTIFICATE_FILE}; use a private key and certificate that were \
             issued together"
        );
        invalid_file_error(&key_path, text)
    };
    let signer = provider.key_provider.load_private_key(key.clone_key());
    let public = signer
        .map_err(|_| key_mismatch())?
        .public_key()
        .map(|public| public.to_vec());
    let own = public
        .and_then(|public| order_chain(&public, own))
        .ok_or_else(key_mismatch)?;
    let ends = [&own, &authorities].map(|all| all.first().map(|first| first.not_after));
    let hashes = [
        sha256_first_48_bits(&own[0].der),
        sha256_first_48_bits(&ca_pem),
    ];
    let chain: Vec<CertificateDer<'static>> = own
        .into_iter()
        .map(|one| CertificateDer::from(one.der))
        .collect();

    let identity = verify::certificate_identity(&chain[0])
        .map_err(|e| invalid_file_error(&cert_path, e.to_string()))?;
    // One verifier per direction: inbound accepts any role, outbound only queue nodes.
    let verifier = |roles: &'static [Role]| {
        Arc::new(PeerCertVerifier::new(
            identity.cluster.clone(),
            roles,
            anchors.clone(),
            &provider,
        ))
    };
    let inbound = verifier(&Role::ALL);
    inbound
        .verify_certificate(
            &chain[0],
            &chain[1..],
            UnixTime::now(),
            webpki::KeyUsage::client_auth(),
        )
        .map_err(|e| {
            invalid_file_error(
                &cert_path,
                format!(
                    "{e}; to issue a new certificate, run: postroad pki issue --role {}",
                    identity.role
                ),
            )
        })?;

    let (server, client) = build_rustls_configs(
        provider.clone(),
        inbound,
        verifier(&[Role::Queue]),
        chain,
        key,
    )
    .map_err(|_| key_mismatch())?;
    Ok(TlsMaterial {
        identity,
        ca_pem,
        expiries: ends,
        hashes,
        server: Arc::new(server),
        client: Arc::new(client),
    })
}

fn build_rustls_configs(
    provider: Arc<CryptoProvider>,
    inbound: Arc<PeerCertVerifier>,
    outbound: Arc<PeerCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<(ServerConfig, ClientConfig), rustls::Error> {
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(inbound)
        .with_single_cert(chain.clone(), key.clone_key())?;
    server.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    // No resumption on either side: a resumed connection would outlive its certificate unchecked.
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(outbound)
        .with_client_auth_cert(chain, key)?;
    client.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    client.enable_sni = false;
    client.resumption = rustls::client::Resumption::disabled();
    Ok((server, client))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A read error must trigger a reload even if the files appear unchanged.
    #[test]
    fn certificates_that_could_not_be_read_are_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, node) = (dir.path().join("ca"), dir.path().join("node"));
        crate::pki::init_ca("mail", &ca).unwrap();
        let next = dir.path().join("next");
        for (name, out) in [("1", &node), ("2", &next)] {
            crate::pki::issue_node_certificate(&ca, Role::Queue, name, out).unwrap();
        }
        let tls = NodeTls::load(&node).unwrap();
        // Replace the key with a directory to cause a read error.
        let key = node.join(NODE_KEY_FILE);
        fs::remove_file(&key).unwrap();
        fs::create_dir(&key).unwrap();
        tls.force_reload_check();
        assert_eq!(tls.reload_if_changed().identity.name, "1");

        // Make the key readable again, and set the recorded modification times so that the files
        // appear unchanged.
        fs::remove_dir(&key).unwrap();
        for file in [NODE_CERTIFICATE_FILE, NODE_KEY_FILE] {
            fs::copy(next.join(file), node.join(file)).unwrap();
        }
        tls.last_check.lock().stat_certificate_files = stamps(&node);
        tls.force_reload_check();
        assert_eq!(tls.reload_if_changed().identity.name, "2");
    }
}
