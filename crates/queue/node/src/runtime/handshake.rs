//! Handshake between queue nodes, which exchange store identities before any other traffic.
//!
//! [`crate::identity`] makes the decisions. This module does the networking and persists the
//! results.

mod roster;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use proto::v1;
use queue::control::NodeRow;
use rpc::grpc::peer_client::PeerClient;
use tokio::sync::watch;

use crate::config::{Config, Error, InitialState};
use crate::identity::{
    BootstrapStep, ClusterId, Identity, IncarnationCheck, Introduction, Lock, Roster, StoreState,
    check_introduction, next_bootstrap_step,
};
use crate::peer::SenderIdentity;
use wal::RealDisk;

/// Pause between rounds of introductions while a node starts.
const BOOTSTRAP_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Initial nodes started together find each other within this time. A longer wait is logged.
const BOOTSTRAP_LOG_THRESHOLD: Duration = Duration::from_secs(5);

/// Interval between introduction rounds once the node is a member.
const INTRODUCTION_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node that responded is skipped. Each introduction costs a TLS handshake, and a
/// restarted node introduces itself.
const INTRODUCTION_TTL: Duration = Duration::from_secs(60);

/// Timeout for an introduction.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Exchanges and verifies node identities. Clones share state.
#[derive(Clone)]
pub struct Handshake {
    inner: Arc<Mutex<Inner>>,
    settings: Arc<Settings>,
    seen_nodes: SeenNodes,
    membership: Arc<watch::Sender<MembershipUpdate>>,
}

/// The latest cluster membership received from the control group's leader.
#[derive(Clone, Debug, Default)]
pub struct MembershipUpdate {
    /// The cluster's nodes. Empty until first received.
    pub roster: Roster,
    /// Why the cluster rejects this node, or empty if it does not.
    pub refused: String,
}

struct Settings {
    dir: std::path::PathBuf,
    replication_factor: u32,
    initial_cluster: String,
    row: NodeRow,
    process: u64,
    _lock: Lock,
}

struct Inner {
    identity: Identity,
    /// Term of the most recently seen control group leader.
    control_leader_term: u64,
}

/// Node information received in recent introductions.
#[derive(Clone, Default)]
pub struct SeenNodes(Arc<Mutex<BTreeMap<u64, NodeRow>>>);

/// The configured name of the machine, else the kernel's boot id, else empty.
fn machine_name(config: &Config) -> String {
    if !config.machine.is_empty() {
        return config.machine.clone();
    }
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    boot_id.unwrap_or_default().trim().to_owned()
}

impl SeenNodes {
    /// Returns all nodes' information by ID.
    pub fn rows(&self) -> BTreeMap<u64, NodeRow> {
        self.0.lock().clone()
    }

    fn insert(&self, node: u64, row: NodeRow) {
        self.0.lock().insert(node, row);
    }
}

/// Why a batch of Raft messages from a peer is rejected.
#[derive(Debug, thiserror::Error)]
pub enum FrameRefusal {
    #[error("this frame belongs to another cluster")]
    OtherCluster,
    #[error("this is node {node}, the frame is for node {to}; check the addresses")]
    WrongAddress { node: u64, to: u64 },
    #[error("the certificate is of node {name}, the frame of node {from}")]
    WrongCertificate { name: String, from: u64 },
    #[error("the frame's incarnation has not 16 octets")]
    InvalidIncarnation,
    #[error("node {0} took part with another data directory: replace it with a new node id")]
    ReusedId(u64),
}

impl From<FrameRefusal> for tonic::Status {
    fn from(refusal: FrameRefusal) -> tonic::Status {
        tonic::Status::failed_precondition(refusal.to_string())
    }
}

