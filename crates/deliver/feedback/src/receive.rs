//! Handles a message sent to a feedback address.

use std::time::Duration;

use events::{Filter, Kind};
use message::feedback::token;
use message::{Mailbox, Ulid};
use resource::{Catalog, RecipientDisposition};
use rpc::QueueClient;
use rpc::client::{CallError, HISTORY_EVENTS_MAX};

use crate::address::{ADDRESS_VALIDITY_MS, ReturnPathKey, ReturnPathPayload};
use crate::original::{OriginalItem, RECIPIENT_EVENT_KINDS};
use crate::record;
use crate::report::{Report, mentioned_addresses};
use crate::return_paths::{KeyError, ReturnPaths};

/// Maximum lag of the history, in ms. The history is written in the background, so younger messages
/// may be missing.
const HISTORY_LAG_MS: u64 = 60_000;
/// Delays in milliseconds before each history lookup of a recent message. If the last lookup also
/// finds nothing, the bounce or complaint is deferred.
const LOOKUP_DELAYS_MS: [u64; 4] = [0, 200, 800, 2_000];

/// A queued message to a feedback address.
pub struct FeedbackMessage<'a> {
    /// The message's only recipient.
    pub recipient: &'a Mailbox,
    /// The tenant of the recipient's domain.
    pub tenant: &'a str,
    /// The message, or at least its first [`crate::REPORT_BYTES_MAX`] bytes.
    pub content: &'a [u8],
    /// Cluster time, ms since the Unix epoch.
    pub now_ms: u64,
    /// The name of this delivery node.
    pub node: &'a str,
}

/// What the delivery node does with a message sent to a feedback address.
#[derive(PartialEq, Eq, Debug)]
pub enum Disposition {
    /// Forward the message to the original sender.
    Forward(Mailbox),
    /// Settle the message with this explanation, without sending it.
    Consume(&'static str),
}

/// A temporary failure to process a message. The caller must defer the message.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The key that verifies return paths is unavailable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The search for the original message failed.
    #[error("the history cannot be searched: {0}")]
    History(CallError),
    /// The original message is recent and has not reached the history.
    #[error("the history does not have the message {0} yet")]
    NotInHistory(Ulid),
    /// The bounce or complaint could not be stored.
    #[error("the report cannot be recorded: {0}")]
    Record(CallError),
}

/// The reason for discarding a message: metric label and explanation.
type DiscardReason = (&'static str, &'static str);

const FORGED: DiscardReason = (
    "forged",
    "discarded: it has no return path that this relay signed",
);
const NO_COMPLAINT: DiscardReason = (
    "no_complaint",
    "discarded: this address takes only complaints",
);
const EXPIRED: DiscardReason = ("expired", "discarded: the signed return path has expired");
const SENDER_UNKNOWN: DiscardReason = (
    "sender_unknown",
    "discarded: the history does not have the original message, and the report does not quote its sender",
);

impl ReturnPaths {
    /// Verifies a message and records its late bounces or complaints. Idempotent.
    ///
    /// # Errors
    /// Fails if the queue is temporarily unavailable. The caller must defer the message.
    pub async fn receive(
        &self,
        queue: &QueueClient,
        catalog: &Catalog,
        incoming: &FeedbackMessage<'_>,
    ) -> Result<Disposition, ReceiveError> {
        let key = self.key(queue).await?;
        let (reference, report) = match authenticate(key, incoming) {
            Ok(found) => found,
            Err(reason) => return Ok(discard(reason)),
        };
        let original = match catalog.events().days {
            0 => OriginalItem::default(),
            _ => look_up_original(queue, reference, incoming).await?,
        };
        let mut outcome = match report {
            Report::Other => "other",
            _ => "unmatched",
        };
        for mut event in original.events(&report) {
            event.time_ms = incoming.now_ms;
            event.node = incoming.node.into();
            let kind = event.kind.as_str();
            let mut settings = catalog.suppression();
            settings.automatic &= match event.kind {
                Kind::Complained => !is_redirected(catalog, &event.recipient),
                _ => suppression::may_auto_suppress(catalog, &event.recipient),
            };
            match record::record_once(queue, event, settings).await {
                Ok(true) => {
                    metrics::counter!("postroad_feedback_events_total", "kind" => kind)
                        .increment(1);
                    outcome = "recorded";
                }
                Ok(false) if outcome == "recorded" => {}
                Ok(false) => outcome = "repeated",
                // If the queue refuses the write, for example because its record table is full,
                // still forward the message to the sender.
                Err(CallError::Declined { text }) => {
                    tracing::warn!(id = %reference.message, "a report is forwarded, but not fully recorded: {text}");
                    outcome = "not_recorded";
                    break;
                }
                Err(error) => return Err(ReceiveError::Record(error)),
            }
        }
        if matches!(
            (&report, outcome),
            (Report::Complaint(_), "recorded" | "repeated")
        ) {
            count_outcome(outcome);
            return Ok(Disposition::Consume("recorded as a complaint"));
        }
        let quoted = || {
            mentioned_addresses(incoming.content)
                .into_iter()
                .find(|one| key.is_sender(reference, one))
        };
        let Some(sender) = original.sender.or_else(quoted) else {
            return Ok(discard(SENDER_UNKNOWN));
        };
        count_outcome(outcome);
        Ok(Disposition::Forward(sender))
    }
}

