//! Parses the human-readable text of a bounce.
//!
//! There are no server-specific parsers. The signed return path identifies the message and
//! therefore its recipients, so the text is searched for each recipient and the SMTP reply next to
//! it.

mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use events::{Feedback, Reason};
use mail_parser::decoders::html::html_to_text;

use super::diagnostic::{self, DiagnosticContext, addresses, find_reply, find_status, is_role};
use super::parts::{Fields, Part};
use super::{ADDRESSES_MAX, TEXT_BYTES_MAX, one_line};

/// Maximum replies examined per recipient. The first few in a transcript give the cause.
const REPLIES_MAX: usize = 4;

/// A report's own text, without the message that it quotes.
#[derive(PartialEq, Debug)]
pub(super) struct Notice {
    text: String,
    /// From and Subject of the report, in lower case.
    author: String,
    subject: String,
    /// The domain of the author.
    reporter: Arc<str>,
    /// The addresses in `X-Failed-Recipients`.
    failed: BTreeSet<String>,
    returns_message: bool,
}

/// What a notice says about one recipient.
pub(super) struct Section {
    pub(super) diagnostic: String,
    pub(super) context: DiagnosticContext,
}

impl Notice {
    /// `has_attachment`: one of the parts is the returned message or its header.
    pub(super) fn new(header: &Fields, parts: &[Part], has_attachment: bool) -> Notice {
        let of_type = |wanted: &'static str| {
            let found = parts.iter().filter(move |part| part.media_type == wanted);
            found.map(|part| part.text.as_str())
        };
        // Some servers attach the returned body as a second text part.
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
            // The quoted To field names all recipients, and the subject may have any words.
            is_quoting |= wording::quotes_header_field(line);
            if !is_quoting {
                text.extend([line, "\n"]);
            }
            is_quoting &= line.ends_with([',', ';']);
        }
        let failed = header.get_all("X-Failed-Recipients").flat_map(addresses);
        let author = header.get("From").to_lowercase();
        let address = addresses(&author).last().unwrap_or_default();
        Notice {
            text,
            reporter: one_line(address.rsplit('@').next().unwrap_or_default()),
            author,
            subject: header.get("Subject").to_lowercase(),
            failed: failed.take(ADDRESSES_MAX).collect(),
            returns_message,
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// The domain of the report's author.
    pub(super) fn reporter(&self) -> Arc<str> {
        self.reporter.clone()
    }

    /// Returns whether this is a bounce rather than an automatic reply or a delay or success
    /// notification.
    pub(super) fn reports_failure(&self) -> bool {
        if !self.failed.is_empty() {
            return true;
        }
        let text = wording::normalize(&self.text);
        if wording::is_reply(&self.subject) || wording::is_delay(&self.subject, &text) {
            return false;
        }
        let in_subject = wording::is_failure_subject(&self.subject);
        let in_words = wording::is_failure(&text);
        if wording::is_server(&self.author) {
            let has_reply = self.text.lines().any(|line| find_reply(line).is_some());
            // In an unknown language, the returned message is the only sign of a bounce.
            let is_success = wording::is_success(&self.subject) || wording::is_success(&text);
            return in_subject || in_words || has_reply || self.returns_message && !is_success;
        }
        // People and ticket systems write such words too, repeat the original subject, and have
        // numbers like "Suite 400" in their signatures.
        let is_refusal = |line: &str| {
            find_reply(line).is_some_and(|(code, rest)| {
                matches!(code, 550..=554) || find_status(rest).is_some()
            })
        };
        let has_reply = self.text.lines().any(is_refusal);
        in_words && has_reply || (in_words || has_reply) && (in_subject || self.returns_message)
    }

    /// Whether `recipient` wrote this notice, which makes it a reply.
    pub(super) fn is_from(&self, recipient: &str) -> bool {
        !wording::is_server(&self.author) && addresses(&self.author).any(|one| one == recipient)
    }

    /// Returns whether an address outside `recipients` appears to be listed as failed.
    pub(super) fn lists_others(&self, recipients: &BTreeSet<&str>) -> bool {
        let listed = self.text.lines().flat_map(|line| {
            let first_word = line
                .split_whitespace()
                .find(|word| word.contains(char::is_alphanumeric));
            let reply = find_reply(line).map(|(_, reply)| reply);
            let after_to = line.rsplit_once(" to ").map(|(_, rest)| rest);
            let bracketed = after_to.filter(|rest| rest.starts_with('<'));
            [first_word, reply, bracketed]
                .into_iter()
                .flatten()
                .flat_map(addresses)
        });
        let mut all = listed.chain(self.failed.iter().cloned());
        all.any(|one| !recipients.contains(one.as_str()) && !is_role(&one))
    }

    /// The failures of those `recipients` that the notice names.
    pub(super) fn failures(&self, recipients: &BTreeSet<&str>) -> Vec<(String, Feedback)> {
        let mut sections = self.sections(recipients);
        let is_listed = |address: &&str| self.failed.contains(*address);
        let mut failed: Vec<&str> = recipients.iter().copied().filter(is_listed).collect();
        if failed.is_empty() {
            failed.extend(sections.keys());
        }
        let mut whole = self.whole_section();
        whole.context.is_doubtful |= failed.len() > 1 || !sections.is_empty();
        let failure = |address: &str| {
            let section = sections.remove(address);
            (
                address.to_owned(),
                self.describe(section.as_ref().unwrap_or(&whole), address),
            )
        };
        failed.into_iter().map(failure).collect()
    }

    /// The failure of a recipient whom the notice does not name.
    pub(super) fn failure_of(&self, recipient: &str) -> Feedback {
        self.describe(&self.whole_section(), recipient)
    }

    /// Splits the text into a section for each of `recipients` that it names. A line belongs to the
    /// most recently named recipient. If only one is named, the whole text applies to that
    /// recipient.
    pub(super) fn sections<'a>(
        &self,
        recipients: &BTreeSet<&'a str>,
    ) -> BTreeMap<&'a str, Section> {
        let mut lines_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let (mut shared, mut succeeded) = (Vec::new(), BTreeSet::new());
        let (mut owner, mut lists_successes) = (None, false);
        for line in self.text.lines() {
            if wording::is_heading(line) {
                (owner, lists_successes) = (None, wording::is_non_failure_heading(line));
            }
            let named = addresses(line).filter_map(|one| recipients.get(one.as_str()).copied());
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
        let shared_section = Section::new(&shared, &shared);
        // If so, each reply may precede its recipient and end up in the previous recipient's
        // section.
        let has_stray_reply = replies(&shared).next().is_some();
        let section = |lines: &[&str]| {
            if is_alone {
                return Section::new(&self.text.lines().collect::<Vec<_>>(), lines);
            }
            let mut section = Section::new(lines, lines);
            // A list of addresses with one cause for all of them.
            if !section
                .diagnostic
                .split(' ')
                .any(|word| !word.contains('@') && word.len() > 1)
            {
                section.diagnostic.clone_from(&shared_section.diagnostic);
                section.context.is_doubtful = true;
            }
            section.context.is_doubtful |= has_stray_reply;
            section
        };
        lines_of
            .iter()
            .map(|(address, lines)| (*address, section(lines)))
            .collect()
    }

    fn whole_section(&self) -> Section {
        let lines: Vec<&str> = self.text.lines().collect();
        Section::new(&lines, &lines)
    }

    fn describe(&self, section: &Section, recipient: &str) -> Feedback {
        Feedback {
            reporter: self.reporter(),
            ..diagnostic::describe(&section.diagnostic, None, recipient, section.context)
        }
    }
}

