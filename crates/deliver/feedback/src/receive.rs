//! Handles a message sent to a feedback address.

use std::time::Duration;

use events::{EventFilter, EventKind};
use message::feedback::signed_return_path_token;
use message::{Mailbox, Ulid};
use resource::{Catalog, RecipientDisposition};
use rpc::QueueClient;
use rpc::client::{CallError, HISTORY_EVENTS_MAX};

use crate::address::{ReturnPathKey, ReturnPathPayload, address_expiry_ms};
use crate::original::{OriginalEnvelope, RECIPIENT_EVENT_KINDS};
use crate::record;
use crate::report::{Report, mentioned_addresses};
use crate::return_paths::ReturnPathService;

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
pub enum FeedbackDisposition {
    /// Forward the message to the original sender.
    Forward(Mailbox),
    /// Settle the message with this explanation, without sending it.
    Consume(&'static str),
    /// Drop the message for this reason. Nothing was learned from it.
    Discard(&'static str),
}

/// A temporary failure to process a message. The caller must defer the message.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The key that verifies return paths is unavailable.
    #[error(transparent)]
    Key(#[from] rpc::client::KeyLoadError),
    /// The search for the original message failed.
    #[error("failed to search the message history: {0}")]
    History(CallError),
    /// The original message is recent and has not reached the history.
    #[error(
        "cannot record the bounce or complaint: original message {0} is not in the message \
     history yet"
    )]
    NotInHistory(Ulid),
    /// The bounce or complaint could not be stored.
    #[error("failed to record the bounce or complaint: {0}")]
    Record(CallError),
}

/// The reason for discarding a message: metric label and explanation.
type DiscardReason = (&'static str, &'static str);

const DISCARD_FORGED: DiscardReason = (
    "forged",
    "discarded: the message has no return path signed by this relay",
);
const DISCARD_NOT_A_COMPLAINT: DiscardReason = (
    "no_complaint",
    "discarded: this feedback loop address accepts only complaints (ARF)",
);
const DISCARD_EXPIRED: DiscardReason = ("expired", "discarded: the signed return path has expired");
const DISCARD_SENDER_UNKNOWN: DiscardReason = (
    "sender_unknown",
    "discarded: the original message is not in the message history, and the bounce or complaint does not include its sender",
);

