//! What became of a message, in terms that both an SMTP reply and an HTTP error are made from.

use message::{Reply, Ulid};

/// The end of a message whose content was received in full.
#[derive(Debug)]
pub(crate) enum MessageOutcome {
    /// A majority of replicas has the message on disk, or a milter discarded it.
    Queued(Ulid),
    /// The message with this ID was queued earlier under the same idempotency key.
    Duplicate(Ulid),
    /// The idempotency key was used for a different request.
    KeyConflict,
    Refused(MessageRefusal),
    /// The message may or may not be queued.
    Unknown,
}

/// Why a message, or one of its recipients, was definitely not queued.
#[derive(Debug)]
pub(crate) struct MessageRefusal {
    pub kind: RefusalKind,
    pub part: RefusedPart,
    /// The SMTP reply. Its text is safe to show to the client.
    pub reply: Reply,
}

/// The cause of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalKind {
    /// The account or its credential was changed or removed after the client logged in.
    Credentials,
    /// The client may not send from or to an address.
    Permission,
    /// An hourly limit is reached.
    Quota,
    /// The message or its header is too large.
    Size,
    /// The recipients do not fit in one message.
    TooManyRecipients,
    /// The content, a recipient or an option is invalid.
    Content,
    /// A milter or a DMARC policy rejected the message for good.
    Filter,
    /// The relay cannot take the message now, and the client should retry.
    Unavailable,
}

/// What a refusal is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RefusedPart {
    /// The message as a whole.
    #[default]
    Message,
    /// The return path.
    Sender,
    /// The From or Sender field.
    Author,
    /// The recipient with this index in the request.
    Recipient(usize),
    Labels,
    IdempotencyKey,
    SendTime,
}

impl MessageRefusal {
    /// Creates a refusal from a reply of the table in `message::code`, with or without a detail.
    pub(super) fn new(reply: Reply, part: RefusedPart) -> MessageRefusal {
        let is = |known: Reply| reply.code == known.code && reply.text.starts_with(&*known.text);
        let kind = if is(Reply::account_changed()) {
            RefusalKind::Credentials
        } else if is(Reply::rate_exceeded()) {
            RefusalKind::Quota
        } else if is(Reply::too_many_recipients()) {
            RefusalKind::TooManyRecipients
        } else if reply.is_transient() {
            RefusalKind::Unavailable
        } else if reply.enhanced == Reply::too_large().enhanced {
            RefusalKind::Size
        } else if reply.enhanced == Reply::relay_denied().enhanced {
            RefusalKind::Permission
        } else {
            RefusalKind::Content
        };
        MessageRefusal { kind, part, reply }
    }

    /// Creates a refusal from the verdict of a milter or of DMARC. A milter chooses its own reply,
    /// so only the reply's class counts.
    pub(super) fn from_filter(reply: Reply) -> MessageRefusal {
        let kind = if reply.is_transient() {
            RefusalKind::Unavailable
        } else {
            RefusalKind::Filter
        };
        let part = RefusedPart::Message;
        MessageRefusal { kind, part, reply }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_with_the_same_codes_get_their_own_kind() {
        for (reply, kind) in [
            (Reply::account_changed(), RefusalKind::Credentials),
            (Reply::too_many_sessions(), RefusalKind::Unavailable),
            (Reply::rate_exceeded(), RefusalKind::Quota),
            (Reply::client_address_deferred(), RefusalKind::Unavailable),
            (Reply::too_many_recipients(), RefusalKind::TooManyRecipients),
            (Reply::other_tenant(), RefusalKind::Unavailable),
            (Reply::queue_full(), RefusalKind::Unavailable),
            (Reply::header_too_large(), RefusalKind::Size),
            (Reply::sender_not_owned(), RefusalKind::Permission),
            (Reply::author_not_owned(), RefusalKind::Permission),
            (Reply::send_option_denied(), RefusalKind::Permission),
            (Reply::unknown_recipient(), RefusalKind::Content),
            (Reply::bad_send_option(), RefusalKind::Content),
        ] {
            let refusal = MessageRefusal::new(reply.with_detail("why"), RefusedPart::Message);
            assert_eq!(refusal.kind, kind, "{}", refusal.reply);
        }
    }
}