impl Handshake {
    /// Locks the data directory and loads its identity, creating one if the directory is new.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if another process has locked the directory, or if the identity
    /// is corrupt or belongs to another node or cluster.
    pub fn open(config: &Config) -> Result<Handshake, Error> {
        let failed = |e: crate::identity::DirError| Error::Identity(e.to_string());
        let lock = Lock::acquire(&config.dir).map_err(failed)?;
        let identity = match Identity::load(&RealDisk, &config.dir).map_err(failed)? {
            Some(identity) if identity.state != StoreState::Starting => {
                check_identity_matches_config(identity, config)?
            }
            found => {
                // A store that is still starting holds no data, so it may switch to joining.
                let new = || {
                    let incarnation = rand::random();
                    Identity::starting(config.cluster_id, config.node, incarnation, config.shards)
                };
                let mut made = found.map_or_else(
                    || Ok(new()),
                    |found| check_identity_matches_config(found, config),
                )?;
                if config.initial_state == InitialState::Existing {
                    made.state = StoreState::Joining;
                }
                made.save(&RealDisk, &config.dir).map_err(failed)?;
                made
            }
        };
        let seen_nodes = SeenNodes::default();
        let row = NodeRow {
            incarnation: identity.incarnation.to_be_bytes(),
            peer_address: config.advertise_peer.as_str().into(),
            client_address: config.advertise_client.as_str().into(),
            zone: config.zone.as_str().into(),
            machine: machine_name(config).into(),
        };
        seen_nodes.insert(config.node, row.clone());
        let settings = Settings {
            dir: config.dir.clone(),
            replication_factor: config.replication_factor,
            initial_cluster: canonical_initial_cluster(&config.initial_cluster),
            row,
            process: rand::random(),
            _lock: lock,
        };
        let news = MembershipUpdate {
            roster: Roster::load(&RealDisk, &config.dir),
            refused: String::new(),
        };
        let inner = Inner {
            identity,
            control_leader_term: 0,
        };
        Ok(Handshake {
            inner: Arc::new(Mutex::new(inner)),
            settings: Arc::new(settings),
            seen_nodes,
            membership: Arc::new(watch::channel(news).0),
        })
    }

    /// Returns the node information received in introductions.
    pub fn seen_nodes(&self) -> SeenNodes {
        self.seen_nodes.clone()
    }

    /// Returns the incarnation of this node's store.
    pub fn incarnation(&self) -> u128 {
        self.lock().identity.incarnation
    }

    /// Returns the identity included in every frame this node sends.
    pub fn sender(&self) -> SenderIdentity {
        let inner = self.lock();
        SenderIdentity {
            cluster_id: Bytes::copy_from_slice(&inner.identity.cluster.0),
            node: inner.identity.node,
            incarnation: Bytes::copy_from_slice(&inner.identity.incarnation.to_be_bytes()),
        }
    }

    /// Waits until this node may join the cluster. Returns immediately for an existing member.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with a message that explains what to do.
    pub async fn become_member(&self, config: &Config) -> Result<(), Error> {
        if self.lock().identity.state == StoreState::Member {
            return Ok(());
        }
        if self.lock().identity.state == StoreState::Joining {
            return self.wait_to_be_added(config).await;
        }
        let initial: Vec<u64> = config.initial_cluster.keys().copied().collect();
        let mut introductions = BTreeMap::new();
        // The initial nodes do not start at exactly the same time.
        let missing = rpc::outage::Outage::new(BOOTSTRAP_LOG_THRESHOLD);
        loop {
            let own = self.own_introduction();
            match next_bootstrap_step(&own, &initial, &introductions) {
                BootstrapStep::BecomeMember { known } => {
                    return self.persist_membership(config, known).await;
                }
                BootstrapStep::Refuse { text } => return Err(Error::Refused(text)),
                BootstrapStep::Wait {
                    pending_nodes: asking,
                } => {
                    for node in asking {
                        let Some(address) = config.initial_cluster.get(&node) else {
                            continue;
                        };
                        match self.introduce(config, node, address).await {
                            Ok(introduction) => {
                                introductions.insert(node, introduction);
                            }
                            Err(Error::Refused(text)) => return Err(Error::Refused(text)),
                            Err(error) if missing.record_failure(Instant::now()) => {
                                tracing::info!(node, address, %error, "waiting for the other nodes of --initial-cluster");
                            }
                            Err(_) => {}
                        }
                    }
                    if introductions.len() + 1 < initial.len() {
                        tokio::time::sleep(BOOTSTRAP_RETRY_INTERVAL).await;
                    }
                }
            }
        }
    }

