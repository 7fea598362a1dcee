//! The queue client. Tracks each shard's leader and retries requests by message ID.
//!
//! Appends (new messages) and settles (delivery results) each use one long-lived stream per node.
//! Requests are batched and answered in any order; callers see only the outcome. Leader information
//! is exposed through [`TopologyView`].
//!
//! # Diagnostics
//! A node that is unreachable or rejects the client is logged once per distinct reason. Callers
//! keep retrying until [`APPEND_DEADLINE`]. Dropping a future cancels the call, but a request that
//! was already written may still take effect.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tonic::Status;
use ulid::Ulid;

use crate::Role;
use crate::tls::{NodeTls, format_error_chain};
use proto::v1::{NotLeader, append_request};

mod admin;
mod append;
mod batch_stream;
mod config;
mod content;
mod control;
mod fetch;
mod history;
mod lease;
mod local;
mod members;
mod pacing;
mod queued_mail;
mod records;
mod retry;
mod route;
mod settle;
mod topology;

pub use admin::{AdminClient, Summary, SummaryCompleteness};
pub use append::AppendResult;
pub use config::{
    ConfigClient, ConfigStream, ConfigUpdate, ConfigView, DOMAIN_SUPPRESSION_SINCE, FEATURE_LEVEL,
    OutdatedNode, PUT_DOCUMENTS_MAX, PUT_OCTETS_MAX, PutChange, PutError,
};
pub use content::ContentReader;
pub use history::{HISTORY_EVENTS_MAX, HISTORY_WAIT_MAX, HistoryClient, Page};
pub use lease::LeaseStream;
pub use local::{FrameStream, LocalNode, LocalNodes, OpenStreamResult, Registration};
pub use queued_mail::RemovedDomain;
pub use records::{
    KeyChanges, KeyWatch, RECORD_GETS_MAX, RECORD_KEY_MAX, RECORD_VALUE_MAX,
    RECORD_WRITE_BYTES_MAX, RECORD_WRITES_MAX, RECORDS_SINCE, RecordsClient, WriteOutcome,
};
use retry::RETRY_PAUSE;
pub use retry::{AppendRetryState, Reply, RetryDelay, RetryState};
pub use route::{Gateway, InvalidHeader};
pub use settle::SettleOutcome;
pub use topology::TopologyView;

use append::Appends;
use batch_stream::BatchStream;
use route::{Channel, Link, Route};
use settle::Settles;

/// Overall timeout for an append. An SMTP client waits 10 min for the reply to its final dot
/// (RFC 5321 section 4.5.3.2.6), and a cluster that is leaderless for two minutes needs an
/// operator.
pub const APPEND_DEADLINE: Duration = Duration::from_secs(120);
/// How long an interactive command waits for a shard's leader.
const REQUEST_DEADLINE: Duration = Duration::from_secs(15);
/// Timeout for one unary call. A node that times out is not retried immediately.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The queue's addresses and this client's identity.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// `host:port` of some queue nodes. The others are discovered through them.
    pub endpoints: Vec<String>,
    /// This client's TLS certificate and the CA that it trusts.
    pub tls: Arc<NodeTls>,
    /// The name of this node, for the queue's log.
    pub name: String,
}

/// Why a call to a shard's leader or a single node failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// No leader answered in time.
    #[error("no answer from the queue for {seconds} s; the last try: {last}")]
    TimedOut {
        /// How long the call was retried, in seconds.
        seconds: u64,
        /// The error of the last attempt.
        last: String,
    },
    /// The message is no longer in the queue.
    #[error("the queue has it no more")]
    Gone,
    /// The request was understood but not carried out.
    #[error("{text}")]
    Declined {
        /// The reason and the suggested fix.
        text: String,
    },
    /// The caller lacks permission: a queue node or the gateway returned `PermissionDenied`.
    #[error("{text}")]
    Forbidden {
        /// The missing permission and how to get it.
        text: String,
    },
    /// A queue node rejected the request permanently.
    #[error("the queue node {address} refuses: {text}")]
    Refused {
        /// Address of the rejecting node.
        address: String,
        /// The reason for the rejection.
        text: String,
    },
}

/// A handle to the whole queue. Cloning is cheap. Dropping the last clone closes all connections.
#[derive(Clone)]
pub struct QueueClient {
    inner: Arc<Inner>,
}

struct Inner {
    nodes: Arc<ConnectionPool>,
    view: watch::Receiver<Arc<TopologyView>>,
    switch_topology_node: Arc<Notify>,
    retry_timeout: Duration,
    topology_watcher: AbortHandle,
    edge_count: AtomicU32,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.topology_watcher.abort();
    }
}

/// The client's internal configuration. Like [`ClientConfig`], but covers both direct and gateway
/// connections.
struct ClientSettings {
    endpoints: Vec<String>,
    route: Route,
    name: String,
    /// Queue nodes in this process, and this client's role.
    local: Option<(LocalNodes, Role)>,
}