impl ReturnPathService {
    /// Verifies a message and records its late bounces or complaints. Idempotent.
    ///
    /// # Errors
    /// Fails if the queue is temporarily unavailable. The caller must defer the message.
    pub async fn process_returned_mail(
        &self,
        queue: &QueueClient,
        catalog: &Catalog,
        incoming: &FeedbackMessage<'_>,
    ) -> Result<FeedbackDisposition, ReceiveError> {
        let key = self.key(queue).await?;
        let (reference, report) = match verify_and_parse_report(key, incoming) {
            Ok(found) => found,
            Err(reason) => return Ok(count_and_discard(reason)),
        };
        let original = match catalog.event_history_settings().days {
            0 => OriginalEnvelope::default(),
            _ => look_up_original(queue, reference, incoming).await?,
        };
        let mut outcome = match report {
            Report::Other => "other",
            _ => "unmatched",
        };
        for mut event in original.events_for_report(&report) {
            event.time_ms = incoming.now_ms;
            event.node = incoming.node.into();
            let kind = event.kind.as_str();
            let mut settings = catalog.suppression_settings();
            settings.automatic &= match event.kind {
                EventKind::Complained => !is_redirected(catalog, &event.recipient),
                _ => suppression::may_auto_suppress(catalog, &event.recipient),
            };
            match record::record_event_once(queue, event, settings).await {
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
                    tracing::warn!(id = %reference.message, "failed to record a bounce or \
                     complaint for all of its recipients; still forwarding it to the original \
                     sender: {text}");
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
            increment_outcome_metric(outcome);
            return Ok(FeedbackDisposition::Consume("recorded as a complaint"));
        }
        if original.is_archive {
            increment_outcome_metric(outcome);
            return Ok(FeedbackDisposition::Consume(
                "recorded for an archive copy, which never bounces",
            ));
        }
        let quoted = || {
            mentioned_addresses(incoming.content)
                .into_iter()
                .find(|one| key.is_original_sender(reference, one))
        };
        let Some(sender) = original.sender.or_else(quoted) else {
            return Ok(count_and_discard(DISCARD_SENDER_UNKNOWN));
        };
        increment_outcome_metric(outcome);
        Ok(FeedbackDisposition::Forward(sender))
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
fn verify_and_parse_report(
    key: &ReturnPathKey,
    incoming: &FeedbackMessage<'_>,
) -> Result<(ReturnPathPayload, Report), DiscardReason> {
    let verify = |address: &Mailbox| key.verify(incoming.tenant, address);
    let (reference, report) = if signed_return_path_token(incoming.recipient).is_some() {
        (
            verify(incoming.recipient).ok_or(DISCARD_FORGED)?,
            Report::parse(incoming.content),
        )
    } else {
        let Report::Complaint(complaint) = Report::parse(incoming.content) else {
            return Err(DISCARD_NOT_A_COMPLAINT);
        };
        let reference = complaint
            .return_paths
            .iter()
            .find_map(verify)
            .ok_or(DISCARD_FORGED)?;
        (reference, Report::Complaint(complaint))
    };
    if incoming.now_ms > address_expiry_ms(reference.message, reference.is_scheduled) {
        return Err(DISCARD_EXPIRED);
    }
    Ok((reference, report))
}

async fn look_up_original(
    queue: &QueueClient,
    reference: ReturnPathPayload,
    incoming: &FeedbackMessage<'_>,
) -> Result<OriginalEnvelope, ReceiveError> {
    let filter = EventFilter {
        message: Some(reference.message),
        tenant: Some(incoming.tenant.to_owned()),
        kinds: RECIPIENT_EVENT_KINDS.into(),
        ..EventFilter::default()
    };
    let is_old = incoming.now_ms > reference.message.timestamp_ms() + HISTORY_LAG_MS;
    for pause in LOOKUP_DELAYS_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let original = match queue
            .history()
            .find_events(&filter, HISTORY_EVENTS_MAX)
            .await
        {
            Ok(events) => OriginalEnvelope::new(events, reference.item),
            // The queue nodes keep no event history, so the original message is unknown.
            Err(CallError::Declined { .. }) => return Ok(OriginalEnvelope::default()),
            Err(error) => return Err(ReceiveError::History(error)),
        };
        if original.sender.is_some() || is_old {
            return Ok(original);
        }
    }
    Err(ReceiveError::NotInHistory(reference.message))
}

fn count_and_discard((outcome, text): DiscardReason) -> FeedbackDisposition {
    increment_outcome_metric(outcome);
    FeedbackDisposition::Discard(text)
}

fn increment_outcome_metric(outcome: &'static str) {
    metrics::counter!("postroad_feedback_messages_total", "outcome" => outcome).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::{DAY_MS, SCHEDULED_ITEM_BIT};

    #[test]
    fn an_address_expires() {
        let key = ReturnPathKey::new(b"key");
        let sender = Mailbox::parse("ann@shop.example", false).unwrap();
        let at = |now_ms, item| {
            let item = (Ulid::from_parts(1_000, 7), item);
            let signed = key.sign("shop", "b.example", item, &sender).unwrap();
            let incoming = FeedbackMessage {
                recipient: &signed,
                tenant: "shop",
                content: b"",
                now_ms,
                node: "",
            };
            verify_and_parse_report(&key, &incoming).map(|(found, _)| found.item)
        };
        for (days, item) in [(30, 3), (60, 3 | SCHEDULED_ITEM_BIT)] {
            assert_eq!(at(1_000 + days * DAY_MS, item), Ok(3));
            assert_eq!(at(1_001 + days * DAY_MS, item), Err(DISCARD_EXPIRED));
        }
    }
}
