//! Handles smart hosts that reject `MAIL FROM:<>` by resending the bounce from the address in its
//! From field.
//!
//! The queue still has the null return path, so it never generates a DSN for such a message.

use message::author::AuthorAddresses;
use message::header::field_name;
use message::{DsnNotifyFlags, Envelope, Mailbox, Reply};
use proto::v1;
use resource::Catalog;
use smtp::client::{RecipientOutcome, Stage, TransactionOutcome};

/// Phrases that mark a rejection after MAIL as being about the sender. Exchange Online replies
/// `SendAsDenied` or `send as this sender` after the content.
const SENDER_REJECTION_PHRASES: [&str; 8] = [
    "sender",
    "sendas",
    "send as",
    "mail from",
    "from address",
    "return path",
    "return-path",
    "<>",
];

/// Returns the From address if it may replace the null sender. An unauthenticated client must never
/// choose this address, because the provider would send as it on our account and return mail to it.
pub(crate) fn null_sender_replacement(
    catalog: &Catalog,
    message: &v1::HandoutMessage,
    header: &[u8],
) -> Option<Mailbox> {
    let [author] =
        <[Mailbox; 1]>::try_from(AuthorAddresses::from_header(header).ok()?.from).ok()?;
    let is_tenants =
        catalog.tenant_owning_domain(author.destination().as_str()) == Some(&*message.tenant);
    (message.is_report || message.has_principal && is_tenants).then_some(author)
}

/// Returns whether the host permanently rejected the whole transaction, possibly because of the
/// sender.
pub(crate) fn is_sender_rejected(outcome: &TransactionOutcome) -> bool {
    let names_sender = |reply: &Reply| {
        let text = reply.text.to_ascii_lowercase();
        // RFC 3463 X.1.7 and X.1.8: bad sender address.
        reply
            .enhanced
            .is_some_and(|code| matches!((code.subject, code.detail), (1, 7 | 8)))
            || SENDER_REJECTION_PHRASES
                .iter()
                .any(|words| text.contains(words))
    };
    let refuses = |one: &RecipientOutcome| {
        one.reply.as_ref().is_some_and(|reply| {
            let wants_login = matches!(reply.code, 530 | 535);
            reply.is_permanent()
                && !wants_login
                && (one.stage == Stage::Mail || names_sender(reply))
        })
    };
    outcome.recipients.iter().all(refuses)
}

/// Emulates the null sender's effect. Sets `NOTIFY=NEVER`, and returns an Auto-Submitted field to
/// suppress auto-replies unless the header has one.
pub(crate) fn suppress_dsns_and_auto_replies(
    envelope: &mut Envelope,
    header: &[u8],
) -> &'static str {
    for position in 0..envelope.recipients.len() {
        let never = DsnNotifyFlags::default();
        envelope.recipient_dsn.entry(position).or_default().notify = Some(never);
    }
    let mut names = header.split(|byte| *byte == b'\n').filter_map(field_name);
    if names.any(|name| name.eq_ignore_ascii_case(b"Auto-Submitted")) {
        ""
    } else {
        "Auto-Submitted: auto-generated\r\n"
    }
}

#[cfg(test)]
mod tests {
    use message::ReversePath;

    use super::*;

    #[test]
    fn prevent_replies_sets_notify_never_and_auto_submitted() {
        let mut envelope = Envelope::new(ReversePath::Null);
        envelope
            .recipients
            .push(Mailbox::parse("a@d.test", false).unwrap());
        let field = suppress_dsns_and_auto_replies(&mut envelope, b"Subject: x\r\n");
        assert_eq!(field, "Auto-Submitted: auto-generated\r\n");
        assert_eq!(
            envelope.recipient_dsn[&0].notify,
            DsnNotifyFlags::parse("NEVER")
        );
        assert_eq!(
            suppress_dsns_and_auto_replies(&mut envelope, b"auto-submitted: auto-replied\r\n"),
            ""
        );
    }
}
