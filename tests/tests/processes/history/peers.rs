//! A sender and receivers that store only a few bytes per message, so that a million fit in memory.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use events::EventKind;
use message::Ulid;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const SENDER_CONNECTIONS: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A line-based connection that buffers output until it must wait for input.
struct LineConnection {
    stream: BufReader<TcpStream>,
    line: String,
    output: String,
}

impl LineConnection {
    fn new(stream: TcpStream, output: &str) -> Result<LineConnection> {
        stream.set_nodelay(true)?;
        Ok(LineConnection {
            stream: BufReader::new(stream),
            line: String::new(),
            output: output.into(),
        })
    }

    async fn read_line(&mut self) -> Result<&str> {
        if self.stream.buffer().is_empty() {
            self.stream.write_all(self.output.as_bytes()).await?;
            self.output.clear();
        }
        self.line.clear();
        let read = self.stream.read_line(&mut self.line).await?;
        ensure!(read > 0, "the connection ended");
        Ok(&self.line)
    }

    async fn expect_reply_code(&mut self, code: &str) -> Result<()> {
        while self.read_line().await?.get(3..4) == Some("-") {}
        ensure!(self.line.starts_with(code), "{}", self.line);
        Ok(())
    }

    /// Returns the queue ID that follows `words` in the last line read.
    fn queue_id_after(&self, words: &str) -> Option<Ulid> {
        self.line.split_once(words)?.1.get(..26)?.parse().ok()
    }
}

/// The sender's statistics.
#[derive(Default)]
pub struct SenderStats {
    pub acknowledged: Vec<Ulid>,
    /// Recipients of attempts whose final dot got no reply. They were sent again, so the queue may
    /// have both.
    pub unanswered: Vec<String>,
    pub last_error: String,
}

/// Sends one message for each of `numbers`, retrying each until it gets 250.
pub fn spawn_senders(
    port: u16,
    numbers: Range<usize>,
    domain: fn(usize) -> &'static str,
    sent: &Arc<Mutex<SenderStats>>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for first in 0..SENDER_CONNECTIONS {
        let (numbers, sent) = (
            numbers.clone().skip(first).step_by(SENDER_CONNECTIONS),
            sent.clone(),
        );
        tasks.spawn(async move {
            let mut open = None;
            for number in numbers {
                let to = format!("r{number}@{}", domain(number));
                while let Err(error) = try_send_message(port, &mut open, &to, &sent).await {
                    sent.lock().last_error = error.to_string();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        });
    }
    tasks
}

async fn try_send_message(
    port: u16,
    open: &mut Option<LineConnection>,
    to: &str,
    sent: &Mutex<SenderStats>,
) -> Result<()> {
    let mut edge = match open.take() {
        Some(edge) => edge,
        None => {
            let mut edge = LineConnection::new(TcpStream::connect(("127.0.0.1", port)).await?, "")?;
            edge.expect_reply_code("220").await?;
            edge.output += "EHLO client.test\r\n";
            edge.expect_reply_code("250").await?;
            edge
        }
    };
    edge.output = format!("MAIL FROM:<app@origin.test>\r\nRCPT TO:<{to}>\r\nDATA\r\n");
    for code in ["250", "250", "354"] {
        edge.expect_reply_code(code).await?;
    }
    edge.output =
        format!("From: app@origin.test\r\nTo: {to}\r\nSubject: count me\r\n\r\nHello.\r\n.\r\n");
    if let Err(error) = edge.read_line().await {
        sent.lock().unanswered.push(to.into());
        return Err(error);
    }
    let id = edge
        .queue_id_after("queued as ")
        .with_context(|| edge.line.clone())?;
    sent.lock().acknowledged.push(id);
    *open = Some(edge);
    Ok(())
}

/// The receivers' statistics.
#[derive(Default)]
pub struct ReceiverStats {
    /// For each queue ID, the kind of history event that the receiver's last reply must produce.
    pub outcomes: HashMap<Ulid, EventKind>,
    /// Number of duplicate deliveries that the receivers accepted.
    pub duplicates: usize,
    /// Number of distinct DSNs.
    pub reports: usize,
}

/// Starts a receiver and returns its port. `script` is the outcome of a message's first attempt,
/// and of later ones.
pub async fn start_receiver(
    script: [EventKind; 2],
    received: Arc<Mutex<ReceiverStats>>,
) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_smtp_connection(stream, script, received.clone()));
        }
    });
    Ok(port)
}

async fn serve_smtp_connection(
    stream: TcpStream,
    script: [EventKind; 2],
    received: Arc<Mutex<ReceiverStats>>,
) -> Result<()> {
    let mut relay = LineConnection::new(stream, "220 receiver.test\r\n")?;
    let mut is_report = false;
    loop {
        let line = relay.read_line().await?;
        let reply = match line.get(..4) {
            Some("EHLO") => "250-receiver.test\r\n250-8BITMIME\r\n250 PIPELINING\r\n",
            Some("QUIT") => "221 bye\r\n",
            Some("MAIL") => {
                is_report = line.contains("<>");
                "250 ok\r\n"
            }
            Some("DATA") => {
                relay.output += "354 go on\r\n";
                let words = if is_report { "Message-ID: <" } else { " id " };
                let mut id = None;
                while relay.read_line().await? != ".\r\n" {
                    id = id.or_else(|| relay.queue_id_after(words));
                }
                let id = id.expect("the header names the queue id");
                received
                    .lock()
                    .record_and_choose_reply(id, script, is_report)
            }
            _ => "250 ok\r\n",
        };
        relay.output += reply;
    }
}

impl ReceiverStats {
    fn record_and_choose_reply(
        &mut self,
        id: Ulid,
        script: [EventKind; 2],
        is_report: bool,
    ) -> &'static str {
        let outcome = script[usize::from(self.outcomes.contains_key(&id))];
        match self.outcomes.insert(id, outcome) {
            None if is_report => self.reports += 1,
            Some(EventKind::Delivered | EventKind::Relayed) => self.duplicates += 1,
            _ => {}
        }
        match outcome {
            EventKind::Delivered | EventKind::Relayed => "250 2.0.0 taken\r\n",
            EventKind::Bounced => "554 5.6.0 malformed message\r\n",
            _ => "451 4.7.1 come again\r\n",
        }
    }
}
