//! The TLS between nodes: version 1.3, both sides with a certificate of the cluster's CA.
//!
//! rustls cannot check URI names, so one verifier of ours ([`verify`]) checks the chain, the time, the cluster and the
//! role; DNS names are not looked at. [`NodeTls`] is re-read when its files change: connections that exist go on,
//! new handshakes use the new pair.
//!
//! # Diagnostics
//! [`TlsError`] at start ends the process: the files are wrong. Later a bad file is logged and the former pair stays.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};

use keys::{FileError, KeyError, order_chain, read_certificates, read_limited, read_private_key};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor, UnixTime};

use crate::identity::{Identity, Role};
use crate::pki::{CA_CERTIFICATE, NODE_CERTIFICATE, NODE_KEY, short_hash};

mod accept;
mod connect;
mod verify;

pub use accept::{Incoming, TlsIo, incoming, server};
pub use connect::{Connector, endpoint, format_error_chain};
use verify::Verifier;
pub use verify::verify_leaf;

/// How often the files are looked at, at most; a handshake looks.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// How often [`NodeTls::follow`] looks: a handshake looks by itself, but nodes that are connected shake no hands for weeks.
/// Each step of a CA rotation waits for it.
const FOLLOW_INTERVAL: Duration = RELOAD_INTERVAL;
/// What both sides speak inside TLS.
const ALPN: &[u8] = b"h2";

/// HTTP/2 window of a stream and of a connection, octets. The protocol's 64 KiB hold eight bodies of 8 KiB; this
/// holds what a 10 Gbit/s link carries in 6 ms.
pub const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Largest gRPC message, octets: a frame of 1 MiB of bodies with its envelopes, and a body of 1 MiB that shares its
/// frame with nothing.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// HTTP/2 frame, octets: four TLS records. The protocol's 16 KiB cost a tenth more CPU with bodies of 10 KiB.
const HTTP2_FRAME_BYTES: u32 = 64 * 1024;
/// A ping this often, also when nothing else is said.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A peer that has not answered a ping for this long is dead.
const PING_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a node's certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error(
        "cannot read {path}: {source}; make certificates with: postroad pki issue --role ROLE --out DIR"
    )]
    Read {
        /// Which.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// A file holds something else.
    #[error("{path}: {problem}")]
    Bad {
        /// Which.
        path: PathBuf,
        /// What is wrong with it, and what to do.
        problem: String,
    },
}

/// A node's key pair and the CA that it trusts, read from a folder and kept fresh.
#[derive(Debug)]
pub struct NodeTls {
    dir: PathBuf,
    current: RwLock<Arc<Material>>,
    last_check: Mutex<LastCheck>,
}

/// When the files were looked at last, and how they were.
#[derive(Debug)]
struct LastCheck {
    at: Instant,
    stamps: FileStamps,
    /// What the system said when it did not let us read them: it may have been short of something, so they are read again though they
    /// look the same.
    read_error: Option<String>,
}

/// Time and size of the three files; a file that is not there has none.
type FileStamps = [Option<(SystemTime, u64)>; 3];

