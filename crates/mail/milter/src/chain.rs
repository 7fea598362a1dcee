//! Runs a chain of milters: handles sockets and deadlines, and combines the verdicts.

use std::io::ErrorKind;

use bytes::Bytes;
use message::Reply;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout_at};

use crate::conversation::{MilterConversation, MilterDecision, NextIoAction};
use crate::limits::CHAIN_TIME_MAX;
use crate::message::Message;
use crate::types::{
    Address, ChainResult, Error, FailurePolicy, MilterConfig, MilterRun, SessionInfo, Verdict,
};

/// Read buffer size in bytes, enough for all changes to a typical header.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Replays the SMTP session to each milter in turn; each sees the changes of the earlier ones. A
/// rejection or discard ends the chain, but a hold does not. Takes at most [`CHAIN_TIME_MAX`].
///
/// `content` must use CRLF and omit this relay's `Received` field, which filters do not expect.
/// `bytes_max` limits the size of a replacement body.
pub async fn run_milter_chain(
    chain: &[MilterConfig],
    session: &SessionInfo<'_>,
    content: Bytes,
    bytes_max: u64,
) -> ChainResult {
    let end = Instant::now() + CHAIN_TIME_MAX;
    let mut filtered = ChainResult {
        verdict: Verdict::Accept,
        message: Message::new(content),
        changed: false,
        runs: Vec::with_capacity(chain.len()),
    };
    for milter in chain {
        let began = Instant::now();
        let conversation = MilterConversation::new(session, &filtered.message, bytes_max);
        let decision = run_milter(milter, conversation, MilterDeadline::new(milter, end)).await;
        let result = decision.and_then(|decision| filtered.apply_decision(decision, bytes_max));
        let verdict = effective_verdict(milter, &result);
        filtered.runs.push(MilterRun {
            name: milter.name.clone(),
            elapsed: began.elapsed(),
            result,
        });
        match verdict {
            Verdict::Hold(_) if filtered.verdict == Verdict::Accept => filtered.verdict = verdict,
            Verdict::Accept | Verdict::Hold(_) => {}
            Verdict::Refuse(_) | Verdict::Discard => {
                filtered.verdict = verdict;
                break;
            }
        }
    }
    filtered
}

impl ChainResult {
    fn apply_decision(
        &mut self,
        decision: MilterDecision,
        bytes_max: u64,
    ) -> Result<Verdict, Error> {
        if decision.changes.is_empty() {
            return Ok(decision.verdict);
        }
        let message = self.message.apply_changes(&decision.changes)?;
        // Normalizing line endings can make the body longer than the milter sent it.
        let body_bytes = message.body().len();
        if body_bytes as u64 > bytes_max && body_bytes > self.message.body().len() {
            return Err(Error::TooLarge("a body", bytes_max));
        }
        (self.message, self.changed) = (message, true);
        Ok(decision.verdict)
    }
}

/// Maps one milter's result to a verdict, applying its failure policy.
fn effective_verdict(milter: &MilterConfig, result: &Result<Verdict, Error>) -> Verdict {
    let name = &milter.name;
    match (result, milter.on_failure) {
        (Ok(Verdict::Hold(reason)), _) => {
            Verdict::Hold(format!("quarantined by milter {name}: {reason}"))
        }
        (Ok(verdict), _) => verdict.clone(),
        (Err(_), FailurePolicy::Defer) => Verdict::Refuse(Reply::filter_unavailable()),
        (Err(_), FailurePolicy::Reject) => Verdict::Refuse(Reply::filter_failed()),
        (Err(_), FailurePolicy::Accept) => Verdict::Accept,
        (Err(_), FailurePolicy::Hold) => Verdict::Hold(format!("milter {name} failed")),
    }
}

/// The time by which one milter must respond. A progress packet from the milter restarts the
/// timeout, up to the deadline of the whole milter chain.
struct MilterDeadline<'a> {
    milter: &'a MilterConfig,
    began: Instant,
    due: Instant,
    /// The deadline of the whole chain.
    chain_deadline: Instant,
}

impl MilterDeadline<'_> {
    fn new(milter: &MilterConfig, end: Instant) -> MilterDeadline<'_> {
        let began = Instant::now();
        let mut deadline = MilterDeadline {
            milter,
            began,
            due: began,
            chain_deadline: end,
        };
        deadline.restart();
        deadline
    }

    fn restart(&mut self) {
        let timeout = self.milter.timeout.min(CHAIN_TIME_MAX);
        self.due = self.chain_deadline.min(Instant::now() + timeout);
    }

    async fn run_with_timeout<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let late = || Error::TimedOut(self.began.elapsed());
        // Check the deadline first, because `timeout_at` never interrupts work that is immediately
        // ready, such as reading from a milter that sends without pause.
        if Instant::now() >= self.due {
            return Err(late());
        }
        timeout_at(self.due, work).await.map_err(|_| late())
    }
}

async fn run_milter(
    milter: &MilterConfig,
    conversation: MilterConversation<'_>,
    deadline: MilterDeadline<'_>,
) -> Result<MilterDecision, Error> {
    let unreached = |error| Error::Connect(milter.address.clone(), error);
    match &milter.address {
        Address::Tcp(address) => {
            let socket = deadline
                .run_with_timeout(TcpStream::connect(address.as_str()))
                .await;
            let socket = socket.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
            let socket = socket.map_err(unreached)?;
            // Disable Nagle's algorithm, because writes are already batched. Ignore a failure,
            // which only costs speed.
            let _ = socket.set_nodelay(true);
            drive_conversation(socket, conversation, deadline).await
        }
        Address::Unix(path) => {
            let socket = deadline.run_with_timeout(UnixStream::connect(path)).await?;
            drive_conversation(socket.map_err(unreached)?, conversation, deadline).await
        }
    }
}

async fn drive_conversation(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    mut conversation: MilterConversation<'_>,
    mut deadline: MilterDeadline<'_>,
) -> Result<MilterDecision, Error> {
    let mut buffer = Vec::with_capacity(READ_BUFFER_BYTES);
    loop {
        match conversation.next_action()? {
            NextIoAction::Write(bytes) => {
                let written = deadline.run_with_timeout(socket.write_all(&bytes)).await?;
                written.map_err(Error::Broken)?;
            }
            NextIoAction::Read => {
                buffer.clear();
                let read = deadline
                    .run_with_timeout(socket.read_buf(&mut buffer))
                    .await?;
                if read.map_err(Error::Broken)? == 0 {
                    return Err(conversation.error_for_closed_connection());
                }
                conversation.feed(&buffer);
            }
            NextIoAction::Progress => deadline.restart(),
            NextIoAction::Done(decision) => {
                // The verdict stands even if sending QUIT fails.
                let _ = deadline
                    .run_with_timeout(socket.write_all(MilterConversation::QUIT_PACKET))
                    .await;
                return Ok(decision);
            }
        }
    }
}
