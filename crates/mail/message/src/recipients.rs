//! Parses the address lists that decide who gets a message, such as To with `sendmail -t`.
//!
//! [`crate::author`] finds whatever a mail program might display, and skips the rest. Here every part
//! of a list is an address, a display name or an error, so that no recipient is guessed or lost.

use crate::Mailbox;
use crate::author::{find_closing_delimiter, has_encoded_word};
use crate::header::field_name;

/// The fields that name the recipients of a message.
pub const RECIPIENT_FIELDS: [&str; 3] = ["To", "Cc", "Bcc"];
/// These replace [`RECIPIENT_FIELDS`] in a message that is sent again (RFC 5322 section 3.6.6).
pub const RESENT_RECIPIENT_FIELDS: [&str; 3] = ["Resent-To", "Resent-Cc", "Resent-Bcc"];

const SPECIALS: [char; 5] = ['<', '>', ',', ';', ':'];

/// One entry of a list of recipients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListEntry {
    /// An address. It is not validated, and may lack a domain if it was in angle brackets.
    Address(String),
    /// A single word without `@`, which may be a login name.
    Word(String),
    /// The start of the next entry's display name, as `Doe` in `Doe, John <j@x.example>`.
    NamePart(String),
    /// Text that is not an address, or that can be read in several ways.
    Unclear(String),
}

/// Splits an address list. Groups, comments, semicolons as separators, and missing commas between
/// complete addresses are understood. Takes linear time.
pub fn parse_recipient_list(value: &[u8]) -> Vec<ListEntry> {
    let text = String::from_utf8_lossy(value).replace(['\r', '\n'], "");
    let Some(tokens) = tokenize(&text) else {
        return vec![ListEntry::Unclear(text.trim().to_owned())];
    };
    let elements = split_elements(&tokens);
    let mut entries = Vec::new();
    for (index, element) in elements.iter().enumerate() {
        let (Some(first), Some(last)) = (element.first(), element.last()) else {
            continue;
        };
        let whole = &text[first.start..last.end];
        let next = elements.get(index + 1).copied().unwrap_or_default();
        if is_placeholder(whole) {
            continue;
        }
        let gap = next.first().map(|first| text[last.end..first.start].trim());
        if gap == Some(",") && starts_name(element, next) {
            entries.push(ListEntry::NamePart(whole.to_owned()));
            continue;
        }
        match parse_element(element) {
            Some(found) => entries.extend(found),
            None => entries.push(ListEntry::Unclear(whole.to_owned())),
        }
    }
    entries
}

/// Returns the name of a recipient field that a broken line has cut off from the header. `body` is
/// what follows a header that has ended without a blank line. A blind copy is returned first.
pub fn find_cut_off_field(body: &[u8]) -> Option<&'static str> {
    body.split(|byte| *byte == b'\n')
        .take_while(|line| !matches!(line, [] | [b'\r']))
        .filter_map(field_name)
        .filter_map(|name| {
            let mut known = RECIPIENT_FIELDS.into_iter().chain(RESENT_RECIPIENT_FIELDS);
            known.find(|known| known.as_bytes().eq_ignore_ascii_case(name))
        })
        .min_by_key(|name| !name.ends_with("Bcc"))
}

/// Returns whether the display `name` of `address` has another address outside quotes and comments.
/// That is what a list looks like if a comma is missing.
pub fn name_hides_recipient(name: &str, address: &str) -> bool {
    name.contains('@')
        && tokenize(name).is_none_or(|words| words.iter().any(|it| it.is_other_than(address)))
}

/// A word, or one of [`SPECIALS`].
struct Token {
    /// The text without comments and white space.
    text: String,
    start: usize,
    end: usize,
    /// The word has an `@` outside quotes.
    has_at: bool,
    /// A comment with an `@` follows the token.
    has_address_comment: bool,
}

impl Token {
    fn is(&self, special: &str) -> bool {
        self.text == special
    }

    fn is_word(&self) -> bool {
        !self.text.starts_with(SPECIALS)
    }

