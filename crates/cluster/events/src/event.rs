//! The event type, which records what happened to one recipient of a message.

use message::Reason;
use std::sync::Arc;

use message::Ulid;

use crate::labels::EventLabels;

/// An event's id, identical on every replica. Formatted as `shard-index-number`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Debug)]
pub struct EventId {
    /// The shard's number, as used in requests.
    pub shard: u32,
    /// Raft index of the log entry that caused the event.
    pub index: u64,
    /// The event's position among the events caused by the same log entry, from 0.
    pub number: u32,
}

/// The kind of an event. The discriminants are part of the storage and wire formats.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Debug)]
pub enum EventKind {
    /// The queue accepted the message.
    #[default]
    Accepted = 1,
    /// The recipient's own mail server accepted the message.
    Delivered = 2,
    /// A smart host accepted the message.
    Relayed = 3,
    /// An attempt failed, and another one will follow.
    Deferred = 4,
    /// The message was rejected permanently.
    Bounced = 5,
    /// The message exceeded its maximum time in the queue.
    Expired = 6,
    /// The message was not sent, because the recipient is on the suppression list.
    Suppressed = 7,
    /// The message is held until an administrator releases it.
    Held = 8,
    /// The message was released from hold and can be delivered again.
    Released = 9,
    /// An administrator deleted the message, or a rule discarded it.
    Dropped = 10,
    /// A bounce arrived by mail after a next hop had accepted the message.
    LateBounce = 11,
    /// The recipient reported the message as unwanted.
    Complained = 12,
    /// A marker for a range of events that are missing from the history.
    Gap = 13,
    /// The recipient unsubscribed from the message's mail class.
    Unsubscribed = 14,
}

/// A history event for one recipient of a message. A `Gap` event, which marks missing
/// events, has only id, time, kind and detail.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Event {
    /// The event's id.
    pub id: EventId,
    /// Cluster time, ms since the Unix epoch.
    pub time_ms: u64,
    /// What happened.
    pub kind: EventKind,
    /// The message's id in the queue.
    pub message: Ulid,
    /// Number of the queue item (one per destination) within the message.
    pub item: u32,
    /// The recipient's address.
    pub recipient: Arc<str>,
    /// The return path; empty for the null path.
    pub sender: Arc<str>,
    /// The `Message-ID` header field.
    pub message_id: Arc<str>,
    /// The tenant that owns the mail.
    pub tenant: Arc<str>,
    /// The mail class, which delivery pools select by.
    pub class: Arc<str>,
    /// Cluster time at which the message was accepted, in ms since the Unix epoch.
    pub accepted_ms: u64,
    /// The edge that accepted the message, or the delivery node that made the attempt. May be
    /// empty.
    pub node: Arc<str>,
    /// The message's tags, metadata and subject. `None` if it has none, or if `tenant` only
    /// receives the message.
    pub labels: Option<Arc<EventLabels>>,
    /// The time before which the message is not sent, in ms since the Unix epoch. 0 if it was not
    /// scheduled.
    pub send_at_ms: u64,
    /// The return path as the client gave it. Empty unless it was rewritten.
    pub original_sender: Arc<str>,
    /// The recipient as the client gave it. Empty unless it was rewritten.
    pub original_recipient: Arc<str>,
    /// The recipient is an archive. Its copy counts in no report or rate.
    pub is_archive: bool,
    /// The account or network that sent the mail, or empty for inbound mail and bounces. `None`
    /// before storage version 7, when only the details of the `Accepted` event have it.
    pub principal: Option<Arc<str>>,
    /// Kind-specific details.
    pub detail: EventDetail,
}

/// The part of an event that depends on its kind.
#[derive(Clone, PartialEq, Default, Debug)]
pub enum EventDetail {
    /// The event has no further details.
    #[default]
    None,
    /// Details of an `Accepted` event.
    AcceptanceDetails(AcceptanceDetails),
    /// The result of a delivery attempt. For `Expired`, the last attempt.
    Attempt(DeliveryAttempt),
    /// Details of a `Held`, `Released` or `Dropped` event.
    Action {
        /// The user who held, released or dropped the message, or empty if the relay did so itself.
        actor: Arc<str>,
        /// The reason given for holding, releasing or dropping the message.
        reason: Arc<str>,
    },
    /// Details of a `LateBounce` or `Complained` event.
    Feedback(BounceOrComplaint),
    /// Details of a `Gap` event.
    HistoryGap(HistoryGap),
}

