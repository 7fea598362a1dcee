//! Fixes the header of submitted mail (RFC 6409 section 8) by adding missing fields and removing
//! unwanted ones. Applications, cron jobs and printers often send only a body, and large providers
//! reject mail without Date or Message-ID.
//!
//! Signed fields are left unchanged.

use memchr::memchr;

use crate::header::{Field, HeaderScanner, HeaderSummary, field_name, split_fields};
use crate::limits::{FIELD_BYTES_MAX, HEADER_BYTES_MAX};
use crate::mbox::{is_mbox_line, starts_like_mbox_line};
use crate::send_options::{FieldOptions, InvalidOptionField, OptionField};
use crate::time::format_rfc5322_date;

/// Fields that are removed. Blind copies must stay hidden (RFC 5322 section 3.6.3), and only the
/// final server writes Return-Path (RFC 5321 section 4.4).
const REMOVED_FIELDS: [&str; 3] = ["bcc", "resent-bcc", "return-path"];
/// Fields that every message must have.
const REQUIRED_FIELDS: [&str; 3] = ["from", "date", "message-id"];
/// Signature fields. The fields that they list must not be changed or added (RFC 6376 section 3.5,
/// RFC 8617 section 4.1.2).
const SIGNATURE_FIELDS: [&str; 2] = ["dkim-signature", "arc-message-signature"];
/// Common fields, used to tell a real header from body text that looks like one.
const COMMON_FIELDS: [&str; 11] = [
    "return-path",
    "from",
    "sender",
    "reply-to",
    "to",
    "cc",
    "bcc",
    "subject",
    "date",
    "message-id",
    "mime-version",
];
/// Field name prefixes that also identify a real header.
const COMMON_FIELD_PREFIXES: [&str; 5] = ["x-", "content-", "resent-", "received", "dkim-"];

/// Default values for required header fields that a message lacks.
#[derive(Clone, Debug)]
pub struct DefaultHeaderFields {
    /// The author's address. `None` for the null path or a non-ASCII address.
    pub from: Option<String>,
    /// The time for Date, in milliseconds since the Unix epoch. A later send time takes its place.
    pub unix_ms: u64,
    /// The Message-ID, including angle brackets.
    pub message_id: String,
}

/// Buffers the header block of a submitted message and fixes it once it is complete.
#[derive(Debug)]
pub struct SubmissionHeaderFixer {
    defaults: DefaultHeaderFields,
    buffer: Vec<u8>,
    /// Offset just after any leading lines that start like mbox separators. The header fields begin
    /// here.
    mbox_end: usize,
    /// Offset of the first line not yet known to belong to the header.
    end: usize,
    /// Offset up to which the buffer has been searched for line endings.
    searched: usize,
}

/// A submitted message's header after fix-ups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FixedSubmission {
    /// The fixed header block, followed by the body bytes received so far.
    pub content: Vec<u8>,
    /// Summary of the fixed header.
    pub header: HeaderSummary,
    /// The options that `X-Postroad-*` fields set. These fields are removed unless they are signed.
    pub options: Result<FieldOptions, InvalidOptionField>,
}

impl SubmissionHeaderFixer {
    /// Creates a buffer for the start of a message.
    pub fn new(defaults: DefaultHeaderFields) -> SubmissionHeaderFixer {
        SubmissionHeaderFixer {
            defaults,
            buffer: Vec::new(),
            mbox_end: 0,
            end: 0,
            searched: 0,
        }
    }

