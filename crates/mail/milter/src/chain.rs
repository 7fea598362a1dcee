//! Takes a transaction through a chain of milters, and combines their verdicts.

use std::sync::Arc;

use bytes::Bytes;
use message::{Mailbox, Reply};
use tokio::time::Instant;

use crate::conversation::{MilterDecision, Stage};
use crate::idle::IdleConnections;
use crate::limits::CHAIN_TIME_MAX;
use crate::message::Message;
use crate::session::{Answer, MilterSession, Question};
use crate::types::{
    ChainResult, Error, FailurePolicy, MilterConfig, MilterRefusal, MilterRun, SessionInfo, Verdict,
};

/// The milters of one transaction, which are asked in order at each stage. A refusal or discard of
/// the message ends the chain, but a hold does not. Each call takes at most [`CHAIN_TIME_MAX`].
/// Dropping the chain aborts the transaction at the milters.
#[derive(Debug)]
pub struct MilterChain {
    idle: IdleConnections,
    /// The milters that have not given their verdict yet, each with what it is told of the client.
    pending: Vec<(MilterSession, Arc<SessionInfo>)>,
    verdict: Verdict,
    runs: Vec<MilterRun>,
}

impl MilterChain {
    /// Creates a chain without connecting.
    pub fn new(
        milters: Vec<MilterConfig>,
        session: SessionInfo,
        idle: IdleConnections,
    ) -> MilterChain {
        let mut chain = MilterChain {
            idle,
            pending: Vec::new(),
            verdict: Verdict::Accept,
            runs: Vec::new(),
        };
        chain.add_milters(milters, session);
        chain
    }

    /// Appends the milters that the chain does not have yet, unless it has ended. They get the
    /// sender with their first question, and the earlier recipients with the content.
    pub fn add_milters(&mut self, mut milters: Vec<MilterConfig>, session: SessionInfo) {
        if matches!(self.verdict, Verdict::Refuse(_) | Verdict::Discard) {
            return;
        }
        let pending = self.pending.iter().map(|(it, _)| &it.config.name);
        let known = Vec::from_iter(pending.chain(self.runs.iter().map(|run| &run.name)));
        milters.retain(|milter| !known.contains(&&milter.name));
        let session = Arc::new(session);
        let added = milters.into_iter().map(MilterSession::new);
        (self.pending).extend(added.map(|milter| (milter, session.clone())));
    }

    /// Returns whether any milter still wants to see the transaction.
    pub fn has_pending_milters(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the milters that have given their verdict or failed, in that order.
    pub fn runs(&self) -> &[MilterRun] {
        &self.runs
    }

    /// Returns the refusal of the whole message, if there has been one.
    pub fn refusal(&self) -> Option<MilterRefusal> {
        let (Verdict::Refuse(reply), Some(run)) = (&self.verdict, self.runs.last()) else {
            return None;
        };
        Some(MilterRefusal {
            milter: run.name.clone(),
            reply: reply.clone(),
        })
    }

    /// Connects, and asks about the client, its HELO name and the sender.
    ///
    /// # Errors
    /// Fails if the message is refused.
    pub async fn check_sender(&mut self) -> Result<(), MilterRefusal> {
        self.check_command(Stage::Sender).await
    }

    /// Asks about one recipient.
    ///
    /// # Errors
    /// Fails if the recipient is refused, or the whole message: see [`MilterChain::refusal`].
    pub async fn check_recipient(&mut self, recipient: &Mailbox) -> Result<(), MilterRefusal> {
        self.check_command(Stage::Recipient(recipient)).await
    }

    async fn check_command(&mut self, stage: Stage<'_>) -> Result<(), MilterRefusal> {
        let chain_deadline = Instant::now() + CHAIN_TIME_MAX;
        let mut index = 0;
        while let Some((milter, session)) = self.pending.get_mut(index) {
            let question = Question {
                session,
                recipients: &[],
                stage,
                chain_deadline,
            };
            match milter.ask(question, &self.idle).await {
                Ok(Answer::Continue) => index += 1,
                Ok(Answer::RefuseRecipient(reply)) => {
                    let milter = milter.config.name.clone();
                    return Err(MilterRefusal { milter, reply });
                }
                Ok(Answer::Final(decision)) => self.finish_milter(index, Ok(decision.verdict)),
                Err(error) => self.finish_milter(index, Err(error)),
            }
        }
        self.refusal().map_or(Ok(()), Err)
    }

    /// Passes the content to each milter in turn. Each sees the earlier ones' changes to the
    /// content, but not to the envelope. `recipients` are those that the client was told are
    /// accepted.
    ///
    /// `content` must use CRLF and omit this relay's `Received` field, which filters do not expect.
    /// `bytes_max` limits the size of a replacement body.
    pub async fn check_content(
        mut self,
        queue_id: &str,
        recipients: &[Mailbox],
        content: Bytes,
        bytes_max: u64,
    ) -> ChainResult {
        let chain_deadline = Instant::now() + CHAIN_TIME_MAX;
        let mut filtered = ChainResult {
            verdict: Verdict::Accept,
            message: Message::new(content),
            changed: false,
            envelope_changes: Vec::new(),
            runs: Vec::new(),
        };
        while let Some((milter, session)) = self.pending.first_mut() {
            let question = Question {
                session,
                recipients,
                stage: Stage::Content {
                    queue_id,
                    message: &filtered.message,
                    body_bytes_max: bytes_max,
                },
                chain_deadline,
            };
            let answer = milter.ask(question, &self.idle).await;
            let result = answer.and_then(|answer| match answer {
                Answer::Final(decision) => filtered.apply_decision(decision, bytes_max),
                // This should not happen: the content stage ends only with a decision.
                Answer::Continue | Answer::RefuseRecipient(_) => Err(Error::Protocol("no verdict")),
            });
            self.finish_milter(0, result);
        }
        (filtered.verdict, filtered.runs) = (self.verdict, self.runs);
        filtered
    }

    /// Records the result of the pending milter at `index`, which is not asked again.
    fn finish_milter(&mut self, index: usize, result: Result<Verdict, Error>) {
        let (milter, _) = self.pending.remove(index);
        let verdict = effective_verdict(&milter.config, &result);
        self.runs.push(MilterRun {
            name: milter.config.name,
            elapsed: milter.elapsed,
            result,
        });
        match verdict {
            Verdict::Hold(_) if self.verdict == Verdict::Accept => self.verdict = verdict,
            Verdict::Accept | Verdict::Hold(_) => {}
            Verdict::Refuse(_) | Verdict::Discard => {
                self.verdict = verdict;
                self.pending.clear();
            }
        }
    }
}

impl ChainResult {
    fn apply_decision(
        &mut self,
        decision: MilterDecision,
        bytes_max: u64,
    ) -> Result<Verdict, Error> {
        if !decision.changes.is_empty() {
            let message = self.message.apply_changes(&decision.changes)?;
            // Normalizing line endings can make the body longer than the milter sent it.
            let body_bytes = message.body().len();
            if body_bytes as u64 > bytes_max && body_bytes > self.message.body().len() {
                return Err(Error::TooLarge("a body", bytes_max));
            }
            (self.message, self.changed) = (message, true);
        }
        self.envelope_changes.extend(decision.envelope_changes);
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