impl From<ClientConfig> for ClientSettings {
    fn from(config: ClientConfig) -> ClientSettings {
        ClientSettings {
            endpoints: config.endpoints,
            route: Route::Direct(config.tls),
            name: config.name,
            local: None,
        }
    }
}

/// The connection pool: one HTTP/2 channel per address, shared by all calls.
pub(crate) struct ConnectionPool {
    config: ClientSettings,
    by_address: Mutex<HashMap<String, Arc<NodeConnection>>>,
}

/// The connection and request streams to one queue node.
pub(crate) struct NodeConnection {
    link: Link,
    appends: OnceLock<BatchStream<Appends>>,
    settles: OnceLock<BatchStream<Settles>>,
}

impl ConnectionPool {
    fn get(&self, address: &str) -> Result<Arc<NodeConnection>, route::ChannelError> {
        let mut nodes = self.by_address.lock();
        if let Some(node) = nodes.get(address) {
            return Ok(node.clone());
        }
        let node = Arc::new(NodeConnection {
            link: Link {
                address: address.to_owned(),
                channel: self.config.route.channel(address)?,
                local: self.config.local.clone(),
            },
            appends: OnceLock::new(),
            settles: OnceLock::new(),
        });
        nodes.insert(address.to_owned(), node.clone());
        Ok(node)
    }

    /// Drops connections to idle nodes that are neither configured nor in the cluster.
    fn retain(&self, view: &TopologyView) {
        let mut nodes = self.by_address.lock();
        nodes.retain(|address, node| {
            self.config.endpoints.contains(address)
                || view.has_address(address)
                || Arc::strong_count(node) > 1
        });
    }
}

impl QueueClient {
    /// Creates a client and starts watching the queue's topology. Must be called inside a tokio
    /// runtime.
    pub fn new(config: ClientConfig) -> QueueClient {
        QueueClient::with_append_deadline(config, APPEND_DEADLINE)
    }

    /// Like [`QueueClient::new`], for a process that also runs queue nodes.
    pub fn with_local_nodes(config: ClientConfig, nodes: LocalNodes) -> QueueClient {
        let local = Some((nodes, config.tls.identity().role));
        let settings = ClientSettings::from(config);
        QueueClient::start(ClientSettings { local, ..settings }, APPEND_DEADLINE)
    }

    /// Like [`QueueClient::new`], with a custom timeout in place of [`APPEND_DEADLINE`]. For tests.
    pub fn with_append_deadline(config: ClientConfig, retry_timeout: Duration) -> QueueClient {
        QueueClient::start(config.into(), retry_timeout)
    }

    /// Creates a client that calls through the operator's gateway. A missing permission is reported
    /// as [`CallError::Forbidden`] and other rejections as [`CallError::Declined`].
    pub fn via_gateway(gateway: Gateway) -> QueueClient {
        let settings = ClientSettings {
            endpoints: vec![Gateway::ANY_NODE.to_owned()],
            route: Route::Gateway(gateway),
            name: "kubectl".into(),
            local: None,
        };
        QueueClient::start(settings, APPEND_DEADLINE)
    }

    /// The tenant whose certificate this client presents. `None` for other roles and for a gateway.
    pub fn certificate_tenant(&self) -> Option<String> {
        let Route::Direct(tls) = &self.inner.nodes.config.route else {
            return None;
        };
        let identity = tls.identity();
        (identity.role == Role::Tenant).then_some(identity.name)
    }

    fn start(config: ClientSettings, retry_timeout: Duration) -> QueueClient {
        let nodes = Arc::new(ConnectionPool {
            config,
            by_address: Mutex::default(),
        });
        let (publish, view) = watch::channel(Arc::new(TopologyView::default()));
        let switch_topology_node = Arc::new(Notify::new());
        let topology_watcher = tokio::spawn(topology::watch_topology(
            nodes.clone(),
            publish,
            switch_topology_node.clone(),
        ));
        let topology_watcher = topology_watcher.abort_handle();
        QueueClient {
            inner: Arc::new(Inner {
                nodes,
                view,
                switch_topology_node,
                retry_timeout,
                topology_watcher,
                edge_count: AtomicU32::new(0),
            }),
        }
    }

    /// Returns a receiver that is updated on every topology message from the queue.
    pub fn topology(&self) -> watch::Receiver<Arc<TopologyView>> {
        self.inner.view.clone()
    }

    /// Returns the current topology. It has no shards until the first node responds.
    pub fn view(&self) -> Arc<TopologyView> {
        self.inner.view.borrow().clone()
    }

