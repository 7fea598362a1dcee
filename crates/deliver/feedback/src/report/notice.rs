//! Parses the human-readable text of a bounce.
//!
//! There are no server-specific parsers. The signed return path identifies the message and
//! therefore its recipients, so the text is searched for each recipient and the SMTP reply next to
//! it.

mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use events::{BounceOrComplaint, Reason};
use mail_parser::decoders::html::html_to_text;

use super::diagnostic::{
    self, DiagnosticContext, find_email_addresses, find_enhanced_status, find_smtp_reply,
    is_role_address,
};
use super::parts::{HeaderFields, MimePart};
use super::{ADDRESSES_PER_REPORT_MAX, TEXT_BYTES_MAX, to_truncated_line};

/// Maximum replies examined per recipient. The first few in a transcript give the cause.
const REPLIES_PER_RECIPIENT_MAX: usize = 4;

/// The human-readable text of a bounce, without the original message that it quotes.
#[derive(PartialEq, Debug)]
pub(super) struct BounceText {
    text: String,
    /// The bounce's From field in lower case. `subject` is its Subject field, also in lower case.
    author: String,
    subject: String,
    /// The domain of the bounce's From address.
    reporter_domain: Arc<str>,
    /// The addresses in `X-Failed-Recipients`.
    failed: BTreeSet<String>,
    returns_message: bool,
}

/// The part of a bounce's human-readable text that concerns one recipient.
pub(super) struct RecipientSection {
    pub(super) diagnostic: String,
    pub(super) context: DiagnosticContext,
}

