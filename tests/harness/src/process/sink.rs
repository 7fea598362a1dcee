//! A next hop that keeps a summary of each message of a [`LoadGenerator`](super::LoadGenerator).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use message::Digest;
use parking_lot::Mutex;
use test_support::smtp_server::{Message, ServerAction, SmtpServer, Step, reply_with};
use tokio::net::TcpListener;

/// Bytes stored per message: the header and a little more.
const PREFIX_BYTES_MAX: usize = 2048;

/// Summary of an accepted message. The full content is not stored, because a test may send more
/// than fits in memory.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    /// Time just before the 250 reply.
    pub at: Instant,
    /// Time just before the 354 reply. The sender was alive after it.
    pub data_at: Instant,
    /// The client's EHLO name.
    pub ehlo_name: String,
    /// The `RCPT` command lines.
    pub to: Vec<String>,
    /// The start of the content, with dot-stuffing removed.
    pub prefix: Vec<u8>,
    /// Byte range of the `Received` field that the relay added: the first header field, or the
    /// second if the first is `Authentication-Results`.
    pub received_field: Range<usize>,
    /// Length in bytes and digest of the message content that follows the relay's `Received` header
    /// field.
    pub rest_len_and_digest: (usize, Digest),
}

impl ReceivedMessage {
    /// Returns the part of `range` that lies within the prefix, as text.
    pub fn prefix_text(&self, range: Range<usize>) -> String {
        let part = self
            .prefix
            .get(range.start..range.end.min(self.prefix.len()));
        String::from_utf8_lossy(part.unwrap_or_default()).into_owned()
    }
}

/// How the fake next hop replies to the final dot that ends a message's SMTP DATA.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FinalDotVerdict {
    /// Accept the message with 250.
    Accept,
    /// Defer the message with 451.
    Defer,
}

/// Chooses the reply to the final dot, given the message ID.
pub type VerdictFn = Box<dyn Fn(u64) -> FinalDotVerdict + Send + Sync>;

#[derive(Default)]
struct NextHopActivity {
    copies: HashMap<u64, Vec<ReceivedMessage>>,
    deferred: HashMap<u64, Vec<Instant>>,
    unidentified: Vec<String>,
    stalled: usize,
}

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// A recording SMTP server, stopped on drop.
pub struct FakeNextHop {
    activity: Arc<Mutex<NextHopActivity>>,
    _server: SmtpServer,
    /// The listen port.
    pub port: u16,
}

impl FakeNextHop {
    /// Starts a fake next hop on loopback that accepts every message.
    pub async fn start() -> Result<FakeNextHop> {
        FakeNextHop::start_with_verdicts(Box::new(|_| FinalDotVerdict::Accept), Duration::ZERO)
            .await
    }

    /// Starts a fake next hop on loopback that waits for `pause` after each final dot, then accepts
    /// or defers the message as `judge` decides.
    pub async fn start_with_verdicts(judge: VerdictFn, pause: Duration) -> Result<FakeNextHop> {
        FakeNextHop::listen(LOOPBACK, judge, pause, None).await
    }

    /// Starts a fake next hop that listens on `address` and accepts every message.
    pub async fn start_at(address: IpAddr) -> Result<FakeNextHop> {
        FakeNextHop::listen(
            address,
            Box::new(|_| FinalDotVerdict::Accept),
            Duration::ZERO,
            None,
        )
        .await
    }

    /// Like [`FakeNextHop::start_with_verdicts`], but listens on `address`.
    pub async fn start_slow_at(
        address: IpAddr,
        judge: VerdictFn,
        pause: Duration,
    ) -> Result<FakeNextHop> {
        FakeNextHop::listen(address, judge, pause, None).await
    }

    /// Starts a fake next hop that listens on `address` and accepts or defers each message as
    /// `judge` decides.
    pub async fn start_with_verdicts_at(address: IpAddr, judge: VerdictFn) -> Result<FakeNextHop> {
        FakeNextHop::listen(address, judge, Duration::ZERO, None).await
    }

    /// Starts a fake next hop that accepts every message, but never replies to DATA from the client
    /// with EHLO name `host`.
    pub async fn start_stalling_client_at_data(host: &str) -> Result<FakeNextHop> {
        let accept = Box::new(|_| FinalDotVerdict::Accept);
        FakeNextHop::listen(LOOPBACK, accept, Duration::ZERO, Some(host.to_owned())).await
    }

