//! The status fields of a bounce (RFC 3464, RFC 6533), read leniently: real reports lack fields and
//! blank lines, or have too many.

use std::collections::BTreeSet;

use message::EnhancedCode;

use super::notice::Notice;
use super::{ADDRESSES_MAX, Failure, address, diagnostic, keyword, one_line, strip_type_prefix};

/// The fields of a report.
#[derive(Default)]
pub(super) struct Status {
    reporter: String,
    pub(super) recipients: Vec<RecipientFields>,
}

/// The fields about one recipient.
#[derive(Default)]
pub(super) struct RecipientFields {
    recipient: Option<String>,
    original: Option<String>,
    action: Option<String>,
    status: Option<String>,
    diagnostic: Option<String>,
}

/// What the fields say happened to a recipient.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Failed,
    /// Delayed, delivered or relayed.
    NotFailed,
    Unknown,
}

/// Parses a `message/delivery-status` part.
pub(super) fn parse(text: &str) -> Status {
    let mut status = Status::default();
    let mut current = RecipientFields::default();
    // The field that a folded line continues.
    let mut open = String::new();
    let mut follows_blank = false;
    for line in text.lines() {
        if status.recipients.len() + 1 >= ADDRESSES_MAX {
            break;
        }
        let (name, value) = line.split_once(':').unwrap_or_default();
        let name = name.trim().to_ascii_lowercase();
        let is_blank = line.trim().is_empty();
        if current.ends_before(&name, follows_blank) {
            status.recipients.push(std::mem::take(&mut current));
        }
        follows_blank = is_blank;
        if let Some(field) = current.field(&name) {
            *field = Some(value.trim().to_owned());
            open = name;
        } else if is_blank || starts_field(line) {
            if name == "reporting-mta" {
                status.reporter = strip_type_prefix(value).to_owned();
            }
            open.clear();
        } else if let Some(Some(value)) = current.field(&open) {
            value.extend([" ", line.trim()]);
        }
    }
    status.recipients.push(current);
    status
}

/// Parses status fields embedded in human-readable text. Such text may contain a line like `Status:
/// 5` by accident, so only fields next to a recipient count.
pub(super) fn parse_in_text(text: &str) -> Status {
    let mut status = parse(text);
    status.recipients.retain(RecipientFields::has_address);
    status
}

/// Returns whether `line` starts a new field. Some servers do not indent a reply's continuation
/// lines, which begin with the reply code.
fn starts_field(line: &str) -> bool {
    let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    line.starts_with(|c: char| c.is_ascii_alphabetic())
        && line
            .split_once(':')
            .is_some_and(|(name, _)| is_name(name.trim_end()))
}

impl Status {
    /// Returns the failed recipients. Missing diagnostics are taken from `notice`.
    pub(super) fn failures(&self, notice: &Notice) -> Vec<Failure> {
        let failed = || {
            self.recipients
                .iter()
                .filter(|one| one.outcome() == Outcome::Failed)
        };
        let addresses: Vec<String> = self.recipients.iter().map(RecipientFields::key).collect();
        let addresses: BTreeSet<&str> = addresses.iter().map(String::as_str).collect();
        let sections = notice.sections(&addresses);
        let reporter = match self.reporter.as_str() {
            "" => notice.reporter(),
            reporter => one_line(reporter),
        };
        let failure = |fields: &RecipientFields| {
            let key = fields.key();
            let section = sections.get(key.as_str());
            let stated = EnhancedCode::parse(&keyword(value(&fields.status)));
            let text = match (strip_type_prefix(value(&fields.diagnostic)), section) {
                ("", Some(section)) => section.diagnostic.as_str(),
                (text, _) => text,
            };
            let context = section.map(|section| section.context).unwrap_or_default();
            let mut detail = diagnostic::describe(text, stated, &key, context);
            detail.reporter = reporter.clone();
            let original = address(value(&fields.original));
            Failure {
                recipient: match &fields.recipient {
                    Some(recipient) => address(recipient),
                    None => original.clone(),
                },
                original,
                detail,
            }
        };
        failed().map(failure).collect()
    }
}

impl RecipientFields {
    pub(super) fn outcome(&self) -> Outcome {
        match keyword(value(&self.action)).as_str() {
            "failed" | "failure" | "expired" => Outcome::Failed,
            "" if value(&self.status).starts_with("5.") => Outcome::Failed,
            "" => Outcome::Unknown,
            _ => Outcome::NotFailed,
        }
    }

    fn field(&mut self, name: &str) -> Option<&mut Option<String>> {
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
    fn ends_before(&mut self, name: &str, follows_blank: bool) -> bool {
        let is_complete = self.has_address() && self.action.is_some() && self.status.is_some();
        // The next recipient may begin with an address field that this one lacks.
        let may_start = match name {
            "original-recipient" => follows_blank || self.diagnostic.is_some(),
            "final-recipient" => follows_blank,
            _ => false,
        };
        is_complete && may_start || self.field(name).is_some_and(|field| field.is_some())
    }

    fn has_address(&self) -> bool {
        self.recipient.is_some() || self.original.is_some()
    }

    /// The address in lower case; empty if there is no valid one.
    fn key(&self) -> String {
        let found = address(value(&self.recipient)).or_else(|| address(value(&self.original)));
        found.map_or_else(String::new, |one| one.to_string().to_lowercase())
    }
}

fn value(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}
