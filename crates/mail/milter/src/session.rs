//! One milter's part in a transaction. It outlasts lost connections by replaying the transaction.

use std::time::Duration;

use message::{Mailbox, Reply};
use tokio::time::Instant;

use crate::connection::{Connection, MilterDeadline};
use crate::conversation::{MilterDecision, Stage};
use crate::idle::{IdleConnections, IdleHandle};
use crate::types::{Error, MilterConfig, SessionInfo, Verdict};

/// What a milter is asked, with all that it takes to replay the stages before.
#[derive(Clone, Copy)]
pub(crate) struct Question<'a> {
    pub session: &'a SessionInfo,
    /// The accepted recipients. Used only for [`Stage::Content`].
    pub recipients: &'a [Mailbox],
    pub stage: Stage<'a>,
    pub chain_deadline: Instant,
}

/// A milter's answer to a [`Question`].
pub(crate) enum Answer {
    Continue,
    /// The milter refuses this recipient, and wants to see the rest of the transaction.
    RefuseRecipient(Reply),
    /// The milter is done with the transaction.
    Final(MilterDecision),
}

#[derive(Debug)]
pub(crate) struct MilterSession {
    pub config: MilterConfig,
    /// Total time spent waiting for the milter.
    pub elapsed: Duration,
    connection: Option<IdleHandle>,
    /// How many recipients the milter has accepted. A later milter or a limit may refuse some.
    accepted_count: usize,
    /// The connection was opened after the milter accepted a recipient, which it therefore lacks.
    lacks_recipients: bool,
}

impl MilterSession {
    pub fn new(config: MilterConfig) -> MilterSession {
        MilterSession {
            config,
            elapsed: Duration::ZERO,
            connection: None,
            accepted_count: 0,
            lacks_recipients: false,
        }
    }

    pub async fn ask(
        &mut self,
        question: Question<'_>,
        idle: &IdleConnections,
    ) -> Result<Answer, Error> {
        let began = Instant::now();
        let answered = self.ask_with_reconnect(question).await;
        self.elapsed += began.elapsed();
        let (answer, connection) = answered?;
        if matches!(answer, Answer::Final(_)) {
            connection.quit();
        } else {
            self.connection = Some(idle.insert(&self.config.address, connection));
        }
        if let (Stage::Recipient(_), Answer::Continue) = (question.stage, &answer) {
            self.accepted_count += 1;
        }
        Ok(answer)
    }

    async fn ask_with_reconnect(
        &mut self,
        question: Question<'_>,
    ) -> Result<(Answer, Connection), Error> {
        let mut deadline = MilterDeadline::new(self.config.timeout, question.chain_deadline);
        let is_content = matches!(question.stage, Stage::Content { .. });
        // The protocol cannot withdraw a recipient, and a milter that rewrites recipients would add
        // a refused one back. So the content goes to a connection with exactly the accepted ones.
        let differs = self.lacks_recipients || self.accepted_count != question.recipients.len();
        let handle = self.connection.take().filter(|_| !(is_content && differs));
        if let Some(mut connection) = handle.and_then(IdleHandle::take) {
            match ask_on(&mut connection, question, &mut deadline).await {
                // Milters close connections that are idle or old. That must not count as a
                // failure, or a slow client could bypass a milter with `FailurePolicy::Accept`.
                Err(Error::Closed | Error::Broken(_)) => deadline.restart(),
                answer => return Ok((answer?, connection)),
            }
        }
        let mut connection = Connection::open(&self.config.address, &deadline).await?;
        self.lacks_recipients = self.accepted_count > 0;
        let answer = match replay(&mut connection, question, &mut deadline).await? {
            Some(decision) => Answer::Final(decision),
            None => ask_on(&mut connection, question, &mut deadline).await?,
        };
        Ok((answer, connection))
    }
}

async fn ask_on(
    connection: &mut Connection,
    question: Question<'_>,
    deadline: &mut MilterDeadline,
) -> Result<Answer, Error> {
    let decision = connection.exchange(question.session, question.stage, deadline);
    let Some(decision) = decision.await? else {
        return Ok(Answer::Continue);
    };
    Ok(match (question.stage, &decision.verdict) {
        (Stage::Recipient(_), Verdict::Refuse(reply)) => Answer::RefuseRecipient(reply.clone()),
        _ => Answer::Final(decision),
    })
}

/// Sends the stages before `question` on a new connection, and returns the milter's decision if it
/// makes one. Earlier recipients are replayed only before the content: doing so before each
/// recipient would take quadratic time.
async fn replay(
    connection: &mut Connection,
    question: Question<'_>,
    deadline: &mut MilterDeadline,
) -> Result<Option<MilterDecision>, Error> {
    let recipients = match question.stage {
        Stage::Sender => return Ok(None),
        Stage::Recipient(_) => &[],
        Stage::Content { .. } => question.recipients,
    };
    let decision = connection.exchange(question.session, Stage::Sender, deadline);
    if let Some(decision) = decision.await? {
        return Ok(Some(decision));
    }
    for recipient in recipients {
        let decision = connection.exchange(question.session, Stage::Recipient(recipient), deadline);
        let Some(mut decision) = decision.await? else {
            continue;
        };
        // The client was told that this recipient is accepted, and the reply to the content applies
        // to all (RFC 5321 section 4.2.5). In the client's next attempt, only this one is refused.
        if let Verdict::Refuse(reply) = &mut decision.verdict {
            let detail = "the filter no longer accepts one of the recipients";
            *reply = Reply::filter_deferred().with_detail(detail);
        }
        return Ok(Some(decision));
    }
    Ok(None)
}
