//! The client of the queue: finds each shard's leader, follows it, and retries by message id.
//!
//! Appends and settles each travel over one long-lived stream for each node, many in a frame and answered in any
//! order; a caller sees only the outcome. All that a caller has to know of leaders is [`TopologyView`].
//!
//! # Diagnostics
//! A node that cannot be reached or that refuses is logged once for each new reason; callers go on trying until
//! [`APPEND_DEADLINE`]. Dropping a future cancels the call: a request that was written may still take effect.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tonic::Status;
use ulid::Ulid;

use crate::Role;
use crate::tls::{NodeTls, format_error_chain};
use crate::v1::{NotLeader, append_request};

mod admin;
mod append;
mod config;
mod content;
mod control;
mod fetch;
mod history;
mod lane;
mod lease;
mod local;
mod members;
mod pacing;
mod records;
mod route;
mod settle;
mod topology;
mod tries;
mod upgrade;
mod waiting;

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
pub use records::{
    KeyChanges, KeyWatch, RECORD_GETS_MAX, RECORD_KEY_MAX, RECORD_VALUE_MAX,
    RECORD_WRITE_BYTES_MAX, RECORD_WRITES_MAX, RECORDS_SINCE, RecordsClient, WriteOutcome,
};
pub use route::{Gateway, InvalidToken};
pub use settle::SettleOutcome;
pub use topology::TopologyView;
use tries::RETRY_PAUSE;
pub use tries::{AppendRetryState, Reply, RetryDelay, RetryState};
pub use upgrade::{STATE_MACHINE, state_machine};
pub use waiting::RemovedDomain;

use append::Appends;
use lane::Lane;
use route::{Channel, Link, Route};
use settle::Settles;

/// An append is given up after this long: a client of ours waits 10 min for our reply to its final dot (RFC 5321
/// section 4.5.3.2.6), and a cluster without a leader for two minutes needs a person.
pub const APPEND_DEADLINE: Duration = Duration::from_secs(120);
/// A person at a command line waits this long for a shard's leader.
const REQUEST_DEADLINE: Duration = Duration::from_secs(15);
/// One unary call; a node that says nothing for this long is not asked again at once.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the queue is and who asks.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// `host:port` of some queue nodes; the others are learned from them.
    pub endpoints: Vec<String>,
    /// Our certificate and the CA.
    pub tls: Arc<NodeTls>,
    /// The name of this node, for the queue's log.
    pub name: String,
}

/// Why a call to a shard's leader, or to one node, came to nothing.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// No leader answered in time.
    #[error("no answer from the queue for {seconds} s; the last try: {last}")]
    GaveUp {
        /// How long it was tried.
        seconds: u64,
        /// What the last try met.
        last: String,
    },
    /// The queue has it no more.
    #[error("the queue has it no more")]
    Gone,
    /// The request was understood and not done.
    #[error("{text}")]
    Declined {
        /// Why, and what to do.
        text: String,
    },
    /// The caller lacks a right: a queue node or the gateway answered `PermissionDenied`.
    #[error("{text}")]
    Forbidden {
        /// Which right, and how to get it.
        text: String,
    },
    /// Asking again would change nothing.
    #[error("the queue node {address} refuses: {text}")]
    Refused {
        /// Who said so.
        address: String,
        /// Why.
        text: String,
    },
}

/// A handle to the whole queue; cloning is cheap, and the last one dropped closes all connections.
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
    edges: AtomicU32,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.topology_watcher.abort();
    }
}

/// A [`ClientConfig`] for either route.
struct Settings {
    endpoints: Vec<String>,
    route: Route,
    name: String,
    /// Queue nodes in this process, and this client's role.
    local: Option<(LocalNodes, Role)>,
}

impl From<ClientConfig> for Settings {
    fn from(config: ClientConfig) -> Settings {
        Settings {
            endpoints: config.endpoints,
            route: Route::Direct(config.tls),
            name: config.name,
            local: None,
        }
    }
}

/// The connections: one HTTP/2 channel for each address, whatever is asked over it.
pub(crate) struct ConnectionPool {
    config: Settings,
    by_address: Mutex<HashMap<String, Arc<Node>>>,
}

/// One queue node as a client sees it.
pub(crate) struct Node {
    link: Link,
    appends: OnceLock<Lane<Appends>>,
    settles: OnceLock<Lane<Settles>>,
}

