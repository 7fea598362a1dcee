//! A scripted queue node for client tests, using real mutual TLS on loopback.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use fake_queue::listen;
use fake_queue::{FakeQueue, Reaction, ResponseStream, append_answer, settle_answer};
use futures::StreamExt;
use parking_lot::Mutex;
use proto::v1::append_request::What;
use proto::v1::*;
use proto::{Ulid, ulid, ulid_bytes};
use rpc::client::{ClientConfig, QueueClient};
use rpc::{NodeTls, Role, pki};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::{Status, Streaming};

/// A temporary CA and the certificate directories it issued.
pub struct Pki {
    pub dir: tempfile::TempDir,
}

impl Pki {
    pub fn new(cluster: &str) -> Pki {
        let dir = tempfile::tempdir().unwrap();
        pki::init(cluster, &dir.path().join("ca")).unwrap();
        Pki { dir }
    }

    pub fn issue(&self, role: Role, name: &str) -> PathBuf {
        let out = self.dir.path().join(format!("{role}-{name}"));
        pki::issue(&self.dir.path().join("ca"), role, name, &out).unwrap();
        out
    }

    pub fn node(&self, role: Role, name: &str) -> Arc<NodeTls> {
        Arc::new(NodeTls::load(&self.issue(role, name)).unwrap())
    }

    pub fn client(&self, role: Role, endpoints: &[&str], append_deadline: Duration) -> QueueClient {
        let config = ClientConfig {
            endpoints: endpoints.iter().map(|e| e.to_string()).collect(),
            tls: self.node(role, "client"),
            name: "client".into(),
        };
        QueueClient::with_append_deadline(config, append_deadline)
    }
}

/// How the scripted fake queue node handles one request.
#[derive(Clone, Debug)]
pub enum ScriptAction {
    Append(AppendOutcome),
    /// Responds to an append after a few milliseconds, so that later requests overtake it.
    Late(AppendOutcome),
    Settle(SettleOutcome),
    /// Responds with `NotLeader` and this leader hint.
    Redirect(String),
    /// Ends the stream with an error, leaving the request unanswered.
    AbortStream,
    /// Never responds.
    Nothing,
}

/// Chooses an action from the message ID and the number of times this node has seen it before.
type Script = dyn Fn(Ulid, usize) -> ScriptAction + Send + Sync;

pub struct ScriptedQueue {
    script: Box<Script>,
    seen: Arc<Mutex<Vec<Ulid>>>,
}

/// A handle to a running fake queue node.
pub struct FakeNodeHandle {
    pub address: String,
    pub seen: Arc<Mutex<Vec<Ulid>>>,
    pub topology: watch::Sender<Topology>,
}

impl FakeNodeHandle {
    pub fn times_seen(&self, message: Ulid) -> usize {
        self.seen
            .lock()
            .iter()
            .filter(|seen| **seen == message)
            .count()
    }
}

/// Returns a topology with one shard whose leader has the address `leader`. `all` lists every
/// node's address.
pub fn single_shard_topology(leader: &str, term: u64, all: &[&str]) -> Topology {
    Topology {
        cluster_id: Bytes::from_static(&[9; 16]),
        shards: 1,
        cluster_time_ms: 1_700_000_000_000,
        groups: vec![GroupLeader {
            group: 1,
            term,
            leader_node: u64::from(!leader.is_empty()),
            leader_address: leader.into(),
        }],
        nodes: all
            .iter()
            .zip(1..)
            .map(|(address, node)| NodeAddress {
                node,
                client_address: address.to_string(),
            })
            .collect(),
        ..Default::default()
    }
}

/// Returns an address with no listener.
pub async fn unused_address() -> String {
    listen().await.1
}

pub async fn start(
    tls: Arc<NodeTls>,
    topology: impl FnOnce(&str) -> Topology,
    script: impl Fn(Ulid, usize) -> ScriptAction + Send + Sync + 'static,
) -> FakeNodeHandle {
    let (listener, address) = listen().await;
    start_on(listener, address, tls, topology, script)
}

pub fn start_on(
    listener: TcpListener,
    address: String,
    tls: Arc<NodeTls>,
    topology: impl FnOnce(&str) -> Topology,
    script: impl Fn(Ulid, usize) -> ScriptAction + Send + Sync + 'static,
) -> FakeNodeHandle {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let queue = ScriptedQueue {
        script: Box::new(script),
        seen: seen.clone(),
    };
    let node = FakeQueue::start_on(listener, address, tls, topology, Arc::new(queue));
    FakeNodeHandle {
        address: node.address,
        seen,
        topology: node.topology,
    }
}

