//! A load generator. Sends numbered messages over several connections, retries each until it gets
//! 250, and records every attempt. Over HTTP, the status 202 takes the place of 250.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::api::{ApiConnection, ApiRequest};
use crate::wait::{Deadline, hang_timeout};

/// Delay before retrying a message.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum messages per connection.
const MESSAGES_PER_CONNECTION: usize = 50;

/// The outcome of a submission attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmissionOutcome {
    /// 250 after the final dot. The message must not be lost.
    Acked,
    /// Rejected with this reply.
    Refused(String),
    /// The connection closed before the final dot, so the message was not accepted.
    Broken,
    /// The connection closed after the final dot, so the message may have been accepted.
    Unknown,
}

/// One attempt to submit a message.
#[derive(Clone, Debug)]
pub struct SubmissionAttempt {
    /// When the attempt began, before its first command.
    pub opened: Instant,
    /// When the final dot was sent, or the start of the attempt if it was not.
    pub started: Instant,
    /// When the attempt ended.
    pub ended: Instant,
    /// The attempt's outcome.
    pub outcome: SubmissionOutcome,
    /// The queue ID from the 250 reply. This exact message must arrive; a copy from another attempt
    /// does not count.
    pub queued_as: Option<String>,
}

/// The load generator's record of all submission attempts, by message ID.
#[derive(Default)]
pub struct AttemptLog {
    attempts: Mutex<BTreeMap<u64, Vec<SubmissionAttempt>>>,
    acked_count: AtomicU64,
}

impl AttemptLog {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<SubmissionAttempt>>> {
        self.attempts.lock()
    }

    fn record_attempt(
        &self,
        id: u64,
        opened: Instant,
        begun: Instant,
        outcome: SubmissionOutcome,
        queued_as: Option<String>,
    ) {
        let acked = outcome == SubmissionOutcome::Acked;
        let ended = Instant::now();
        let attempt = SubmissionAttempt {
            opened,
            started: begun,
            ended,
            outcome,
            queued_as,
        };
        self.lock().entry(id).or_default().push(attempt);
        self.acked_count
            .fetch_add(u64::from(acked), Ordering::SeqCst);
    }

    /// Returns the number of messages that got 250.
    pub fn acked_count(&self) -> u64 {
        self.acked_count.load(Ordering::SeqCst)
    }

    /// Returns all submission attempts so far, by message ID.
    pub fn attempts(&self) -> BTreeMap<u64, Vec<SubmissionAttempt>> {
        self.lock().clone()
    }

    /// Returns the count of each rejection text.
    pub fn rejection_counts(&self) -> BTreeMap<String, usize> {
        let mut all = BTreeMap::new();
        for attempt in self.lock().values().flatten() {
            if let SubmissionOutcome::Refused(text) = &attempt.outcome {
                *all.entry(text.clone()).or_default() += 1;
            }
        }
        all
    }

    /// Returns the longest interval in `[from, to]` without a 250, ignoring time after the last
    /// 250.
    pub fn longest_ack_gap(&self, from: Instant, to: Instant) -> Duration {
        let attempts = self.lock();
        let acked = attempts.values().flatten();
        let mut at: Vec<Instant> = acked
            .filter(|a| a.outcome == SubmissionOutcome::Acked)
            .map(|a| a.ended)
            .collect();
        let last = at.iter().max().copied().unwrap_or(to);
        at.retain(|at| *at >= from && *at <= to);
        at.extend([from, to.min(last).max(from)]);
        at.sort();
        at.windows(2).map(|w| w[1] - w[0]).max().unwrap_or_default()
    }

    /// Returns the longest wait for a 250 among messages acknowledged in `[from, to]`.
    pub fn longest_ack_latency(&self, from: Instant, to: Instant) -> Duration {
        let attempts = self.lock();
        let is_acked_in_range = |a: &&SubmissionAttempt| {
            a.outcome == SubmissionOutcome::Acked && a.ended >= from && a.ended <= to
        };
        let all = attempts.values().flatten().filter(is_acked_in_range);
        all.map(|a| a.ended - a.started).max().unwrap_or_default()
    }
}

