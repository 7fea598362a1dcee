//! The data directory of `up`. The first start creates it, and later starts reuse the same cluster.
//! Commands read it to find the queue. [`permissions`] keeps the data of every role private.
//!
//! ```text
//! postroad-data/
//!   up.json            cluster id, replicas and their loopback ports
//!   LOCK               held while `up` runs
//!   DEV                marks a directory of `dev`, whose mail `up` must never send
//!   pki/               ca, edge, delivery, admin, queue-N
//!   queue-N/           a replica's log and metadata
//!   delivery/          the journal
//!   generated-config/  resources and login, if flags or variables replace -f
//!   seal/              the key that encrypts DKIM keys and passwords sent to the delivery node
//!   spools.json        the spool directories of `sendmail`, if any
//!   tls/               the SMTP server certificate, unless --tls names one
//! ```

mod certificates;
mod dev;
pub mod permissions;
mod running;

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use terminal::Failure;

pub use dev::{open_dev_data_dir, resolve_data_dir};
pub use running::is_up_stopped;

/// Number of queue shards that `postroad up` creates. One machine needs no distribution, and a few
/// shards keep its CPU cores busy.
const INITIAL_SHARD_COUNT: u32 = 4;
/// Range for randomly chosen ports. It lies below Linux's ephemeral ports (32768 and up), so that
/// they are still free after a restart.
const RANDOM_PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;
/// Maximum attempts to find a free port.
const PORT_ATTEMPTS_MAX: usize = 200;

/// The cluster layout (ID, shard count and replica ports) that `postroad up` chose at its first
/// start.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct Installation {
    /// UUID of the cluster.
    pub cluster_id: String,
    /// The number of shards.
    pub shards: u32,
    /// The queue nodes.
    pub nodes: Vec<Node>,
}

/// The ID and loopback ports of a queue replica that `postroad up` runs in its own process.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct Node {
    /// Node id.
    pub node: u32,
    /// Port for the other replicas.
    pub peer_port: u16,
    /// Port for edge nodes, delivery nodes and admin commands.
    pub client_port: u16,
}

impl Node {
    /// Returns the address for the other replicas.
    pub fn peer_address(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }

    /// Returns the address for clients.
    pub fn client_address(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }
}

/// An open data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    /// The cluster layout stored in the directory.
    pub installation: Installation,
    dir: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Directory of a replica.
    pub fn queue_dir(&self, node: u32) -> PathBuf {
        self.dir.join(format!("queue-{node}"))
    }

    /// Directory of the delivery node's journal.
    pub fn delivery_dir(&self) -> PathBuf {
        self.dir.join("delivery")
    }

    /// Returns the directory of the sealing keys.
    pub fn seal_dir(&self) -> PathBuf {
        seal_dir(&self.dir)
    }

    /// Returns the directory of the certificate for SMTP clients.
    pub fn tls_dir(&self) -> PathBuf {
        tls_dir(&self.dir)
    }

    /// Returns the certificate directory of `edge`, `delivery`, `admin` or `queue-N`.
    pub fn pki_dir(&self, name: &str) -> PathBuf {
        pki_dir(&self.dir, name)
    }

    /// Spawns the certificate renewal task. Must be called within a Tokio runtime.
    pub fn spawn_certificate_renewal(&self) {
        let (dir, every) = (self.dir.clone(), certificates::RENEWAL_CHECK_INTERVAL);
        tokio::spawn(certificates::renew_periodically(
            dir,
            self.installation.clone(),
            every,
        ));
    }
}

/// Returns the certificate directory of `edge`, `delivery`, `admin` or `queue-N` in the data
/// directory of `postroad up`.
pub fn pki_dir(data: &Path, name: &str) -> PathBuf {
    data.join("pki").join(name)
}

/// Returns the directory of the sealing (encryption) keys in the data directory of `postroad up`.
pub fn seal_dir(data: &Path) -> PathBuf {
    data.join("seal")
}

/// Returns the directory in `data` where `postroad up` keeps its self-signed certificate.
pub fn tls_dir(data: &Path) -> PathBuf {
    data.join("tls")
}