impl ScriptedQueue {
    fn next_action(&self, message: &[u8]) -> ScriptAction {
        let message = ulid(message).unwrap();
        let mut seen = self.seen.lock();
        let nth = seen.iter().filter(|seen| **seen == message).count();
        seen.push(message);
        drop(seen);
        (self.script)(message, nth)
    }
}

impl fake_queue::Script for ScriptedQueue {
    async fn append(&self, what: What) -> Reaction<AppendAnswer> {
        let message = match &what {
            What::Append(append) => &append.facts.as_ref().unwrap().message,
            What::Chunk(chunk) => &chunk.message,
            What::Abandon(abandon) => &abandon.message,
        };
        match self.next_action(message) {
            ScriptAction::Append(outcome) => Reaction::Answer(append_answer(outcome)),
            ScriptAction::Late(outcome) => {
                let late = u64::from(message[15] % 8);
                tokio::time::sleep(Duration::from_millis(late)).await;
                Reaction::Answer(append_answer(outcome))
            }
            ScriptAction::Redirect(leader_address) => Reaction::Answer(AppendAnswer {
                leader_address,
                ..append_answer(AppendOutcome::NotLeader)
            }),
            ScriptAction::AbortStream => Reaction::AbortStream,
            ScriptAction::Nothing => Reaction::Nothing,
            ScriptAction::Settle(_) => unreachable!("a settle's answer to an append"),
        }
    }

    fn settle(&self, request: SettleRequest) -> Reaction<SettleAnswer> {
        match self.next_action(&request.item.unwrap().message) {
            ScriptAction::Settle(outcome) => Reaction::Answer(settle_answer(outcome)),
            ScriptAction::Redirect(leader_address) => Reaction::Answer(SettleAnswer {
                leader_address,
                ..settle_answer(SettleOutcome::NotLeader)
            }),
            ScriptAction::AbortStream => Reaction::AbortStream,
            ScriptAction::Nothing => Reaction::Nothing,
            ScriptAction::Append(_) | ScriptAction::Late(_) => {
                unreachable!("an append's answer to a settle")
            }
        }
    }

    /// Answers each keepalive, which is enough to test the raw stream.
    async fn lease(
        &self,
        frames: Streaming<LeaseFrame>,
    ) -> Result<ResponseStream<LeaseEvents>, Status> {
        let events = frames.map(|frame| {
            let events = frame?
                .requests
                .into_iter()
                .filter_map(|request| match request.what {
                    Some(lease_request::What::Keepalive(k)) => Some(LeaseEvent {
                        shard: k.shard,
                        what: Some(lease_event::What::KeptAlive(KeptAlive {
                            delivery_nodes: 1,
                            session: k.session,
                            sequence: k.sequence,
                        })),
                    }),
                    _ => None,
                })
                .collect();
            Ok(LeaseEvents { events })
        });
        Ok(Box::pin(events))
    }

    fn fetch(&self, request: FetchRequest) -> Result<FetchResponse, Status> {
        let mut answer = FetchResponse::default();
        match self.next_action(&request.message) {
            ScriptAction::Redirect(leader_address) => {
                answer.not_leader = Some(NotLeader { leader_address })
            }
            ScriptAction::Nothing => {}
            _ => answer.data = Bytes::from(vec![b'x'; request.length as usize]),
        }
        Ok(answer)
    }
}

pub fn message(id: Ulid, body: &Bytes) -> What {
    let facts = MessageFacts {
        message: ulid_bytes(id),
        tenant: "default".into(),
        class: "default".into(),
        return_path: "sender@example.com".into(),
        items: vec![ItemFacts {
            destination: "example.org".into(),
            recipients: vec![RecipientFacts {
                address: "someone@example.org".into(),
                ..Default::default()
            }],
            ..Default::default()
        }],
        size: body.len() as u64,
        digest: Bytes::from_static(&[1; 16]),
        origin: Some(Origin::default()),
        ..MessageFacts::default()
    };
    What::Append(AppendMessage {
        facts: Some(facts),
        body: body.clone(),
    })
}