    /// Buffers `content`. Once the header has ended, returns everything received so far and must
    /// not be called again.
    pub fn push(&mut self, content: &[u8]) -> Option<FixedSubmission> {
        self.buffer.extend_from_slice(content);
        while let Some(length) = memchr(b'\n', &self.buffer[self.searched..]) {
            let next = self.searched + length + 1;
            self.searched = next;
            let line = self.buffer[self.end..next].trim_ascii_end();
            let folded = matches!(self.buffer[self.end], b' ' | b'\t') && self.end > self.mbox_end;
            if line.is_empty() && !folded {
                return Some(self.build_fixed_header(next));
            }
            let mbox =
                self.end == self.mbox_end && starts_like_mbox_line(&self.buffer[self.end..next]);
            // `HeaderScanner` truncates lines the same way, and both must agree on where the header
            // ends.
            let begin = &line[..line.len().min(FIELD_BYTES_MAX)];
            if !folded && !mbox && field_name(begin).is_none() {
                // The body starts without a blank line.
                return Some(self.build_fixed_header(self.end));
            }
            if mbox {
                self.mbox_end = next;
            }
            self.end = next;
        }
        self.searched = self.buffer.len();
        // If the buffer is this large, the unterminated line must be body text, because a header of
        // this size would already have been rejected.
        (self.buffer.len() > 2 * HEADER_BYTES_MAX).then(|| self.build_fixed_header(self.end))
    }

    /// Completes a message that ended within its header or its first body line.
    pub fn finish(mut self) -> FixedSubmission {
        self.build_fixed_header(self.end)
    }

    /// Sets a send time that was given outside the header.
    pub fn set_send_time(&mut self, unix_ms: u64) {
        self.defaults.unix_ms = self.defaults.unix_ms.max(unix_ms);
    }

    /// Returns the number of buffered bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the lower-case name and start offset of each header field.
    ///
    /// The list is not maintained while the header arrives, because for short fields it is many
    /// times larger than the fields.
    fn field_names_and_offsets(&self) -> Vec<(String, usize)> {
        let (mut starts, mut at) = (Vec::new(), self.mbox_end);
        for field in split_fields(&self.buffer[at..self.end]) {
            starts.push((String::from_utf8_lossy(field.name).to_ascii_lowercase(), at));
            at += field.whole.len();
        }
        starts
    }

    /// Builds the fixed header. `text` is the offset at which the body starts.
    fn build_fixed_header(&mut self, mut text: usize) -> FixedSubmission {
        let mut starts = self.field_names_and_offsets();
        // `ERROR: the disk is full` looks like a field, and `From now on` like an mbox line. Treat
        // them as body text if no common field is present. Only complete mbox lines are removed.
        if !starts.iter().any(|(name, _)| is_common_field(name)) {
            let lines = self.buffer[..self.mbox_end].split_inclusive(|byte| *byte == b'\n');
            let mbox_lines = lines.take_while(|line| is_mbox_line(line));
            let first: usize = mbox_lines.map(<[u8]>::len).sum();
            if first < self.end {
                text = first;
            }
            starts.clear();
        }
        let ends = starts.iter().skip(1).map(|(_, at)| *at);
        let ends = ends.chain([self.end]);
        let fields = starts.iter().zip(ends);
        let mut fields: Vec<(&str, &[u8])> = fields
            .map(|((name, from), to)| (&**name, &self.buffer[*from..to]))
            .collect();
        let options = take_option_fields(&mut fields);
        for name in REMOVED_FIELDS {
            remove_unsigned(&mut fields, name);
        }
        let mut signed = REQUIRED_FIELDS.to_vec();
        signed.retain(|name| most_signed(&fields, name) > 0);
        fields.retain(|(name, field)| {
            !(REQUIRED_FIELDS.contains(name) && is_empty(field)) || signed.contains(name)
        });
        let has = |name: &str| fields.iter().any(|(field, _)| *field == name);
        let mut content = Vec::with_capacity(self.buffer.len() + 256);
        for (_, field) in &fields {
            content.extend_from_slice(field);
        }
        let mut add = |name: &str, value: &str| {
            let lower = name.to_ascii_lowercase();
            if !has(&lower) && !signed.contains(&&*lower) {
                content.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
            }
        };
        if let Some(from) = &self.defaults.from {
            add("From", from);
        }
        // Mail programs show and sort by Date, so scheduled mail would arrive looking old.
        let send_at_ms = options.as_ref().ok().and_then(|it| it.send_at_ms);
        let date_ms = self.defaults.unix_ms.max(send_at_ms.unwrap_or(0));
        add("Date", &format_rfc5322_date(date_ms));
        add("Message-ID", &self.defaults.message_id);
        content.extend_from_slice(b"\r\n");
        let mut scanner = HeaderScanner::new(usize::MAX);
        // Cannot fail, because the limit is `usize::MAX`.
        let _ = scanner.push(&content);
        content.extend_from_slice(&self.buffer[text..]);
        self.buffer = Vec::new();
        FixedSubmission {
            content,
            header: scanner.finish(),
            options,
        }
    }
}

