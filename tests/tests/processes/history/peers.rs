//! A sender and receivers that store only a few bytes per message, so that a million fit in memory.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use events::EventKind;
use harness::process::client::SmtpClientConnection;
use message::Ulid;
use parking_lot::Mutex;
use test_support::smtp_server::{ServerAction, SmtpServer, reply_with};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const SENDER: &str = "app@origin.test";
const SENDER_CONNECTIONS: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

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
    open: &mut Option<SmtpClientConnection>,
    to: &str,
    sent: &Mutex<SenderStats>,
) -> Result<()> {
    let mut edge = match open.take() {
        Some(edge) => edge,
        None => SmtpClientConnection::open(([127, 0, 0, 1], port).into())
            .await?
            .map_err(Error::msg)?,
    };
    let content = format!("From: {SENDER}\r\nTo: {to}\r\nSubject: count me\r\n\r\nHello.\r\n");
    let mut is_dot_sent = false;
    let reply = edge
        .send_message(SENDER, to, content.as_bytes(), || is_dot_sent = true)
        .await;
    if reply.is_err() && is_dot_sent {
        sent.lock().unanswered.push(to.into());
    }
    let id = reply?
        .map_err(Error::msg)?
        .parse()
        .ok()
        .context("an invalid queue ID")?;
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
    let server = SmtpServer::builder()
        .discard_messages()
        .script(move |step| {
            if !step.ends_message {
                return ServerAction::Normal;
            }
            let is_report = step.message.from.is_empty();
            let words = if is_report { "Message-ID: <" } else { " id " };
            let text = step.message.text();
            let id = text
                .split(words)
                .skip(1)
                .find_map(|rest| rest.get(..26)?.parse().ok());
            let id = id.expect("the header names the queue id");
            reply_with(
                received
                    .lock()
                    .record_and_choose_reply(id, script, is_report),
            )
        });
    Ok(server
        .spawn(TcpListener::bind("127.0.0.1:0").await?)
        .detach())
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
            EventKind::Delivered | EventKind::Relayed => "250 2.0.0 taken",
            EventKind::Bounced => "554 5.6.0 malformed message",
            _ => "451 4.7.1 come again",
        }
    }
}
