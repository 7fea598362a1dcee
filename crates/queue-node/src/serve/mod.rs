//! The gRPC services of a queue node.
//!
//! A long-lived stream has one task, which takes frames apart and decides nothing.
//! What a node holds at its door is bounded in octets ([`APPEND_BYTES_MAX`]): beyond it a stream is not read, and
//! HTTP/2's window tells the client.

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
mod tenant_resources;

pub use local::LocalServices;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, ready};

use proto::v1;
use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::config_broadcaster::ConfigBroadcaster;
use crate::directory::Directory;
use crate::event::Mailboxes;
use crate::runtime::{BodyRepairer, Handshake, Health};
use replica::collect::BodyReader;
use wal::LogReader;

/// Octets of appends that a node has taken and not answered.
pub const APPEND_BYTES_MAX: usize = 64 << 20;

/// Settles that a node has taken and not answered; each is at most 100 results of a kilobyte.
pub const SETTLES_MAX: usize = 16_384;

/// Answers gathered into one frame.
const ANSWERS_PER_FRAME: usize = 256;

/// Frames of answers ahead of the HTTP/2 window.
const FRAMES_AHEAD: usize = 16;

/// What the services of a node share.
#[derive(Clone)]
pub struct Services {
    pub(crate) mailboxes: Mailboxes,
    pub(crate) directory: Directory,
    pub(crate) bodies: BodyReader,
    pub(crate) mender: BodyRepairer,
    pub(crate) health: Health,
    pub(crate) config_broadcaster: ConfigBroadcaster,
    pub(crate) shards: u32,
    pub(crate) node: u64,
    pub(crate) appends: Arc<Semaphore>,
    pub(crate) settles: Arc<Semaphore>,
    pub(crate) allocation: mpsc::Sender<crate::allocation::Event>,
    /// Held while recipients are reserved for a smart host, or a pause is stored.
    pub(crate) config_write_lock: Arc<Mutex<()>>,
    pub(crate) next_stream: Arc<AtomicU64>,
}

impl Services {
    /// For a node whose threads run.
    ///
    /// # Errors
    /// The allocator's thread cannot be started.
    pub fn new(
        mailboxes: Mailboxes,
        directory: Directory,
        bodies: BodyReader,
        mender: BodyRepairer,
        health: Health,
        config_broadcaster: ConfigBroadcaster,
        shards: u32,
    ) -> std::io::Result<Services> {
        Ok(Services {
            node: directory.own(),
            allocation: crate::allocation::spawn(directory.clone(), config_broadcaster.clone())?,
            mailboxes,
            directory,
            bodies,
            mender,
            health,
            config_broadcaster,
            shards,
            appends: Arc::new(Semaphore::new(APPEND_BYTES_MAX)),
            settles: Arc::new(Semaphore::new(SETTLES_MAX)),
            config_write_lock: Arc::default(),
            next_stream: Arc::new(AtomicU64::new(1)),
        })
    }

    fn check_running(&self) -> Result<(), tonic::Status> {
        match self.health.stopped() {
            None => Ok(()),
            Some(reason) => Err(tonic::Status::unavailable(format!(
                "queue node {} has stopped: {reason}",
                self.node
            ))),
        }
    }
}

/// The services that other replicas use. They answer before the node is a member: a first start needs it.
#[derive(Clone)]
pub struct PeerServices {
    pub(crate) handshake: Handshake,
    pub(crate) running: Arc<std::sync::OnceLock<PeerRunning>>,
}

/// What the peer services need once the threads run.
pub struct PeerRunning {
    /// The mailboxes.
    pub mailboxes: Mailboxes,
    /// Who is heard of.
    pub directory: Directory,
    /// Why the node stopped, if it did.
    pub health: Health,
    /// What it does with what the control group's leader says.
    pub steer_handler: crate::runtime::SteerHandler,
    /// Entries back.
    pub reader: LogReader,
    /// Entries that are read for other replicas at once.
    pub fetches: Arc<Semaphore>,
    /// Snapshots that come in.
    pub snapshots: crate::runtime::Snapshots,
}

/// A gRPC answer stream that is fed by a channel.
pub(crate) type ResponseStream<T> =
    tokio_stream::wrappers::ReceiverStream<Result<T, tonic::Status>>;

/// A gRPC answer stream whose frames take the answers that wait when HTTP/2 asks for the next one.
pub struct BatchedStream<T, F> {
    answers: mpsc::UnboundedReceiver<T>,
    frame: fn(Vec<T>) -> F,
}

impl<T, F> tokio_stream::Stream for BatchedStream<T, F> {
    type Item = Result<F, tonic::Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch = Vec::new();
        let count = ready!(
            self.answers
                .poll_recv_many(cx, &mut batch, ANSWERS_PER_FRAME)
        );
        Poll::Ready((count > 0).then(|| Ok((self.frame)(batch))))
    }
}

type AppendAnswers = BatchedStream<v1::AppendAnswer, v1::AppendAnswers>;
type SettleAnswers = BatchedStream<v1::SettleAnswer, v1::SettleAnswers>;