/// Details of how a message was accepted.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct AcceptanceDetails {
    /// Message size in bytes.
    pub size: u64,
    /// The client's IP address and port.
    pub client_address: Arc<str>,
    /// The account, certificate or network that authorized the client to relay.
    pub principal: Arc<str>,
    /// The listener's name.
    pub listener: Arc<str>,
    /// The TLS version, or empty for plaintext.
    pub tls: Arc<str>,
    /// The message is a DSN generated by the queue.
    pub is_dsn: bool,
}

/// One delivery attempt for one recipient.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct DeliveryAttempt {
    /// The attempt's number, from 1.
    pub number: u32,
    /// Name of the next-hop host that the attempt connected to.
    pub host: Arc<str>,
    /// The host's IP address and port.
    pub address: Arc<str>,
    /// The local IP address of the connection. Empty if it is unknown.
    pub source_address: Arc<str>,
    /// TLS version and verification method, or empty for plaintext.
    pub tls: Arc<str>,
    /// Reply code; 0 without a reply.
    pub code: u16,
    /// Enhanced status code; may be empty.
    pub enhanced: Arc<str>,
    /// The reply, or what went wrong.
    pub text: Arc<str>,
    /// Why the recipient was rejected.
    pub reason: Option<Reason>,
    /// The host is a smart host, not the recipient's own.
    pub smart_host: bool,
    /// Duration of the attempt in milliseconds.
    pub duration_ms: u32,
    /// Cluster time of the next attempt, in ms since the Unix epoch. 0 if there is none.
    pub retry_at_ms: u64,
    /// The connection was lost after the final dot, so the host may have the message.
    pub ambiguous: bool,
    /// This success supersedes an earlier bounce or expiry recorded for the recipient.
    pub supersedes_failure: bool,
}

/// A late bounce or complaint received by mail.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct BounceOrComplaint {
    /// The host or provider that sent the bounce or complaint.
    pub reporter: Arc<str>,
    /// The enhanced status code of a bounce, or the feedback type of a complaint.
    pub status: Arc<str>,
    /// The diagnostic text.
    pub text: Arc<str>,
    /// Why the message bounced.
    pub reason: Option<Reason>,
}

/// A range of missing history: the events of the log entries from `first_index` to the index in the
/// gap event's own id.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct HistoryGap {
    /// Raft index of the first log entry whose events are missing.
    pub first_index: u64,
    /// Cluster time of the last event before the gap, in ms since the Unix epoch. 0 if unknown.
    pub since_ms: u64,
    /// Why the events are missing.
    pub cause: Arc<str>,
}

impl EventKind {
    /// Returns true if this kind ends the queue's responsibility for the recipient.
    pub fn is_final(self) -> bool {
        use EventKind::*;
        matches!(
            self,
            Delivered | Relayed | Bounced | Expired | Suppressed | Dropped
        )
    }
}

impl Event {
    /// The recipient's domain, as the sender wrote it; empty if there is none.
    pub fn recipient_domain(&self) -> &str {
        self.recipient
            .rsplit_once('@')
            .map_or("", |(_, domain)| domain)
    }

    /// Returns the message's tags.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().flat_map(|labels| labels.tags())
    }

    /// Returns the time from acceptance, or from the send time of scheduled mail, to this event.
    pub fn latency_ms(&self) -> u64 {
        self.time_ms
            .saturating_sub(self.accepted_ms.max(self.send_at_ms))
    }

    /// Returns true if the event has anything that releases before storage version 6 would drop or
    /// fail to read.
    pub fn needs_send_options_version(&self) -> bool {
        self.kind == EventKind::Unsubscribed
            || self.labels.is_some()
            || self.send_at_ms != 0
            || !self.original_sender.is_empty()
            || !self.original_recipient.is_empty()
            || self
                .attempt()
                .is_some_and(|it| !it.source_address.is_empty())
    }

    /// Returns the delivery attempt that this event records, if any.
    pub fn attempt(&self) -> Option<&DeliveryAttempt> {
        match &self.detail {
            EventDetail::Attempt(attempt) => Some(attempt),
            _ => None,
        }
    }
}
