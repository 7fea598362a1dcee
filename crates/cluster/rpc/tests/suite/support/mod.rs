//! A scripted queue node for client tests, using real mutual TLS on loopback.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use fake_queue::bind_loopback;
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
pub struct TestCa {
    pub dir: tempfile::TempDir,
}

impl TestCa {
    pub fn new(cluster: &str) -> TestCa {
        let dir = tempfile::tempdir().unwrap();
        pki::init_ca(cluster, &dir.path().join("ca")).unwrap();
        TestCa { dir }
    }

    pub fn issue_certificate_dir(&self, role: Role, name: &str) -> PathBuf {
        let out = self.dir.path().join(format!("{role}-{name}"));
        pki::issue_node_certificate(&self.dir.path().join("ca"), role, name, &out).unwrap();
        out
    }

    pub fn node_tls(&self, role: Role, name: &str) -> Arc<NodeTls> {
        Arc::new(NodeTls::load(&self.issue_certificate_dir(role, name)).unwrap())
    }

    pub fn queue_client(
        &self,
        role: Role,
        endpoints: &[&str],
        append_deadline: Duration,
    ) -> QueueClient {
        let config = ClientConfig {
            endpoints: endpoints.iter().map(|e| e.to_string()).collect(),
            tls: self.node_tls(role, "client"),
            name: "client".into(),
        };
        QueueClient::with_append_deadline(config, append_deadline)
    }
}

/// How the scripted fake queue node handles one request.
#[derive(Clone, Debug)]
pub enum ScriptedResponse {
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
type ActionChooserFn = dyn Fn(Ulid, usize) -> ScriptedResponse + Send + Sync;

pub struct ScriptedQueue {
    script: Box<ActionChooserFn>,
    seen: Arc<Mutex<Vec<Ulid>>>,
}

/// A handle to a running fake queue node.
pub struct FakeNodeHandle {
    pub address: String,
    pub seen: Arc<Mutex<Vec<Ulid>>>,
    pub topology: watch::Sender<Topology>,
}

impl FakeNodeHandle {
    pub fn request_count_for(&self, message: Ulid) -> usize {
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
    bind_loopback().await.1
}

pub async fn start_fake_node(
    tls: Arc<NodeTls>,
    topology: impl FnOnce(&str) -> Topology,
    script: impl Fn(Ulid, usize) -> ScriptedResponse + Send + Sync + 'static,
) -> FakeNodeHandle {
    let (listener, address) = bind_loopback().await;
    start_fake_node_on_listener(listener, address, tls, topology, script)
}

pub fn start_fake_node_on_listener(
    listener: TcpListener,
    address: String,
    tls: Arc<NodeTls>,
    topology: impl FnOnce(&str) -> Topology,
    script: impl Fn(Ulid, usize) -> ScriptedResponse + Send + Sync + 'static,
) -> FakeNodeHandle {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let queue = ScriptedQueue {
        script: Box::new(script),
        seen: seen.clone(),
    };
    let node = FakeQueue::start_on_listener(listener, address, tls, topology, Arc::new(queue));
    FakeNodeHandle {
        address: node.address,
        seen,
        topology: node.topology,
    }
}

impl ScriptedQueue {
    fn next_action(&self, message: &[u8]) -> ScriptedResponse {
        let message = ulid(message).unwrap();
        let mut seen = self.seen.lock();
        let nth = seen.iter().filter(|seen| **seen == message).count();
        seen.push(message);
        drop(seen);
        (self.script)(message, nth)
    }
}

impl fake_queue::FakeQueueBehaviour for ScriptedQueue {
    async fn append(&self, what: What) -> Reaction<AppendAnswer> {
        let message = match &what {
            What::Append(append) => &append.facts.as_ref().unwrap().message,
            What::Chunk(chunk) => &chunk.message,
            What::Abandon(abandon) => &abandon.message,
            What::Reserve(reserve) => &reserve.reservation,
        };
        match self.next_action(message) {
            ScriptedResponse::Append(outcome) => Reaction::Answer(append_answer(outcome)),
            ScriptedResponse::Late(outcome) => {
                let late = u64::from(message[15] % 8);
                tokio::time::sleep(Duration::from_millis(late)).await;
                Reaction::Answer(append_answer(outcome))
            }
            ScriptedResponse::Redirect(leader_address) => Reaction::Answer(AppendAnswer {
                leader_address,
                ..append_answer(AppendOutcome::NotLeader)
            }),
            ScriptedResponse::AbortStream => Reaction::AbortStream,
            ScriptedResponse::Nothing => Reaction::Nothing,
            ScriptedResponse::Settle(_) => unreachable!("a settle's answer to an append"),
        }
    }

    fn settle(&self, request: SettleRequest) -> Reaction<SettleAnswer> {
        match self.next_action(&request.item.unwrap().message) {
            ScriptedResponse::Settle(outcome) => Reaction::Answer(settle_answer(outcome)),
            ScriptedResponse::Redirect(leader_address) => Reaction::Answer(SettleAnswer {
                leader_address,
                ..settle_answer(SettleOutcome::NotLeader)
            }),
            ScriptedResponse::AbortStream => Reaction::AbortStream,
            ScriptedResponse::Nothing => Reaction::Nothing,
            ScriptedResponse::Append(_) | ScriptedResponse::Late(_) => {
                unreachable!("an append's answer to a settle")
            }
        }
    }

    /// Answers each lease session keepalive and ignores other requests, which is enough to test the
    /// Lease stream itself.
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

    fn fetch_body(&self, request: FetchRequest) -> Result<FetchResponse, Status> {
        let mut answer = FetchResponse::default();
        match self.next_action(&request.message) {
            ScriptedResponse::Redirect(leader_address) => {
                answer.not_leader = Some(NotLeader { leader_address })
            }
            ScriptedResponse::Nothing => {}
            _ => answer.data = Bytes::from(vec![b'x'; request.length as usize]),
        }
        Ok(answer)
    }
}

pub fn sample_append_operation(id: Ulid, body: &Bytes) -> What {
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
        is_reserved: false,
    })
}
