//! Redacts email addresses in logs.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

/// How much of an email address appears in logs, which may be retained for long or by third
/// parties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressDetail {
    /// The full address: `bob@example.org`.
    #[default]
    Full,
    /// Only the domain: `*@example.org`.
    Domain,
    /// No part of the address: `*`.
    None,
}

/// The configuration keyword of each `AddressDetail` level.
const DETAIL_LEVEL_KEYWORDS: [(&str, AddressDetail); 3] = [
    ("full", AddressDetail::Full),
    ("domain", AddressDetail::Domain),
    ("none", AddressDetail::None),
];

impl AddressDetail {
    /// Redacts every address in `text` to this level. Remote replies often quote addresses, and
    /// so do URLs.
    pub fn redact(self, text: &str) -> Cow<'_, str> {
        if self == AddressDetail::Full || split_at_sign(text).is_none() {
            return Cow::Borrowed(text);
        }
        let mut redacted = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, domain)) = split_at_sign(rest) {
            let local = local_part_start(before);
            let length = leading_domain_len(domain);
            redacted.push_str(&before[..local]);
            // A bare `@example.org` names a domain, not a person.
            if local < before.len() || self == AddressDetail::None {
                redacted.push('*');
            }
            if self == AddressDetail::Domain {
                redacted.push('@');
                redacted.push_str(&domain[..length]);
            }
            rest = &domain[length..];
        }
        redacted.push_str(rest);
        Cow::Owned(redacted)
    }

    /// Redacts a remote reply about `recipient`, including the bare local part, which many servers
    /// quote.
    pub fn redact_reply<'a>(self, text: &'a str, recipient: &str) -> Cow<'a, str> {
        let redacted = self.redact(text);
        if self == AddressDetail::Full {
            return redacted;
        }
        let local = recipient.rsplit_once('@').map_or(recipient, |(l, _)| l);
        let local = local.trim_matches('"');
        // Also redact the local part without its `+tag`.
        let person = local.split('+').next().unwrap_or_default();
        let redacted = mask_word(redacted, local);
        if person == local {
            redacted
        } else {
            mask_word(redacted, person)
        }
    }
}

/// Splits `text` around its first `@`, which may be percent-encoded once or repeatedly.
fn split_at_sign(text: &str) -> Option<(&str, &str)> {
    text.match_indices(['@', '%']).find_map(|(at, sign)| {
        let rest = &text[at + 1..];
        let after = match sign {
            "@" => rest,
            _ => rest.trim_start_matches("25").strip_prefix("40")?,
        };
        Some((&text[..at], after))
    })
}

/// Replaces each whole-word, case-insensitive occurrence of `word` with `*`.
fn mask_word<'a>(text: Cow<'a, str>, word: &str) -> Cow<'a, str> {
    let (lower, word) = (text.to_ascii_lowercase(), word.to_ascii_lowercase());
    if word.is_empty() || !lower.contains(&word) {
        return text;
    }
    let mut redacted = String::with_capacity(text.len());
    let mut rest = 0;
    for (at, _) in lower.match_indices(&word) {
        let end = at + word.len();
        let goes_on = |c: Option<char>| c.is_some_and(char::is_alphanumeric);
        if !goes_on(text[..at].chars().next_back()) && !goes_on(text[end..].chars().next()) {
            redacted.push_str(&text[rest..at]);
            redacted.push('*');
            rest = end;
        }
    }
    redacted.push_str(&text[rest..]);
    Cow::Owned(redacted)
}

/// Returns the start offset of the local part at the end of `text`.
fn local_part_start(text: &str) -> usize {
    if let Some(inner) = text.strip_suffix('"') {
        // Find the opening quote, skipping escaped quotes (RFC 5321 section 4.1.2).
        let quotes = inner.match_indices('"').map(|(at, _)| at);
        let mut opening = quotes.filter(|&at| !inner[..at].ends_with('\\'));
        return opening.next_back().unwrap_or(0);
    }
    let ends = |c: char| c.is_whitespace() || "<>()[]:;,\"\\".contains(c);
    match text.char_indices().rev().find(|&(_, c)| ends(c)) {
        Some((at, c)) => at + c.len_utf8(),
        None => 0,
    }
}