/// Returns whether mail to `recipient` is redirected. A complaint then comes from the redirect
/// target, not from `recipient`.
fn is_redirected(catalog: &Catalog, recipient: &str) -> bool {
    Mailbox::parse(recipient, true).is_ok_and(|mailbox| {
        matches!(
            catalog.recipient_disposition(&mailbox),
            RecipientDisposition::Redirected(_)
        )
    })
}

/// Verifies the signed return path and parses the bounce or complaint. Mail to a forged return path
/// is not parsed.
fn authenticate(
    key: &ReturnPathKey,
    incoming: &FeedbackMessage<'_>,
) -> Result<(ReturnPathPayload, Report), DiscardReason> {
    let verify = |address: &Mailbox| key.verify(incoming.tenant, address);
    let (reference, report) = if token(incoming.recipient).is_some() {
        (
            verify(incoming.recipient).ok_or(FORGED)?,
            Report::parse(incoming.content),
        )
    } else {
        let Report::Complaint(complaint) = Report::parse(incoming.content) else {
            return Err(NO_COMPLAINT);
        };
        let reference = complaint
            .return_paths
            .iter()
            .find_map(verify)
            .ok_or(FORGED)?;
        (reference, Report::Complaint(complaint))
    };
    if incoming.now_ms > reference.message.timestamp_ms() + ADDRESS_VALIDITY_MS {
        return Err(EXPIRED);
    }
    Ok((reference, report))
}

async fn look_up_original(
    queue: &QueueClient,
    reference: ReturnPathPayload,
    incoming: &FeedbackMessage<'_>,
) -> Result<OriginalItem, ReceiveError> {
    let filter = Filter {
        message: Some(reference.message),
        tenant: Some(incoming.tenant.to_owned()),
        kinds: RECIPIENT_EVENT_KINDS.into(),
        ..Filter::default()
    };
    let is_old = incoming.now_ms > reference.message.timestamp_ms() + HISTORY_LAG_MS;
    for pause in LOOKUP_DELAYS_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let original = match queue.history().find(&filter, HISTORY_EVENTS_MAX).await {
            Ok(events) => OriginalItem::new(events, reference.item),
            // The queue nodes keep no event history, so the original message is unknown.
            Err(CallError::Declined { .. }) => return Ok(OriginalItem::default()),
            Err(error) => return Err(ReceiveError::History(error)),
        };
        if original.sender.is_some() || is_old {
            return Ok(original);
        }
    }
    Err(ReceiveError::NotInHistory(reference.message))
}

fn discard((outcome, text): DiscardReason) -> Disposition {
    count_outcome(outcome);
    Disposition::Consume(text)
}

fn count_outcome(outcome: &'static str) {
    metrics::counter!("postroad_feedback_messages_total", "outcome" => outcome).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_expires() {
        let key = ReturnPathKey::new(b"key");
        let sender = Mailbox::parse("ann@shop.example", false).unwrap();
        let item = (Ulid::from_parts(1_000, 7), 0);
        let signed = key.sign("shop", "b.example", item, &sender).unwrap();
        let at = |now_ms| {
            let incoming = FeedbackMessage {
                recipient: &signed,
                tenant: "shop",
                content: b"",
                now_ms,
                node: "",
            };
            authenticate(&key, &incoming).err()
        };
        assert_eq!(at(1_000 + ADDRESS_VALIDITY_MS), None);
        assert_eq!(at(1_001 + ADDRESS_VALIDITY_MS), Some(EXPIRED));
    }
}
