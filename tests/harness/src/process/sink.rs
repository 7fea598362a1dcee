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
    /// Byte range of the first header field, or of the second if the first is
    /// `Authentication-Results`.
    pub trace: Range<usize>,
    /// Length and digest of the content after the `trace` field.
    pub rest: (usize, Digest),
}

/// The reply to a final dot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// 250.
    Accept,
    /// 451.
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
    judge: VerdictFn,
    pause: Duration,
    stall: Option<String>,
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
    /// Accepts everything.
    pub async fn start() -> Result<Sink> {
        Sink::with(Box::new(|_| Verdict::Accept), Duration::ZERO).await
    }

    /// Starts a sink that replies to each final dot after `pause`, as `judge` decides.
    pub async fn with(judge: VerdictFn, pause: Duration) -> Result<Sink> {
        Sink::listen(LOOPBACK, judge, pause, None).await
    }

    /// Starts a sink on a local address that accepts everything.
    pub async fn at(address: IpAddr) -> Result<Sink> {
        Sink::listen(address, Box::new(|_| Verdict::Accept), Duration::ZERO, None).await
    }

    /// Starts a sink on a local address that replies as `judge` decides.
    pub async fn judging_at(address: IpAddr, judge: VerdictFn) -> Result<Sink> {
        Sink::listen(address, judge, Duration::ZERO, None).await
    }

    /// Starts a sink that accepts everything, but never replies to DATA from the client with EHLO
    /// name `host`.
    pub async fn stalling(host: &str) -> Result<Sink> {
        let accept = Box::new(|_| Verdict::Accept);
        Sink::listen(LOOPBACK, accept, Duration::ZERO, Some(host.to_owned())).await
    }

    async fn listen(
        address: IpAddr,
        judge: VerdictFn,
        pause: Duration,
        stall: Option<String>,
    ) -> Result<Sink> {
        let listener = match address.is_loopback() {
            true => super::net::listen().await?,
            false => TcpListener::bind((address, 0)).await?,
        };
        let port = listener.local_addr()?.port();
        let shared = Arc::new(Shared {
            log: Mutex::default(),
            judge,
            pause,
            stall,
        });
        let of = shared.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = of.clone();
                // After a connection error, the client still owns the message.
                tokio::spawn(async move { serve_connection(stream, &shared).await.ok() });
            }
        });
        Ok(Sink { shared, task, port })
    }

    /// Returns the accepted copies by message ID.
    pub fn copies(&self) -> HashMap<u64, Vec<ReceivedMessage>> {
        self.shared.lock().copies.clone()
    }

    /// When a message was first accepted.
    pub fn first_accepted_at(&self, id: u64) -> Option<Instant> {
        let log = self.shared.lock();
        log.copies.get(&id).and_then(|c| c.first()).map(|c| c.at)
    }

    /// Returns the times at which a message was deferred.
    pub fn deferred(&self, id: u64) -> Vec<Instant> {
        let log = self.shared.lock();
        log.deferred.get(&id).cloned().unwrap_or_default()
    }

    /// How many different messages were accepted.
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
    let (mut by, mut to, mut line) = (String::new(), Vec::new(), Vec::new());
    loop {
        line.clear();
        if read.read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&line).trim_end().to_owned();
        let verb = text.get(..4).unwrap_or_default().to_ascii_uppercase();
        let reply = match verb.as_str() {
            "EHLO" => {
                by = text.get(5..).unwrap_or_default().to_owned();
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
            "DATA" if shared.stall.as_ref() == Some(&by) => {
                shared.lock().stalled += 1;
                // Wait until the client disconnects.
                while read.read_until(b'\n', &mut line).await? > 0 {}
                return Ok(());
            }
            "DATA" => {
                write.write_all(b"354 go on\r\n").await?;
                let bytes = content(&mut read).await?;
                record_message(shared, &by, std::mem::take(&mut to), bytes).await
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

async fn content(read: &mut BufReader<tokio::net::tcp::OwnedReadHalf>) -> Result<Vec<u8>> {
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
    by: &str,
    to: Vec<String>,
    bytes: Vec<u8>,
) -> &'static str {
    let Some(id) = id_of(&bytes) else {
        let text = String::from_utf8_lossy(bytes.get(..2000).unwrap_or(&bytes)).into_owned();
        shared.lock().unidentified.push(text);
        return "250 2.0.0 strange\r\n";
    };
    let results = match bytes.starts_with(b"Authentication-Results: ") {
        true => first_field_len(&bytes),
        false => 0,
    };
    let trace = results..results + first_field_len(&bytes[results..]);
    let rest = bytes.get(trace.end..).unwrap_or_default();
    let rest = (rest.len(), Digest::compute(rest));
    let verdict = (shared.judge)(id);
    tokio::time::sleep(shared.pause).await;
    let mut log = shared.lock();
    let at = Instant::now();
    if verdict == Verdict::Defer {
        log.deferred.entry(id).or_default().push(at);
        return "451 4.7.1 come again\r\n";
    }
    let copy = ReceivedMessage {
        at,
        ehlo_name: by.to_owned(),
        to,
        prefix: bytes[..bytes.len().min(PREFIX_BYTES_MAX)].to_vec(),
        trace,
        rest,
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

/// The number in the X-Id field.
fn id_of(bytes: &[u8]) -> Option<u64> {
    const FIELD: &[u8] = b"\nX-Id: ";
    let header = bytes.get(..bytes.len().min(4096))?;
    let at = header.windows(FIELD.len()).position(|w| w == FIELD)?;
    let rest = header.get(at + FIELD.len()..)?;
    let end = rest.iter().position(|b| *b == b'\r')?;
    std::str::from_utf8(rest.get(..end)?).ok()?.parse().ok()
}