    /// Waits until a queue node has sent the topology, and returns it.
    pub async fn ready(&self, timeout: Duration) -> Result<Arc<TopologyView>, CallError> {
        let mut view = self.inner.view.clone();
        let found = tokio::time::timeout(timeout, view.wait_for(|view| view.shards() > 0)).await;
        match found {
            Ok(Ok(view)) => Ok(view.clone()),
            // The topology watcher lives as long as this client, so in practice this is a timeout.
            Ok(Err(_)) | Err(_) => Err(CallError::TimedOut {
                seconds: timeout.as_secs(),
                last: self
                    .inner
                    .view
                    .borrow()
                    .connection_error()
                    .unwrap_or("no queue node answered")
                    .to_owned(),
            }),
        }
    }

    /// Generates a message ID, preferring a shard with a known leader. The message stays bound to
    /// that shard. `random` should have 80 random bits.
    pub fn new_message_id(&self, now_ms: u64, random: u128) -> Ulid {
        self.inner.view.borrow().choose_id(now_ms, random)
    }

    /// Appends a message or a chunk of one and waits for the outcome; retries with the same id
    /// until [`APPEND_DEADLINE`].
    pub async fn append(&self, shard: u32, operation: append_request::What) -> AppendResult {
        append::append(self, shard, operation).await
    }

    /// Returns the number of edge nodes in the cluster, as last reported by a config watch. At
    /// least 1.
    pub fn edge_count(&self) -> u32 {
        self.inner.edge_count.load(Ordering::Relaxed).max(1)
    }

    /// Returns a client for the Admin service across all shards.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.clone())
    }

    /// Returns a client for the config documents in the control group.
    pub fn config(&self) -> ConfigClient {
        ConfigClient::new(self.clone())
    }

    /// Returns the address for the next attempt.
    fn target(&self, retry_state: &mut RetryState) -> String {
        retry_state.target(&self.view(), &self.inner.nodes.config.endpoints)
    }

    /// Waits until the next attempt is due. Returns `false` if the deadline has passed.
    async fn wait_for_retry(&self, retry_state: &mut RetryState) -> bool {
        let pause = retry_state.next_retry();
        if pause.switch_topology_node {
            self.inner.switch_topology_node.notify_one();
        }
        if !pause.wait.is_zero() {
            tokio::time::sleep(pause.wait).await;
        }
        !retry_state.is_expired(Instant::now())
    }

    /// Makes one call to one node.
    async fn call_node<R, F>(
        &self,
        address: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<R, AttemptError>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        let node = self
            .inner
            .nodes
            .get(address)
            .map_err(|error| AttemptError::Retryable(error.to_string()))?;
        match tokio::time::timeout(CALL_TIMEOUT, call(node.link.channel.clone())).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) if is_permanent(&status) => {
                let error = if matches!(self.inner.nodes.config.route, Route::Gateway(_)) {
                    let text = status.message().to_owned();
                    CallError::Declined { text }
                } else {
                    let (address, text) = (address.to_owned(), describe_status(&status));
                    CallError::Refused { address, text }
                };
                if status.code() == tonic::Code::PermissionDenied {
                    let text = error.to_string();
                    return Err(AttemptError::Never(CallError::Forbidden { text }));
                }
                Err(AttemptError::Never(error))
            }
            Ok(Err(status)) => Err(AttemptError::Retryable(format!(
                "{address}: {}",
                describe_status(&status)
            ))),
            Err(_) => Err(AttemptError::Retryable(format!(
                "{address}: no answer for {} s",
                CALL_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Calls a shard's current leader, following redirects and retrying until `retry_timeout` has
    /// elapsed.
    async fn call_leader<R, F>(
        &self,
        shard: u32,
        retry_timeout: Duration,
        call: impl Fn(Channel) -> F,
        redirect: impl Fn(&R) -> Option<&NotLeader>,
    ) -> Result<R, CallError>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        let mut retry_state = RetryState::new(shard, Some(Instant::now() + retry_timeout));
        let mut last;
        loop {
            let address = self.target(&mut retry_state);
            match self.call_node(&address, &call).await {
                Ok(answer) => match redirect(&answer) {
                    None => return Ok(answer),
                    Some(not_leader) => {
                        last = format!("{address} does not lead shard {shard}");
                        retry_state.record_leader_hint(&not_leader.leader_address);
                    }
                },
                Err(AttemptError::Never(error)) => return Err(error),
                Err(AttemptError::Retryable(reason)) => last = reason,
            }
            if !self.wait_for_retry(&mut retry_state).await {
                return Err(CallError::TimedOut {
                    seconds: retry_timeout.as_secs(),
                    last,
                });
            }
        }
    }
}

/// The error of a single attempt: retryable or permanent.
enum AttemptError {
    Retryable(String),
    Never(CallError),
}

/// Whether the status is a permanent rejection that a retry cannot fix.
fn is_permanent(status: &Status) -> bool {
    use tonic::Code::*;
    matches!(
        status.code(),
        InvalidArgument | PermissionDenied | Unauthenticated | Unimplemented | NotFound
    )
}

/// Formats a status for display, using the root cause instead of "transport error".
pub fn describe_status(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => format_error_chain(source),
        None => format!("{} ({:?})", status.message(), status.code()),
    }
}
