//! SPF macro parsing and expansion (RFC 7208 section 7).

use std::borrow::Cow;
use std::net::IpAddr;

use crate::text::{self, NAME_BYTES_MAX};

/// The letters of macros in domains; `c`, `r` and `t` are for explanations only.
const DOMAIN_LETTERS: &str = "slodiphv";
const ALL_LETTERS: &str = "slodiphvcrt";
const DELIMITERS: &str = ".-+,/_=";

/// The values that macros expand to.
#[derive(Debug)]
pub(super) struct MacroValues<'a> {
    /// `local@domain`.
    pub(super) sender: &'a str,
    /// The domain whose record is being evaluated.
    pub(super) domain: &'a str,
    pub(super) client: IpAddr,
    pub(super) helo: &'a str,
    /// The client's confirmed name.
    pub(super) name: Option<&'a str>,
}

/// A `domain-spec`: a domain that may contain macros.
#[derive(Debug)]
pub(super) struct DomainSpec<'a>(Vec<Piece<'a>>);

#[derive(Debug)]
enum Piece<'a> {
    Literal(&'a str),
    /// `%%`, `%_` or `%-`.
    Escape(&'static str),
    Macro(Macro<'a>),
}

#[derive(Debug)]
struct Macro<'a> {
    letter: char,
    /// Number of rightmost parts to keep.
    keep: usize,
    reverse: bool,
    delimiters: &'a str,
}

/// Returns whether `text` is a valid `macro-string`, as the value of an unknown modifier must be.
pub(super) fn is_macro_string(text: &str) -> bool {
    pieces(text, ALL_LETTERS).is_some()
}

impl<'a> DomainSpec<'a> {
    /// Parses a `domain-spec`, which must end in a macro or a top-level label (RFC 7208 section
    /// 7.1).
    pub(super) fn parse(text: &'a str) -> Option<DomainSpec<'a>> {
        let pieces = pieces(text, DOMAIN_LETTERS)?;
        if let Piece::Literal(end) = pieces.last()? {
            let (_, top) = end.strip_suffix('.').unwrap_or(end).rsplit_once('.')?;
            let is_top = top.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
                && !top.chars().all(|c| c.is_ascii_digit())
                && !top.starts_with('-')
                && !top.ends_with('-');
            if !is_top {
                return None;
            }
        }
        Some(DomainSpec(pieces))
    }

    /// Whether it has `%{p}`, which costs lookups.
    pub(super) fn needs_name(&self) -> bool {
        let is_p = |piece: &Piece<'_>| matches!(piece, Piece::Macro(m) if m.letter.eq_ignore_ascii_case(&'p'));
        self.0.iter().any(is_p)
    }

    /// Expands the macros to a lower-case name without a trailing dot. The result may be invalid.
    pub(super) fn expand(&self, values: &MacroValues<'_>) -> String {
        let mut name = String::new();
        // Expand from the right and stop at the length limit, because a record can have thousands
        // of macros.
        for piece in self.0.iter().rev() {
            match piece {
                Piece::Literal(text) => name.insert_str(0, text),
                Piece::Escape(text) => name.insert_str(0, text),
                Piece::Macro(one) => name.insert_str(0, &one.expand(values)),
            }
            if name.len() > NAME_BYTES_MAX + ".".len() {
                break;
            }
        }
        let mut name = name.strip_suffix('.').unwrap_or(&name);
        // RFC 7208 section 7.3: drop labels from the left until the name fits.
        while name.len() > NAME_BYTES_MAX {
            name = name.split_once('.').map_or("", |(_, rest)| rest);
        }
        name.to_ascii_lowercase()
    }
}

fn pieces<'a>(mut text: &'a str, letters: &str) -> Option<Vec<Piece<'a>>> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let Some(rest) = text.strip_prefix('%') else {
            let (literal, rest) = text.split_at(text.find('%').unwrap_or(text.len()));
            pieces.push(Piece::Literal(literal));
            text = rest;
            continue;
        };
        let (piece, rest) = match rest.split_at_checked(1)? {
            ("%", rest) => (Piece::Escape("%"), rest),
            ("_", rest) => (Piece::Escape(" "), rest),
            ("-", rest) => (Piece::Escape("%20"), rest),
            ("{", rest) => {
                let (inner, rest) = rest.split_once('}')?;
                (Piece::Macro(Macro::parse(inner, letters)?), rest)
            }
            _ => return None,
        };
        pieces.push(piece);
        text = rest;
    }
    Some(pieces)
}

impl<'a> Macro<'a> {
    /// Parses the text between the braces.
    fn parse(inner: &'a str, letters: &str) -> Option<Macro<'a>> {
        let letter = inner.chars().next();
        let letter = letter.filter(|letter| letters.contains(letter.to_ascii_lowercase()))?;
        let rest = inner[1..].trim_start_matches(|c: char| c.is_ascii_digit());
        let keep = text::number(&inner[1..inner.len() - rest.len()]).unwrap_or(u64::MAX);
        let delimiters = rest.strip_prefix(['r', 'R']).unwrap_or(rest);
        let valid = keep > 0 && delimiters.chars().all(|c| DELIMITERS.contains(c));
        valid.then(|| Macro {
            letter,
            keep: usize::try_from(keep).unwrap_or(usize::MAX),
            reverse: delimiters.len() < rest.len(),
            delimiters: if delimiters.is_empty() {
                "."
            } else {
                delimiters
            },
        })
    }

    fn expand(&self, values: &MacroValues<'_>) -> String {
        let (local, origin) = values.sender.rsplit_once('@').unwrap_or_default();
        let value: Cow<'_, str> = match (self.letter.to_ascii_lowercase(), values.client) {
            ('s', _) => values.sender.into(),
            ('l', _) => local.into(),
            ('o', _) => origin.into(),
            ('d', _) => values.domain.into(),
            ('h', _) => values.helo.into(),
            ('p', _) => values.name.unwrap_or("unknown").into(),
            ('v', IpAddr::V4(_)) => "in-addr".into(),
            ('v', IpAddr::V6(_)) => "ip6".into(),
            (_, IpAddr::V4(client)) => client.to_string().into(),
            (_, client) => Cow::Owned(dns::reversed(client).chars().rev().collect()),
        };
        let mut parts: Vec<&str> = value.split(|c: char| self.delimiters.contains(c)).collect();
        if self.reverse {
            parts.reverse();
        }
        let text = parts[parts.len().saturating_sub(self.keep)..].join(".");
        if self.letter.is_ascii_lowercase() {
            return text;
        }
        // An upper-case letter requests URL escaping.
        let escaped = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        text.bytes().map(escaped).collect()
    }
}