impl BounceText {
    /// Extracts the human-readable text from a bounce's MIME parts. `has_attachment` is whether one
    /// of the parts is the returned message or its header.
    pub(super) fn new(
        header: &HeaderFields,
        parts: &[MimePart],
        has_attachment: bool,
    ) -> BounceText {
        let of_type = |wanted: &'static str| {
            let found = parts.iter().filter(move |part| part.media_type == wanted);
            found.map(|part| part.text.as_str())
        };
        // Use only the first text part, because some servers attach the returned body as a second
        // one.
        let whole = match of_type("text/plain").find(|text| !text.trim().is_empty()) {
            Some(text) => text.to_owned(),
            None => of_type("text/html")
                .next()
                .map(html_to_text)
                .unwrap_or_default(),
        };
        let (mut text, mut returns_message) = (String::new(), has_attachment);
        let mut is_quoting = false;
        for line in whole.lines().map(str::trim_end) {
            if wording::starts_returned_message(line) {
                returns_message = true;
                break;
            }
            // Skip quoted header fields: the To field names all recipients, and the subject may
            // contain any words.
            is_quoting |= wording::quotes_header_field(line);
            if !is_quoting {
                text.extend([line, "\n"]);
            }
            is_quoting &= line.ends_with([',', ';']);
        }
        let failed = header
            .get_all("X-Failed-Recipients")
            .flat_map(find_email_addresses);
        let author = header.get("From").to_lowercase();
        let address = find_email_addresses(&author).last().unwrap_or_default();
        BounceText {
            text,
            reporter_domain: to_truncated_line(address.rsplit('@').next().unwrap_or_default()),
            author,
            subject: header.get("Subject").to_lowercase(),
            failed: failed.take(ADDRESSES_PER_REPORT_MAX).collect(),
            returns_message,
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the domain of the bounce's From address.
    pub(super) fn reporter_domain(&self) -> Arc<str> {
        self.reporter_domain.clone()
    }

    /// Returns whether this is a bounce rather than an automatic reply or a delay or success
    /// notification.
    pub(super) fn reports_failure(&self) -> bool {
        if !self.failed.is_empty() {
            return true;
        }
        let text = wording::normalize_case_and_spaces(&self.text);
        if wording::is_reply_subject(&self.subject)
            || wording::is_delay_notification(&self.subject, &text)
        {
            return false;
        }
        let in_subject = wording::is_failure_subject(&self.subject);
        let in_words = wording::has_failure_phrase(&text);
        if wording::is_mail_server_author(&self.author) {
            let has_reply = self
                .text
                .lines()
                .any(|line| find_smtp_reply(line).is_some());
            // In an unknown language, the returned message is the only sign of a bounce.
            let is_success =
                wording::has_success_phrase(&self.subject) || wording::has_success_phrase(&text);
            return in_subject || in_words || has_reply || self.returns_message && !is_success;
        }
        // The sender is not a mail server, so require stronger evidence. People and ticket systems
        // also use failure phrases, repeat the original subject, and have numbers like "Suite 400"
        // in their signatures.
        let is_refusal = |line: &str| {
            find_smtp_reply(line).is_some_and(|(code, rest)| {
                matches!(code, 550..=554) || find_enhanced_status(rest).is_some()
            })
        };
        let has_reply = self.text.lines().any(is_refusal);
        in_words && has_reply || (in_words || has_reply) && (in_subject || self.returns_message)
    }

    /// Returns whether `recipient` wrote this message, in which case it is a reply rather than a
    /// bounce.
    pub(super) fn is_written_by(&self, recipient: &str) -> bool {
        !wording::is_mail_server_author(&self.author)
            && find_email_addresses(&self.author).any(|one| one == recipient)
    }

    /// Returns whether an address outside `recipients` appears to be listed as failed.
    pub(super) fn lists_other_failed_addresses(&self, recipients: &BTreeSet<&str>) -> bool {
        let listed = self.text.lines().flat_map(|line| {
            let first_word = line
                .split_whitespace()
                .find(|word| word.contains(char::is_alphanumeric));
            let reply = find_smtp_reply(line).map(|(_, reply)| reply);
            let after_to = line.rsplit_once(" to ").map(|(_, rest)| rest);
            let bracketed = after_to.filter(|rest| rest.starts_with('<'));
            [first_word, reply, bracketed]
                .into_iter()
                .flatten()
                .flat_map(find_email_addresses)
        });
        let mut all = listed.chain(self.failed.iter().cloned());
        all.any(|one| !recipients.contains(one.as_str()) && !is_role_address(&one))
    }

    /// Returns the failure details for each of `recipients` that the bounce's text names.
    pub(super) fn failures_for_recipients(
        &self,
        recipients: &BTreeSet<&str>,
    ) -> Vec<(String, BounceOrComplaint)> {
        let mut sections = self.sections_by_recipient(recipients);
        let is_listed = |address: &&str| self.failed.contains(*address);
        let mut failed: Vec<&str> = recipients.iter().copied().filter(is_listed).collect();
        if failed.is_empty() {
            failed.extend(sections.keys());
        }
        let mut whole = self.whole_text_as_section();
        whole.context.is_unreliable |= failed.len() > 1 || !sections.is_empty();
        let failure = |address: &str| {
            let section = sections.remove(address);
            (
                address.to_owned(),
                self.classify_section(section.as_ref().unwrap_or(&whole), address),
            )
        };
        failed.into_iter().map(failure).collect()
    }

    /// Returns the failure details for a recipient that the bounce's text does not name, based on
    /// the whole text.
    pub(super) fn failure_from_whole_text(&self, recipient: &str) -> BounceOrComplaint {
        self.classify_section(&self.whole_text_as_section(), recipient)
    }

    /// Splits the text into a section for each of `recipients` that it names. A line belongs to the
    /// most recently named recipient. If only one is named, the whole text applies to that
    /// recipient.
    pub(super) fn sections_by_recipient<'a>(
        &self,
        recipients: &BTreeSet<&'a str>,
    ) -> BTreeMap<&'a str, RecipientSection> {
        let mut lines_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let (mut shared, mut succeeded) = (Vec::new(), BTreeSet::new());
        let (mut owner, mut lists_successes) = (None, false);
        for line in self.text.lines() {
            if wording::is_heading(line) {
                (owner, lists_successes) = (None, wording::is_non_failure_heading(line));
            }
            let named =
                find_email_addresses(line).filter_map(|one| recipients.get(one.as_str()).copied());
            for address in named {
                owner = Some(address);
                lines_of.entry(address).or_default();
                if lists_successes || line.trim_start_matches(['<', ' ']).starts_with("250 ") {
                    succeeded.insert(address);
                }
            }
            match owner {
                Some(address) => lines_of.entry(address).or_default().push(line),
                None => shared.push(line),
            }
        }
        let is_alone = lines_of.len() == 1;
        lines_of.retain(|address, _| !succeeded.contains(address));
        let shared_section = RecipientSection::new(&shared, &shared);
        // A reply before the first recipient suggests that each reply precedes its recipient, and
        // so ends up in the previous recipient's section.
        let has_stray_reply = quoted_smtp_replies(&shared).next().is_some();
        let section = |lines: &[&str]| {
            if is_alone {
                return RecipientSection::new(&self.text.lines().collect::<Vec<_>>(), lines);
            }
            let mut section = RecipientSection::new(lines, lines);
            // If the recipient's section contains only addresses, the bounce lists several
            // recipients with one shared cause, so use the text that is common to all.
            if !section
                .diagnostic
                .split(' ')
                .any(|word| !word.contains('@') && word.len() > 1)
            {
                section.diagnostic.clone_from(&shared_section.diagnostic);
                section.context.is_unreliable = true;
            }
            section.context.is_unreliable |= has_stray_reply;
            section
        };
        lines_of
            .iter()
            .map(|(address, lines)| (*address, section(lines)))
            .collect()
    }

    fn whole_text_as_section(&self) -> RecipientSection {
        let lines: Vec<&str> = self.text.lines().collect();
        RecipientSection::new(&lines, &lines)
    }

    fn classify_section(&self, section: &RecipientSection, recipient: &str) -> BounceOrComplaint {
        BounceOrComplaint {
            reporter: self.reporter_domain(),
            ..diagnostic::classify_diagnostic(&section.diagnostic, None, recipient, section.context)
        }
    }
}

