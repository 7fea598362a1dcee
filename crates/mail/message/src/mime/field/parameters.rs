//! Values with parameters: Content-Type and Content-Disposition (RFC 2045 section 5.1, RFC 2231).

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::line::FieldWriter;
use super::percent;
use super::words::{self, decode_utf8_or_windows_1252};
use crate::header::Field;
use crate::mime::PARAMETERS_PER_FIELD_MAX;

/// Maximum bytes of a parameter that is written unchanged.
const PLAIN_BYTES_MAX: usize = 800;
/// Characters per section of an RFC 2231 continued parameter.
const CONTINUATION_SECTION_CHARS: usize = 54;
/// Maximum length in bytes of a parameter name that may be repeated before each RFC 2231
/// continuation section. Real names have fewer than 30.
const NAME_BYTES_MAX: usize = 100;
/// Minimum ratio of an RFC 2231 section's length to the length of the parameter name, so that
/// repeating the name in each section adds little overhead.
const SECTION_TO_NAME_RATIO_MIN: usize = 4;

/// Parameters that hold file names.
const FILE_NAME_PARAMETERS: [&str; 2] = ["name", "filename"];

/// A `name=value` parameter of a header field.
#[derive(Debug)]
pub(crate) struct Parameter<'a> {
    /// The name in lower case.
    pub(crate) name: String,
    /// The unquoted value.
    pub(crate) value: Cow<'a, [u8]>,
    /// The original text of the parameter.
    raw: &'a [u8],
}

/// Parses a field value into its lower-cased main value and its parameters. Returns `None` if there
/// are more than [`PARAMETERS_PER_FIELD_MAX`].
pub(crate) fn parse(value: &[u8]) -> Option<(String, Vec<Parameter<'_>>)> {
    let (first, mut rest) = split_parameter(value);
    let first = without_comment(first).to_ascii_lowercase();
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (whole, after) = split_parameter(rest);
        rest = after;
        let whole = whole.trim_ascii();
        let Some(equals) = memchr::memchr(b'=', whole) else {
            continue;
        };
        if all.len() == PARAMETERS_PER_FIELD_MAX {
            return None;
        }
        let name = String::from_utf8_lossy(whole[..equals].trim_ascii()).to_ascii_lowercase();
        let value = whole[equals + 1..].trim_ascii();
        // In an unquoted file name such as `Report (1).pdf`, parentheses are not a comment.
        let is_file = FILE_NAME_PARAMETERS
            .iter()
            .any(|file| name.starts_with(file))
            && !value.starts_with(b"\"");
        all.push(Parameter {
            name,
            value: if is_file {
                value.into()
            } else {
                unquote_value(value)
            },
            raw: whole,
        });
    }
    Some((String::from_utf8_lossy(&first).into_owned(), all))
}

/// Splits at the next unquoted semicolon. Tolerates a missing semicolon after a quoted value:
/// `name="x" size=1`.
fn split_parameter(text: &[u8]) -> (&[u8], &[u8]) {
    let (mut quoted, mut escaped) = (false, false);
    for (at, byte) in text.iter().enumerate() {
        if std::mem::take(&mut escaped) {
            continue;
        }
        match byte {
            b'"' if quoted && starts_with_parameter(&text[at + 1..]) => {
                return text.split_at(at + 1);
            }
            b'"' => quoted = !quoted,
            b'\\' if quoted => escaped = true,
            b';' if !quoted => return (&text[..at], &text[at + 1..]),
            _ => {}
        }
    }
    (text, b"")
}

fn starts_with_parameter(text: &[u8]) -> bool {
    let name = text.trim_ascii_start();
    let end = name
        .iter()
        .position(|b| !(b.is_ascii_alphanumeric() || b"-_*".contains(b)));
    name.len() < text.len() && end.is_some_and(|end| end > 0 && name[end] == b'=')
}

fn without_comment(text: &[u8]) -> &[u8] {
    let end = memchr::memchr(b'(', text).unwrap_or(text.len());
    text[..end].trim_ascii()
}

fn unquote_value(value: &[u8]) -> Cow<'_, [u8]> {
    let Some(inside) = value.strip_prefix(b"\"") else {
        return without_comment(value).into();
    };
    let mut out = Vec::with_capacity(inside.len());
    let mut bytes = inside.iter().filter(|byte| !matches!(byte, b'\r' | b'\n'));
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => break,
            b'\\' => out.extend(bytes.next()),
            byte => out.push(*byte),
        }
    }
    out.into()
}