/// What one reading of the files gave.
#[derive(Debug)]
struct Material {
    identity: Identity,
    ca_pem: Vec<u8>,
    /// When the node's own certificate ends, and the CA's, seconds since the Unix epoch.
    expiries: [Option<i64>; 2],
    /// [`short_hash`] of the node's own certificate in DER, and of the bundle's file.
    hashes: [u64; 2],
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl NodeTls {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` of `dir`.
    pub fn load(dir: &Path) -> Result<NodeTls, TlsError> {
        // The stamps come first: a change while reading is then seen at the next look.
        let stamps = stamps(dir);
        let material = read(dir)?;
        publish_metrics(&material);
        Ok(NodeTls {
            dir: dir.into(),
            current: RwLock::new(Arc::new(material)),
            last_check: Mutex::new(LastCheck {
                at: Instant::now(),
                stamps,
                read_error: None,
            }),
        })
    }

    /// Looks at the files from time to time as long as anybody uses this, so that logs and metrics say what lies there.
    /// Call it inside of a runtime.
    pub fn follow(self: &Arc<NodeTls>) {
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(FOLLOW_INTERVAL).await;
                let Some(this) = this.upgrade() else {
                    return;
                };
                this.reload_if_changed();
            }
        });
    }

    /// Who this node is.
    pub fn identity(&self) -> Identity {
        self.material().identity.clone()
    }

    /// The CA bundle in use, as it stands in the file: its hash is what a node acknowledges.
    pub fn ca_pem(&self) -> Vec<u8> {
        self.material().ca_pem.clone()
    }

    fn server_config(&self) -> Arc<ServerConfig> {
        self.reload_if_changed().server.clone()
    }

    fn client_config(&self) -> Arc<ClientConfig> {
        self.reload_if_changed().client.clone()
    }

    fn material(&self) -> Arc<Material> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// The pair for a new handshake, read again if the files changed.
    fn reload_if_changed(&self) -> Arc<Material> {
        let mut last_check = self
            .last_check
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last_check.at.elapsed() < RELOAD_INTERVAL {
            return self.material();
        }
        last_check.at = Instant::now();
        let found = stamps(&self.dir);
        if found == last_check.stamps && last_check.read_error.is_none() {
            return self.material();
        }
        // Recorded even when the reading fails: one line for each change, not one for each handshake.
        last_check.stamps = found;
        let previous_error = last_check.read_error.take();
        let read = read(&self.dir);
        if let Err(error @ TlsError::Read { .. }) = &read {
            last_check.read_error = Some(error.to_string());
        }
        match read {
            Err(_) if previous_error.is_some() && previous_error == last_check.read_error => {}
            Ok(new) if new.identity.cluster != self.material().identity.cluster => {
                tracing::error!(
                    dir = %self.dir.display(), found = %new.identity, running = %self.material().identity,
                    "the new certificate is of another cluster; keeping the previous one"
                );
            }
            Ok(new) => {
                tracing::info!(dir = %self.dir.display(), identity = %new.identity, "certificates were read again");
                *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
                publish_metrics(&self.material());
            }
            Err(error) => tracing::error!(
                %error, "the changed certificates cannot be used; keeping the previous ones"
            ),
        }
        self.material()
    }

    /// Forgets when the files were looked at, so that a test need not wait.
    #[doc(hidden)]
    pub fn force_recheck(&self) {
        let mut last_check = self
            .last_check
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(past) = Instant::now().checked_sub(RELOAD_INTERVAL) {
            last_check.at = past;
        }
    }
}

/// Shows in the metrics what is in use. Alerts read the expiry, and the operator reads both as the acknowledgement of a CA rotation.
fn publish_metrics(material: &Material) {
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

fn stamps(dir: &Path) -> FileStamps {
    [CA_CERTIFICATE, NODE_CERTIFICATE, NODE_KEY].map(|name| {
        let data = fs::metadata(dir.join(name)).ok()?;
        Some((data.modified().ok()?, data.len()))
    })
}

/// A file that holds something else than it should, or cannot be read.
fn from_file_error(error: FileError) -> TlsError {
    match error {
        FileError::Read { path, source } => TlsError::Read { path, source },
        FileError::Content { path, fault } => TlsError::Bad {
            path,
            problem: fault.to_string(),
        },
    }
}

fn bad(path: &Path, problem: String) -> TlsError {
    TlsError::Bad {
        path: path.into(),
        problem,
    }
}

/// Reads the folder and checks that its three files belong together.
fn read(dir: &Path) -> Result<Material, TlsError> {
    let (ca_path, cert_path, key_path) = (
        dir.join(CA_CERTIFICATE),
        dir.join(NODE_CERTIFICATE),
        dir.join(NODE_KEY),
    );
    let content = |path: &Path, fault: KeyError| bad(path, fault.to_string());
    let ca_pem = read_limited(&ca_path).map_err(from_file_error)?;
    let authorities = keys::certificates(&ca_pem).map_err(|fault| content(&ca_path, fault))?;
    let anchors = authorities
        .iter()
        .map(|one| {
            let der = CertificateDer::from(one.der.as_slice());
            let anchor = webpki::anchor_from_trusted_cert(&der)
                .map_err(|e| bad(&ca_path, format!("holds a certificate that is no CA ({e})")))?;
            Ok(anchor.to_owned())
        })
        .collect::<Result<Vec<TrustAnchor<'static>>, TlsError>>()?;
    let own = read_certificates(&cert_path).map_err(from_file_error)?;
    let key = read_private_key(&key_path).map_err(from_file_error)?;
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()));
    let provider = Arc::new(aws_lc_rs::default_provider());
    // What the library says of a key is not passed on.
    let key_mismatch = || {
        let text =
            format!("does not fit {NODE_CERTIFICATE}; put both files of one certificate there");
        bad(&key_path, text)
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
    let hashes = [short_hash(&own[0].der), short_hash(&ca_pem)];
    let chain: Vec<CertificateDer<'static>> = own
        .into_iter()
        .map(|one| CertificateDer::from(one.der))
        .collect();

    let identity = verify::identity_of(&chain[0]).map_err(|e| bad(&cert_path, e.to_string()))?;
    // One verifier for each side: clients of any role may come in, and only queue nodes are gone to.
    let verifier = |roles: &'static [Role]| {
        Arc::new(Verifier::new(
            identity.cluster.clone(),
            roles,
            anchors.clone(),
            &provider,
        ))
    };
    let inbound = verifier(&Role::ALL);
    inbound
        .check(
            &chain[0],
            &chain[1..],
            UnixTime::now(),
            webpki::KeyUsage::client_auth(),
        )
        .map_err(|e| {
            bad(
                &cert_path,
                format!(
                    "{e}; replace it: postroad pki issue --role {}",
                    identity.role
                ),
            )
        })?;

    let (server, client) = configs(
        provider.clone(),
        inbound,
        verifier(&[Role::Queue]),
        chain,
        key,
    )
    .map_err(|_| key_mismatch())?;
    Ok(Material {
        identity,
        ca_pem,
        expiries: ends,
        hashes,
        server: Arc::new(server),
        client: Arc::new(client),
    })
}

fn configs(
    provider: Arc<CryptoProvider>,
    inbound: Arc<Verifier>,
    outbound: Arc<Verifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<(ServerConfig, ClientConfig), rustls::Error> {
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(inbound)
        .with_single_cert(chain.clone(), key.clone_key())?;
    server.alpn_protocols = vec![ALPN.to_vec()];
    // No resumption on either side: a resumed connection would outlive its certificate unchecked.
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(outbound)
        .with_client_auth_cert(chain, key)?;
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.enable_sni = false;
    client.resumption = rustls::client::Resumption::disabled();
    Ok((server, client))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They were read again only when a file changed.
    #[test]
    fn certificates_that_could_not_be_read_are_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, node) = (dir.path().join("ca"), dir.path().join("node"));
        crate::pki::init("mail", &ca).unwrap();
        let next = dir.path().join("next");
        for (name, out) in [("1", &node), ("2", &next)] {
            crate::pki::issue(&ca, Role::Queue, name, out).unwrap();
        }
        let tls = NodeTls::load(&node).unwrap();
        // Nobody can read a directory as a file.
        let key = node.join(NODE_KEY);
        fs::remove_file(&key).unwrap();
        fs::create_dir(&key).unwrap();
        tls.force_recheck();
        assert_eq!(tls.reload_if_changed().identity.name, "1");

        // It can be, and looks as at the last look.
        fs::remove_dir(&key).unwrap();
        for file in [NODE_CERTIFICATE, NODE_KEY] {
            fs::copy(next.join(file), node.join(file)).unwrap();
        }
        tls.last_check.lock().unwrap().stamps = stamps(&node);
        tls.force_recheck();
        assert_eq!(tls.reload_if_changed().identity.name, "2");
    }
}