    fn is_plain_word(&self) -> bool {
        self.is_word() && !self.has_at
    }

    /// `root@web1` and `Sales @ Shop.example` are names rather than addresses.
    fn is_other_than(&self, address: &str) -> bool {
        let text = self.text.trim_matches(['\'', '"', '[', ']', '(', ')']);
        let has_dot = text.rsplit_once('@').is_some_and(|it| it.1.contains('.'));
        self.has_at
            && has_dot
            && self.text.len() == self.end - self.start
            && !text.eq_ignore_ascii_case(address)
            && Mailbox::parse(text, true).is_ok()
    }
}

/// Returns `None` if the text has both an unpaired quote or parenthesis, and an `@` between paired
/// ones. The pairs may then be the wrong ones, and hide a recipient.
fn tokenize(text: &str) -> Option<Vec<Token>> {
    let mut tokens: Vec<Token> = Vec::new();
    // An unclosed delimiter is searched for only once, to avoid quadratic time.
    let (mut comments_close, mut quotes_close, mut literals_close) = (true, true, true);
    let (mut hides_at, mut at) = (false, 0);
    while let Some(first) = text[at..].chars().next() {
        let rest = &text[at..];
        let closed = |closes: &mut bool, last| {
            let length = closes.then(|| find_closing_delimiter(rest, first, last));
            *closes = length.flatten().is_some();
            length.flatten()
        };
        let enclosed = match first {
            '(' => closed(&mut comments_close, ')'),
            '"' => closed(&mut quotes_close, '"'),
            '[' if text[..at].ends_with('@') => closed(&mut literals_close, ']'),
            _ => None,
        };
        let piece = &rest[..enclosed.unwrap_or(first.len_utf8())];
        let (start, end) = (at, at + piece.len());
        at = end;
        let has_hidden_at = enclosed.is_some() && piece.contains('@');
        hides_at |= has_hidden_at;
        let is_comment = first == '(' && enclosed.is_some();
        match tokens.last_mut() {
            Some(last) if is_comment => last.has_address_comment |= has_hidden_at,
            _ if is_comment || first.is_ascii_whitespace() => {}
            // White space and comments may surround the `@` (RFC 5322 section 3.4.1).
            Some(last)
                if last.is_word()
                    && !SPECIALS.contains(&first)
                    && (last.end == start || first == '@' || last.text.ends_with('@')) =>
            {
                last.text.push_str(piece);
                last.end = end;
                last.has_at |= first == '@';
            }
            _ => tokens.push(Token {
                text: piece.to_owned(),
                start,
                end,
                has_at: first == '@',
                has_address_comment: false,
            }),
        }
    }
    (!hides_at || (comments_close && quotes_close)).then_some(tokens)
}

/// Splits at the separators outside angle brackets, and removes the names of groups.
fn split_elements(tokens: &[Token]) -> Vec<&[Token]> {
    let last_group_end = tokens.iter().rposition(|token| token.is(";"));
    let (mut elements, mut start, mut is_bracketed) = (Vec::new(), 0, false);
    let mut is_phrase = true;
    for (index, token) in tokens.iter().enumerate() {
        match token.text.as_str() {
            "<" => is_bracketed = true,
            ">" => is_bracketed = false,
            "," | ";" if !is_bracketed => {
                elements.push(&tokens[start..index]);
                (start, is_phrase) = (index + 1, true);
                continue;
            }
            ":" if is_phrase => {
                // Without its semicolon, `mary:ann@x.example` is more likely a mistyped address.
                let next = tokens.get(index + 1);
                let is_joined = next.is_some_and(|next| next.has_at && next.start == token.end);
                if !is_joined || last_group_end > Some(index) {
                    start = index + 1;
                    continue;
                }
            }
            _ => {}
        }
        is_phrase &= token.is_plain_word();
    }
    elements.push(&tokens[start..]);
    elements
}

