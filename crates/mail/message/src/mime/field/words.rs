//! Splits header field text into words, some of which are encoded words (RFC 2047).

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use encoding_rs::{Encoding, WINDOWS_1252};

use super::line::{FOLD_LINE_CHARS, WORD_BYTES_MAX};

/// Tolerates missing padding and trailing bits.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// One word or text fragment of a header field value, with the whitespace before it.
#[derive(Debug)]
pub(crate) struct Token<'a> {
    pub(crate) space: Cow<'a, [u8]>,
    pub(crate) piece: TokenContent<'a>,
}

#[derive(Debug)]
pub(crate) enum TokenContent<'a> {
    /// Written unchanged.
    Plain(Cow<'a, [u8]>),
    /// An existing encoded word, written unchanged. Whitespace between two encoded words is
    /// ignored.
    Encoded(&'a [u8]),
    /// Text to encode. If it came from an unusable encoded word, adjacent whitespace is treated as
    /// for [`TokenContent::Encoded`].
    Text {
        from_raw_text: String,
        was_encoded: bool,
    },
}

impl TokenContent<'_> {
    /// Creates a piece from raw, unencoded text.
    pub(crate) fn from_raw_text(bytes: &[u8]) -> TokenContent<'static> {
        TokenContent::Text {
            from_raw_text: decode_utf8_or_windows_1252(bytes),
            was_encoded: false,
        }
    }
}

impl<'a> Token<'a> {
    pub(crate) fn new(space: &'a [u8], piece: TokenContent<'a>) -> Token<'a> {
        // Replace folding whitespace, tabs and very long runs of spaces with one space.
        let folded = space.iter().any(|b| *b != b' ') || space.len() > FOLD_LINE_CHARS / 2;
        let space = if folded { b" " } else { space };
        Token {
            space: space.into(),
            piece,
        }
    }

    /// Tokenizes `value` without encoding any word.
    pub(crate) fn tokenize_unencoded(value: &'a [u8]) -> impl Iterator<Item = Token<'a>> {
        let all = split_words(value);
        all.map(|(space, word)| Token::new(space, TokenContent::Plain(word.into())))
    }
}

/// Splits `value` into pairs of leading whitespace and word.
pub(crate) fn split_words(value: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = value.trim_ascii_end();
    std::iter::from_fn(move || {
        let begin = rest.iter().position(|b| !b.is_ascii_whitespace())?;
        let (space, word) = rest.split_at(begin);
        let end = word.iter().position(u8::is_ascii_whitespace);
        let (word, after) = word.split_at(end.unwrap_or(word.len()));
        rest = after;
        Some((space, word))
    })
}

/// Decodes text as UTF-8, falling back to Windows-1252.
pub(crate) fn decode_utf8_or_windows_1252(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => WINDOWS_1252
            .decode_without_bom_handling(bytes)
            .0
            .into_owned(),
    }
}

/// Tokenizes a text. Overlong words are encoded if `human_readable` is set; in machine-readable
/// fields they are split with a space instead.
pub(crate) fn tokenize_text(value: &[u8], human_readable: bool) -> impl Iterator<Item = Token<'_>> {
    split_words(value)
        .map(move |(space, one)| Token::new(space, classify_word(one, human_readable)))
}

pub(crate) fn classify_word(word: &[u8], human_readable: bool) -> TokenContent<'_> {
    let is_unchanged = word.is_ascii() && (word.len() <= WORD_BYTES_MAX || !human_readable);
    let looks_encoded = word.starts_with(b"=?") && word.ends_with(b"?=") && word.len() > 4;
    match (looks_encoded, is_unchanged) {
        (true, true) => TokenContent::Encoded(word),
        (false, true) => TokenContent::Plain(word.into()),
        // The encoded word is too long, or contains unencoded 8-bit bytes.
        (true, false) => match decode(word) {
            Some(text) => TokenContent::Text {
                from_raw_text: text,
                was_encoded: true,
            },
            None if word.is_ascii() => TokenContent::Plain(word.into()),
            None => TokenContent::from_raw_text(word),
        },
        (false, false) => TokenContent::from_raw_text(word),
    }
}

/// Returns the text of an unstructured field value: unfolded, trimmed and with its encoded words
/// decoded. A word that cannot be decoded is kept. The result may contain control characters.
pub fn decode_header_text(value: &[u8]) -> String {
    let (mut text, mut after_encoded) = (String::with_capacity(value.len()), false);
    for (space, word) in split_words(value.trim_ascii_start()) {
        let decoded = decode(word);
        // Whitespace between two encoded words is not part of the text (RFC 2047 section 6.2).
        if !(after_encoded && decoded.is_some()) {
            let unfolded = space.iter().filter(|byte| !matches!(byte, b'\r' | b'\n'));
            text.extend(unfolded.map(|_| ' '));
        }
        after_encoded = decoded.is_some();
        text += &decoded.unwrap_or_else(|| decode_utf8_or_windows_1252(word));
    }
    text
}

/// Decodes one encoded word, or several that lack the space between them.
fn decode(word: &[u8]) -> Option<String> {
    let mut rest = word.strip_prefix(b"=?")?.strip_suffix(b"?=")?;
    let mut text = String::new();
    while let Some(end) = memchr::memmem::find(rest, b"?==?") {
        text.push_str(&decode_one_encoded_word(&rest[..end])?);
        rest = &rest[end + 4..];
    }
    Some(text + &decode_one_encoded_word(rest)?)
}

/// Decodes `charset?encoding?payload`.
fn decode_one_encoded_word(inside: &[u8]) -> Option<String> {
    let mut parts = inside.splitn(3, |b| *b == b'?');
    let (charset, encoding, payload) = (parts.next()?, parts.next()?, parts.next()?);
    let charset = charset.split(|b| *b == b'*').next()?;
    let bytes = match encoding {
        b"b" | b"B" => LENIENT_BASE64.decode(payload).ok()?,
        b"q" | b"Q" => decode_q_encoding(payload),
        _ => return None,
    };
    let text = Encoding::for_label(charset)?.decode_without_bom_handling(&bytes);
    Some(text.0.into_owned())
}

fn decode_q_encoding(payload: &[u8]) -> Vec<u8> {
    let (mut out, mut at) = (Vec::with_capacity(payload.len()), 0);
    while let Some(sign) = payload.get(at) {
        let digits = payload.get(at + 1..at + 3);
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match (sign, byte) {
            (b'=', Some(byte)) => {
                out.push(byte);
                at += 2;
            }
            (b'_', _) => out.push(b' '),
            (sign, _) => out.push(*sign),
        }
        at += 1;
    }
    out
}