/// The workload that a client sends.
#[derive(Clone)]
pub struct MailWorkload {
    /// ID of the first message.
    pub first_id: u64,
    /// Number of messages.
    pub count: u64,
    /// Number of concurrent connections.
    pub connections: usize,
    /// The envelope sender.
    pub sender: String,
    /// Recipient domains, used round-robin.
    pub domains: Vec<String>,
    /// Minimum and maximum message size, in bytes.
    pub size_range: (usize, usize),
    /// Pause between messages on one connection.
    pub pause: Duration,
    /// Sends by HTTP with this API key, instead of SMTP. Each message has an idempotency key.
    pub api_key: Option<String>,
}

impl MailWorkload {
    /// Returns a load of `count` messages of up to 10 KiB, over ten connections.
    pub fn new(count: u64, domains: &[&str]) -> MailWorkload {
        MailWorkload {
            first_id: 0,
            count,
            connections: 10,
            sender: "sender@origin.test".to_owned(),
            domains: domains.iter().map(|d| (*d).to_owned()).collect(),
            size_range: (300, 10 << 10),
            pause: Duration::ZERO,
            api_key: None,
        }
    }

    fn recipient(&self, id: u64) -> String {
        format!("r{id}@{}", self.domains[id as usize % self.domains.len()])
    }

    /// Returns the request for a message. Raw MIME and JSON take turns.
    fn api_request(&self, id: u64, content: &[u8]) -> ApiRequest {
        let to = self.recipient(id);
        let request = if id.is_multiple_of(2) {
            ApiRequest::raw(&self.sender, &to, content.to_vec().into())
        } else {
            ApiRequest::json(&self.sender, &to, id, &String::from_utf8_lossy(content))
        };
        request.with_idempotency_key(format!("message-{id}"))
    }

    /// Returns the content of a message, which is deterministic for each ID.
    pub fn message_content(&self, id: u64) -> Vec<u8> {
        let (least, most) = self.size_range;
        let hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let length = least + (hash >> 33) as usize % (most - least + 1);
        let mut all = format!(
            "Subject: message {id}\r\nX-Id: {id}\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n"
        )
        .into_bytes();
        // Cover dot-stuffing, 8-bit bytes, empty lines and long lines.
        let lines = [
            "..\r\n".to_owned(),
            format!(".{hash:x} begins with a dot\r\n"),
            "\r\n".to_owned(),
            "Grüße aus der Schlange, 順番\r\n".to_owned(),
            format!("{hash:0>900}\r\n"),
            "The quick brown fox jumps over the lazy dog, again and again and again.\r\n"
                .to_owned(),
        ];
        let mut turn = hash as usize;
        while all.len() < length {
            turn = turn.wrapping_mul(31).wrapping_add(7);
            all.extend_from_slice(lines[turn / 8 % lines.len()].as_bytes());
        }
        all
    }
}

