//! Test fixture: an edge on loopback with a fake queue node, using the real queue client, mutual
//! TLS and SMTP. The fake queue stores and validates messages, and picks its response from the
//! sender's local part.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use edge::{Config, EdgeHandle};
use fake_queue::{FakeQueue, Reaction, append_answer};
use message::{Digest, Ulid};
use parking_lot::Mutex;
use proto::ulid;
use proto::v1::append_request::What;
use proto::v1::*;
use resource::Catalog;
use rpc::client::{ClientConfig, QueueClient};
use rpc::{NodeTls, Role, pki};
use test_support::{DEADLINE, NEVER};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub mod border;
pub mod milter;

/// Default config: loopback clients may send as client.example, and anyone may send to
/// inbound.example.
pub const DEFAULT_DOMAINS_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: client}
spec: {domain: client.example, outbound: {networks: [127.0.0.0/8]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: inbound, namespace: other}
spec: {domain: inbound.example, inbound: {}}
";

/// The messages and chunks stored in the fake queue.
#[derive(Default)]
pub struct FakeQueueContents {
    pub messages: Vec<(MessageFacts, Bytes)>,
    pub chunks: HashMap<Ulid, Vec<Bytes>>,
}

#[derive(Clone, Default)]
pub struct FakeQueueStore {
    contents: Arc<Mutex<FakeQueueContents>>,
    /// The fake queue delays its response to a message whose sender's local part is `slow` until
    /// this is notified.
    pub release_slow_message: Arc<Notify>,
    /// Notified when the fake queue receives a message whose sender's local part is `slow`.
    pub slow_message_arrived: Arc<Notify>,
    /// While set, the fake queue rejects every chunk with `UploadGone`.
    pub reject_chunks: Arc<std::sync::atomic::AtomicBool>,
    /// Notified when the fake queue rejects a chunk because of `reject_chunks`.
    pub chunk_rejected: Arc<Notify>,
}

impl FakeQueueStore {
    pub fn messages(&self) -> Vec<(MessageFacts, Bytes)> {
        self.contents.lock().messages.clone()
    }

    pub fn chunk_count_per_upload(&self) -> Vec<usize> {
        self.contents.lock().chunks.values().map(Vec::len).collect()
    }

    /// Handles an append request. Returns `None` to never respond.
    async fn handle_append(&self, request: What) -> Option<AppendOutcome> {
        let append = match request {
            What::Append(append) => append,
            What::Reserve(_) => return Some(AppendOutcome::Reserved),
            What::Abandon(abandon) => {
                let id = ulid(&abandon.message).unwrap();
                self.contents.lock().chunks.remove(&id);
                return Some(AppendOutcome::UploadGone);
            }
            What::Chunk(chunk) => {
                if self.reject_chunks.load(std::sync::atomic::Ordering::SeqCst) {
                    self.chunk_rejected.notify_one();
                    return Some(AppendOutcome::UploadGone);
                }
                let id = ulid(&chunk.message).unwrap();
                let mut contents = self.contents.lock();
                let chunks = contents.chunks.entry(id).or_default();
                assert_eq!(chunks.len(), chunk.seq as usize, "chunks come in order");
                assert!(chunk.data.len() <= edge::CHUNK_BYTES_MAX);
                // Enforce the real queue's limit on chunks per message.
                if chunk.seq >= edge::CHUNKS_PER_MESSAGE_MAX {
                    return Some(AppendOutcome::Invalid);
                }
                chunks.push(chunk.data);
                return Some(AppendOutcome::ChunkStored);
            }
        };
        let facts = append.facts.unwrap();
        // Without items, an append only stores its idempotency key, or with an old ID asks for it.
        if facts.items.is_empty() {
            return Some(match ulid(&facts.message).unwrap().timestamp_ms() {
                0 => AppendOutcome::Stale,
                _ => AppendOutcome::Created,
            });
        }
        match facts.return_path.split('@').next().unwrap() {
            "full" => return Some(AppendOutcome::Full),
            "never" => return None,
            "stale" => return Some(AppendOutcome::Stale),
            "conflict" => return Some(AppendOutcome::Conflict),
            "busy" => return Some(AppendOutcome::Busy),
            "slow" => {
                self.slow_message_arrived.notify_one();
                self.release_slow_message.notified().await;
            }
            _ => {}
        }
        let mut contents = self.contents.lock();
        let head = facts.head.as_ref().map_or(0, |head| head.size as usize);
        assert!(append.body.len() <= edge::CHUNK_BYTES_MAX);
        let body = match facts.chunks {
            0 => append.body,
            chunks => {
                let held = &contents.chunks[&ulid(&facts.message).unwrap()];
                assert_eq!(held.len(), chunks as usize);
                assert_eq!(append.body.len(), head);
                Bytes::from([&append.body[..], &held.concat()].concat())
            }
        };
        assert_eq!(facts.size, body.len() as u64);
        assert_eq!(facts.digest[..], Digest::compute(&body[head..]).0);
        if let Some(facts) = &facts.head {
            assert_eq!(facts.digest[..], Digest::compute(&body[..head]).0);
        }
        contents.messages.push((facts, body));
        Some(AppendOutcome::Created)
    }
}

pub struct EdgeFixture {
    pub store: FakeQueueStore,
    pub edge: Option<EdgeHandle>,
    pub address: SocketAddr,
    pub stop: CancellationToken,
    pub catalog: watch::Sender<Option<Arc<Catalog>>>,
    /// What the fake queue reports about itself.
    pub topology: watch::Sender<Topology>,
    _pki: tempfile::TempDir,
}

pub fn catalog(text: &str) -> Option<Arc<Catalog>> {
    Some(Arc::new(
        resource::compile_files_to_catalog(vec![("t.yaml".into(), text.into())]).unwrap(),
    ))
}

impl EdgeFixture {
    pub async fn new() -> EdgeFixture {
        EdgeFixture::with_config(|_| {}, Duration::from_secs(120)).await
    }

    pub async fn with_config(
        adjust: impl FnOnce(&mut Config),
        append_deadline: Duration,
    ) -> EdgeFixture {
        EdgeFixture::start_on_runtime(Handle::current(), adjust, append_deadline).await
    }

    /// Runs the edge on the given runtime, so that its threads can be measured separately.
    pub async fn start_on_runtime(
        runtime: Handle,
        adjust: impl FnOnce(&mut Config),
        append_deadline: Duration,
    ) -> EdgeFixture {
        EdgeFixture::start(runtime, 3, adjust, append_deadline).await
    }

    /// Starts the fixture with queue state machine `version`. DNS is empty unless `adjust` sets
    /// another resolver.
    pub async fn start(
        runtime: Handle,
        version: u32,
        adjust: impl FnOnce(&mut Config),
        append_deadline: Duration,
    ) -> EdgeFixture {
        EdgeFixture::start_boxed(runtime, version, Box::new(adjust), append_deadline).await
    }

    /// Not generic, so that its task is compiled once rather than for each test.
    async fn start_boxed(
        runtime: Handle,
        version: u32,
        adjust: Box<dyn FnOnce(&mut Config) + '_>,
        append_deadline: Duration,
    ) -> EdgeFixture {
        test_support::log::init();
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        pki::init_ca("test", &ca).unwrap();
        let node = |role, name: &str| {
            let out = dir.path().join(name);
            pki::issue_node_certificate(&ca, role, name, &out).unwrap();
            Arc::new(NodeTls::load(&out).unwrap())
        };
        let store = FakeQueueStore::default();
        let queue = start_fake_queue(store.clone(), node(Role::Queue, "1"), version).await;
        let client = ClientConfig {
            endpoints: vec![queue.address],
            tls: node(Role::Edge, "edge"),
            name: "e1".into(),
        };
        let listen = vec!["127.0.0.1:0".parse().unwrap()];
        let mut config = Config::new(
            "e1",
            resource::ProcessHostnames::from_explicit_name("mx.test"),
            listen,
        );
        config.resolver = dns::Resolver::scripted(dns::ScriptedDns::new());
        // A test shortens only the timeout that it means to hit.
        config.proxy_header_timeout = NEVER;
        config.handshake_timeout = NEVER;
        config.call_forward_timeout = NEVER;
        config.verify_timeout = NEVER;
        config.chunk_flush_delay = NEVER;
        config.storage_format_wait = NEVER;
        config.settings.drain_timeout = NEVER;
        adjust(&mut config);
        let (catalog_tx, catalog_rx) = watch::channel(catalog(DEFAULT_DOMAINS_YAML));
        let stop = CancellationToken::new();
        let started = stop.clone();
        let edge = runtime.spawn(async move {
            let queue = QueueClient::with_append_deadline(client, append_deadline);
            edge::start(config, queue, catalog_rx, started).unwrap()
        });
        let edge = edge.await.unwrap();
        let mut readiness = edge.readiness();
        readiness.wait_for(edge::Readiness::is_ready).await.unwrap();
        EdgeFixture {
            store,
            address: edge.listen_addresses()[0],
            edge: Some(edge),
            stop,
            catalog: catalog_tx,
            topology: queue.topology,
            _pki: dir,
        }
    }

    /// Connects a client and sends EHLO.
    pub async fn connect_and_ehlo(&self) -> SmtpTestClient {
        let mut client = SmtpTestClient::connect(self.address).await;
        assert!(client.read_reply().await.starts_with("220 "));
        assert!(
            client
                .send_command("EHLO [127.0.0.1]")
                .await
                .starts_with("250")
        );
        client
    }
}

/// A minimal line-based SMTP client.
pub struct SmtpTestClient<S = TcpStream>(pub BufReader<S>);

impl SmtpTestClient {
    pub async fn connect(address: SocketAddr) -> SmtpTestClient {
        let socket = TcpStream::connect(address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        SmtpTestClient(BufReader::new(socket))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> SmtpTestClient<S> {
    /// Returns the last line of the next reply, or an empty string if the connection closed.
    pub async fn read_reply(&mut self) -> String {
        loop {
            let mut line = String::new();
            let read = tokio::time::timeout(DEADLINE, self.0.read_line(&mut line));
            match read.await.expect("a reply in time") {
                Ok(n) if n > 0 && line.as_bytes().get(3) == Some(&b'-') => continue,
                _ => return line.trim_end().to_owned(),
            }
        }
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).await.unwrap();
    }

    pub async fn send_command(&mut self, line: &str) -> String {
        self.send(format!("{line}\r\n").as_bytes()).await;
        self.read_reply().await
    }

    /// Sends MAIL, RCPT and DATA, up to the 354 reply.
    pub async fn begin_data(&mut self, from: &str, to: &[&str]) {
        assert!(
            self.send_command(&format!("MAIL FROM:<{from}>"))
                .await
                .starts_with("250 ")
        );
        for to in to {
            assert!(
                self.send_command(&format!("RCPT TO:<{to}>"))
                    .await
                    .starts_with("250 ")
            );
        }
        assert!(self.send_command("DATA").await.starts_with("354 "));
    }

    /// Runs a whole transaction and returns the reply to the final dot. `content` is not
    /// dot-stuffed.
    pub async fn send_mail(&mut self, from: &str, to: &[&str], content: &[u8]) -> String {
        self.begin_data(from, to).await;
        self.send(content).await;
        self.send(b".\r\n").await;
        self.read_reply().await
    }

    /// Reads until the server closes the connection.
    pub async fn read_to_end(mut self) -> String {
        let mut rest = String::new();
        let read = tokio::time::timeout(DEADLINE, self.0.read_to_string(&mut rest));
        let _ = read.await.expect("the server closes");
        rest
    }
}

async fn start_fake_queue(
    store: FakeQueueStore,
    tls: Arc<NodeTls>,
    state_machine: u32,
) -> FakeQueue {
    let alone = |address: &str| Topology {
        state_machine,
        ..fake_queue::single_node_topology(address, 4)
    };
    FakeQueue::start(tls, alone, Arc::new(store)).await
}

impl fake_queue::FakeQueueBehaviour for FakeQueueStore {
    async fn append(&self, request: What) -> Reaction<AppendAnswer> {
        match self.handle_append(request).await {
            Some(outcome) => Reaction::Answer(append_answer(outcome)),
            None => Reaction::Nothing,
        }
    }
}
