//! Decides whether a row describing a failed delivery justifies suppressing its address. Providers
//! list blocks and temporary failures in the same form as hard bounces.

use csv::StringRecord;
use events::Reason;
use message::EnhancedCode;

use super::layout::{Column, Layout, keyword, parse_cause};
use crate::entry::Cause;

/// Words that indicate a full mailbox. It is classified like a disabled mailbox, but it recovers.
const MAILBOX_FULL: [&str; 6] = ["quota", "overquota", "full", "space", "storage", "size"];

/// Postmark's bounce types that do not show an address to be invalid, as keywords.
const POSTMARK_OTHER_TYPES: &str = "addresschange autoresponder blocked challengeverification \
    dmarcpolicy dnserror inbounderror openrelaytest smtpapierror spamnotification subscribe \
    templaterenderingfailed unconfirmed virusnotification";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Import,
    /// A permanent rejection with an unknown cause.
    ImportWithWarning,
    /// The address may well be valid.
    Skip,
}

/// Decides whether to import a row. Set `is_failure` if the row is known to describe a failure even
/// without a status code.
pub(super) fn decide(layout: &Layout, row: &StringRecord, is_failure: bool) -> Decision {
    let cell = |column| layout.cell(row, column);
    if !cell(Column::Cause).is_empty() {
        return Decision::Import;
    }
    let (reason, status) = (cell(Column::Reason), cell(Column::Status));
    let is_postmark = !cell(Column::BounceMarker).is_empty();
    // Postmark still sends to the address, or somebody has reactivated it.
    let is_active = is_postmark && keyword(cell(Column::Inactive)) == "false";
    let skip = match parse_cause(reason).or_else(|| parse_cause(status)) {
        Some(Cause::Bounce | Cause::Manual) => is_active,
        Some(_) => false,
        None => {
            if let Some(decision) = by_reply(status, reason) {
                return decision;
            }
            let kind = keyword(reason);
            let is_other_type = POSTMARK_OTHER_TYPES.split(' ').any(|other| other == kind);
            let is_soft = matches!(kind.as_str(), "softbounce" | "transient");
            is_failure || is_active || is_soft || is_postmark && is_other_type
        }
    };
    if skip {
        Decision::Skip
    } else {
        Decision::Import
    }
}

/// Decides based on the SMTP reply. Returns `None` if neither cell has a status code or reply code.
fn by_reply(status: &str, text: &str) -> Option<Decision> {
    let mut words = text.split([' ', '-']);
    let code = words.next().and_then(reply_code).or(reply_code(status));
    let quoted = words.next().and_then(EnhancedCode::parse);
    let stated = EnhancedCode::parse(status);
    if code.is_none() && stated.is_none() {
        return None;
    }
    let code = code.unwrap_or(0);
    let enhanced = quoted
        .or(stated)
        .map(|status| status.to_string())
        .unwrap_or_default();
    if code / 100 == 4 || enhanced.starts_with('4') {
        return Some(Decision::Skip);
    }
    let lower = text.to_ascii_lowercase();
    // Whole words only: "Workspace" and "successfully" say nothing about a full mailbox.
    let words: Vec<&str> = lower
        .split_whitespace()
        .filter(|word| !word.contains('@'))
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphabetic()))
        .collect();
    let is_full = enhanced == "5.2.2" || MAILBOX_FULL.iter().any(|word| words.contains(word));
    let is_about_sender = words
        .iter()
        .any(|word| word.starts_with("block") || matches!(*word, "banned" | "sender"));
    Some(match smtp::client::reason(code, &enhanced, text) {
        Reason::UnknownRecipient | Reason::UnknownDomain => Decision::Import,
        Reason::Mailbox if !is_full => Decision::Import,
        Reason::Other if !is_full && !is_about_sender => Decision::ImportWithWarning,
        // The code names an unknown recipient, and a vague "access denied" does not disprove it.
        Reason::Policy if enhanced == "5.1.1" && !is_about_sender => Decision::ImportWithWarning,
        _ => Decision::Skip,
    })
}

/// Parses an SMTP reply code that rejects mail (RFC 5321 section 4.2.3).
fn reply_code(word: &str) -> Option<u16> {
    let code: u16 = word.parse().ok()?;
    matches!(code, 421 | 450..=455 | 550..=559).then_some(code)
}
