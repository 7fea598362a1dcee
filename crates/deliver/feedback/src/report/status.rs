//! Leniently parses the status fields of a bounce (RFC 3464, RFC 6533). Real bounces often have
//! missing or extra fields and blank lines.

use std::collections::BTreeSet;

use message::EnhancedCode;

use super::notice::BounceText;
use super::{
    ADDRESSES_PER_REPORT_MAX, Failure, diagnostic, first_word_lowercase, parse_address_field,
    strip_type_prefix, to_truncated_line,
};

/// The parsed delivery status fields of a bounce.
#[derive(Default)]
pub(super) struct DeliveryStatus {
    reporter: String,
    pub(super) recipients: Vec<RecipientStatusFields>,
}

/// The delivery status fields for one recipient of a bounce.
#[derive(Default)]
pub(super) struct RecipientStatusFields {
    recipient: Option<String>,
    original: Option<String>,
    action: Option<String>,
    status: Option<String>,
    diagnostic: Option<String>,
}

/// The delivery outcome that a bounce's status fields report for a recipient.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportedOutcome {
    Failed,
    /// Delayed, delivered or relayed.
    NotFailed,
    Unknown,
}

/// Parses a `message/delivery-status` part.
pub(super) fn parse(text: &str) -> DeliveryStatus {
    let mut status = DeliveryStatus::default();
    let mut current = RecipientStatusFields::default();
    // Name of the last field, to which a folded continuation line is appended.
    let mut last_field = String::new();
    let mut follows_blank = false;
    for line in text.lines() {
        if status.recipients.len() + 1 >= ADDRESSES_PER_REPORT_MAX {
            break;
        }
        let (name, value) = line.split_once(':').unwrap_or_default();
        let name = name.trim().to_ascii_lowercase();
        let is_blank = line.trim().is_empty();
        if current.line_starts_next_recipient(&name, follows_blank) {
            status.recipients.push(std::mem::take(&mut current));
        }
        follows_blank = is_blank;
        if let Some(field) = current.field_by_name_mut(&name) {
            *field = Some(value.trim().to_owned());
            last_field = name;
        } else if is_blank || line_starts_field(line) {
            if name == "reporting-mta" {
                status.reporter = strip_type_prefix(value).to_owned();
            }
            last_field.clear();
        } else if let Some(Some(value)) = current.field_by_name_mut(&last_field) {
            value.extend([" ", line.trim()]);
        }
    }
    status.recipients.push(current);
    status
}

/// Parses status fields embedded in human-readable text. Such text may contain a line like `Status:
/// 5` by accident, so only fields next to a recipient count.
pub(super) fn parse_in_text(text: &str) -> DeliveryStatus {
    let mut status = parse(text);
    status.recipients.retain(RecipientStatusFields::has_address);
    status
}

/// Returns whether `line` starts a new field. Some servers do not indent a reply's continuation
/// lines, which begin with the reply code.
fn line_starts_field(line: &str) -> bool {
    let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    line.starts_with(|c: char| c.is_ascii_alphabetic())
        && line
            .split_once(':')
            .is_some_and(|(name, _)| is_name(name.trim_end()))
}

impl DeliveryStatus {
    /// Returns the failed recipients. Missing diagnostics are taken from `notice`.
    pub(super) fn failed_recipients(&self, notice: &BounceText) -> Vec<Failure> {
        let failed = || {
            self.recipients
                .iter()
                .filter(|one| one.outcome() == ReportedOutcome::Failed)
        };
        let addresses: Vec<String> = self
            .recipients
            .iter()
            .map(RecipientStatusFields::lowercase_address)
            .collect();
        let addresses: BTreeSet<&str> = addresses.iter().map(String::as_str).collect();
        let sections = notice.sections_by_recipient(&addresses);
        let reporter = match self.reporter.as_str() {
            "" => notice.reporter_domain(),
            reporter => to_truncated_line(reporter),
        };
        let failure = |fields: &RecipientStatusFields| {
            let key = fields.lowercase_address();
            let section = sections.get(key.as_str());
            let stated = EnhancedCode::parse(&first_word_lowercase(value_or_empty(&fields.status)));
            let text = match (
                strip_type_prefix(value_or_empty(&fields.diagnostic)),
                section,
            ) {
                ("", Some(section)) => section.diagnostic.as_str(),
                (text, _) => text,
            };
            let context = section.map(|section| section.context).unwrap_or_default();
            let mut detail = diagnostic::classify_diagnostic(text, stated, &key, context);
            detail.reporter = reporter.clone();
            let original = parse_address_field(value_or_empty(&fields.original));
            Failure {
                recipient: match &fields.recipient {
                    Some(recipient) => parse_address_field(recipient),
                    None => original.clone(),
                },
                original,
                detail,
            }
        };
        failed().map(failure).collect()
    }
}

impl RecipientStatusFields {
    pub(super) fn outcome(&self) -> ReportedOutcome {
        match first_word_lowercase(value_or_empty(&self.action)).as_str() {
            "failed" | "failure" | "expired" => ReportedOutcome::Failed,
            "" if value_or_empty(&self.status).starts_with("5.") => ReportedOutcome::Failed,
            "" => ReportedOutcome::Unknown,
            _ => ReportedOutcome::NotFailed,
        }
    }

    fn field_by_name_mut(&mut self, name: &str) -> Option<&mut Option<String>> {
        Some(match name {
            "final-recipient" => &mut self.recipient,
            "original-recipient" => &mut self.original,
            "action" => &mut self.action,
            "status" => &mut self.status,
            "diagnostic-code" => &mut self.diagnostic,
            _ => return None,
        })
    }

    /// Whether a line with this field name belongs to the next recipient. A blank line alone does
    /// not end the fields: the diagnostic may still follow.
    fn line_starts_next_recipient(&mut self, name: &str, follows_blank: bool) -> bool {
        let is_complete = self.has_address() && self.action.is_some() && self.status.is_some();
        // The next recipient may begin with an address field that this one lacks.
        let may_start = match name {
            "original-recipient" => follows_blank || self.diagnostic.is_some(),
            "final-recipient" => follows_blank,
            _ => false,
        };
        is_complete && may_start
            || self
                .field_by_name_mut(name)
                .is_some_and(|field| field.is_some())
    }

    fn has_address(&self) -> bool {
        self.recipient.is_some() || self.original.is_some()
    }

    /// Returns the recipient's address in lower case, or an empty string if it has no valid
    /// address.
    fn lowercase_address(&self) -> String {
        let found = parse_address_field(value_or_empty(&self.recipient))
            .or_else(|| parse_address_field(value_or_empty(&self.original)));
        found.map_or_else(String::new, |one| one.to_string().to_lowercase())
    }
}

fn value_or_empty(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}