/// Parses the fields that set options, and removes those that no signature covers.
fn take_option_fields(fields: &mut Vec<(&str, &[u8])>) -> Result<FieldOptions, InvalidOptionField> {
    let (mut options, mut present) = (FieldOptions::default(), Vec::new());
    for (name, text) in fields.iter() {
        let Some(field) = OptionField::from_name(name) else {
            continue;
        };
        let applied = options.apply(field, field_value(text));
        applied.map_err(|error| InvalidOptionField { field, error })?;
        if !present.contains(name) {
            present.push(*name);
        }
    }
    for name in present {
        remove_unsigned(fields, name);
    }
    Ok(options)
}

/// Removes the fields named `name` that no signature covers.
fn remove_unsigned(fields: &mut Vec<(&str, &[u8])>, name: &str) {
    let present = fields.iter().filter(|(other, _)| *other == name).count();
    let mut unsigned = present.saturating_sub(most_signed(fields, name));
    fields.retain(|(other, _)| {
        let is_removed = *other == name && unsigned > 0;
        unsigned -= usize::from(is_removed);
        !is_removed
    });
}

/// Returns whether a DKIM or ARC signature in the header `block` covers the fields named `name`,
/// or their absence.
pub fn is_field_signed(block: &[u8], name: &str) -> bool {
    signed_field_count(block, name) > 0
}

/// Returns how many of the fields named `name` a DKIM or ARC signature in the header `block` covers.
/// They are the last ones (RFC 6376 section 5.4.2). The count can exceed the number of fields.
pub fn signed_field_count(block: &[u8], name: &str) -> usize {
    let is_signature = |field: &Field<'_>| {
        let mut signatures = SIGNATURE_FIELDS.iter();
        signatures.any(|signature| field.has_name(signature.as_bytes()))
    };
    let signatures = split_fields(block).filter(is_signature);
    let counts = signatures.map(|signature| times_listed(signature.value, name));
    counts.max().unwrap_or(0)
}

/// Like [`signed_field_count`], for fields with their names in lower case.
fn most_signed(fields: &[(&str, &[u8])], name: &str) -> usize {
    let signatures = fields.iter().filter(|it| SIGNATURE_FIELDS.contains(&it.0));
    let counts = signatures.map(|(_, field)| times_listed(field_value(field), name));
    counts.max().unwrap_or(0)
}

