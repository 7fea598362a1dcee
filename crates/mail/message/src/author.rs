//! Lenient parsing of the author addresses in the From and Sender header fields.

mod strict;

pub use strict::{AUTHOR_ADDRESSES_MAX, AuthorAddresses, AuthorError};

use crate::header::{Field, split_fields};
use crate::{Domain, Mailbox};

/// The field with which an edge node marks mail that an account sends on behalf of a foreign
/// author. Its value is the From domain. Such mail is signed and routed for the domain of its
/// Sender.
pub const ON_BEHALF_FIELD: &str = "X-Postroad-On-Behalf-Of";

/// Start of the Unicode private-use range into which quoted special characters are mapped, so that
/// they lose their syntactic meaning.
const MASKED_CHAR_RANGE_START: u32 = 0xF_0000;

/// Returns the addresses in all From fields of a header block. `None` represents an invalid address
/// or a field without one.
///
/// Mail clients parse malformed fields differently, so every address that a client might display is
/// included.
pub fn parse_from_field_addresses(block: &[u8]) -> Vec<Option<Mailbox>> {
    // The colon must be on the field's first line.
    let is_from = |field: &Field| {
        field.has_name(b"from")
            && !field.whole[..field.whole.len() - field.value.len()].contains(&b'\n')
    };
    let of_field = |field: Field| match parse_address_list(field.value) {
        none if none.is_empty() => vec![None],
        found => found,
    };
    split_fields(block)
        .filter(is_from)
        .flat_map(of_field)
        .collect()
}

/// Parses an address list. `None` represents an invalid address.
pub fn parse_address_list(value: &[u8]) -> Vec<Option<Mailbox>> {
    let text = normalize_field_value(value);
    let mut found = Vec::new();
    for mailbox in split_address_list(&text) {
        let mut all = bracketed_addresses(mailbox).peekable();
        if all.peek().is_none() {
            collect_addresses(mailbox, &mut found);
        }
        // Skip a source route or URI scheme before the address, as in
        // `<@relay.example:a@shop.example>` or `<mailto:a@shop.example>`.
        all.for_each(|text| match text.rsplit_once(':') {
            Some((_, address)) if address.contains('@') => collect_addresses(address, &mut found),
            _ => collect_addresses(text, &mut found),
        });
    }
    found
}

/// Appends all addresses in `text` to `found`, treating only `@` as special.
fn collect_addresses(text: &str, found: &mut Vec<Option<Mailbox>>) {
    let parts: Vec<&str> = text.split('@').collect();
    for two in parts.windows(2) {
        let signs = ['<', '>', '"', '\''];
        let local = two[0].split_whitespace().next_back().unwrap_or_default();
        let domain = two[1].split_whitespace().next().unwrap_or_default();
        let (local, domain) = (local.trim_start_matches(signs), domain.trim_matches(signs));
        let address = format!("{}@{domain}", unmask_local_part(local));
        let address = Mailbox::parse(&address, true).ok();
        found.push(address.filter(|_| !has_encoded_word(local)));
    }
}

/// Returns whether `text` has an encoded word. RFC 2047 section 5 forbids them in addresses, and
/// some clients would decode one and display a different address.
pub(crate) fn has_encoded_word(text: &str) -> bool {
    let behind = text.split_once("=?").map(|(_, behind)| behind);
    behind.is_some_and(|behind| behind.contains("?="))
}

/// Restores the quoted special characters of a local part that `mask_quoted_specials` mapped to
/// private-use code points, and quotes the local part if there were any.
fn unmask_local_part(local: &str) -> String {
    let is_hidden =
        |c: char| (MASKED_CHAR_RANGE_START..MASKED_CHAR_RANGE_START + 0x80).contains(&u32::from(c));
    if !local.contains(is_hidden) {
        return local.into();
    }
    let mut text = String::from("\"");
    for c in local.chars() {
        match char::from_u32(u32::from(c).wrapping_sub(MASKED_CHAR_RANGE_START)) {
            Some(quoted) if is_hidden(c) => text.extend(['\\', quoted]),
            _ => text.push(c),
        }
    }
    text.push('"');
    text
}

/// Returns the domain of each address in an address list, as A-labels. `None` represents an invalid
/// domain.
///
/// Other text counts as a display name: `Shop, Inc. <a@shop.example>` has one address, although the
/// comma should be quoted.
pub fn address_list_domains(value: &[u8]) -> Vec<Option<String>> {
    let text = normalize_field_value(value);
    split_address_list(&text)
        .into_iter()
        .filter_map(mailbox_domain)
        .collect()
}

/// Unfolds a field value, removes comments and masks quoted special characters.
fn normalize_field_value(value: &[u8]) -> String {
    strip_comments_and_mask_quotes(&String::from_utf8_lossy(value).replace(['\r', '\n'], ""))
}

