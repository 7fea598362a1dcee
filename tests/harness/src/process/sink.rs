//! A fake next hop: an SMTP server that records what it accepts.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use message::Digest;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Bytes stored per message: the header and a little more.
const PREFIX_BYTES_MAX: usize = 2048;

/// Summary of an accepted message. The full content is not stored, because a test may send more
/// than fits in memory.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    /// Time just before the 250 reply.
    pub at: Instant,
    /// The client's EHLO name.
    pub ehlo_name: String,
    /// The `RCPT` command lines.
    pub to: Vec<String>,
    /// The start of the content, with dot-stuffing removed.
    pub prefix: Vec<u8>,
    /// Byte range of the `Received` field that the relay added: the first header field, or the
    /// second if the first is `Authentication-Results`.
    pub received_field: Range<usize>,
    /// Length and digest of the content after the `received_field` field.
    pub rest_len_and_digest: (usize, Digest),
}

/// The reply to a final dot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Accept the message with 250.
    Accept,
    /// Defer the message with 451.
    Defer,
}

/// Chooses the reply to the final dot, given the message ID.
pub type VerdictFn = Box<dyn Fn(u64) -> Verdict + Send + Sync>;

#[derive(Default)]
struct SinkLog {
    copies: HashMap<u64, Vec<ReceivedMessage>>,
    deferred: HashMap<u64, Vec<Instant>>,
    unidentified: Vec<String>,
    stalled: usize,
}

struct Shared {
    log: Mutex<SinkLog>,
    verdict_fn: VerdictFn,
    pause: Duration,
    stalled_ehlo_name: Option<String>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, SinkLog> {
        self.log.lock()
    }
}

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// A recording SMTP server, stopped on drop.
pub struct Sink {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
    /// The listen port.
    pub port: u16,
}

impl Sink {
    /// Starts a fake next hop on loopback that accepts every message.
    pub async fn start() -> Result<Sink> {
        Sink::start_with_verdicts(Box::new(|_| Verdict::Accept), Duration::ZERO).await
    }

    /// Starts a sink that replies to each final dot after `pause`, as `judge` decides.
    pub async fn start_with_verdicts(judge: VerdictFn, pause: Duration) -> Result<Sink> {
        Sink::listen(LOOPBACK, judge, pause, None).await
    }

    /// Starts a sink on a local address that accepts everything.
    pub async fn start_at(address: IpAddr) -> Result<Sink> {
        Sink::listen(address, Box::new(|_| Verdict::Accept), Duration::ZERO, None).await
    }

    /// Starts a sink on a local address that replies as `judge` decides.
    pub async fn start_with_verdicts_at(address: IpAddr, judge: VerdictFn) -> Result<Sink> {
        Sink::listen(address, judge, Duration::ZERO, None).await
    }

    /// Starts a sink that accepts everything, but never replies to DATA from the client with EHLO
    /// name `host`.
    pub async fn start_stalling(host: &str) -> Result<Sink> {
        let accept = Box::new(|_| Verdict::Accept);
        Sink::listen(LOOPBACK, accept, Duration::ZERO, Some(host.to_owned())).await
    }

