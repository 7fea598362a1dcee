//! SPF macro parsing and expansion (RFC 7208 section 7).

use std::net::IpAddr;

use mail_auth::common::parse::TxtRecordParser;
use mail_auth::spf::{Macro, Variable, Variables};

use crate::text::{self, NAME_BYTES_MAX};

/// The letters of macros in domains; `c`, `r` and `t` are for explanations only.
const DOMAIN_MACRO_LETTERS: &str = "slodiphv";
const ALL_MACRO_LETTERS: &str = "slodiphvcrt";
const MACRO_DELIMITERS: &str = ".-+,/_=";

/// The values that macros expand to.
#[derive(Debug)]
pub(super) struct MacroValues<'a> {
    /// The sender address, as `local@domain`.
    pub(super) sender: &'a str,
    /// The domain whose record is being evaluated.
    pub(super) domain: &'a str,
    pub(super) client: IpAddr,
    pub(super) helo: &'a str,
    /// The client's forward-confirmed reverse DNS name, for the `p` macro.
    pub(super) name: Option<&'a str>,
}

/// A `domain-spec`: a domain that may contain macros.
#[derive(Debug)]
pub(super) struct DomainSpec<'a>(Vec<MacroStringPart<'a>>);

#[derive(Debug)]
enum MacroStringPart<'a> {
    Literal(&'a str),
    /// `%%`, `%_` or `%-`.
    Escape(&'static str),
    /// `%{...}`.
    Macro(Macro),
}

/// Returns whether `text` is a valid `macro-string`, as the value of an unknown modifier must be.
pub(super) fn is_macro_string(text: &str) -> bool {
    parse_macro_string(text, ALL_MACRO_LETTERS).is_some()
}

impl<'a> DomainSpec<'a> {
    /// Parses a `domain-spec`, which must end in a macro or a top-level label (RFC 7208 section
    /// 7.1).
    pub(super) fn parse(text: &'a str) -> Option<DomainSpec<'a>> {
        let pieces = parse_macro_string(text, DOMAIN_MACRO_LETTERS)?;
        if let MacroStringPart::Literal(end) = pieces.last()? {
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

    /// Returns whether the domain uses the `%{p}` macro, which needs DNS lookups of the client's
    /// name.
    pub(super) fn needs_ptr_name(&self) -> bool {
        self.0
            .iter()
            .any(|piece| matches!(piece, MacroStringPart::Macro(one) if one.needs_ptr()))
    }

    /// Expands the macros to a lower-case name without a trailing dot. The result may be invalid.
    pub(super) fn expand(&self, values: &MacroValues<'_>) -> String {
        let mut name = String::new();
        // Expand from the right and stop at the length limit, because a record can have thousands
        // of macros.
        for piece in self.0.iter().rev() {
            match piece {
                MacroStringPart::Literal(text) => name.insert_str(0, text),
                MacroStringPart::Escape(text) => name.insert_str(0, text),
                MacroStringPart::Macro(one) => name.insert_str(0, &values.expand(one)),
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

fn parse_macro_string<'a>(mut text: &'a str, letters: &str) -> Option<Vec<MacroStringPart<'a>>> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let Some(rest) = text.strip_prefix('%') else {
            let (literal, rest) = text.split_at(text.find('%').unwrap_or(text.len()));
            pieces.push(MacroStringPart::Literal(literal));
            text = rest;
            continue;
        };
        let (piece, rest) = match rest.split_at_checked(1)? {
            ("%", rest) => (MacroStringPart::Escape("%"), rest),
            ("_", rest) => (MacroStringPart::Escape(" "), rest),
            ("-", rest) => (MacroStringPart::Escape("%20"), rest),
            ("{", rest) => {
                let (inner, rest) = rest.split_once('}')?;
                (MacroStringPart::Macro(parse_macro(inner, letters)?), rest)
            }
            _ => return None,
        };
        pieces.push(piece);
        text = rest;
    }
    Some(pieces)
}

/// Parses the text between the braces of a macro. The grammar is checked first, because `mail-auth`
/// accepts transformers in any order and a count of zero.
fn parse_macro(inner: &str, letters: &str) -> Option<Macro> {
    let transformers = inner.strip_prefix(|c: char| letters.contains(c.to_ascii_lowercase()))?;
    let rest = transformers.trim_start_matches(|c: char| c.is_ascii_digit());
    let count = text::parse_number(&transformers[..transformers.len() - rest.len()]);
    let delimiters = rest.strip_prefix(['r', 'R']).unwrap_or(rest);
    if count == Some(0) || !delimiters.chars().all(|c| MACRO_DELIMITERS.contains(c)) {
        return None;
    }
    Macro::parse(format!("%{{{inner}}}").as_bytes()).ok()
}

impl MacroValues<'_> {
    /// Expands one macro.
    fn expand(&self, one: &Macro) -> String {
        let mut one = one.clone();
        let mut sender = self.sender;
        // `mail-auth` splits the sender at its first `@`, which may be inside a quoted local part.
        // So the wanted part is passed as the whole sender.
        if let Macro::Variable { letter, .. } = &mut one {
            let (local, domain) = sender.rsplit_once('@').unwrap_or_default();
            (*letter, sender) = match *letter {
                Variable::SenderLocalPart => (Variable::Sender, local),
                Variable::SenderDomainPart => (Variable::Sender, domain),
                other => (other, sender),
            };
        }
        let mut variables = Variables::new();
        variables.set_sender(sender.as_bytes());
        variables.set_domain(self.domain.as_bytes());
        variables.set_ip(&self.client);
        variables.set_helo_domain(self.helo.as_bytes());
        variables.set_validated_domain(self.name.unwrap_or("unknown").as_bytes());
        one.eval(&variables, "", false).into_owned()
    }
}