/// Removes comments and masks quoted strings. An unclosed comment or quote is treated as ordinary
/// text.
fn strip_comments_and_mask_quotes(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let (mut comments, mut quotes) = (true, true);
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '(' if comments => {
                let end = find_closing_delimiter(rest, '(', ')');
                comments = end.is_some();
                end
            }
            '"' if quotes => {
                let end = find_closing_delimiter(rest, '"', '"');
                quotes = end.is_some();
                end
            }
            _ => None,
        };
        match (first, end) {
            ('(', Some(_)) => out.push(' '),
            (_, Some(end)) => mask_quoted_specials(&rest[1..end - 1], &mut out),
            (first, None) => out.push(first),
        }
        rest = &rest[end.unwrap_or(first.len_utf8())..];
    }
    out
}

/// Appends the content of a quoted string to `out`, with its special characters mapped to
/// private-use code points so that they are not parsed as syntax.
fn mask_quoted_specials(quoted: &str, out: &mut String) {
    let mut escaped = false;
    for c in quoted.chars() {
        if !escaped && c == '\\' {
            escaped = true;
            continue;
        }
        escaped = false;
        let hidden =
            char::from_u32(MASKED_CHAR_RANGE_START + u32::from(c)).filter(|_| c.is_ascii());
        out.push(hidden.filter(|_| !c.is_ascii_alphanumeric()).unwrap_or(c));
    }
}

/// Returns the offset just after the delimiter that closes the start of `text`. Handles nested
/// comments and backslash escapes.
pub(crate) fn find_closing_delimiter(text: &str, opens: char, closes: char) -> Option<usize> {
    let (mut depth, mut quoted) = (0_usize, false);
    for (at, c) in text.char_indices() {
        if std::mem::take(&mut quoted) {
            continue;
        }
        if c == '\\' {
            quoted = true;
        } else if c == closes && depth > 0 {
            depth -= 1;
            if depth == 0 {
                return Some(at + c.len_utf8());
            }
        } else if c == opens {
            depth += 1;
        }
    }
    None
}

/// Splits an address list at commas and group delimiters outside angle brackets.
fn split_address_list(text: &str) -> Vec<&str> {
    let (mut found, mut start, mut at) = (Vec::new(), 0, 0);
    while let Some(next) = text[at..].find([',', ';', ':', '<']).map(|next| at + next) {
        at = next + 1;
        if text[next..].starts_with('<') {
            let end = text[at..].find(['<', '>']).map(|end| at + end);
            // After an unclosed `<`, commas still separate addresses.
            at = end
                .filter(|end| text[*end..].starts_with('>'))
                .unwrap_or(at);
        } else {
            found.push(&text[start..next]);
            start = at;
        }
    }
    found.push(&text[start..]);
    found
}

/// Returns the domain of the bracketed address, or else of the last address. The outer `None` means
/// there is no address.
fn mailbox_domain(mailbox: &str) -> Option<Option<String>> {
    let address = bracketed_addresses(mailbox).last();
    let (_, behind) = address.unwrap_or(mailbox).rsplit_once('@')?;
    let word = behind.split_whitespace().next().unwrap_or_default();
    let domain = Domain::parse(word.trim_matches(['<', '>', '"', '\'']));
    Some(domain.ok().map(|domain| domain.as_str().to_owned()))
}