    async fn listen(
        address: IpAddr,
        judge: VerdictFn,
        pause: Duration,
        stall: Option<String>,
    ) -> Result<Sink> {
        let listener = if address.is_loopback() {
            super::net::listen().await?
        } else {
            TcpListener::bind((address, 0)).await?
        };
        let port = listener.local_addr()?.port();
        let shared = Arc::new(Shared {
            log: Mutex::default(),
            verdict_fn: judge,
            pause,
            stalled_ehlo_name: stall,
        });
        let of = shared.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = of.clone();
                // Ignore connection errors: the client got no 250, so it will retry the message.
                tokio::spawn(async move { serve_connection(stream, &shared).await.ok() });
            }
        });
        Ok(Sink { shared, task, port })
    }

    /// Returns the accepted copies by message ID.
    pub fn copies(&self) -> HashMap<u64, Vec<ReceivedMessage>> {
        self.shared.lock().copies.clone()
    }

    /// Returns when message `id` was first accepted.
    pub fn first_accepted_at(&self, id: u64) -> Option<Instant> {
        let log = self.shared.lock();
        log.copies.get(&id).and_then(|c| c.first()).map(|c| c.at)
    }

    /// Returns the times at which a message was deferred.
    pub fn deferred(&self, id: u64) -> Vec<Instant> {
        let log = self.shared.lock();
        log.deferred.get(&id).cloned().unwrap_or_default()
    }

    /// Returns the number of distinct messages accepted.
    pub fn count(&self) -> usize {
        self.shared.lock().copies.len()
    }

    /// Returns the number of transactions stalled at DATA.
    pub fn stalled(&self) -> usize {
        self.shared.lock().stalled
    }

    /// Returns the received messages without an `X-Id` field, which no test client sent.
    pub fn unidentified(&self) -> Vec<String> {
        self.shared.lock().unidentified.clone()
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve_connection(stream: TcpStream, shared: &Shared) -> Result<()> {
    stream.set_nodelay(true)?;
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::with_capacity(64 << 10, read);
    write.write_all(b"220 sink.test ESMTP\r\n").await?;
    let (mut ehlo_name, mut to, mut line) = (String::new(), Vec::new(), Vec::new());
    loop {
        line.clear();
        if read.read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        let verb = text.get(..4).unwrap_or_default().to_ascii_uppercase();
        let reply = match verb.as_str() {
            "EHLO" => {
                ehlo_name = text.get(5..).unwrap_or_default().to_owned();
                "250-sink.test\r\n250-PIPELINING\r\n250-8BITMIME\r\n250-SMTPUTF8\r\n250 SIZE 104857600\r\n"
            }
            "MAIL" | "RSET" => {
                to.clear();
                "250 2.1.0 ok\r\n"
            }
            "RCPT" => {
                to.push(text);
                "250 2.1.5 ok\r\n"
            }
            "DATA" if shared.stalled_ehlo_name.as_ref() == Some(&ehlo_name) => {
                shared.lock().stalled += 1;
                // Wait until the client disconnects.
                while read.read_until(b'\n', &mut line).await? > 0 {}
                return Ok(());
            }
            "DATA" => {
                write.write_all(b"354 go on\r\n").await?;
                let bytes = read_content(&mut read).await?;
                record_message(shared, &ehlo_name, std::mem::take(&mut to), bytes).await
            }
            "QUIT" => {
                write.write_all(b"221 2.0.0 bye\r\n").await?;
                return Ok(());
            }
            _ => "500 5.5.1 what\r\n",
        };
        write.write_all(reply.as_bytes()).await?;
    }
}

async fn read_content(read: &mut BufReader<tokio::net::tcp::OwnedReadHalf>) -> Result<Vec<u8>> {
    let mut all = Vec::new();
    loop {
        let begin = all.len();
        anyhow::ensure!(
            read.read_until(b'\n', &mut all).await? > 0,
            "it ends in the middle of a message"
        );
        if all.get(begin) == Some(&b'.') {
            if all.get(begin..) == Some(b".\r\n") {
                all.truncate(begin);
                return Ok(all);
            }
            all.remove(begin);
        }
    }
}

async fn record_message(
    shared: &Shared,
    ehlo_name: &str,
    to: Vec<String>,
    bytes: Vec<u8>,
) -> &'static str {
    let Some(id) = parse_message_id(&bytes) else {
        let text = String::from_utf8_lossy(bytes.get(..2000).unwrap_or(&bytes)).into_owned();
        shared.lock().unidentified.push(text);
        return "250 2.0.0 strange\r\n";
    };
    let results = if bytes.starts_with(b"Authentication-Results: ") {
        first_field_len(&bytes)
    } else {
        0
    };
    let trace = results..results + first_field_len(&bytes[results..]);
    let rest = bytes.get(trace.end..).unwrap_or_default();
    let rest = (rest.len(), Digest::compute(rest));
    let verdict = (shared.verdict_fn)(id);
    tokio::time::sleep(shared.pause).await;
    let mut log = shared.lock();
    let at = Instant::now();
    if verdict == Verdict::Defer {
        log.deferred.entry(id).or_default().push(at);
        return "451 4.7.1 come again\r\n";
    }
    let copy = ReceivedMessage {
        at,
        ehlo_name: ehlo_name.to_owned(),
        to,
        prefix: bytes[..bytes.len().min(PREFIX_BYTES_MAX)].to_vec(),
        received_field: trace,
        rest_len_and_digest: rest,
    };
    log.copies.entry(id).or_default().push(copy);
    "250 2.0.0 taken\r\n"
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
    const FIELD: &[u8] = b"\nX-Id: ";
    let header = bytes.get(..bytes.len().min(4096))?;
    let at = header.windows(FIELD.len()).position(|w| w == FIELD)?;
    let rest = header.get(at + FIELD.len()..)?;
    let end = rest.iter().position(|b| *b == b'\r')?;
    std::str::from_utf8(rest.get(..end)?).ok()?.parse().ok()
}
