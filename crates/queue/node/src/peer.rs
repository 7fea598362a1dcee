//! Raft transport between nodes. Each peer gets two outgoing streams, so that heartbeats, votes and
//! responses never queue behind megabytes of entries (cockroach#15808, tikv#442). Incoming frames
//! are checked against the cluster ID, the node's certificate and its store's incarnation.
//!
//! Delivery is best effort, because Raft retransmits. A full queue drops messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;
use proto::v1;
use queue::control::node_of_peer;
use raft::eraftpb::Message;
use replica::node::uses_bulk_connection;
use replica::wire::raft::{to_wire, wire_size};
use rpc::NodeTls;
use rpc::grpc::peer_client::PeerClient;
use rpc::outage::OutageTracker;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use util::clock::unix_ms;

use crate::cluster_view::ClusterView;

/// Maximum bytes of Raft messages batched into one gRPC message to a peer: about a millisecond of
/// link time.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Capacity, in Raft messages, of the queue for a peer's bulk stream (log entries). Raft has at
/// most 32 appends in flight per follower and group.
const BULK_QUEUE_CAPACITY: usize = 1024;

/// Capacity, in Raft messages, of the queue for a peer's small-message stream (heartbeats, votes
/// and responses).
const SMALL_MESSAGE_QUEUE_CAPACITY: usize = 8192;

/// Maximum bytes queued for a bulk stream. Further messages are dropped and resent by Raft.
const BULK_BYTES_MAX: usize = 32 << 20;

/// Number of Raft message batches buffered for the HTTP/2 stream beyond its flow-control window.
const FRAME_BUFFER_CAPACITY: usize = 4;

/// Pause before a broken stream is opened again.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Maximum interval between gRPC messages on a peer's small-message stream. Each carries this
/// node's wall clock and disk status.
const STATUS_MESSAGE_INTERVAL: Duration = Duration::from_secs(1);

/// A lost connection is logged after this long. A normal restart is quicker.
const OUTAGE_LOG_THRESHOLD: Duration = Duration::from_secs(5);

/// This node's identity, included in every batch of Raft messages that it sends.
#[derive(Clone)]
pub struct SenderIdentity {
    /// Cluster ID.
    pub cluster_id: Bytes,
    /// Node ID.
    pub node: u64,
    /// The random ID of the node's data directory.
    pub incarnation: Bytes,
}

/// The Raft message streams to all other queue nodes. Nodes can be added and removed at runtime.
#[derive(Clone)]
pub struct RaftTransport {
    links: Arc<RwLock<BTreeMap<u64, PeerSendQueues>>>,
    own: SenderIdentity,
    tls: Arc<NodeTls>,
    directory: ClusterView,
}

struct PeerSendQueues {
    address: String,
    small: mpsc::Sender<v1::RaftMessage>,
    bulk: mpsc::Sender<v1::RaftMessage>,
    bulk_bytes: Arc<std::sync::atomic::AtomicUsize>,
    route: PeerConnector,
}

impl RaftTransport {
    /// Creates the transport with no streams.
    pub fn new(own: &SenderIdentity, tls: &Arc<NodeTls>, directory: &ClusterView) -> RaftTransport {
        RaftTransport {
            links: Arc::default(),
            own: own.clone(),
            tls: tls.clone(),
            directory: directory.clone(),
        }
    }

    /// Returns a node's address and connection settings, for opening a separate connection to it.
    pub fn connector_for_node(&self, node: u64) -> Option<PeerConnector> {
        let links = self.links.read();
        links.get(&node).map(|link| link.route.clone())
    }