/// Returns how often the `h=` tag of a signature lists `name`. Tag names are case-sensitive, and a
/// repeated tag makes the signature invalid (RFC 6376 section 3.2).
fn times_listed(signature: &[u8], name: &str) -> usize {
    let mut lists = signature.split(|byte| *byte == b';').filter_map(|tag| {
        let rest = tag.trim_ascii_start().strip_prefix(b"h")?;
        rest.trim_ascii_start().strip_prefix(b"=")
    });
    let (Some(list), None) = (lists.next(), lists.next()) else {
        return 0;
    };
    list.split(|byte| *byte == b':')
        .filter(|listed| listed.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
        .count()
}

/// Returns the text after the colon.
fn field_value(field: &[u8]) -> &[u8] {
    &field[memchr(b':', field).map_or(field.len(), |colon| colon + 1)..]
}

/// Returns whether the field has an empty value.
fn is_empty(field: &[u8]) -> bool {
    field_value(field).trim_ascii().is_empty()
}

/// Returns whether `name` is a common mail header field.
fn is_common_field(name: &str) -> bool {
    COMMON_FIELD_PREFIXES
        .iter()
        .any(|family| name.starts_with(family))
        || COMMON_FIELDS.contains(&name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn fix_submitted_message(text: &str) -> String {
        let defaults = || DefaultHeaderFields {
            from: Some("<a@b.example>".into()),
            unix_ms: NOW_MS,
            message_id: "<ID>".into(),
        };
        let all = |size: usize| {
            let (mut header, mut out) = (Some(SubmissionHeaderFixer::new(defaults())), Vec::new());
            let mut size_of_header = 0;
            for piece in text.as_bytes().chunks(size) {
                let Some(open) = &mut header else {
                    out.extend_from_slice(piece);
                    continue;
                };
                if let Some(done) = open.push(piece) {
                    (size_of_header, header) = (done.header.size, None);
                    out.extend(done.content);
                }
            }
            if let Some(open) = header {
                let done = open.finish();
                size_of_header = done.header.size;
                out.extend(done.content);
            }
            let end = memchr::memmem::find(&out, b"\r\n\r\n");
            assert_eq!(Some(size_of_header), end.map(|end| end + 4));
            String::from_utf8(out).unwrap()
        };
        let whole = all(text.len().max(1));
        assert_eq!(all(1), whole, "octet by octet");
        let whole = whole.replace(&format_rfc5322_date(NOW_MS), "DATE");
        whole.replace("\r\n", "|")
    }

    #[test]
    fn adds_missing_fields_and_removes_bcc() {
        for (given, taken) in [
            (
                "From: x|To: y|Date: d|Message-ID: <1>||text|",
                "From: x|To: y|Date: d|Message-ID: <1>||text|",
            ),
            (
                "From: x|Bcc: secret,| more|To: y||text|",
                "From: x|To: y|Date: DATE|Message-ID: <ID>||text|",
            ),
            (
                "Date:|From: x|Message-ID: |\t||text|",
                "From: x|Date: DATE|Message-ID: <ID>||text|",
            ),
            (
                "disk is full|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||disk is full|",
            ),
            (
                "Subject: x|no field||text|",
                "Subject: x|From: <a@b.example>|Date: DATE|Message-ID: <ID>||no field||text|",
            ),
            (
                "From a@b Thu Dec 17 10:00:00 2026|From: x|DATE: d|message-id: 1|",
                "From: x|DATE: d|message-id: 1||",
            ),
            (
                "From now on|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||From now on|",
            ),
            (
                "From 10:00 on the power is off|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||From 10:00 on the power is off|",
            ),
            (
                "From Alice, Thu Dec 17 10:00: we meet|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||From Alice, Thu Dec 17 10:00: we meet|",
            ),
            (
                ">From - Thu,  7 Dec 2026 10:00:00 +0100|From: x|DATE: d|message-id: 1||text|",
                "From: x|DATE: d|message-id: 1||text|",
            ),
            (
                "ERROR: disk 3|Since: 10:00||call us|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||ERROR: disk 3|Since: 10:00||call us|",
            ),
            (
                "ERROR: disk 3|failed|",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||ERROR: disk 3|failed|",
            ),
            (
                "Subject: disk 3||failed",
                "Subject: disk 3|From: <a@b.example>|Date: DATE|Message-ID: <ID>||failed",
            ),
            (
                "no end",
                "From: <a@b.example>|Date: DATE|Message-ID: <ID>||no end",
            ),
            ("", "From: <a@b.example>|Date: DATE|Message-ID: <ID>||"),
            ("||", "From: <a@b.example>|Date: DATE|Message-ID: <ID>|||"),
        ] {
            assert_eq!(fix_submitted_message(&given.replace('|', "\r\n")), taken);
        }
    }

    #[test]
    fn mbox_lines_and_return_paths_are_removed() {
        let mail = "From : x|Date: d|Message-ID: <1>||From here on|Return-Path: text|";
        for before in [
            "",
            "From a@b.example|",
            "From |",
            "From MAILER-DAEMON 2026-12-17T10:00:00Z|",
            "From \"a b\"@c.example  Do 17. Dez 10:00:00 CET 2026|",
            ">>From\t- Thu Dec 17 10:00:00 2026|",
            "From uucp Thu Dec 17 10:00:00 2026|>From a Thu Dec 17 09:59 2026 remote from b|",
            "Return-Path: <a@b.example>|return-path :|\t<>|",
            "From a@b.example|Return-Path: <a@b.example>|",
        ] {
            assert_eq!(
                fix_submitted_message(&format!("{before}{mail}").replace('|', "\r\n")),
                mail
            );
        }
        let added = "From: <a@b.example>|Date: DATE|Message-ID: <ID>||";
        for (given, text) in [
            ("From a@b Thu Dec 17 10:00:00 2026||text|", "text|"),
            ("From a@b Thu Dec 17 10:00:00 2026| text|", " text|"),
            ("From now on||text|", "From now on||text|"),
            (
                "From the server|ERROR: disk 3|",
                "From the server|ERROR: disk 3|",
            ),
            ("Return-Path: <a@b.example>||text|", "text|"),
        ] {
            assert_eq!(
                fix_submitted_message(&given.replace('|', "\r\n")),
                format!("{added}{text}")
            );
        }
    }

    #[test]
    fn overlong_field_name_ends_the_header() {
        let spaces = " ".repeat(FIELD_BYTES_MAX);
        for name in ["X".repeat(FIELD_BYTES_MAX), format!("From{spaces}")] {
            let line = format!("{name}: b");
            let taken = fix_submitted_message(&format!("From: a\r\n{line}\r\nFrom: c\r\n\r\n"));
            let header = "From: a|Date: DATE|Message-ID: <ID>|";
            assert_eq!(taken, format!("{header}|{line}|From: c||"));
        }
    }

    #[test]
    fn a_line_without_end_takes_time_by_its_length() {
        test_support::assert_linear_time("one line", 2 * HEADER_BYTES_MAX, |size| {
            let line = "x".repeat(size);
            assert!(fix_submitted_message(&line).ends_with(&format!("||{line}")));
        });
    }

    #[test]
    fn summary_describes_the_fixed_header() {
        let text =
            "From a@b.example Thu Dec 17 10:00:00 2026|Subject: \u{fc}|Message-ID: <1@x>||text|";
        let defaults = DefaultHeaderFields {
            from: Some("<a@b.example>".into()),
            unix_ms: NOW_MS,
            message_id: "<ID>".into(),
        };
        let mut header = SubmissionHeaderFixer::new(defaults);
        let header = header
            .push(text.replace('|', "\r\n").as_bytes())
            .unwrap()
            .header;
        assert_eq!(header.message_id.as_deref(), Some("<1@x>"));
        assert_eq!(header.from.as_deref(), Some("<a@b.example>"));
        assert!(header.has_date && header.eight_bit);
    }

    #[test]
    fn option_fields_are_removed_unless_signed() {
        let rest = "From: x|Date: d|Message-ID: <1>|X-Postroad-Inbox: a||X-Postroad-Tag: text|";
        let signed = "DKIM-Signature: h=from:X-Postroad-Tag; b=x|X-Postroad-Tag: a|";
        for (given, kept) in [
            ("X-Postroad-Tag: a,| b|x-postroad-metadata : k=v|", ""),
            ("X-POSTROAD-SEND-AT: 2030-01-31T09:00:00Z|", ""),
            (&format!("{signed}X-Postroad-Idempotency-Key: 1|"), signed),
        ] {
            let taken = fix_submitted_message(&format!("{given}{rest}").replace('|', "\r\n"));
            assert_eq!(taken, format!("{kept}{rest}"));
        }
    }

    #[test]
    fn an_added_date_is_the_send_time_unless_that_has_passed() {
        for (send_at, date) in [
            (
                "2030-01-31T10:00:00+01:00",
                "Thu, 31 Jan 2030 09:00:00 +0000",
            ),
            ("2001-01-01T00:00:00Z", "DATE"),
        ] {
            let taken = fix_submitted_message(&format!("X-Postroad-Send-At: {send_at}\r\n\r\n"));
            assert!(taken.contains(&format!("|Date: {date}|")), "{taken}");
        }
    }

    #[test]
    fn signed_fields_are_unchanged() {
        for (given, taken) in [
            (
                "DKIM-Signature: h=from:date:|\tbcc:Message-Id; b=x|From: x|Bcc: y||text|",
                "DKIM-Signature: h=from:date:|\tbcc:Message-Id; b=x|From: x|Bcc: y||text|",
            ),
            (
                "DKIM-Signature: h=from:date; b=x|From: x|Bcc: secret|Date: d||text|",
                "DKIM-Signature: h=from:date; b=x|From: x|Date: d|Message-ID: <ID>||text|",
            ),
        ] {
            assert_eq!(fix_submitted_message(&given.replace('|', "\r\n")), taken);
        }
    }

    #[test]
    fn only_the_list_of_signed_fields_keeps_a_private_field() {
        let rest = "From: x|Date: d|Message-ID: <1>||text|";
        for signature in ["DKIM-Signature", "arc-message-signature"] {
            for name in ["Bcc", "Resent-Bcc", "Return-Path", "X-Postroad-Tag"] {
                for (tags, is_kept) in [
                    ("h=from:NAME", true),
                    ("v=1;|\th| =| from :|\tNAME| ;b=x", true),
                    ("h=from; s=NAME", false),
                    ("h=from; d=NAME.example", false),
                    ("h=from; b=x/NAME+x", false),
                    ("bh=NAME; h=from", false),
                    ("h=from; z=To:y:NAME:z", false),
                    ("h=from:X-NAME:NAME.x:x_NAME", false),
                    ("H=NAME", false),
                    ("h=from; h=NAME", false),
                ] {
                    let tags = tags.replace("NAME", &name.to_uppercase());
                    let signed = format!("{signature}: {tags}|");
                    let given = format!("{signed}{name}: y|{rest}");
                    let content = given.replace('|', "\r\n");
                    let expected = if is_kept { given } else { signed + rest };
                    assert_eq!(fix_submitted_message(&content), expected);
                    assert_eq!(is_field_signed(content.as_bytes(), name), is_kept, "{tags}");
                }
            }
        }
    }

    #[test]
    fn a_signature_keeps_only_as_many_fields_as_it_lists() {
        let (signature, rest) = (
            "DKIM-Signature: h=bcc|",
            "From: x|Date: d|Message-ID: <1>||",
        );
        let given = format!("Bcc: added|{signature}Bcc: signed|Resent-Bcc: other|{rest}");
        let taken = fix_submitted_message(&given.replace('|', "\r\n"));
        assert_eq!(taken, format!("{signature}Bcc: signed|{rest}"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000,
            rng_seed: RngSeed::Fixed(16),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn header_fixup_preserves_every_input_line(begins in proptest::collection::vec(
            prop_oneof![
                Just("ERROR: "), Just("Subject: "), Just("To: "), Just("X-Y : "), Just("text "), Just(" folded "), Just("\t"), Just("From "),
                Just("From 10:00 "), Just(">From "), Just("http://x/"), Just("\u{fc}: "), Just("\r\n"), Just(": "), Just("DKIM-Signature: h=date; "),
            ], 0..12,
        )) {
            let lines = begins.iter().enumerate().map(|(number, begin)| format!("{begin}{number}\r\n"));
            let lines: Vec<String> = lines.collect();
            let taken = fix_submitted_message(&lines.concat());
            let mut rest = &taken[..];
            // If the message has a real header, leading `From ` lines are mbox separators and are
            // expected to be removed.
            let has_header = !taken.starts_with("From: <a@b.example>");
            let is_removed = |line: &String| has_header && starts_like_mbox_line(line.as_bytes());
            for line in lines.into_iter().skip_while(is_removed) {
                let line = line.replace("\r\n", "|");
                let line = line.trim_start_matches('|');
                let at = rest.find(line);
                prop_assert!(at.is_some(), "{line} is missing in {taken}");
                rest = &rest[at.unwrap_or_default() + line.len()..];
            }
        }
    }
}
