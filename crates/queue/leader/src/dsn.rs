//! Composes DSNs (bounces and delay notifications). The leader writes each DSN into the log entry
//! that records the failure or delay.
//!
//! A DSN quotes the original message's header block. A recent body is in the cache. Otherwise
//! another thread first reads the header from the log, and the decision resumes afterwards
//! ([`PendingHeaderRead`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use message::code::report::DELIVERY_TIME_EXPIRED;
use message::dsn::{ComposedDsn, ReportedRecipient};
use message::{EnhancedCode, Ulid};
use queue::{
    DeliveryVerdict, ItemDeliveryReport, ItemId, MailOwner, Message, MessageOrigin,
    RecipientResult, Timestamp,
};
use resource::{DsnSenderDomain, FALLBACK_SENDER_FIELD};

use crate::RequestId;
use crate::planted::{PlantedBug as Bug, planted};

/// Maximum bytes of the original header block quoted in a DSN.
pub const QUOTED_HEADER_BYTES_MAX: u64 = 64 * 1024;

/// Prefix of the original message's ID in the `meta` field of a DSN's origin.
const ORIGINAL_ID_PREFIX: &str = "about=";
/// Separates that ID from the address in [`DsnSubject::own_sender`].
const OWN_SENDER_SEPARATOR: &str = " sender=";

/// Whether the warning about a missing hostname has been logged.
static HOSTNAME_WARNING_LOGGED: AtomicBool = AtomicBool::new(false);

/// A leader's decision that is suspended until the original message's header has been read from
/// disk for a DSN.
pub enum PendingHeaderRead {
    /// A delivery result with permanently failed recipients, which needs a bounce.
    Settle(Box<ItemDeliveryReport>, RequestId),
    /// A delay notification, or an expiry if the flag is `true`.
    Timer(ItemId, bool),
    /// A batched DSN about a message's recipients whose delivery has ended, or about its delayed
    /// recipients if the flag is `true`.
    Report(Ulid, bool),
}

impl PendingHeaderRead {
    /// Returns the Raft group of the message concerned.
    pub fn raft_group(&self, shards: u32) -> u32 {
        let message = match self {
            PendingHeaderRead::Settle(item, _) => item.item.message,
            PendingHeaderRead::Timer(item, _) => item.message,
            PendingHeaderRead::Report(message, _) => *message,
        };
        message::shard_of_message(message, shards) + 1
    }
}

/// What a queued DSN is about, as stored in the `meta` field of its origin.
pub(super) struct DsnSubject<'a> {
    /// The queue ID of the original message.
    pub(super) original: &'a str,
    /// The DSN's recipient, if the DSN is a bounce for a client of the relay. The postmaster is
    /// told if it fails. A notice has none, so its failure causes no further mail.
    pub(super) own_sender: Option<&'a str>,
}

impl<'a> DsnSubject<'a> {
    pub(super) fn of(dsn: &'a MessageOrigin) -> Option<DsnSubject<'a>> {
        let rest = dsn.meta.strip_prefix(ORIGINAL_ID_PREFIX)?;
        let parts = rest.split_once(OWN_SENDER_SEPARATOR);
        Some(DsnSubject {
            original: parts.map_or(rest, |(original, _)| original),
            own_sender: parts.map(|(_, sender)| sender),
        })
    }

    pub(super) fn to_meta(&self) -> String {
        let sender = self
            .own_sender
            .map(|it| [OWN_SENDER_SEPARATOR, it].concat());
        [
            ORIGINAL_ID_PREFIX,
            self.original,
            &sender.unwrap_or_default(),
        ]
        .concat()
    }
}

/// A recipient to include in a DSN.
#[derive(Clone, Debug)]
pub(super) struct DsnRecipient {
    pub(super) address: String,
    /// The address as the client gave it, if an alias replaced it.
    pub(super) alias: Option<Arc<str>>,
    pub(super) result: Option<RecipientResult>,
    /// The original recipient address with its type, from ORCPT.
    pub(super) original: String,
    /// Time of the last attempt, if known.
    pub(super) attempt: Option<Timestamp>,
    /// The tenant that owns the recipient's queue item, if it differs from the message's owner.
    pub(super) owner: Option<Arc<MailOwner>>,
    /// How long the recipient's queue item was held, in ms.
    pub(super) held_ms: u64,
}

impl DsnRecipient {
    pub(super) fn from_queue_recipient(
        recipient: &queue::Recipient,
        item: &queue::Item,
    ) -> DsnRecipient {
        let dsn = recipient.dsn.as_ref();
        let dsn = dsn.filter(|_| !planted(Bug::OrcptIgnored));
        let original = dsn.map_or("", |dsn| &dsn.original);
        DsnRecipient {
            address: recipient.address.to_string(),
            alias: recipient.original_address.clone(),
            result: recipient.result.clone(),
            original: message::notify::decode_xtext(original),
            attempt: None,
            owner: item.owner.clone(),
            held_ms: item.held_ms,
        }
    }