    /// Opens streams to the nodes in `others` (node ID to address; this node is skipped), and
    /// closes streams to nodes that are no longer listed or whose address changed. Streams connect
    /// and reconnect automatically. Must be called inside a tokio runtime.
    pub fn update_peer_addresses(&self, others: &BTreeMap<u64, String>) {
        let mut links = self.links.write();
        links.retain(|node, link| others.get(node) == Some(&link.address));
        for (node, address) in others {
            if *node == self.own.node || links.contains_key(node) {
                continue;
            }
            let (small, small_mail) = mpsc::channel(SMALL_MESSAGE_QUEUE_CAPACITY);
            let (bulk, bulk_mail) = mpsc::channel(BULK_QUEUE_CAPACITY);
            let bulk_bytes = Arc::new(std::sync::atomic::AtomicUsize::new(0));
            let out = PeerConnector {
                to: *node,
                address: address.clone(),
                own: self.own.clone(),
                tls: self.tls.clone(),
                directory: self.directory.clone(),
                outage: Arc::new(OutageTracker::new(OUTAGE_LOG_THRESHOLD)),
            };
            let route = out.clone();
            tokio::spawn(out.clone().run_send_loop(small_mail, None));
            tokio::spawn(out.run_send_loop(bulk_mail, Some(bulk_bytes.clone())));
            links.insert(
                *node,
                PeerSendQueues {
                    address: address.clone(),
                    small,
                    bulk,
                    bulk_bytes,
                    route,
                },
            );
        }
    }

    /// Sends each group's Raft message to the node in its `to` field. Messages are dropped if that
    /// node's queue is full.
    pub fn send(&self, messages: impl Iterator<Item = (u32, Message)>) {
        use std::sync::atomic::Ordering;
        let links = self.links.read();
        for (group, message) in messages {
            let Some(link) = links.get(&node_of_peer(message.to)) else {
                continue;
            };
            let bulk = uses_bulk_connection(&message);
            let Some(wire) = to_wire(group, message) else {
                continue;
            };
            if !bulk {
                let _ = link.small.try_send(wire);
                continue;
            }
            let size = wire_size(&wire);
            if link.bulk_bytes.load(Ordering::Relaxed) + size > BULK_BYTES_MAX {
                metrics::counter!("postroad_peer_dropped_total").increment(1);
                continue;
            }
            link.bulk_bytes.fetch_add(size, Ordering::Relaxed);
            if link.bulk.try_send(wire).is_err() {
                link.bulk_bytes.fetch_sub(size, Ordering::Relaxed);
            }
        }
    }
}

/// A connection or call to another queue node failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The address is not `host:port`.
    #[error(transparent)]
    Address(rpc::tls::AddressError),
    #[error("{}", rpc::format_error_chain(.0))]
    Connect(tonic::transport::Error),
    #[error("{}", .0.message())]
    Status(Box<tonic::Status>),
    #[error("the remote queue node closed the stream")]
    Closed,
    #[error("the stream to the remote queue node was interrupted")]
    Broken,
}

impl From<tonic::Status> for PeerError {
    fn from(status: tonic::Status) -> PeerError {
        PeerError::Status(Box::new(status))
    }
}

/// Parses a peer's address.
pub fn peer_endpoint(address: &str) -> Result<tonic::transport::Endpoint, PeerError> {
    rpc::tls::grpc_endpoint(address).map_err(PeerError::Address)
}

/// A peer's address, with the identity this node presents to it.
#[derive(Clone)]
pub struct PeerConnector {
    to: u64,
    address: String,
    own: SenderIdentity,
    tls: Arc<NodeTls>,
    directory: ClusterView,
    /// Tracks how long the peer has been unreachable. Shared by the peer's bulk and small-message
    /// streams.
    outage: Arc<OutageTracker>,
}

impl PeerConnector {
    /// Opens a new connection to the peer.
    pub async fn connect(&self) -> Result<tonic::transport::Channel, PeerError> {
        let connector =
            rpc::tls::QueueTlsConnector::pinned_to_node(self.tls.clone(), &self.to.to_string());
        let endpoint = peer_endpoint(&self.address)?;
        let connecting = endpoint.connect_with_connector(connector).await;
        connecting.map_err(PeerError::Connect)
    }