/// Returns whether the text stands for no recipient, as programs write it if all are in Bcc.
fn is_placeholder(text: &str) -> bool {
    let text = text.trim_matches(['<', '>', '"', ':', ';', ' ']);
    let text = text.to_ascii_lowercase().replace(['-', '_'], " ");
    ["", "undisclosed recipient", "undisclosed recipients"].contains(&&*text)
}

/// Returns whether the comma between two elements is part of a display name that lacks its quotes:
/// `Doe, John <j@x.example>` or `Acme Tools, Inc. <a@x.example>`.
fn starts_name(element: &[Token], next: &[Token]) -> bool {
    let is_name = |word: &Token| {
        word.is_plain_word() && !word.has_address_comment && !word.text.contains('"')
    };
    let rest = &next[..next.iter().position(|it| it.is("<")).unwrap_or(0)];
    if rest.is_empty() || !element.iter().chain(rest).all(is_name) {
        return false;
    }
    match (element, rest) {
        // A login name is ASCII in lower case.
        ([word], _) => {
            let text = &word.text;
            !text.is_ascii() || text.contains(char::is_uppercase) || has_encoded_word(text)
        }
        (_, [suffix]) => {
            suffix.text.ends_with('.') || suffix.text.matches(char::is_uppercase).count() > 1
        }
        _ => false,
    }
}

/// Returns the entries between two separators, or `None` if some of the text is unclear.
fn parse_element(mut tokens: &[Token]) -> Option<Vec<ListEntry>> {
    if let [word] = tokens
        && word.is_plain_word()
    {
        // In `Bob (bob@x.example)` and `"bob@x.example"`, the word is not the recipient.
        let is_name = word.has_address_comment || word.text.contains('"');
        let is_login = !is_name && !has_encoded_word(&word.text);
        return is_login.then(|| vec![ListEntry::Word(word.text.clone())]);
    }
    let mut addresses = Vec::new();
    while let Some(close) = tokens.iter().position(|token| token.is(">")) {
        let open = tokens[..close].iter().rposition(|token| token.is("<"))?;
        let (name, address) = (&tokens[..open], strip_route(&tokens[open + 1..close])?);
        let is_in_name = |word: &Token| {
            (word.is_word() || word.is("<") || word.is(":")) && !word.is_other_than(&address.text)
        };
        // Some programs put brackets around an entry that has them already.
        let brackets = 1 + name.iter().filter(|token| token.is("<")).count();
        let (closing, rest) = tokens[close..].split_at_checked(brackets)?;
        if !name.iter().all(is_in_name) || !closing.iter().all(|token| token.is(">")) {
            return None;
        }
        addresses.push(address);
        tokens = rest;
    }
    if !tokens.iter().all(|token| token.has_at) {
        return None;
    }
    let entry = |address: &Token| {
        (!has_encoded_word(&address.text)).then(|| ListEntry::Address(address.text.clone()))
    };
    addresses.into_iter().chain(tokens).map(entry).collect()
}

