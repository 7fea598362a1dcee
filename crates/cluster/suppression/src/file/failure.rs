//! Decides whether a row describing a failed delivery justifies suppressing its address. Providers
//! list blocks and temporary failures in the same form as hard bounces.

use csv::StringRecord;
use events::Reason;
use message::EnhancedCode;

use super::layout::{ImportColumn, TableLayout, normalize_keyword, parse_cause};
use crate::entry::SuppressionCause;

/// Words in an SMTP reply that indicate a full mailbox. Such replies are classified like a disabled
/// mailbox, but the condition is temporary, so the address is not suppressed.
const MAILBOX_FULL_KEYWORDS: [&str; 6] = ["quota", "overquota", "full", "space", "storage", "size"];

/// Postmark's bounce types that do not prove an address invalid, in lowercase and separated by
/// spaces.
const POSTMARK_OTHER_TYPES: &str = "addresschange autoresponder blocked challengeverification \
    dmarcpolicy dnserror inbounderror openrelaytest smtpapierror spamnotification subscribe \
    templaterenderingfailed unconfirmed virusnotification";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportDecision {
    Import,
    /// Import the row with a warning: it describes a permanent rejection with an unknown cause.
    ImportWithWarning,
    /// Do not import the row, because the address may be valid.
    Skip,
}

/// Decides whether to import a row. Set `is_failure` if the row is known to describe a failure even
/// without a status code.
pub(super) fn decide_row_import(
    layout: &TableLayout,
    row: &StringRecord,
    is_failure: bool,
) -> ImportDecision {
    let cell = |column| layout.cell(row, column);
    if !cell(ImportColumn::Cause).is_empty() {
        return ImportDecision::Import;
    }
    let (reason, status) = (cell(ImportColumn::Reason), cell(ImportColumn::Status));
    let is_postmark = !cell(ImportColumn::BounceMarker).is_empty();
    // A Postmark bounce with `Inactive: false` means that Postmark still sends to the address, or
    // that it was reactivated.
    let is_active = is_postmark && normalize_keyword(cell(ImportColumn::Inactive)) == "false";
    let skip = match parse_cause(reason).or_else(|| parse_cause(status)) {
        Some(SuppressionCause::Bounce | SuppressionCause::Manual) => is_active,
        Some(_) => false,
        None => {
            if let Some(decision) = decide_from_reply(status, reason) {
                return decision;
            }
            let kind = normalize_keyword(reason);
            let is_other_type = POSTMARK_OTHER_TYPES.split(' ').any(|other| other == kind);
            let is_soft = matches!(kind.as_str(), "softbounce" | "transient");
            is_failure || is_active || is_soft || is_postmark && is_other_type
        }
    };
    if skip {
        ImportDecision::Skip
    } else {
        ImportDecision::Import
    }
}

/// Decides from the SMTP reply in a row's `status` and `text` cells whether to import the row.
/// Returns `None` if neither cell has a reply code or enhanced status code.
fn decide_from_reply(status: &str, text: &str) -> Option<ImportDecision> {
    let mut words = text.split([' ', '-']);
    let code = words
        .next()
        .and_then(parse_failure_reply_code)
        .or(parse_failure_reply_code(status));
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
        return Some(ImportDecision::Skip);
    }
    let lower = text.to_ascii_lowercase();
    // Match whole words only, so that "Workspace" and "successfully" do not match "space" and
    // "full".
    let words: Vec<&str> = lower
        .split_whitespace()
        .filter(|word| !word.contains('@'))
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphabetic()))
        .collect();
    let is_full = enhanced == "5.2.2"
        || MAILBOX_FULL_KEYWORDS
            .iter()
            .any(|word| words.contains(word));
    let is_about_sender = words
        .iter()
        .any(|word| word.starts_with("block") || matches!(*word, "banned" | "sender"));
    Some(
        match smtp::client::classify_rejection(code, &enhanced, text) {
            Reason::UnknownRecipient | Reason::UnknownDomain => ImportDecision::Import,
            Reason::Mailbox if !is_full => ImportDecision::Import,
            Reason::Other if !is_full && !is_about_sender => ImportDecision::ImportWithWarning,
            // Status 5.1.1 means an unknown recipient, so import the row even if the reply text is a
            // vague policy message such as "access denied".
            Reason::Policy if enhanced == "5.1.1" && !is_about_sender => {
                ImportDecision::ImportWithWarning
            }
            _ => ImportDecision::Skip,
        },
    )
}

/// Parses an SMTP reply code that rejects mail (RFC 5321 section 4.2.3).
fn parse_failure_reply_code(word: &str) -> Option<u16> {
    let code: u16 = word.parse().ok()?;
    matches!(code, 421 | 450..=455 | 550..=559).then_some(code)
}