    /// Marks this store as a member. The log is initialized first, so that a member without a log
    /// is known to have lost its disk.
    pub(super) async fn persist_membership(
        &self,
        config: &Config,
        known: BTreeMap<u64, u128>,
    ) -> Result<(), Error> {
        let (config, incarnation) = (config.clone(), self.incarnation());
        tokio::task::spawn_blocking(move || super::recover::initialize_log(&config, incarnation))
            .await
            .map_err(|e| Error::Recovered(format!("beginning the log failed: {e}")))??;
        let mut inner = self.lock();
        let mut identity = inner.identity.clone();
        identity.state = StoreState::Member;
        identity.peer_incarnations = known;
        identity
            .save(&RealDisk, &self.settings.dir)
            .map_err(|e| Error::Identity(e.to_string()))?;
        inner.identity = identity;
        Ok(())
    }

    /// Periodically introduces this node to its peers. A rejection is logged; that peer drops this
    /// node's frames.
    pub async fn run_introductions(self, config: Config) {
        let mut answered: BTreeMap<(u64, String), Instant> = BTreeMap::new();
        loop {
            answered.retain(|_, at| at.elapsed() < INTRODUCTION_TTL);
            for other in self.addresses(&config) {
                let (node, address) = (other.0, &other.1);
                if node == config.node || answered.contains_key(&other) {
                    continue;
                }
                match self.introduce(&config, node, address).await {
                    Ok(_) => drop(answered.insert(other, Instant::now())),
                    Err(Error::Refused(text)) => {
                        tracing::error!(node, text, "another replica refuses this node");
                    }
                    Err(_) => {}
                }
            }
            tokio::time::sleep(INTRODUCTION_INTERVAL).await;
        }
    }

