//! Checks the bulk-sender requirements of Gmail, Yahoo and Microsoft that can be verified from a
//! message alone.

use auth::dkim::Inspection;

use crate::dkim::covers;
use crate::finding::{Check, Finding};
use crate::message::Message;

const UNSUBSCRIBE: Check = Check("Unsubscribe");
const BULK: Check = Check("Bulk senders");

const LINK: &str = "List-Unsubscribe";
const POST: &str = "List-Unsubscribe-Post";
/// The only valid value of List-Unsubscribe-Post (RFC 8058 section 3.1).
const ONE_CLICK: &str = "List-Unsubscribe=One-Click";

fn is_bulk(message: &Message<'_>) -> bool {
    let precedence = message.value("Precedence").unwrap_or_default();
    matches!(precedence.to_ascii_lowercase().as_str(), "bulk" | "list")
        || ["List-Id", LINK, POST].iter().any(|name| message.has(name))
}

pub(crate) fn check_unsubscribe(message: &Message<'_>, signatures: &[Inspection]) -> Finding {
    let remedy = "Gmail and Yahoo require one-click unsubscribe (RFC 8058) in marketing and \
        subscribed mail from bulk senders. Send List-Unsubscribe: <https://...> and \
        List-Unsubscribe-Post: List-Unsubscribe=One-Click.";
    if !is_bulk(message) {
        let text = "there is no List-Unsubscribe field; transactional mail needs none";
        return UNSUBSCRIBE.note(text, remedy);
    }
    let Some(links) = message.value(LINK) else {
        return UNSUBSCRIBE.warning("list mail has no List-Unsubscribe field", remedy);
    };
    let Some(post) = message.value(POST) else {
        return UNSUBSCRIBE.warning("there is no List-Unsubscribe-Post field", remedy);
    };
    if !post.eq_ignore_ascii_case(ONE_CLICK) {
        return UNSUBSCRIBE.error(&format!("{POST} is not {ONE_CLICK}"), remedy);
    }
    let links = links.replace(' ', "").to_ascii_lowercase();
    let url = links.split_once("<https://");
    if url.is_none_or(|(_, rest)| rest.starts_with('>') || !rest.contains('>')) {
        let text = "List-Unsubscribe has no HTTPS URL in angle brackets";
        return UNSUBSCRIBE.error(text, remedy);
    }
    let signs_both =
        |one: &Inspection| one.fault.is_none() && covers(one, LINK) && covers(one, POST);
    if !signatures.iter().any(signs_both) {
        return UNSUBSCRIBE.warning(
            "no DKIM signature covers both unsubscribe fields, so receivers may ignore them",
            "Sign List-Unsubscribe and List-Unsubscribe-Post. Postroad does if it has a DKIM key.",
        );
    }
    UNSUBSCRIBE.pass("one-click unsubscribe is offered and signed")
}

pub(crate) fn check_authentication(message: &Message<'_>, signatures: &[Inspection]) -> Finding {
    if signatures.iter().any(|one| one.fault.is_none()) {
        return BULK.pass("signed as required; SPF and DMARC records are not checked here");
    }
    let text = "Gmail, Yahoo and Microsoft require a valid DKIM signature from bulk senders";
    let remedy = "Set up DKIM, SPF and DMARC before you send about 5,000 messages a day. \
        `postroad doctor DOMAIN` prints the records.";
    if is_bulk(message) {
        BULK.warning(text, remedy)
    } else {
        BULK.note(text, remedy)
    }
}