impl Section {
    /// The diagnostic is the first reply in `lines`, or else the start of `prose`.
    fn new(lines: &[&str], prose: &[&str]) -> Section {
        let with_status = || {
            let at = lines.iter().position(|line| find_status(line).is_some())?;
            Some(join(
                lines[at..]
                    .iter()
                    .copied()
                    .take_while(|line| !line.is_empty()),
            ))
        };
        let diagnostic = replies(lines).next().or_else(with_status);
        let text = wording::normalize(&lines.join(" "));
        Section {
            diagnostic: diagnostic.unwrap_or_else(|| join(prose.iter().copied())),
            context: DiagnosticContext {
                is_doubtful: wording::raises_doubt(&text) || has_other_cause(lines),
                is_after_content: wording::is_after_content(&text),
            },
        }
    }
}

/// The SMTP replies that the lines quote. A reply ends with its paragraph or where the next begins.
fn replies<'a>(lines: &'a [&str]) -> impl Iterator<Item = String> + 'a {
    let starts = lines.iter().enumerate();
    let starts = starts.filter_map(|(at, line)| Some((at, find_reply(line)?.1)));
    starts.take(REPLIES_MAX).map(|(at, first)| {
        let mut is_unfinished = first[3..].starts_with('-');
        let rest = lines[at + 1..].iter().copied().take_while(|line| {
            let Some((_, reply)) = find_reply(line) else {
                return !line.is_empty() && !wording::is_heading(line);
            };
            std::mem::replace(&mut is_unfinished, reply[3..].starts_with('-'))
        });
        join(std::iter::once(first).chain(rest))
    })
}

/// Whether a reply in the lines gives a cause that fits a valid address.
fn has_other_cause(lines: &[&str]) -> bool {
    replies(lines).any(|reply| {
        let reason = diagnostic::describe(&reply, None, "", DiagnosticContext::default()).reason;
        !matches!(
            reason,
            Some(Reason::UnknownRecipient | Reason::Other | Reason::Connection)
        )
    })
}

/// Joins lines up to the text limit of an event.
fn join<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut text = String::new();
    for line in lines.map(str::trim) {
        if text.len() > TEXT_BYTES_MAX {
            break;
        }
        text.extend([&line[..line.floor_char_boundary(TEXT_BYTES_MAX)], " "]);
    }
    text
}