impl ConnectionPool {
    fn get(&self, address: &str) -> Result<Arc<Node>, String> {
        let mut nodes = self
            .by_address
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(node) = nodes.get(address) {
            return Ok(node.clone());
        }
        let node = Arc::new(Node {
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

    /// Lets go of nodes that are neither configured nor in the cluster any more and that nobody asks.
    fn retain(&self, view: &TopologyView) {
        let mut nodes = self
            .by_address
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|address, node| {
            self.config.endpoints.contains(address)
                || view.has_address(address)
                || Arc::strong_count(node) > 1
        });
    }
}

impl QueueClient {
    /// Starts to follow the queue's topology. Must be called inside a tokio runtime.
    pub fn new(config: ClientConfig) -> QueueClient {
        QueueClient::with_append_deadline(config, APPEND_DEADLINE)
    }

    /// [`QueueClient::new`] in a process that runs queue nodes itself.
    pub fn with_local_nodes(config: ClientConfig, nodes: LocalNodes) -> QueueClient {
        let local = Some((nodes, config.tls.identity().role));
        let settings = Settings::from(config);
        QueueClient::start(Settings { local, ..settings }, APPEND_DEADLINE)
    }

    /// [`QueueClient::new`] with another [`APPEND_DEADLINE`], for tests.
    pub fn with_append_deadline(config: ClientConfig, retry_timeout: Duration) -> QueueClient {
        QueueClient::start(config.into(), retry_timeout)
    }

    /// A client that calls through the operator's gateway. It reports a missing right as
    /// [`CallError::Forbidden`], and other refusals as [`CallError::Declined`].
    pub fn via_gateway(gateway: Gateway) -> QueueClient {
        let settings = Settings {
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

    fn start(config: Settings, retry_timeout: Duration) -> QueueClient {
        let nodes = Arc::new(ConnectionPool {
            config,
            by_address: Mutex::default(),
        });
        let (publish, view) = watch::channel(Arc::new(TopologyView::default()));
        let switch_topology_node = Arc::new(Notify::new());
        let topology_watcher = tokio::spawn(topology::follow(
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
                edges: AtomicU32::new(0),
            }),
        }
    }

    /// Who leads, as far as known; changes with every message of the queue about it.
    pub fn topology(&self) -> watch::Receiver<Arc<TopologyView>> {
        self.inner.view.clone()
    }

    /// The topology now; empty (no shards) before the first node answered.
    pub fn view(&self) -> Arc<TopologyView> {
        self.inner.view.borrow().clone()
    }

    /// The topology as soon as a queue node has told it.
    pub async fn ready(&self, within: Duration) -> Result<Arc<TopologyView>, CallError> {
        let mut view = self.inner.view.clone();
        let found = tokio::time::timeout(within, view.wait_for(|view| view.shards() > 0)).await;
        match found {
            Ok(Ok(view)) => Ok(view.clone()),
            // The follower lives as long as this client: in effect only the timeout.
            Ok(Err(_)) | Err(_) => Err(CallError::GaveUp {
                seconds: within.as_secs(),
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

    /// A new message id whose shard has a leader that is known, when there is one: from then on the message never
    /// tries another shard. `random` should have 80 random bits.
    pub fn new_message_id(&self, now_ms: u64, random: u128) -> Ulid {
        self.inner.view.borrow().choose_id(now_ms, random)
    }

    /// Appends a message or a chunk of one and waits for the outcome; retries with the same id until [`APPEND_DEADLINE`].
    pub async fn append(&self, shard: u32, what: append_request::What) -> AppendResult {
        append::append(self, shard, what).await
    }

    /// How many edge nodes the cluster has, as a watch of the configuration last heard; at least one.
    pub fn edges(&self) -> u32 {
        self.inner.edges.load(Ordering::Relaxed).max(1)
    }

    /// Everything of the service Admin, over all shards.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.clone())
    }

    /// What is declared: documents in the control group.
    pub fn config(&self) -> ConfigClient {
        ConfigClient::new(self.clone())
    }

    /// Where the next try goes.
    fn target(&self, tries: &mut RetryState) -> String {
        tries.target(&self.view(), &self.inner.nodes.config.endpoints)
    }

    /// Waits until the next try is due; `false` when it is time to give up.
    async fn wait_for_retry(&self, tries: &mut RetryState) -> bool {
        let pause = tries.next_retry();
        if pause.switch_topology_node {
            self.inner.switch_topology_node.notify_one();
        }
        if !pause.wait.is_zero() {
            tokio::time::sleep(pause.wait).await;
        }
        !tries.is_expired(Instant::now())
    }

    /// Asks one node.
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
            .map_err(AttemptError::Retryable)?;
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

    /// Asks the leader of a shard, whoever that is by then.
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
        let mut tries = RetryState::new(shard, Some(Instant::now() + retry_timeout));
        let mut last;
        loop {
            let address = self.target(&mut tries);
            match self.call_node(&address, &call).await {
                Ok(answer) => match redirect(&answer) {
                    None => return Ok(answer),
                    Some(not_leader) => {
                        last = format!("{address} does not lead shard {shard}");
                        tries.hint(&not_leader.leader_address);
                    }
                },
                Err(AttemptError::Never(error)) => return Err(error),
                Err(AttemptError::Retryable(reason)) => last = reason,
            }
            if !self.wait_for_retry(&mut tries).await {
                return Err(CallError::GaveUp {
                    seconds: retry_timeout.as_secs(),
                    last,
                });
            }
        }
    }
}

/// What one try came to when it gave no answer.
enum AttemptError {
    Retryable(String),
    Never(CallError),
}

/// Codes with which a node says that it understood and will never do it.
fn is_permanent(status: &Status) -> bool {
    use tonic::Code::*;
    matches!(
        status.code(),
        InvalidArgument | PermissionDenied | Unauthenticated | Unimplemented | NotFound
    )
}

/// A status as a person needs it: the innermost reason, not "transport error".
pub fn describe_status(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => format_error_chain(source),
        None => format!("{} ({:?})", status.message(), status.code()),
    }
}