/// Returns the address between angle brackets, without a source route (RFC 5322 section 4.4).
fn strip_route(inside: &[Token]) -> Option<&Token> {
    let is_hop = |token: &Token| token.is(",") || token.text.starts_with('@');
    match inside {
        [address] => Some(address),
        [route @ .., colon, address] if colon.is(":") && route.iter().all(is_hop) => Some(address),
        _ => None,
    }
    .filter(|address| address.is_word())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Separates entries with `|`, and marks a word with `~`, a part of a name with `+` and unclear
    /// text with `?`.
    fn parse(list: &str) -> String {
        let entries = parse_recipient_list(list.as_bytes()).into_iter();
        let entries = entries.map(|entry| match entry {
            ListEntry::Address(text) => text,
            ListEntry::Word(text) => format!("~{text}"),
            ListEntry::NamePart(text) => format!("+{text}"),
            ListEntry::Unclear(text) => format!("?{text}"),
        });
        entries.collect::<Vec<_>>().join("|")
    }

    #[test]
    fn common_and_standard_forms_are_understood() {
        for (list, expected) in [
            (" a@x,\r\n\tB <b@x>; c@x,,\r\n", "a@x|b@x|c@x"),
            ("\"Lee, <l@y.example>\"< a@x > (b@y.example)", "a@x"),
            ("A(one \\) two) <a(home)@(host)x(end)>, b @ x", "a@x|b@x"),
            ("team:a@x, B <b@x>;, c@x", "a@x|b@x|c@x"),
            ("Shop: Sales <a@x>, Team: b@x", "a@x|b@x"),
            ("<@y,@z:a@x>, <<b@x>>, <C <c@x>>", "a@x|b@x|c@x"),
            ("\"a, b\"@x, c@[IPv6:::1]", "\"a, b\"@x|c@[IPv6:::1]"),
            ("A@x.example <a@x.example>, a@host <b>", "a@x.example|b"),
            ("5\" disks <a@x>, M\u{fc}ller :-( <b@x>", "a@x|b@x"),
            ("Sales @ Shop.example <a@x>", "a@x"),
            ("A <a@x> <b@x> c@x d@x", "a@x|b@x|c@x|d@x"),
            ("root (Admin), Ann, a@x", "~root|~Ann|a@x"),
            ("root, Ann <a@x>", "~root|a@x"),
            ("Doe, John <a@x>", "+Doe|a@x"),
            ("Acme Tools, Inc. <a@x>", "+Acme Tools|a@x"),
            ("nobody:;, Undisclosed recipients, <>", ""),
        ] {
            assert_eq!(parse(list), expected, "{list}");
        }
    }

    #[test]
    fn unclear_text_is_reported_in_its_place() {
        for text in [
            "jo anne@x.example",
            "jo@x.example Anne",
            "jo:anne@x.example",
            "jo(x)anne@x.example",
            "Jo <jo anne@x.example>",
            "<mailto:jo@x.example>",
            "<jo@x.example> Anne",
            "jo@x.example <anne@x.example>",
            "jo@x.example Anne <anne@x.example>",
            "jo@x.example: anne@x.example",
            "jo@x.example>",
            "Jo Miller",
            "Jo <>",
            "\"jo@x.example\"",
            "=?utf-8?q?jo?=@x.example",
        ] {
            let found = parse(&format!("a@x, {text}, Bob <b@x>"));
            assert_eq!(found, format!("a@x|?{text}|b@x"));
        }
        for list in [
            "Jo <jo@x.example",
            "Jo <jo@x.example, Anne <anne@x.example>",
            "<jo@x.example, anne@x.example>",
            "\"Jo <jo@x.example>, \"Anne\" <anne@x.example>",
        ] {
            assert_eq!(parse(list), format!("?{list}"));
        }
        assert_eq!(parse("Jo (jo@x.example)"), "?Jo");
    }

    #[test]
    fn a_recipient_field_behind_a_broken_line_is_found() {
        assert_eq!(find_cut_off_field(b"broken\r\nCC: a\r\n\r\n"), Some("Cc"));
        assert_eq!(find_cut_off_field(b"text\r\n\r\nCc: a\r\n"), None);
    }

    #[test]
    fn the_longest_field_of_delimiters_is_parsed() {
        for piece in ["(", "\"", "<", "@[", ":", "a ", "a@ ", "<a>", "a:a@", "A,"] {
            parse(&piece.repeat(crate::limits::HEADER_BYTES_MAX / piece.len()));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000,
            rng_seed: RngSeed::Fixed(5),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn an_address_outside_quotes_and_comments_is_never_lost(
            before in "[aA<>,:; \u{fc}]{0,12}",
            after in "[aA<>,:; \u{fc}]{0,12}",
        ) {
            let found = parse(&format!("{before} jo@x.example {after}"));
            prop_assert!(found.contains("jo@x.example"), "{found}");
        }

        #[test]
        fn any_text_is_parsed(list in "[a@<>()\\[\\]\"\\\\,:;. \u{fc}]{0,60}") {
            parse(&list);
        }
    }
}
