//! Runs a chain of milters: handles sockets and deadlines, and combines the verdicts.

use std::io::ErrorKind;

use bytes::Bytes;
use message::Reply;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout_at};

use crate::conversation::{Conversation, Decision, Next};
use crate::limits::CHAIN_TIME_MAX;
use crate::message::Message;
use crate::types::{
    Address, ChainResult, Error, Milter, MilterRun, OnFailure, SessionInfo, Verdict,
};

/// Read buffer size in bytes, enough for all changes to a typical header.
const READ_BYTES: usize = 16 * 1024;

/// Replays the SMTP session to each milter in turn; each sees the changes of the earlier ones. A
/// rejection or discard ends the chain, but a hold does not. Takes at most [`CHAIN_TIME_MAX`].
///
/// `content` must use CRLF and omit this relay's `Received` field, which filters do not expect.
/// `bytes_max` limits the size of a replacement body.
pub async fn filter(
    chain: &[Milter],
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
        let conversation = Conversation::new(session, &filtered.message, bytes_max);
        let decision = run_milter(milter, conversation, Deadline::new(milter, end)).await;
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
    fn apply_decision(&mut self, decision: Decision, bytes_max: u64) -> Result<Verdict, Error> {
        if decision.changes.is_empty() {
            return Ok(decision.verdict);
        }
        let message = self.message.apply(&decision.changes)?;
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
fn effective_verdict(milter: &Milter, result: &Result<Verdict, Error>) -> Verdict {
    let name = &milter.name;
    match (result, milter.on_failure) {
        (Ok(Verdict::Hold(reason)), _) => {
            Verdict::Hold(format!("quarantined by milter {name}: {reason}"))
        }
        (Ok(verdict), _) => verdict.clone(),
        (Err(_), OnFailure::Defer) => Verdict::Refuse(Reply::filter_unavailable()),
        (Err(_), OnFailure::Reject) => Verdict::Refuse(Reply::filter_failed()),
        (Err(_), OnFailure::Accept) => Verdict::Accept,
        (Err(_), OnFailure::Hold) => Verdict::Hold(format!("milter {name} failed")),
    }
}

/// The deadline of one milter.
struct Deadline<'a> {
    milter: &'a Milter,
    began: Instant,
    due: Instant,
    /// The deadline of the whole chain.
    chain_deadline: Instant,
}

impl Deadline<'_> {
    fn new(milter: &Milter, end: Instant) -> Deadline<'_> {
        let began = Instant::now();
        let mut deadline = Deadline {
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

    async fn within<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let late = || Error::TimedOut(self.began.elapsed());
        // `timeout_at` never interrupts work that is immediately ready, such as reading from a
        // milter that sends without pause.
        if Instant::now() >= self.due {
            return Err(late());
        }
        timeout_at(self.due, work).await.map_err(|_| late())
    }
}

async fn run_milter(
    milter: &Milter,
    conversation: Conversation<'_>,
    deadline: Deadline<'_>,
) -> Result<Decision, Error> {
    let unreached = |error| Error::Connect(milter.address.clone(), error);
    match &milter.address {
        Address::Tcp(address) => {
            let socket = deadline.within(TcpStream::connect(address.as_str())).await;
            let socket = socket.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
            let socket = socket.map_err(unreached)?;
            // Writes are already batched. Ignore a failure, which only costs speed.
            let _ = socket.set_nodelay(true);
            drive_conversation(socket, conversation, deadline).await
        }
        Address::Unix(path) => {
            let socket = deadline.within(UnixStream::connect(path)).await?;
            drive_conversation(socket.map_err(unreached)?, conversation, deadline).await
        }
    }
}

async fn drive_conversation(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    mut conversation: Conversation<'_>,
    mut deadline: Deadline<'_>,
) -> Result<Decision, Error> {
    let mut buffer = Vec::with_capacity(READ_BYTES);
    loop {
        match conversation.drain()? {
            Next::Write(bytes) => {
                let written = deadline.within(socket.write_all(&bytes)).await?;
                written.map_err(Error::Broken)?;
            }
            Next::Read => {
                buffer.clear();
                let read = deadline.within(socket.read_buf(&mut buffer)).await?;
                if read.map_err(Error::Broken)? == 0 {
                    return Err(conversation.closed_error());
                }
                conversation.feed(&buffer);
            }
            Next::Progress => deadline.restart(),
            Next::Done(decision) => {
                // The verdict stands even if sending QUIT fails.
                let _ = deadline.within(socket.write_all(Conversation::QUIT)).await;
                return Ok(decision);
            }
        }
    }
}