    /// Whether the sender had the right to relay to this recipient.
    pub(super) fn was_relay_authorized(&self, message: &Message) -> bool {
        match &self.owner {
            Some(owner) => !owner.principal.is_empty(),
            None => !message.origin.principal.is_empty(),
        }
    }
}

/// Whether a bounce includes the whole message. It does if the sender requested that and the
/// message is within the header size limit.
pub(super) fn returns_full_message(message: &Message) -> bool {
    let returned = message.dsn.as_ref().and_then(|dsn| dsn.returned);
    returned == Some(message::ReturnContent::Whole)
        && message.size <= QUOTED_HEADER_BYTES_MAX
        && !planted(Bug::RetIgnored)
}

/// The reason for a DSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The next hop rejected the recipient, or deferred it too late for a retry.
    Failed,
    /// The message expired without another attempt.
    Expired,
    /// Delivery is delayed and still being retried.
    Delayed,
    /// The message was relayed to a server that will not send a DSN (RFC 3461 section 5.2.2).
    Relayed,
}

/// Returns the part after the last `@`.
pub(super) fn domain_of(address: &str) -> &str {
    address.rsplit_once('@').map_or("", |(_, domain)| domain)
}

pub(super) fn warn_if_fallback_domain(from: DsnSenderDomain<'_>) {
    if from.is_fallback && !HOSTNAME_WARNING_LOGGED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            domain = from.domain,
            "the relay has no public hostname, so bounces and other DSNs are sent from a domain \
             of the tenant that owns the original message; set --hostname, or hostname in the RelayCluster"
        );
    }
}

/// Adds [`FALLBACK_SENDER_FIELD`] if `from` is a fallback.
pub(super) fn mark_fallback_domain(mut dsn: ComposedDsn, from: DsnSenderDomain<'_>) -> ComposedDsn {
    if from.is_fallback {
        let field = format!("{FALLBACK_SENDER_FIELD}: yes\r\n");
        // Before the blank line that ends the header.
        let end = dsn.header_size - 2;
        dsn.bytes.splice(end..end, field.bytes());
        dsn.header_size += field.len();
    }
    dsn
}

/// Logs and counts an undeliverable DSN, whose loss means that the original sender never learns the
/// outcome. `last` is the next hop's latest reply.
pub(super) fn log_undeliverable_dsn(
    report: Ulid,
    origin: &MessageOrigin,
    last: Option<&RecipientResult>,
) {
    let about = DsnSubject::of(origin).map(|it| it.original);
    metrics::counter!("postroad_reports_undelivered_total").increment(1);
    tracing::warn!(
        %report,
        about = about.unwrap_or("unknown"),
        host = last.map_or("", |last| &*last.remote_host),
        code = last.map_or(0, |last| last.code),
        status = last.map_or("", |last| &*last.enhanced),
        "a delivery report could not be delivered: the sender of the message is not told that it failed or is late"
    );
}

impl Reason {
    /// Returns the `kind` metric label. A failure counts as an expiry if no recipient was rejected
    /// permanently.
    pub(super) fn metric_label(self, recipients: &[DsnRecipient]) -> &'static str {
        let mut results = recipients
            .iter()
            .filter_map(|recipient| recipient.result.as_ref());
        let refused = results.any(|result| result.verdict == DeliveryVerdict::Failed);
        match self {
            Reason::Failed if refused => "failed",
            Reason::Failed | Reason::Expired => "expired",
            Reason::Delayed => "delayed",
            Reason::Relayed => "relayed",
        }
    }
}