    async fn introduce(
        &self,
        config: &Config,
        node: u64,
        address: &str,
    ) -> Result<Introduction, Error> {
        let to_error = |text: String| Error::Recovered(text);
        let connector = rpc::tls::Connector::to_node(config.tls.clone(), &node.to_string());
        let call = async {
            let endpoint =
                rpc::tls::endpoint(address).map_err(|error| to_error(error.to_string()))?;
            let channel = endpoint
                .connect_with_connector(connector)
                .await
                .map_err(|e| to_error(rpc::format_error_chain(&e)))?;
            let mut client = PeerClient::new(channel);
            client
                .introduce(self.to_wire())
                .await
                .map_err(|s| to_error(s.message().to_owned()))
        };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, call).await;
        let wire = answer
            .map_err(|_| to_error("no answer within 3 s".to_owned()))??
            .into_inner();
        if !wire.refusal.is_empty() {
            return Err(Error::Refused(wire.refusal));
        }
        let introduction = from_wire(&wire).map_err(|error| to_error(error.to_string()))?;
        self.record_seen_node(&introduction, &wire);
        Ok(introduction)
    }

    /// Checks a peer's introduction (its identity and bootstrap settings) and returns this node's
    /// own, with `refusal` set if the peer is rejected.
    pub fn answer_introduction(&self, wire: &v1::Introduction) -> v1::Introduction {
        let mut own = self.to_wire();
        match from_wire(wire) {
            Ok(peer) => match check_introduction(&self.own_introduction(), &peer) {
                Some(refusal) => own.refusal = refusal,
                None => match self.removal_refusal(&peer) {
                    Some(refusal) => own.refusal = refusal,
                    None => self.record_seen_node(&peer, wire),
                },
            },
            Err(error) => own.refusal = error.to_string(),
        }
        own
    }

    /// Validates the cluster, recipient and sender of a batch of Raft messages. `name` is the node
    /// name in the sender's certificate.
    ///
    /// # Errors
    /// Returns the reason for rejection, to be sent back to the sender.
    pub fn check_frame(&self, name: &str, frame: &v1::PeerFrame) -> Result<(), FrameRefusal> {
        let inner = self.lock();
        let own = &inner.identity;
        if frame.cluster_id != own.cluster.0[..] {
            return Err(FrameRefusal::OtherCluster);
        }
        if frame.to_node != own.node {
            return Err(FrameRefusal::WrongAddress {
                node: own.node,
                to: frame.to_node,
            });
        }
        if frame.from_node.to_string() != name {
            return Err(FrameRefusal::WrongCertificate {
                name: name.to_owned(),
                from: frame.from_node,
            });
        }
        let Ok(incarnation) = frame
            .from_incarnation
            .as_ref()
            .try_into()
            .map(u128::from_be_bytes)
        else {
            return Err(FrameRefusal::InvalidIncarnation);
        };
        match own.check_incarnation(frame.from_node, incarnation) {
            IncarnationCheck::Known => Ok(()),
            IncarnationCheck::First | IncarnationCheck::Mismatch => {
                Err(FrameRefusal::ReusedId(frame.from_node))
            }
        }
    }

    fn record_seen_node(&self, introduction: &Introduction, wire: &v1::Introduction) {
        let row = NodeRow {
            incarnation: introduction.incarnation.to_be_bytes(),
            peer_address: wire.peer_address.as_str().into(),
            client_address: wire.client_address.as_str().into(),
            zone: wire.zone.as_str().into(),
            machine: "".into(),
        };
        self.seen_nodes.insert(introduction.node, row);
    }

    fn own_introduction(&self) -> Introduction {
        let inner = self.lock();
        Introduction::from_identity(
            &inner.identity,
            self.settings.replication_factor,
            &self.settings.initial_cluster,
        )
    }

    fn to_wire(&self) -> v1::Introduction {
        let own = self.own_introduction();
        let state = match own.state {
            StoreState::Starting => v1::StoreState::Starting,
            StoreState::Joining => v1::StoreState::Joining,
            StoreState::Member => v1::StoreState::Member,
        };
        let known = own
            .known
            .iter()
            .map(|(node, incarnation)| v1::KnownIncarnation {
                node: *node,
                incarnation: Bytes::copy_from_slice(&incarnation.to_be_bytes()),
            });
        v1::Introduction {
            cluster_id: Bytes::copy_from_slice(&own.cluster.0),
            node: own.node,
            incarnation: Bytes::copy_from_slice(&own.incarnation.to_be_bytes()),
            state: state as i32,
            known: known.collect(),
            shards: own.shards,
            replication_factor: own.replication_factor,
            initial_cluster: own.initial_cluster.clone(),
            client_address: self.settings.row.client_address.to_string(),
            peer_address: self.settings.row.peer_address.to_string(),
            zone: self.settings.row.zone.to_string(),
            refusal: String::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

fn check_identity_matches_config(identity: Identity, config: &Config) -> Result<Identity, Error> {
    let refuse = |text: String| Err(Error::Identity(text));
    let dir = config.dir.display();
    if identity.cluster != config.cluster_id {
        return refuse(format!(
            "{dir} belongs to cluster {}, but --cluster-id is {}: check the data directory and the arguments",
            identity.cluster, config.cluster_id
        ));
    }
    if identity.node != config.node {
        return refuse(format!(
            "{dir} belongs to node {}, but --node-id is {}: a node id names a disk; check the data directory",
            identity.node, config.node
        ));
    }
    if identity.shards != config.shards {
        return refuse(format!(
            "{dir} was made with --shards {}, now it is {}: the number never changes",
            identity.shards, config.shards
        ));
    }
    Ok(identity)
}

fn canonical_initial_cluster(initial: &BTreeMap<u64, String>) -> String {
    let each: Vec<String> = initial
        .iter()
        .map(|(id, address)| format!("{id}={address}"))
        .collect();
    each.join(",")
}

/// A malformed introduction.
#[derive(Debug, thiserror::Error)]
enum InvalidIntroduction {
    #[error("the {0} of an introduction has not 16 octets")]
    IdLength(&'static str),
    #[error("an introduction without a state")]
    NoState,
}

fn from_wire(wire: &v1::Introduction) -> Result<Introduction, InvalidIntroduction> {
    let parse_id = |what: &'static str, bytes: &Bytes| -> Result<[u8; 16], InvalidIntroduction> {
        bytes
            .as_ref()
            .try_into()
            .map_err(|_| InvalidIntroduction::IdLength(what))
    };
    let mut known = BTreeMap::new();
    for k in &wire.known {
        known.insert(
            k.node,
            u128::from_be_bytes(parse_id("known incarnation", &k.incarnation)?),
        );
    }
    Ok(Introduction {
        cluster: ClusterId(parse_id("cluster id", &wire.cluster_id)?),
        node: wire.node,
        incarnation: u128::from_be_bytes(parse_id("incarnation", &wire.incarnation)?),
        state: match wire.state() {
            v1::StoreState::Member => StoreState::Member,
            v1::StoreState::Starting => StoreState::Starting,
            v1::StoreState::Joining => StoreState::Joining,
            v1::StoreState::Unspecified => return Err(InvalidIntroduction::NoState),
        },
        known,
        shards: wire.shards,
        replication_factor: wire.replication_factor,
        initial_cluster: wire.initial_cluster.clone(),
    })
}