/// A running load generator.
pub struct LoadGenerator {
    /// The record of all attempts.
    pub attempt_log: Arc<AttemptLog>,
    /// The workload being sent.
    pub load: MailWorkload,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl LoadGenerator {
    /// Starts sending `load` to the edge nodes at these loopback ports.
    pub fn start(edges: &[u16], load: MailWorkload) -> LoadGenerator {
        let here = |port: &u16| SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
        LoadGenerator::start_with_addresses(edges.iter().map(here).collect(), load)
    }

    /// Starts sending `load` to the edge nodes at these addresses.
    pub fn start_with_addresses(edges: Vec<SocketAddr>, load: MailWorkload) -> LoadGenerator {
        let ledger = Arc::new(AttemptLog::default());
        let stop = Arc::new(AtomicBool::new(false));
        let next = Arc::new(AtomicU64::new(0));
        let shared = Arc::new(load.clone());
        let mut tasks = JoinSet::new();
        for n in 0..load.connections {
            let worker = SenderTask {
                edges: edges.clone(),
                edge_index: n,
                load: shared.clone(),
                attempt_log: ledger.clone(),
                stop: stop.clone(),
                next: next.clone(),
            };
            tasks.spawn(worker.run());
        }
        LoadGenerator {
            attempt_log: ledger,
            load,
            stop,
            tasks,
        }
    }

    /// Waits until `count` messages have got 250.
    pub async fn wait_for_acks(&self, count: u64) -> Result<()> {
        let mut deadline = Deadline::start();
        while self.attempt_log.acked_count() < count {
            deadline.note_progress(self.attempt_log.acked_count());
            ensure!(
                deadline.is_ahead(),
                "only {} of {count} messages got 250; refusals: {:#?}",
                self.attempt_log.acked_count(),
                self.attempt_log.rejection_counts()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Waits until every message got 250.
    pub async fn wait_until_done(&mut self) -> Result<()> {
        self.wait_for_acks(self.load.count).await?;
        self.stop().await;
        Ok(())
    }

    /// Stops after the attempts in progress have finished.
    pub async fn stop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        while self.tasks.join_next().await.is_some() {}
    }
}

struct SenderTask {
    edges: Vec<SocketAddr>,
    edge_index: usize,
    load: Arc<MailWorkload>,
    attempt_log: Arc<AttemptLog>,
    stop: Arc<AtomicBool>,
    next: Arc<AtomicU64>,
}

impl SenderTask {
    fn is_stop_requested(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    async fn run(mut self) {
        let mut connection: Option<EdgeConnection> = None;
        loop {
            let number = self.next.fetch_add(1, Ordering::SeqCst);
            if number >= self.load.count {
                break;
            }
            let id = self.load.first_id + number;
            let message = self.load.message_content(id);
            while !self.is_stop_requested() {
                if let Some(open) = self.try_send_message(connection.take(), id, &message).await {
                    connection = open;
                    break;
                }
                // Fail over to the next edge, as a mail server would to the next MX.
                self.edge_index += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            if self.is_stop_requested() {
                break;
            }
            if !self.load.pause.is_zero() {
                tokio::time::sleep(self.load.pause).await;
            }
        }
        if let Some(EdgeConnection::Smtp(mut open)) = connection {
            let _ = open.write.write_all(b"QUIT\r\n").await;
        }
    }

    /// Makes one attempt. Returns `Some` on 250, containing the connection if it can be reused.
    async fn try_send_message(
        &self,
        open: Option<EdgeConnection>,
        id: u64,
        message: &[u8],
    ) -> Option<Option<EdgeConnection>> {
        let opened = Instant::now();
        let mut begun = opened;
        let mut dot_sent = false;
        let attempt = async {
            let mut connection = match open {
                Some(connection) => connection,
                None => match self.connect().await? {
                    Ok(connection) => connection,
                    Err(refused) => return Ok((None, Err(refused))),
                },
            };
            let mut on_final_dot = || {
                dot_sent = true;
                begun = Instant::now();
            };
            let answer = match &mut connection {
                EdgeConnection::Smtp(smtp) => {
                    let to = self.load.recipient(id);
                    smtp.send_message(&self.load.sender, &to, message, on_final_dot)
                        .await?
                }
                EdgeConnection::Api(api) => {
                    on_final_dot();
                    api.send(self.load.api_request(id, message)).await?
                }
            };
            anyhow::Ok((Some(connection), answer))
        };
        let result = tokio::time::timeout(hang_timeout(), attempt).await;
        let (outcome, queued_as, connection) = match result {
            Ok(Ok((connection, Ok(ulid)))) => (SubmissionOutcome::Acked, Some(ulid), connection),
            Ok(Ok((_, Err(refused)))) => (SubmissionOutcome::Refused(refused), None, None),
            _ if dot_sent => (SubmissionOutcome::Unknown, None, None),
            _ => (SubmissionOutcome::Broken, None, None),
        };
        let acked = outcome == SubmissionOutcome::Acked;
        self.attempt_log
            .record_attempt(id, opened, begun, outcome, queued_as);
        acked.then(|| connection.filter(EdgeConnection::is_reusable))
    }

    /// Connects to the current edge. The inner error is the server's rejection.
    async fn connect(&self) -> Result<Result<EdgeConnection, String>> {
        let edge = self.edges[self.edge_index % self.edges.len()];
        Ok(match &self.load.api_key {
            Some(key) => Ok(EdgeConnection::Api(ApiConnection::open(edge, key).await?)),
            None => SmtpClientConnection::open(edge)
                .await?
                .map(EdgeConnection::Smtp),
        })
    }
}

/// A kept connection to an edge.
pub enum EdgeConnection {
    /// By SMTP.
    Smtp(SmtpClientConnection),
    /// By HTTP.
    Api(ApiConnection),
}

impl EdgeConnection {
    fn is_reusable(&self) -> bool {
        let sent = match self {
            EdgeConnection::Smtp(smtp) => smtp.sent,
            EdgeConnection::Api(api) => api.sent,
        };
        sent < MESSAGES_PER_CONNECTION
    }
}

/// A kept SMTP connection to an edge.
pub struct SmtpClientConnection {
    read: BufReader<tokio::net::tcp::OwnedReadHalf>,
    write: tokio::net::tcp::OwnedWriteHalf,
    sent: usize,
}

impl SmtpClientConnection {
    /// Connects and sends EHLO. The inner error is the server's rejection.
    pub async fn open(edge: SocketAddr) -> Result<Result<SmtpClientConnection, String>> {
        let stream = TcpStream::connect(edge).await?;
        stream.set_nodelay(true)?;
        let (read, write) = stream.into_split();
        let mut connection = SmtpClientConnection {
            read: BufReader::new(read),
            write,
            sent: 0,
        };
        let greeting = connection.read_reply().await?;
        if !greeting.starts_with("220") {
            return Ok(Err(greeting));
        }
        connection.write.write_all(b"EHLO client.test\r\n").await?;
        let hello = connection.read_reply().await?;
        if !hello.starts_with("250") {
            return Ok(Err(hello));
        }
        Ok(Ok(connection))
    }

    /// Logs in with AUTH PLAIN.
    pub async fn log_in(&mut self, username: &str, password: &str) -> Result<()> {
        let response = format!("\0{username}\0{password}");
        let response = base64::engine::general_purpose::STANDARD.encode(response);
        let command = format!("AUTH PLAIN {response}\r\n");
        self.write.write_all(command.as_bytes()).await?;
        let reply = self.read_reply().await?;
        ensure!(reply.starts_with("235"), "the login failed: {reply}");
        Ok(())
    }

    /// Sends a message and returns the queue ID from the 250, or the rejection. Calls `dot` just
    /// before writing the final dot.
    pub async fn send_message(
        &mut self,
        from: &str,
        to: &str,
        message: &[u8],
        dot: impl FnOnce(),
    ) -> Result<Result<String, String>> {
        let begin = format!(
            "MAIL FROM:<{from}> BODY=8BITMIME SIZE={}\r\nRCPT TO:<{to}>\r\nDATA\r\n",
            message.len()
        );
        self.write.write_all(begin.as_bytes()).await?;
        let mut refused = None;
        for wanted in ["250", "250", "354"] {
            let reply = self.read_reply().await?;
            if !reply.starts_with(wanted) {
                refused.get_or_insert(reply);
            }
        }
        if let Some(refused) = refused {
            return Ok(Err(refused));
        }
        let wire = dot_stuff(message);
        let (content, last) = wire.split_at(wire.len() - 3);
        self.write.write_all(content).await?;
        dot();
        self.write.write_all(last).await?;
        let reply = self.read_reply().await?;
        self.sent += 1;
        if !reply.starts_with("250") {
            return Ok(Err(reply));
        }
        let ulid = reply
            .rsplit_once("queued as ")
            .map(|(_, ulid)| ulid.to_owned());
        Ok(Ok(ulid.with_context(|| {
            format!("a 250 without an id: {reply}")
        })?))
    }

    /// Reads an SMTP reply and returns its last line.
    async fn read_reply(&mut self) -> Result<String> {
        loop {
            let mut line = String::new();
            let read = self.read.read_line(&mut line).await?;
            ensure!(read > 0, "the connection ended");
            if line.as_bytes().get(3).context("a short reply")? != &b'-' {
                return Ok(line.trim_end().to_owned());
            }
        }
    }
}

/// Returns the message with dot-stuffing and the terminating line (RFC 5321 section 4.5.2).
fn dot_stuff(message: &[u8]) -> Vec<u8> {
    let mut wire = Vec::with_capacity(message.len() + 100);
    for line in message.split_inclusive(|b| *b == b'\n') {
        if line.first() == Some(&b'.') {
            wire.push(b'.');
        }
        wire.extend_from_slice(line);
    }
    wire.extend_from_slice(b".\r\n");
    wire
}