impl RecipientSection {
    /// Builds a section. Its diagnostic is the first SMTP reply or status code in `lines`, or else
    /// the start of `prose`.
    fn new(lines: &[&str], prose: &[&str]) -> RecipientSection {
        let with_status = || {
            let at = lines
                .iter()
                .position(|line| find_enhanced_status(line).is_some())?;
            Some(join_lines_truncated(
                lines[at..]
                    .iter()
                    .copied()
                    .take_while(|line| !line.is_empty()),
            ))
        };
        let diagnostic = quoted_smtp_replies(lines).next().or_else(with_status);
        let text = wording::normalize_case_and_spaces(&lines.join(" "));
        RecipientSection {
            diagnostic: diagnostic.unwrap_or_else(|| join_lines_truncated(prose.iter().copied())),
            context: DiagnosticContext {
                is_unreliable: wording::suggests_mailbox_may_exist(&text) || has_other_cause(lines),
                is_after_content: wording::mentions_rejection_after_data(&text),
            },
        }
    }
}

/// Returns the SMTP replies quoted in `lines`. A reply ends with its paragraph or where the next
/// one begins.
fn quoted_smtp_replies<'a>(lines: &'a [&str]) -> impl Iterator<Item = String> + 'a {
    let starts = lines.iter().enumerate();
    let starts = starts.filter_map(|(at, line)| Some((at, find_smtp_reply(line)?.1)));
    starts.take(REPLIES_PER_RECIPIENT_MAX).map(|(at, first)| {
        let mut is_unfinished = first[3..].starts_with('-');
        let rest = lines[at + 1..].iter().copied().take_while(|line| {
            let Some((_, reply)) = find_smtp_reply(line) else {
                return !line.is_empty() && !wording::is_heading(line);
            };
            std::mem::replace(&mut is_unfinished, reply[3..].starts_with('-'))
        });
        join_lines_truncated(std::iter::once(first).chain(rest))
    })
}

/// Returns whether a reply in `lines` gives a cause that can also affect a valid address, such as a
/// full mailbox.
fn has_other_cause(lines: &[&str]) -> bool {
    quoted_smtp_replies(lines).any(|reply| {
        let reason =
            diagnostic::classify_diagnostic(&reply, None, "", DiagnosticContext::default()).reason;
        !matches!(
            reason,
            Some(Reason::UnknownRecipient | Reason::Other | Reason::Connection)
        )
    })
}

/// Joins lines up to the text limit of an event.
fn join_lines_truncated<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut text = String::new();
    for line in lines.map(str::trim) {
        if text.len() > TEXT_BYTES_MAX {
            break;
        }
        text.extend([&line[..line.floor_char_boundary(TEXT_BYTES_MAX)], " "]);
    }
    text
}
