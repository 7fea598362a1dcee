//! The `Authentication-Results` field (RFC 8601): ours, and whether a foreign one claims to be ours.

use crate::spf::SpfResult;
use crate::text::{self, NAME_BYTES_MAX};
use crate::{Outcome, Results, UNDECIDED, UNKNOWN_CLIENT};

/// Octets that our field stays below, with all signatures and domains at their limits; that of ordinary mail has about 400.
pub const FIELD_BYTES_MAX: usize = 16 * 1024;
/// Octets of a reason: a sentence with a domain and a term in it.
const REASON_BYTES_MAX: usize = 160;
/// Octets after which a line is folded where it can be (RFC 5322 section 2.1.1).
const LINE_BYTES: usize = 78;

/// Signs that a reader of the field could take for syntax.
const RESERVED: &[u8] = b"\"\\();=";

/// A field that is being written.
struct Writer {
    text: String,
    /// Where its last line begins.
    line: usize,
}

impl Results {
    /// The field, with its name and its last line end, in ASCII.
    pub fn field(&self, authserv_id: &str) -> String {
        let id = value(authserv_id, NAME_BYTES_MAX);
        let mut out = Writer {
            text: format!("Authentication-Results: {id}"),
            line: 0,
        };
        let iprev = &self.iprev;
        out.result("iprev", iprev.outcome, iprev.reason.as_deref());
        if !iprev.address.is_unspecified() {
            out.property("policy.iprev", Some(&iprev.address.to_string()));
        }
        if let Some(name) = &iprev.name {
            out.word(&format!("({})", sanitize(name, NAME_BYTES_MAX)));
        }
        // Who reads only one SPF result reads the first.
        if let Some(spf) = &self.mail_from {
            out.spf("smtp.mailfrom", spf);
        }
        out.spf("smtp.helo", &self.helo);
        if self.dkim.is_empty() {
            out.result("dkim", Outcome::None, None);
        }
        for dkim in &self.dkim {
            out.result("dkim", dkim.outcome, dkim.reason.as_deref());
            out.property("header.d", dkim.domain.as_deref());
            out.property("header.s", dkim.selector.as_deref());
            out.property("header.a", dkim.algorithm.as_deref());
            out.property("header.b", dkim.signature.as_deref());
        }
        for dmarc in &self.dmarc {
            out.result("dmarc", dmarc.outcome, dmarc.reason.as_deref());
            if let Some(policy) = dmarc.policy {
                out.word(&format!("(p={policy} dis={})", dmarc.disposition));
            }
            out.property("header.from", dmarc.domain.as_deref());
        }
        out.text + "\r\n"
    }
}

impl Writer {
    fn result(&mut self, method: &str, outcome: Outcome, reason: Option<&str>) {
        self.text.push(';');
        self.fold();
        self.text.extend([method, "=", outcome.as_str()]);
        let reason = match reason {
            Some(UNKNOWN_CLIENT | UNDECIDED) => reason,
            // The others name our name servers, which are no business of recipients.
            _ if outcome == Outcome::TempError => Some("no answer from the DNS"),
            _ => reason,
        };
        if let Some(reason) = reason {
            // Our own sentences have no reserved signs, but may quote a record that does.
            let reason = text::escaped(reason.as_bytes(), REASON_BYTES_MAX, RESERVED);
            self.word(&format!("reason={}", value(&reason, REASON_BYTES_MAX)));
        }
    }

    /// The domain alone, for SPF proves no local part (RFC 8601 section 2.7.2).
    fn spf(&mut self, identity: &str, spf: &SpfResult) {
        let reason = spf.problem.as_ref().map(ToString::to_string);
        self.result("spf", spf.outcome, reason.as_deref());
        self.property(identity, Some(&spf.domain));
    }

    fn property(&mut self, name: &str, text: Option<&str>) {
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            self.word(&format!("{name}={}", value(text, NAME_BYTES_MAX)));
        }
    }

    fn word(&mut self, word: &str) {
        // With the space before it and the semicolon that may follow.
        match self.text.len() - self.line + word.len() + 2 > LINE_BYTES {
            true => self.fold(),
            false => self.text.push(' '),
        }
        self.text.push_str(word);
    }

    fn fold(&mut self) {
        self.text.push_str("\r\n");
        self.line = self.text.len();
        self.text.push('\t');
    }
}

/// A token, or else a quoted string (RFC 2045 section 5.1).
fn value(text: &str, bytes_max: usize) -> String {
    let text = sanitize(text, bytes_max);
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '+');
    match !text.is_empty() && text.chars().all(plain) {
        true => text,
        false => format!("\"{text}\""),
    }
}

/// Signs are replaced, not escaped: many filters split this field at semicolons or search it for `dkim=pass`, quotes or not.
fn sanitize(text: &str, bytes_max: usize) -> String {
    let is_reserved = |c: char| RESERVED.iter().any(|byte| char::from(*byte) == c);
    text::printable(text.as_bytes(), bytes_max).replace(is_reserved, "?")
}

/// Whether a field with this value (all that follows the colon) must go because a reader could take it for one that
/// `authserv_id` wrote (RFC 8601 section 5). In doubt it must.
pub fn claims_authserv_id(value: &[u8], authserv_id: &str) -> bool {
    // An octet that is no UTF-8 may be white space in the reader's character set.
    let value = String::from_utf8_lossy(value).replace(char::REPLACEMENT_CHARACTER, " ");
    let id = authserv_id.trim_end_matches('.');
    let rest = after_comments(&value);
    // Once decoded, an encoded word can end its comment.
    value[..value.len() - rest.len()].contains("=?")
        || begins_with_id(rest, id)
        || begins_with_id(after_flat_comments(&value), id)
}

fn begins_with_id(text: &str, id: &str) -> bool {
    let mut rest = text;
    let unquoted: String;
    if let Some(quoted) = rest.strip_prefix('"') {
        // Its end needs no search: the closing quote ends the name.
        unquoted = quoted.replace(['\\', '\r', '\n'], "");
        rest = unquoted.trim_start();
    }
    let in_name = |c: char| {
        c.is_ascii_alphanumeric()
            || matches!(c, '.' | '-' | '_')
            || !c.is_ascii() && !c.is_whitespace()
    };
    // The id itself may have any sign in it.
    let is_same = rest
        .split_at_checked(id.len())
        .is_some_and(|(start, behind)| {
            start.eq_ignore_ascii_case(id) && !behind.trim_start_matches('.').starts_with(in_name)
        });
    let (name, behind) = rest.split_at(rest.find(|c| !in_name(c)).unwrap_or(rest.len()));
    let is_same_domain = || text::domain(name).is_some_and(|name| Some(name) == text::domain(id));
    // No valid field has an encoded word here, and some libraries decode it before a filter sees the field.
    is_same || behind.starts_with("=?") || is_same_domain()
}

/// What follows white space and comments, which nest (RFC 5322 section 3.2.2).
fn after_comments(text: &str) -> &str {
    let (mut depth, mut escaped) = (0_usize, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if std::mem::take(&mut escaped) => {}
            '(' => depth += 1,
            ')' if depth > 0 => depth -= 1,
            '\\' if depth > 0 => escaped = true,
            _ if depth > 0 || c.is_whitespace() || c.is_control() => {}
            _ => return &text[at..],
        }
    }
    ""
}

/// The same for a reader that ends each comment at the first closing parenthesis.
fn after_flat_comments(text: &str) -> &str {
    let mut rest = text.trim_start();
    while let Some((_, behind)) = rest.strip_prefix('(').and_then(|rest| rest.split_once(')')) {
        rest = behind.trim_start();
    }
    rest
}