/// Returns each text in angle brackets that contains an `@`.
fn bracketed_addresses(mailbox: &str) -> impl Iterator<Item = &str> {
    let texts = mailbox.split('<').skip(1);
    let texts = texts.map(|text| text.split('>').next().unwrap_or(text));
    texts.filter(|text| text.contains('@'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn domains_in(value: &str) -> Vec<Option<String>> {
        address_list_domains(value.as_bytes())
    }

    #[test]
    fn finds_single_address_in_any_syntax() {
        for value in [
            "a@shop.example",
            " <a@Shop.Example.>\r\n",
            "Shop, Inc. <a@shop.example>",
            "\"Shop, Inc.\" <a@shop.example>",
            "\"b@evil.test\" <a@shop.example>",
            "\"a \\\" b@evil.test\" <a@shop.example>",
            "b@evil.test <a@shop.example>",
            "=?utf-8?q?b=40evil.test?= (c@evil.test)\r\n <a@shop.example>",
            "=?utf-8?q?Shop,_Inc.?= <a@shop.example>",
            "Shop (of (all) \\) things, b@evil.test) <a@shop.example>",
            "a@shop.example (Shop, Inc.)",
            "Shop\r\n\t<a@shop.example>",
            "Shop Team: a@shop.example;",
            "Shop: Support <a@shop.example>",
            "Shop a@shop.example",
            "Shop <a@shop.example",
            "Shop a@shop.example>",
            "Shop :-( Inc. <a@shop.example>",
            "5\" disks <a@shop.example>",
            "<mailto:a@shop.example>",
            "<@relay.test,@other.test:a@shop.example>",
            "< a @ shop.example >",
            "a @ shop.example",
            "'a@shop.example'",
            "\"a b\"@shop.example",
            "M\u{fc}ller & S\u{f6}hne, Wien <a@shop.example>",
            "<> a@shop.example",
        ] {
            assert_eq!(domains_in(value), [Some("shop.example".into())], "{value}");
            let author = parse_from_field_addresses(format!("From: {value}\r\n").as_bytes());
            let [Some(author)] = &author[..] else {
                panic!("{value}: {author:?}");
            };
            assert_eq!(author.destination().as_str(), "shop.example", "{value}");
            let local = ["a", "\"a b\""];
            assert!(local.contains(&author.local_part()), "{value}: {author}");
        }
        let umlaut = domains_in("a@b\u{fc}cher.example");
        assert_eq!(umlaut, [Some("xn--bcher-kva.example".into())]);
        // A display name in a legacy character set must not hide the domain.
        let latin = address_list_domains(b"M\xfcller <a@shop.example>");
        assert_eq!(latin, [Some("shop.example".into())]);
    }

    #[test]
    fn all_addresses_of_a_list_are_found() {
        let two = [Some("a.example".to_owned()), Some("b.example".to_owned())];
        for value in [
            "x@a.example, y@b.example",
            "One, Inc. <x@a.example>, Two, Inc. <y@b.example>",
            "Group: x@a.example, \"Two\" <y@b.example>;",
            "One <x@a.example, Two <y@b.example>",
        ] {
            assert_eq!(domains_in(value), two, "{value}");
        }
        assert_eq!(domains_in("undisclosed-recipients:;"), []);
        assert_eq!(domains_in("nobody"), []);
        assert_eq!(domains_in("root@[192.0.2.1]"), [None]);
    }

    #[test]
    fn every_displayable_address_is_an_author() {
        let authors = |header: &str| -> Vec<String> {
            let found = parse_from_field_addresses(header.replace('|', "\r\n").as_bytes());
            let texts = found.into_iter().map(|one| one.map(|one| one.to_string()));
            texts.map(|one| one.unwrap_or("?".into())).collect()
        };
        for (header, found) in [
            (
                "To: b@x.example|From: a@a.example|Sender: c@x.example|",
                "a@a.example",
            ),
            (
                "from : Ann|\t<a@a.example>|X-From: b@x.example|",
                "a@a.example",
            ),
            (
                "From: a@a.example|FROM: b@b.example|",
                "a@a.example b@b.example",
            ),
            (
                "From: <b@b.example> <a@a.example>|",
                "b@b.example a@a.example",
            ),
            ("From: b@b.example a@a.example|", "b@b.example a@a.example"),
            (
                "From: b@b.example@a.example|",
                "b@b.example b.example@a.example",
            ),
            ("From: \"b@b.example\" <a@a.example>|", "a@a.example"),
            (
                "From: \"a.b\"@a.example, \"\\\"<x>\"@a.example|",
                "a.b@a.example \"\\\"<x>\"@a.example",
            ),
            ("From: Ann|From: a@a.example|", "? a@a.example"),
            ("From: =?utf-8?q?b=40b.example?=|", "?"),
            ("From: =?utf-8?q?b=40b.example?=@a.example|", "?"),
            ("From: Ann <=?utf-8?q?b=40b.example=00?=@a.example>|", "?"),
            (
                "From: =?utf-8?q?b=40b.example?= <a@a.example>|",
                "a@a.example",
            ),
            ("From: a@-a.example|", "?"),
            ("From:|", "?"),
            ("Subject: x|", ""),
        ] {
            assert_eq!(authors(header).join(" "), found, "{header}");
        }
    }

    #[test]
    fn what_opens_and_never_closes_takes_no_time() {
        for sign in ["(", "\"", "<", "\\(", "(\\", "<@", "a@,", "(\"", "()("] {
            test_support::assert_linear_time(sign, 250_000, |size| {
                let value = sign.repeat(size / sign.len());
                domains_in(&value);
                parse_from_field_addresses(format!("From: {value}").as_bytes());
                let _ = AuthorAddresses::from_header(format!("From: {value}").as_bytes());
            });
        }
    }

    proptest! {
        #[test]
        fn parsers_agree_and_never_panic(value in "[a@<>()\"\\\\,:;. \u{fc}]{0,60}") {
            domains_in(&value);
            parse_from_field_addresses(format!("From: {value}").as_bytes());
            // If the strict parser accepts the field, its authors must include every domain that
            // the lenient parser (used for DKIM signing) finds.
            if let Ok(authors) = AuthorAddresses::from_header(format!("From: {value}").as_bytes()) {
                for domain in domains_in(&value).into_iter().flatten() {
                    prop_assert!(authors.all().any(|one| one.destination().as_str() == domain));
                }
            }
        }
    }
}