    async fn listen(
        address: IpAddr,
        judge: VerdictFn,
        pause: Duration,
        stall: Option<String>,
    ) -> Result<FakeNextHop> {
        let activity = Arc::<Mutex<NextHopActivity>>::default();
        let (log, mut data_times) = (activity.clone(), HashMap::new());
        let script = move |step: &Step| match step.name {
            "DATA" if stall.as_ref() == Some(&step.message.ehlo_name) => {
                log.lock().stalled += 1;
                ServerAction::Hang
            }
            "DATA" => {
                data_times.insert(step.message.connection, Instant::now());
                ServerAction::Normal
            }
            "DOT" => {
                let data_at = data_times.remove(&step.message.connection);
                record_message(
                    &log,
                    &judge,
                    step.message,
                    data_at.expect("DATA came first"),
                )
            }
            _ => ServerAction::Normal,
        };
        let server = SmtpServer::builder()
            .extensions(&["PIPELINING", "8BITMIME", "SMTPUTF8", "SIZE 104857600"])
            .discard_messages()
            .dot_delay(pause)
            .script(script)
            .spawn(TcpListener::bind((address, 0)).await?);
        Ok(FakeNextHop {
            activity,
            port: server.port(),
            _server: server,
        })
    }

    /// Returns the accepted messages, including duplicates, by the message ID in their `X-Id`
    /// header field.
    pub fn received_by_message_id(&self) -> HashMap<u64, Vec<ReceivedMessage>> {
        self.activity.lock().copies.clone()
    }

    /// Returns when message `id` was first accepted.
    pub fn first_accepted_at(&self, id: u64) -> Option<Instant> {
        let log = self.activity.lock();
        log.copies.get(&id).and_then(|c| c.first()).map(|c| c.at)
    }

    /// Returns the times at which a message was deferred.
    pub fn deferral_times(&self, id: u64) -> Vec<Instant> {
        let log = self.activity.lock();
        log.deferred.get(&id).cloned().unwrap_or_default()
    }

    /// Returns the number of distinct messages accepted.
    pub fn distinct_message_count(&self) -> usize {
        self.activity.lock().copies.len()
    }

    /// Returns the number of transactions stalled at DATA.
    pub fn stalled_transaction_count(&self) -> usize {
        self.activity.lock().stalled
    }

    /// Returns the received messages without an `X-Id` field, which no test client sent.
    pub fn messages_without_id(&self) -> Vec<String> {
        self.activity.lock().unidentified.clone()
    }
}

fn record_message(
    log: &Mutex<NextHopActivity>,
    judge: &VerdictFn,
    message: &Message,
    data_at: Instant,
) -> ServerAction {
    let bytes = &message.body[..];
    let Some(id) = parse_message_id(bytes) else {
        let text = String::from_utf8_lossy(bytes.get(..2000).unwrap_or(bytes)).into_owned();
        log.lock().unidentified.push(text);
        return ServerAction::Normal;
    };
    let results = if bytes.starts_with(b"Authentication-Results: ") {
        first_field_len(bytes)
    } else {
        0
    };
    let trace = results..results + first_field_len(&bytes[results..]);
    let rest = bytes.get(trace.end..).unwrap_or_default();
    let rest = (rest.len(), Digest::compute(rest));
    let verdict = judge(id);
    let mut log = log.lock();
    let at = Instant::now();
    if verdict == FinalDotVerdict::Defer {
        log.deferred.entry(id).or_default().push(at);
        return reply_with("451 4.7.1 come again");
    }
    let copy = ReceivedMessage {
        at,
        data_at,
        ehlo_name: message.ehlo_name.clone(),
        to: message.rcpt.clone(),
        prefix: bytes[..bytes.len().min(PREFIX_BYTES_MAX)].to_vec(),
        received_field: trace,
        rest_len_and_digest: rest,
    };
    log.copies.entry(id).or_default().push(copy);
    ServerAction::Normal
}

/// Returns the byte length of the first header field, including continuation lines.
fn first_field_len(bytes: &[u8]) -> usize {
    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let first = lines.next().map_or(0, <[u8]>::len);
    let folded = lines.take_while(|line| line.starts_with(b" ") || line.starts_with(b"\t"));
    first + folded.map(<[u8]>::len).sum::<usize>()
}

/// Parses the message ID from the `X-Id` header field.
fn parse_message_id(bytes: &[u8]) -> Option<u64> {
    const ID_FIELD_PREFIX: &[u8] = b"\nX-Id: ";
    let header = bytes.get(..bytes.len().min(4096))?;
    let at = header
        .windows(ID_FIELD_PREFIX.len())
        .position(|w| w == ID_FIELD_PREFIX)?;
    let rest = header.get(at + ID_FIELD_PREFIX.len()..)?;
    let end = rest.iter().position(|b| *b == b'\r')?;
    std::str::from_utf8(rest.get(..end)?).ok()?.parse().ok()
}