/// Writes the field, using RFC 2231 for non-ASCII or overlong parameters. `charset` replaces any
/// declared charset.
pub(crate) fn write(field: Field<'_>, charset: Option<&str>, out: &mut Vec<u8>) {
    let (first, _) = split_parameter(field.value);
    let Some((_, parameters)) = parse(field.value) else {
        return percent::write(field, out);
    };
    let mut line = FieldWriter::begin_field(field.name, out);
    // Hold back each item so that its semicolon can be appended without whitespace.
    let mut pending = match (first.trim_ascii(), charset) {
        (b"", Some(_)) => b"text/plain".to_vec(),
        (first, _) if first.is_ascii() => {
            let mut unfolded = Vec::with_capacity(first.len());
            for (space, word) in words::split_words(first) {
                if !space.is_empty() {
                    unfolded.push(b' ');
                }
                unfolded.extend_from_slice(word);
            }
            unfolded
        }
        (first, _) => {
            line.write_tokens(words::tokenize_text(first, true));
            Vec::new()
        }
    };
    let mut next = |line: &mut FieldWriter<'_>, whole: Vec<u8>| {
        pending.push(b';');
        line.write_word(b" ", &pending);
        pending = whole;
    };
    let mut joined = join_continued_parameters(&parameters);
    let extended = parameters.iter().filter_map(|one| one.name.split_once('*'));
    let extended: HashSet<&str> = extended.map(|(name, _)| name).collect();
    for one in &parameters {
        if one.name == "charset" && charset.is_some() {
            continue;
        }
        if let Some((base, _)) = one.name.split_once('*')
            && let Some(value) = joined.get_mut(base)
        {
            // Write the joined value at the position of its first section.
            for section in value
                .take()
                .iter()
                .flat_map(|value| encode_rfc2231_sections(base, value))
            {
                next(&mut line, section.into_bytes());
            }
            continue;
        }
        let whole: Vec<u8> = one
            .raw
            .iter()
            .copied()
            .filter(|b| !matches!(b, b'\r' | b'\n'))
            .collect();
        if whole.is_ascii() && whole.len() <= PLAIN_BYTES_MAX {
            next(&mut line, whole);
            continue;
        }
        let name = percent::escape_non_ascii(one.name.as_bytes());
        let name = String::from_utf8_lossy(&name);
        // If the parameter also has an RFC 2231 extended form, that form takes precedence. The
        // plain form is only a fallback for older clients, so percent-encoding it is enough.
        let has_extended_form = name.ends_with('*') || extended.contains(&*one.name);
        if has_extended_form || name.len() > NAME_BYTES_MAX {
            next(&mut line, percent::escape_non_ascii(&whole).into_owned());
            continue;
        }
        for section in encode_rfc2231_sections(&name, &decode_utf8_or_windows_1252(&one.value)) {
            next(&mut line, section.into_bytes());
        }
    }
    if let Some(charset) = charset {
        next(&mut line, format!("charset={charset}").into_bytes());
    }
    if !pending.is_empty() {
        line.write_word(b" ", &pending);
    }
    line.end_field();
}

/// Joins continued parameters that are non-ASCII and declare no charset: `name*0="Über";
/// name*1="sicht"`.
fn join_continued_parameters<'p>(
    parameters: &'p [Parameter<'_>],
) -> HashMap<&'p str, Option<String>> {
    let mut all: HashMap<&str, BTreeMap<u32, &Parameter<'_>>> = HashMap::new();
    let mut others = HashSet::new();
    for one in parameters {
        let Some((name, section)) = one.name.split_once('*') else {
            continue;
        };
        match section.parse() {
            Ok(number) => {
                all.entry(name).or_default().insert(number, one);
            }
            Err(_) => {
                others.insert(name);
            }
        }
    }
    all.retain(|name, sections| {
        let is_ascii = sections.values().all(|one| one.value.is_ascii());
        !is_ascii && !others.contains(name) && name.is_ascii() && name.len() <= NAME_BYTES_MAX
    });
    let value = |sections: BTreeMap<u32, &Parameter<'_>>| {
        let bytes: Vec<&[u8]> = sections.values().map(|one| &*one.value).collect();
        Some(decode_utf8_or_windows_1252(&bytes.concat()))
    };
    all.into_iter()
        .map(|(name, sections)| (name, value(sections)))
        .collect()
}

/// Encodes a value as `name*=utf-8''...`, or as sections from `name*0*=utf-8''...` on. Never splits
/// a character.
pub fn encode_rfc2231_sections<'a>(
    name: &'a str,
    value: &'a str,
) -> impl Iterator<Item = String> + 'a {
    let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let width = move |c: char| {
        if u8::try_from(c).is_ok_and(is_literal) {
            1
        } else {
            3 * c.len_utf8()
        }
    };
    let width_max = CONTINUATION_SECTION_CHARS.max(SECTION_TO_NAME_RATIO_MIN * name.len());
    let mut rest = value;
    (0_usize..).map_while(move |number| {
        if number > 0 && rest.is_empty() {
            return None;
        }
        let mut total = 0;
        let end = rest.find(|c| {
            total += width(c);
            total > width_max
        });
        let (piece, after) = rest.split_at(end.unwrap_or(rest.len()));
        rest = after;
        let mut section = match number {
            0 if rest.is_empty() => format!("{name}*=utf-8''"),
            0 => format!("{name}*0*=utf-8''"),
            _ => format!("{name}*{number}*="),
        };
        for byte in piece.bytes() {
            if is_literal(byte) {
                section.push(char::from(byte));
            } else {
                section.extend(percent::encode(byte).map(char::from));
            }
        }
        Some(section)
    })
}
