//! Checks the bulk-sender requirements of Gmail, Yahoo and Microsoft that can be verified from a
//! message alone.

use auth::dkim::SignatureInspection;

use crate::dkim::covers_header_field;
use crate::finding::{Check, Finding};
use crate::message::Message;

const UNSUBSCRIBE_CHECK: Check = Check("Unsubscribe");
const BULK_SENDER_CHECK: Check = Check("Bulk senders");

const LIST_UNSUBSCRIBE_FIELD: &str = "List-Unsubscribe";
const LIST_UNSUBSCRIBE_POST_FIELD: &str = "List-Unsubscribe-Post";
/// The only valid value of List-Unsubscribe-Post (RFC 8058 section 3.1).
const ONE_CLICK_FIELD_VALUE: &str = "List-Unsubscribe=One-Click";

fn is_bulk(message: &Message<'_>) -> bool {
    let precedence = message.field_value("Precedence").unwrap_or_default();
    matches!(precedence.to_ascii_lowercase().as_str(), "bulk" | "list")
        || [
            "List-Id",
            LIST_UNSUBSCRIBE_FIELD,
            LIST_UNSUBSCRIBE_POST_FIELD,
        ]
        .iter()
        .any(|name| message.has_field(name))
}

pub(crate) fn check_unsubscribe(
    message: &Message<'_>,
    signatures: &[SignatureInspection],
) -> Finding {
    let remedy = "Gmail and Yahoo require one-click unsubscribe (RFC 8058) in marketing and \
        subscribed mail from bulk senders. Send List-Unsubscribe: <https://...> and \
        List-Unsubscribe-Post: List-Unsubscribe=One-Click.";
    if !is_bulk(message) {
        let text = "there is no List-Unsubscribe field; transactional mail needs none";
        return UNSUBSCRIBE_CHECK.note(text, remedy);
    }
    let Some(links) = message.field_value(LIST_UNSUBSCRIBE_FIELD) else {
        return UNSUBSCRIBE_CHECK.warning("list mail has no List-Unsubscribe field", remedy);
    };
    let Some(post) = message.field_value(LIST_UNSUBSCRIBE_POST_FIELD) else {
        return UNSUBSCRIBE_CHECK.warning("there is no List-Unsubscribe-Post field", remedy);
    };
    if !post.eq_ignore_ascii_case(ONE_CLICK_FIELD_VALUE) {
        return UNSUBSCRIBE_CHECK.error(
            &format!("{LIST_UNSUBSCRIBE_POST_FIELD} is not {ONE_CLICK_FIELD_VALUE}"),
            remedy,
        );
    }
    let links = links.replace(' ', "").to_ascii_lowercase();
    let url = links.split_once("<https://");
    if url.is_none_or(|(_, rest)| rest.starts_with('>') || !rest.contains('>')) {
        let text = "List-Unsubscribe has no HTTPS URL in angle brackets";
        return UNSUBSCRIBE_CHECK.error(text, remedy);
    }
    let signs_both = |one: &SignatureInspection| {
        one.fault.is_none()
            && covers_header_field(one, LIST_UNSUBSCRIBE_FIELD)
            && covers_header_field(one, LIST_UNSUBSCRIBE_POST_FIELD)
    };
    if !signatures.iter().any(signs_both) {
        return UNSUBSCRIBE_CHECK.warning(
            "no DKIM signature covers both unsubscribe fields, so receivers may ignore them",
            "Sign List-Unsubscribe and List-Unsubscribe-Post. Postroad does if it has a DKIM key.",
        );
    }
    UNSUBSCRIBE_CHECK.pass("one-click unsubscribe is offered and signed")
}

pub(crate) fn check_authentication(
    message: &Message<'_>,
    signatures: &[SignatureInspection],
) -> Finding {
    if signatures.iter().any(|one| one.fault.is_none()) {
        return BULK_SENDER_CHECK
            .pass("signed as required; SPF and DMARC records are not checked here");
    }
    let text = "Gmail, Yahoo and Microsoft require a valid DKIM signature from bulk senders";
    let remedy = "Set up DKIM, SPF and DMARC before you send about 5,000 messages a day. \
        `postroad doctor DOMAIN` prints the records.";
    if is_bulk(message) {
        BULK_SENDER_CHECK.warning(text, remedy)
    } else {
        BULK_SENDER_CHECK.note(text, remedy)
    }
}
