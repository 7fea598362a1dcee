//! The gRPC services of a queue node.
//!
//! Each long-lived stream has one task, which only parses frames. Pending append data is bounded by
//! [`IN_FLIGHT_APPEND_BYTES_MAX`]. Beyond that, streams are not read and HTTP/2 flow control slows
//! the client.

mod admin;
mod append;
mod bodies;
mod config;
mod lease;
mod local;
mod pacing;
mod peer;
mod record_watch;
mod records;
mod reserve;
mod settle;
mod shares;
mod tenant_resources;
mod unsubscribe;

pub use local::InProcessServices;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, ready};

use proto::v1;
use queue::version::SEND_OPTIONS_VERSION;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tonic::Status;

use crate::cluster_view::ClusterView;
use crate::config_broadcaster::ConfigBroadcaster;
use crate::event::ThreadMailboxes;
use crate::runtime::{BodyRepairer, NodeHealth, PeerHandshake};
use replica::collect::BodyReader;
use unsubscribe::UnsubscribeHandler;
use wal::LogReader;

/// Maximum bytes of in-flight append requests per node.
pub const IN_FLIGHT_APPEND_BYTES_MAX: usize = 64 << 20;

/// Maximum number of in-flight settle requests (reports of delivery results) per node. Each has at
/// most 100 results of about a kilobyte.
pub const IN_FLIGHT_SETTLES_MAX: usize = 16_384;

/// Maximum number of responses batched into one gRPC stream message.
const RESPONSES_PER_FRAME: usize = 256;

/// Maximum number of response frames (gRPC stream messages) buffered while HTTP/2 flow control
/// blocks sending.
const FRAME_BUFFER_SIZE: usize = 16;

/// State shared by a node's gRPC services.
#[derive(Clone)]
pub struct GrpcServices {
    pub(crate) mailboxes: ThreadMailboxes,
    pub(crate) directory: ClusterView,
    pub(crate) bodies: BodyReader,
    pub(crate) body_repairer: BodyRepairer,
    pub(crate) health: NodeHealth,
    pub(crate) config_broadcaster: ConfigBroadcaster,
    pub(crate) shards: u32,
    pub(crate) node: u64,
    pub(crate) append_permits: Arc<Semaphore>,
    pub(crate) settle_permits: Arc<Semaphore>,
    pub(crate) turns: shares::StateThreadTurns,
    pub(crate) allocation: mpsc::Sender<crate::allocation::AllocatorEvent>,
    /// Serializes this node's own config writes: reserving recipients from a smart host's quota,
    /// and storing a delivery pause.
    pub(crate) config_write_lock: Arc<Mutex<()>>,
    pub(crate) next_stream: Arc<AtomicU64>,
    pub(crate) unsubscribe: Arc<UnsubscribeHandler>,
}

impl GrpcServices {
    /// Checks the source address of a pause or a reservation. Empty means none.
    fn check_source_address(&self, address: &str) -> Result<(), Status> {
        if address.is_empty() {
            return Ok(());
        }
        // Addresses are compared as text, so each must have one spelling.
        if !address
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.to_string() == address)
        {
            return Err(Status::invalid_argument(
                "invalid source address: expected an IP address in its shortest form, such as \
                 192.0.2.1 or 2001:db8::1",
            ));
        }
        // Older nodes would apply the request to all addresses.
        if self.directory.allowed_state_machine_version() < SEND_OPTIONS_VERSION {
            return Err(Status::failed_precondition(format!(
                "limits for one source address require storage format version \
                 {SEND_OPTIONS_VERSION}; run `postroad upgrade` to see what the format upgrade is \
                 waiting for"
            )));
        }
        Ok(())
    }
}

impl GrpcServices {
    /// Creates the services for a node whose threads are running.
    ///
    /// # Errors
    /// The allocator's thread cannot be started.
    pub fn new(
        mailboxes: ThreadMailboxes,
        directory: ClusterView,
        bodies: BodyReader,
        repairer: BodyRepairer,
        health: NodeHealth,
        config_broadcaster: ConfigBroadcaster,
        config: &crate::config::Config,
    ) -> std::io::Result<GrpcServices> {
        Ok(GrpcServices {
            node: directory.own_node_id(),
            allocation: crate::allocation::spawn_allocator_thread(
                directory.clone(),
                config_broadcaster.clone(),
            )?,
            mailboxes,
            directory,
            bodies,
            body_repairer: repairer,
            health,
            config_broadcaster,
            shards: config.shards,
            unsubscribe: UnsubscribeHandler::new(config),
            append_permits: Arc::new(Semaphore::new(IN_FLIGHT_APPEND_BYTES_MAX)),
            settle_permits: Arc::new(Semaphore::new(IN_FLIGHT_SETTLES_MAX)),
            turns: Default::default(),
            config_write_lock: Arc::default(),
            next_stream: Arc::new(AtomicU64::new(1)),
        })
    }

    fn check_running(&self) -> Result<(), tonic::Status> {
        match self.health.stop_reason() {
            None => Ok(()),
            Some(reason) => Err(tonic::Status::unavailable(format!(
                "queue node {} has stopped: {reason}",
                self.node
            ))),
        }
    }
}

/// The services used by other replicas. They are available before the node is a member, which
/// bootstrap requires.
#[derive(Clone)]
pub struct PeerServices {
    pub(crate) handshake: PeerHandshake,
    pub(crate) running: Arc<std::sync::OnceLock<RunningPeerState>>,
}

/// The parts of the peer services that exist only once the node's threads are running.
pub struct RunningPeerState {
    /// Mailboxes of the node's threads.
    pub mailboxes: ThreadMailboxes,
    /// Known nodes and group leaders.
    pub directory: ClusterView,
    /// The node's health, including the reason if it has stopped.
    pub health: NodeHealth,
    /// Handles placement requests from the control group's leader.
    pub placement_handler: crate::runtime::PlacementHandler,
    /// Reads log entries for other replicas.
    pub reader: LogReader,
    /// Limits concurrent entry reads for other replicas.
    pub fetch_permits: Arc<Semaphore>,
    /// Receives incoming snapshots.
    pub snapshots: crate::runtime::SnapshotCoordinator,
}

/// A gRPC response stream fed by a channel.
pub(crate) type ResponseStream<T> =
    tokio_stream::wrappers::ReceiverStream<Result<T, tonic::Status>>;

/// A gRPC response stream that batches all pending responses into each frame.
pub struct BatchedResponseStream<T, F> {
    answers: mpsc::UnboundedReceiver<T>,
    frame: fn(Vec<T>) -> F,
}

impl<T, F> tokio_stream::Stream for BatchedResponseStream<T, F> {
    type Item = Result<F, tonic::Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch = Vec::new();
        let count = ready!(
            self.answers
                .poll_recv_many(cx, &mut batch, RESPONSES_PER_FRAME)
        );
        Poll::Ready((count > 0).then(|| Ok((self.frame)(batch))))
    }
}

type AppendResponseStream = BatchedResponseStream<v1::AppendAnswer, v1::AppendAnswers>;
type SettleResponseStream = BatchedResponseStream<v1::SettleAnswer, v1::SettleAnswers>;