/// Reads a data directory's cluster layout, for the admin commands. Returns `None` before the first
/// start.
pub fn read(data: &Path) -> Result<Option<Installation>, Failure> {
    let path = data.join("up.json");
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_failure("read", &path, error)),
    };
    let found = serde_json::from_str(&text).map_err(|error| {
        Failure::Failed(format!(
            "{} is corrupt: {error}; restore the file, or start over with a different --data \
             directory",
            path.display()
        ))
    })?;
    Ok(Some(found))
}

/// Opens the data directory and creates anything missing. `replicas` is the requested replica
/// count, if any.
pub fn open(data: &Path, replicas: Option<u32>) -> Result<DataDir, Failure> {
    permissions::prepare_data_dir(data, &permissions::UP_DATA_DIR)?;
    let lock = lock(data)?;
    dev::reject_dev_directory(data)?;
    open_locked(data, replicas, lock)
}

fn open_locked(data: &Path, replicas: Option<u32>, lock: File) -> Result<DataDir, Failure> {
    let installation = match read(data)? {
        Some(found) => reuse_installation(data, found, replicas)?,
        None => create_installation(data, replicas.unwrap_or(1))?,
    };
    let opened = DataDir {
        installation,
        dir: data.into(),
        _lock: lock,
    };
    certificates::renew_if_needed(data, &opened.installation, SystemTime::now())?;
    make_sealing_key(&opened.seal_dir())?;
    Ok(opened)
}

fn lock(data: &Path) -> Result<File, Failure> {
    let path = data.join("LOCK");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|e| io_failure("open", &path, e))?;
    running::lock(&file).map_err(|_| {
        Failure::Failed(format!(
            "data directory {} is in use by another `postroad up` or `postroad dev` process; \
             stop that process, or specify a different --data directory",
            data.display()
        ))
    })?;
    Ok(file)
}

/// Handles a restart: the replica count must be unchanged, and ports that are now in use are
/// replaced.
fn reuse_installation(
    data: &Path,
    mut found: Installation,
    replicas: Option<u32>,
) -> Result<Installation, Failure> {
    let before = found.nodes.len();
    if let Some(requested) = replicas
        && requested as usize != before
    {
        return Err(Failure::usage(format!(
            "data directory {} was created with --replicas {before}; use the same value, or \
             specify a different --data directory",
            data.display()
        )));
    }
    let mut held = Vec::new();
    let mut changed = false;
    for node in &mut found.nodes {
        for port in [&mut node.peer_port, &mut node.client_port] {
            match TcpListener::bind(("127.0.0.1", *port)) {
                Ok(listener) => held.push(listener),
                Err(error) => {
                    let listener = bind_free_port()?;
                    let new = listener_port(&listener)?;
                    tracing::warn!(old = *port, new, %error, "a queue node's port is already in use; switching permanently to a new port");
                    (*port, changed) = (new, true);
                    held.push(listener);
                }
            }
        }
    }
    if changed {
        write(data, &found)?;
    }
    Ok(found)
}

/// Chooses the cluster layout at the first start, stores it and creates the node certificates.
fn create_installation(data: &Path, replicas: u32) -> Result<Installation, Failure> {
    if !matches!(replicas, 1 | 3 | 5) {
        return Err(Failure::usage(format!(
            "invalid --replicas {replicas}: expected 1, 3 or 5 (a quorum is a majority, so an even number adds no fault tolerance)"
        )));
    }
    // Keep the listeners open until all ports are chosen, so that none is chosen twice.
    let mut held = Vec::new();
    let mut pick_port = || -> Result<u16, Failure> {
        let listener = bind_free_port()?;
        let port = listener_port(&listener)?;
        held.push(listener);
        Ok(port)
    };
    let mut nodes = Vec::new();
    for node in 1..=replicas {
        let (peer_port, client_port) = (pick_port()?, pick_port()?);
        nodes.push(Node {
            node,
            peer_port,
            client_port,
        });
    }
    let installation = Installation {
        cluster_id: uuid::Uuid::new_v4().to_string(),
        shards: INITIAL_SHARD_COUNT,
        nodes,
    };
    certificates::create_all(data, &installation)?;
    write(data, &installation)?;
    tracing::info!(data = %data.display(), cluster = installation.cluster_id, replicas, "first start: created the certificates and the data directory");
    Ok(installation)
}