pub(super) fn to_reported_recipient(
    recipient: &DsnRecipient,
    reason: Reason,
    will_retry_until_millis: Option<u64>,
) -> ReportedRecipient<'_> {
    let result = recipient.result.as_ref();
    // Use class 5 only for permanent rejections (RFC 3463 section 2). Reporting 5.1.1 for a 450
    // that repeated until expiry would make senders remove a valid address.
    let refused = result.is_some_and(|r| r.verdict == DeliveryVerdict::Failed);
    let enhanced_code = result
        .filter(|_| reason != Reason::Expired)
        .and_then(|r| EnhancedCode::parse(&r.enhanced));
    let status = match enhanced_code {
        Some(enhanced_code) => EnhancedCode {
            class: match reason {
                Reason::Relayed => 2,
                _ if refused => 5,
                _ => 4,
            },
            ..enhanced_code
        },
        None if reason == Reason::Relayed => EnhancedCode::new(2, 0, 0),
        None if refused => EnhancedCode::new(5, 0, 0),
        None => DELIVERY_TIME_EXPIRED,
    };
    let words = match reason {
        Reason::Failed => {
            "The next mail server rejected the message, or the message could not be delivered in \
             time."
        }
        Reason::Expired => {
            "The message could not be delivered in time. No further attempts will be made."
        }
        Reason::Delayed => "The message could not be delivered yet. Delivery will be retried.",
        Reason::Relayed => "The message was accepted by the next mail server.",
    };
    ReportedRecipient {
        address: &recipient.address,
        original: &recipient.original,
        status,
        reply: result.filter(|r| r.code > 0).map(|r| (r.code, &*r.text)),
        reason: result
            .filter(|r| r.code == 0 && !r.text.is_empty())
            .map_or(words, |r| &*r.text),
        // RFC 3464 2.3.5: name only a host that reported the status, not one that was merely
        // dialed.
        remote_host: result
            .filter(|r| !r.never_reached || r.code > 0)
            .map(|r| &*r.remote_host)
            .filter(|h| !h.is_empty()),
        last_attempt_millis: recipient.attempt.map(|at| at.0),
        will_retry_until_millis,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(code: u16, never_reached: bool) -> RecipientResult {
        RecipientResult {
            recipient: 0,
            verdict: DeliveryVerdict::Deferred,
            code,
            enhanced: "4.4.1".into(),
            text: "why".into(),
            remote_host: "mx.example.net".into(),
            remote_address: "".into(),
            tls: "".into(),
            connect_ms: 0,
            total_ms: 0,
            dkim_selectors: Vec::new(),
            never_reached,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
            source_address: "".into(),
        }
    }

    fn dsn_recipient(result: Option<RecipientResult>, attempt: Option<Timestamp>) -> DsnRecipient {
        DsnRecipient {
            address: "a@b.example".into(),
            alias: None,
            result,
            original: String::new(),
            attempt,
            owner: None,
            held_ms: 0,
        }
    }

    #[test]
    fn dsn_names_remote_host_only_if_it_was_reached() {
        let names_host = |result: RecipientResult| {
            let recipient = dsn_recipient(Some(result), Some(Timestamp(7)));
            let reported = to_reported_recipient(&recipient, Reason::Failed, None);
            assert_eq!(reported.last_attempt_millis, Some(7));
            reported.remote_host.is_some()
        };
        assert!(names_host(result(451, false)) && names_host(result(0, false)));
        assert!(names_host(result(421, true)));
        assert!(!names_host(result(0, true)));
    }

    #[test]
    fn dsn_without_permanent_rejection_counts_as_expired() {
        let mut recipients = vec![
            dsn_recipient(None, None),
            dsn_recipient(Some(result(450, false)), None),
        ];
        assert_eq!(Reason::Failed.metric_label(&recipients), "expired");
        assert_eq!(Reason::Delayed.metric_label(&recipients), "delayed");
        let refused = RecipientResult {
            verdict: DeliveryVerdict::Failed,
            ..result(550, false)
        };
        recipients.push(dsn_recipient(Some(refused), None));
        assert_eq!(Reason::Failed.metric_label(&recipients), "failed");
    }

    /// A 450 that repeats until expiry must not be reported as 5.1.1, or senders remove valid
    /// addresses.
    #[test]
    fn only_permanent_rejections_get_class_five() {
        let status = |verdict, enhanced: &str, reason| {
            let result = RecipientResult {
                verdict,
                enhanced: enhanced.into(),
                ..result(450, false)
            };
            let recipient = dsn_recipient(Some(result), None);
            to_reported_recipient(&recipient, reason, None)
                .status
                .to_string()
        };
        assert_eq!(
            status(DeliveryVerdict::Deferred, "4.1.1", Reason::Failed),
            "4.1.1"
        );
        assert_eq!(
            status(DeliveryVerdict::Deferred, "", Reason::Failed),
            "4.4.7"
        );
        assert_eq!(
            status(DeliveryVerdict::Deferred, "4.2.2", Reason::Expired),
            "4.4.7"
        );
        // A delay notification keeps the specific status, such as a full mailbox.
        assert_eq!(
            status(DeliveryVerdict::Deferred, "4.2.2", Reason::Delayed),
            "4.2.2"
        );
        // Some servers reply `550 4.1.1`. The class is corrected to 5 to match the permanent
        // rejection.
        assert_eq!(
            status(DeliveryVerdict::Failed, "4.1.1", Reason::Failed),
            "5.1.1"
        );
        assert_eq!(status(DeliveryVerdict::Failed, "", Reason::Failed), "5.0.0");
        assert_eq!(
            status(DeliveryVerdict::Delivered, "2.6.0", Reason::Relayed),
            "2.6.0"
        );
        let never = dsn_recipient(None, None);
        assert_eq!(
            to_reported_recipient(&never, Reason::Failed, None).status,
            DELIVERY_TIME_EXPIRED
        );
    }
}
