//! Converts address lists to ASCII: display names become encoded words, and domains become
//! A-labels.

use std::borrow::Cow;

use crate::Domain;

use super::percent;
use super::words::{Token, TokenContent, classify_word};

/// Special characters that end a word.
const WORD_DELIMITERS: &[u8] = b"()<>\",;:";

/// Tokenizes an address list. Returns `None` if a local part is non-ASCII and so has no ASCII form
/// (RFC 6531). With `forces_ascii`, such an address is percent-encoded instead.
///
/// Tokens are produced lazily, because a token takes far more memory than its text.
pub(crate) fn tokenize_address_list(
    value: &[u8],
    forces_ascii: bool,
) -> Option<impl Iterator<Item = Token<'_>>> {
    let has_ascii_form = forces_ascii || split_lexemes(value).all(|lexeme| lexeme.has_ascii_form());
    has_ascii_form.then(|| split_lexemes(value).flat_map(Lexeme::tokenize_address_list))
}

/// A word, a special character, a comment, a quoted string or an address in angle brackets.
pub(super) struct Lexeme<'a> {
    pub(super) space: &'a [u8],
    pub(super) text: &'a [u8],
    kind: LexemeKind,
}

enum LexemeKind {
    /// Needs no conversion.
    Plain,
    Comment,
    QuotedName,
    QuotedLocalPart,
    Address,
    Word,
}

impl<'a> Lexeme<'a> {
    fn has_ascii_form(&self) -> bool {
        match self.kind {
            LexemeKind::QuotedLocalPart => false,
            LexemeKind::Address => address_to_ascii(self.text).is_some(),
            _ => true,
        }
    }

    fn tokenize_address_list(self) -> impl Iterator<Item = Token<'a>> {
        let Lexeme { space, text, kind } = self;
        let inside =
            || TokenContent::from_raw_text(&remove_backslash_escapes(&text[1..text.len() - 1]));
        let mut comment = None;
        let first = match kind {
            LexemeKind::Plain | LexemeKind::QuotedLocalPart => {
                TokenContent::Plain(percent::escape_non_ascii(text))
            }
            LexemeKind::Comment => {
                let close = TokenContent::Plain(b")"[..].into());
                comment = Some([Token::new(b"", inside()), Token::new(b"", close)]);
                TokenContent::Plain(b"("[..].into())
            }
            LexemeKind::QuotedName => inside(),
            LexemeKind::Address => TokenContent::Plain(percent_escape_address(text).into()),
            LexemeKind::Word => classify_word(text, true),
        };
        std::iter::once(Token::new(space, first)).chain(comment.into_iter().flatten())
    }
}

pub(super) fn split_lexemes(value: &[u8]) -> impl Iterator<Item = Lexeme<'_>> {
    let value = value.trim_ascii_end();
    // After an unclosed delimiter, stop looking for that kind, to avoid quadratic time.
    let (mut at, mut comments, mut quotes, mut brackets) = (0, true, true, true);
    std::iter::from_fn(move || {
        let rest = &value[at..];
        let space = rest.iter().position(|b| !b.is_ascii_whitespace())?;
        let (space, rest) = rest.split_at(space);
        let closed = match rest[0] {
            b'(' if comments => {
                let end = find_closing_delimiter(rest, b')');
                comments = end.is_some();
                end
            }
            b'"' if quotes => {
                let end = find_closing_delimiter(rest, b'"');
                quotes = end.is_some();
                end
            }
            b'<' if brackets => {
                let end = memchr::memchr(b'>', rest).map(|end| end + 1);
                brackets = end.is_some();
                end
            }
            _ => None,
        };
        let end = closed.unwrap_or_else(|| {
            let end = rest[1..]
                .iter()
                .position(|b| b.is_ascii_whitespace() || WORD_DELIMITERS.contains(b));
            if WORD_DELIMITERS.contains(&rest[0]) {
                1
            } else {
                end.map_or(rest.len(), |end| end + 1)
            }
        });
        let text = &rest[..end];
        at += space.len() + end;
        let kind = match (rest[0], closed) {
            _ if text.is_ascii() && !text.starts_with(b"=?") => LexemeKind::Plain,
            (b'(', Some(_)) => LexemeKind::Comment,
            (b'"', Some(_)) if value.get(at) == Some(&b'@') => LexemeKind::QuotedLocalPart,
            (b'"', Some(_)) => LexemeKind::QuotedName,
            _ if text.contains(&b'@') => LexemeKind::Address,
            _ => LexemeKind::Word,
        };
        Some(Lexeme { space, text, kind })
    })
}

/// Returns the offset just after the delimiter that closes the start of `text`. Comments may nest.
fn find_closing_delimiter(text: &[u8], closes: u8) -> Option<usize> {
    let (mut depth, mut quoted) = (1_usize, false);
    for (at, byte) in text.iter().enumerate().skip(1) {
        if std::mem::take(&mut quoted) {
            continue;
        }
        match *byte {
            b'\\' => quoted = true,
            byte if byte == closes => {
                depth -= 1;
                if depth == 0 {
                    return Some(at + 1);
                }
            }
            b'(' if closes == b')' => depth += 1,
            _ => {}
        }
    }
    None
}

/// Removes backslash escapes and line endings.
fn remove_backslash_escapes(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.iter().filter(|byte| !matches!(byte, b'\r' | b'\n'));
    while let Some(byte) = bytes.next() {
        let plain = if *byte == b'\\' {
            bytes.next()
        } else {
            Some(byte)
        };
        out.extend(plain);
    }
    out
}

/// Converts an address to ASCII, percent-encoding the parts that have no ASCII form.
fn percent_escape_address(text: &[u8]) -> Vec<u8> {
    let at = text.iter().rposition(|b| *b == b'@').unwrap_or_default();
    let text = [&percent::escape_non_ascii(&text[..at])[..], &text[at..]].concat();
    let ascii = address_to_ascii(&text).unwrap_or_else(|| percent::escape_non_ascii(&text));
    ascii.into_owned()
}

/// Converts the domain of an optionally bracketed address to A-labels. Returns `None` if the
/// address has no ASCII form.
fn address_to_ascii(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    let at = text.iter().rposition(|b| *b == b'@')?;
    let (local, domain) = text.split_at(at + 1);
    let name = domain.strip_suffix(b">").unwrap_or(domain);
    let ascii = Domain::parse(std::str::from_utf8(name).ok()?).ok()?;
    let mut out = local.is_ascii().then(|| local.to_vec())?;
    out.extend_from_slice(ascii.as_str().as_bytes());
    out.extend_from_slice(&domain[name.len()..]);
    Some(out.into())
}