/// Returns the length in bytes of the domain at the start of `text`.
fn leading_domain_len(text: &str) -> usize {
    if let Some(literal) = text.strip_prefix('[') {
        let belongs = |c: char| c.is_ascii_alphanumeric() || c == ':' || c == '.';
        let end = literal.find(|c| !belongs(c)).unwrap_or(literal.len());
        return if literal[end..].starts_with(']') {
            end + 2
        } else {
            0
        };
    }
    let belongs = |c: char| c.is_alphanumeric() || c == '-' || c == '.' || c == '_';
    let length = text.find(|c| !belongs(c)).unwrap_or(text.len());
    // Exclude a period that ends the sentence.
    text[..length].trim_end_matches('.').len()
}

impl fmt::Display for AddressDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = DETAIL_LEVEL_KEYWORDS
            .iter()
            .find(|(_, detail)| detail == self);
        f.write_str(word.map_or("full", |(word, _)| word))
    }
}

/// Error returned when a string is not the name of an [`AddressDetail`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid setting `{input}` for how much of an email address to log: expected full, domain or none"
)]
pub struct ParseAddressDetailError {
    input: String,
}

impl FromStr for AddressDetail {
    type Err = ParseAddressDetailError;

    fn from_str(text: &str) -> Result<AddressDetail, Self::Err> {
        DETAIL_LEVEL_KEYWORDS
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(text.trim()))
            .map(|(_, detail)| *detail)
            .ok_or_else(|| ParseAddressDetailError {
                input: text.to_owned(),
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn redacts_addresses_anywhere_in_text() {
        for (text, domain, none) in [
            ("bob@example.org", "*@example.org", "*"),
            (
                "<bob@example.org>: no such user",
                "<*@example.org>: no such user",
                "<*>: no such user",
            ),
            ("\"bob smith\"@example.org", "*@example.org", "*"),
            (
                "to \"a\\\"b c\"@[192.0.2.1] and ü+x@bücher.example.",
                "to *@[192.0.2.1] and *@bücher.example.",
                "to * and *.",
            ),
            (
                "no RelayDomain lets 10.1.2.3 send as @vm",
                "no RelayDomain lets 10.1.2.3 send as @vm",
                "no RelayDomain lets 10.1.2.3 send as *",
            ),
            (
                "a@b@c.example, d@e.example",
                "*@b@c.example, *@e.example",
                "**, *",
            ),
            ("GET /a/bob%40x.example;", "GET *@x.example;", "GET *;"),
            ("b%2Bc%2540x.example", "*@x.example", "*"),
            ("100% of 40", "100% of 40", "100% of 40"),
            ("nobody", "nobody", "nobody"),
            ("@", "@", "*"),
        ] {
            assert_eq!(AddressDetail::Full.redact(text), text);
            assert_eq!(AddressDetail::Domain.redact(text), domain);
            assert_eq!(AddressDetail::None.redact(text), none);
        }
    }

    #[test]
    fn redacts_bare_local_part_in_replies() {
        for (recipient, text, domain) in [
            (
                "bob@d.example",
                "5.1.1 bob... User unknown",
                "5.1.1 *... User unknown",
            ),
            (
                "Bob@d.example",
                "mailbox <BOB> of bob@d.example, not of bobby",
                "mailbox <*> of *@d.example, not of bobby",
            ),
            ("bob+a@d.example", "no bob, no bob+a", "no *, no *"),
            ("\"b b\"@d.example", "unknown: b b", "unknown: *"),
            ("ü@d.example", "kein ü", "kein *"),
            ("@", "no such user", "no such user"),
        ] {
            assert_eq!(AddressDetail::Full.redact_reply(text, recipient), text);
            assert_eq!(AddressDetail::Domain.redact_reply(text, recipient), domain);
            let none = domain.replace("*@d.example", "*");
            assert_eq!(AddressDetail::None.redact_reply(text, recipient), none);
        }
    }

    #[test]
    fn level_names_round_trip() {
        for (word, detail) in DETAIL_LEVEL_KEYWORDS {
            assert_eq!(detail.to_string(), word);
            assert_eq!(word.to_uppercase().parse(), Ok(detail));
        }
        assert!("some".parse::<AddressDetail>().is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn redaction_removes_every_local_part(before in "[ -~ü]{0,20}", local in "[a-z0-9.+]{1,12}", after in "[ <>(),;:ü]{0,9}") {
            let text = format!("{before} {local}xyzzy@example.org{after}");
            prop_assert!(!AddressDetail::Domain.redact(&text).contains("xyzzy@"));
            prop_assert!(!AddressDetail::None.redact(&text).contains("xyzzy"));
        }
    }
}