fn bind_free_port() -> Result<TcpListener, Failure> {
    (0..PORT_ATTEMPTS_MAX)
        .map(|_| rand::random_range(RANDOM_PORT_RANGE))
        .filter(|port| reserve(*port))
        .find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok())
        .ok_or_else(|| {
            Failure::Failed(format!(
                "no free port on 127.0.0.1 in the range {} to {}; check that the loopback \
                 interface is up",
                RANDOM_PORT_RANGE.start, RANDOM_PORT_RANGE.end
            ))
        })
}

/// Reserves a port against other Postroad processes until this one exits. The queue binds the port
/// only later, so relays that start together could otherwise choose the same one. Returns false if
/// it is already reserved.
#[cfg(target_os = "linux")]
fn reserve(port: u16) -> bool {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let name = SocketAddr::from_abstract_name(format!("postroad-port-{port}"));
    let lock = name.and_then(|name| UnixDatagram::bind_addr(&name));
    // Treat other errors as success: a sandbox may forbid abstract Unix sockets, which must not
    // prevent startup.
    !lock
        .map(std::mem::forget)
        .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

#[cfg(not(target_os = "linux"))]
fn reserve(_: u16) -> bool {
    true
}

fn listener_port(listener: &TcpListener) -> Result<u16, Failure> {
    Ok(listener.local_addr().map_err(Failure::failed)?.port())
}

/// Creates a directory with one owner-only sealing key, unless the directory exists.
fn make_sealing_key(dir: &Path) -> Result<(), Failure> {
    if dir.exists() {
        return Ok(());
    }
    let new = dir.with_extension("new");
    fs::create_dir_all(&new).map_err(|e| io_failure("create", &new, e))?;
    let path = new.join("1");
    let key: [u8; resource::seal::SEALING_KEY_BYTES] = rand::random();
    let mut options = File::options();
    options.create(true).truncate(true).write(true).mode(0o600);
    let written = options.open(&path).and_then(|mut file| {
        file.write_all(&key)?;
        file.sync_all()
    });
    written
        .and_then(|()| fs::rename(&new, dir))
        .map_err(|e| io_failure("write", &path, e))
}

fn write(data: &Path, installation: &Installation) -> Result<(), Failure> {
    let (new, target) = (data.join("up.json.new"), data.join("up.json"));
    let text = serde_json::to_string_pretty(installation).map_err(Failure::failed)?;
    let written = File::create(&new).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written
        .and_then(|()| fs::rename(&new, &target))
        .and_then(|()| File::open(data)?.sync_all())
        .map_err(|e| io_failure("write", &target, e))
}

fn io_failure(operation: &str, path: &Path, error: io::Error) -> Failure {
    Failure::Failed(format!("cannot {operation} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_keeps_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        let first = open(dir.path(), Some(3)).unwrap().installation;
        assert_eq!(first.nodes.len(), 3);
        let second = open(dir.path(), None).unwrap();
        assert_eq!(second.installation, first);
        assert_eq!(read(dir.path()).unwrap().as_ref(), Some(&first));
        let identity = rpc::NodeTls::load(&second.pki_dir("queue-2"))
            .unwrap()
            .identity();
        assert_eq!(identity.cluster, first.cluster_id);
        assert_eq!(identity.name, "2");
    }

    #[test]
    fn data_directory_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let _first = open(dir.path(), None).unwrap();
        let error = open(dir.path(), None).unwrap_err().to_string();
        assert!(error.contains("in use by another"), "{error}");
    }

    #[test]
    fn replica_count_cannot_change() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), None).unwrap());
        let error = open(dir.path(), Some(3)).unwrap_err();
        assert!(matches!(error, Failure::Usage(_)));
        let other = tempfile::tempdir().unwrap();
        assert!(matches!(
            open(other.path(), Some(2)),
            Err(Failure::Usage(_))
        ));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn chosen_port_stays_reserved_after_listener_closes() {
        let port = listener_port(&bind_free_port().unwrap()).unwrap();
        assert!(!reserve(port));
    }

    #[test]
    fn a_port_that_was_taken_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path(), None).unwrap().installation;
        let _taken = TcpListener::bind(first.nodes[0].client_address()).unwrap();
        let second = open(dir.path(), None).unwrap().installation;
        assert_ne!(second.nodes[0].client_port, first.nodes[0].client_port);
        assert_eq!(second.nodes[0].peer_port, first.nodes[0].peer_port);
    }
}