    async fn run_send_loop(
        self,
        mut messages: mpsc::Receiver<v1::RaftMessage>,
        bytes: Option<Arc<std::sync::atomic::AtomicUsize>>,
    ) {
        loop {
            let ended = self
                .send_until_disconnected(&mut messages, bytes.as_deref())
                .await;
            let Err(error) = ended else { return };
            if self.outage.record_failure(Instant::now()) {
                tracing::warn!(
                    node = self.to,
                    address = self.address,
                    error = error.to_string(),
                    "no connection to another queue node; retrying"
                );
            }
            // Drop stale queued messages. Raft resends what is needed.
            while let Ok(message) = messages.try_recv() {
                subtract_queued_bytes(bytes.as_deref(), &message);
            }
            if messages.is_closed() {
                return;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Connects to the peer and sends it queued Raft messages until the stream breaks. Returns `Ok`
    /// when this node shuts down.
    async fn send_until_disconnected(
        &self,
        messages: &mut mpsc::Receiver<v1::RaftMessage>,
        bytes: Option<&std::sync::atomic::AtomicUsize>,
    ) -> Result<(), PeerError> {
        let channel = self.connect().await?;
        let mut client =
            PeerClient::new(channel).max_decoding_message_size(rpc::tls::MESSAGE_BYTES_MAX);
        let (frames, outgoing) = mpsc::channel(FRAME_BUFFER_CAPACITY);
        let call = client.exchange(ReceiverStream::new(outgoing)).await?;
        let mut acks = call.into_inner();
        if let Some(time) = self.outage.record_success(Instant::now()) {
            tracing::info!(
                node = self.to,
                address = self.address,
                seconds = time.as_secs(),
                "reconnected to another queue node"
            );
        }
        let mut batch = Vec::new();
        // Announce the groups this node leads on the small-message stream, on change and
        // periodically.
        let mut leads = self.directory.watch_led_groups();
        let mut announce_at = Instant::now();
        let mut digests_at: Option<Instant> = None;
        loop {
            tokio::select! {
                n = messages.recv_many(&mut batch, 256) => if n == 0 { return Ok(()) },
                ended = acks.message() => {
                    return Err(ended.err().map_or(PeerError::Closed, PeerError::from));
                }
                changed = leads.changed(), if bytes.is_none() => match changed {
                    Ok(()) => announce_at = Instant::now(),
                    Err(_) => return Ok(()),
                },
                () = tokio::time::sleep(STATUS_MESSAGE_INTERVAL), if bytes.is_none() => {}
            }
            let now = Instant::now();
            let mut announced_leads = Vec::new();
            if bytes.is_none() && now >= announce_at {
                announce_at = now + STATUS_MESSAGE_INTERVAL;
                announced_leads = leads.borrow_and_update().clone();
            }
            // Subtract the messages' bytes as they leave the queue. If the stream breaks after this
            // they are lost, and Raft resends them.
            batch.iter().for_each(|m| subtract_queued_bytes(bytes, m));
            let mut rest = std::mem::take(&mut batch).into_iter().peekable();
            loop {
                let mut frame = self.empty_status_frame();
                frame.leads = std::mem::take(&mut announced_leads);
                if digests_at.is_none_or(|at| at.elapsed() >= STATUS_MESSAGE_INTERVAL) {
                    digests_at = Some(Instant::now());
                    frame.digests = self.directory.own_state_digests();
                }
                let mut size = 0;
                while let Some(message) =
                    rest.next_if(|m| size == 0 || size + wire_size(m) <= FRAME_BYTES_MAX)
                {
                    size += wire_size(&message);
                    frame.messages.push(message);
                }
                frames.send(frame).await.map_err(|_| PeerError::Broken)?;
                if rest.peek().is_none() {
                    break;
                }
            }
        }
    }

    /// Builds a `PeerFrame` with this node's identity and status, and no Raft messages.
    pub fn empty_status_frame(&self) -> v1::PeerFrame {
        v1::PeerFrame {
            cluster_id: self.own.cluster_id.clone(),
            from_node: self.own.node,
            to_node: self.to,
            from_incarnation: self.own.incarnation.clone(),
            wall_ms: unix_ms(),
            full: self.directory.is_own_disk_full(),
            free_bytes: self.directory.own_free_bytes(),
            messages: Vec::new(),
            leads: Vec::new(),
            state_machine: self.directory.own_state_machine(),
            digests: Vec::new(),
        }
    }
}

fn subtract_queued_bytes(
    bytes: Option<&std::sync::atomic::AtomicUsize>,
    message: &v1::RaftMessage,
) {
    if let Some(bytes) = bytes {
        bytes.fetch_sub(wire_size(message), std::sync::atomic::Ordering::Relaxed);
    }
}
