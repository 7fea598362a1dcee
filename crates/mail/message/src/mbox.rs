//! Detects the `From ` separator line of mbox files.

use crate::header::field_name;

/// Weekday names as written in an mbox separator line.
const WEEKDAY_NAMES: [&[u8]; 7] = [b"Mon", b"Tue", b"Wed", b"Thu", b"Fri", b"Sat", b"Sun"];
/// Maximum words in a separator line: `From`, the sender, and a date with time zone.
const MBOX_WORDS_MAX: usize = 9;

/// Returns whether the line starts with `From `, after any number of `>`, and is not the header
/// field `From :`. Only the following lines can show whether it is an mbox separator or body text.
pub(crate) fn starts_like_mbox_line(line: &[u8]) -> bool {
    matches!(
        strip_quote_markers(line).strip_prefix(b"From"),
        Some([b' ' | b'\t', ..])
    ) && field_name(line).is_none()
}

fn strip_quote_markers(line: &[u8]) -> &[u8] {
    &line[line.iter().take_while(|byte| **byte == b'>').count()..]
}

/// Returns whether `line` is an mbox separator such as `From alice@shop.example Thu Dec 17 10:00:00
/// 2026`, which some programs submit with the message.
///
/// Prose can also start with `From` and mention a day and time, so the line must end with a year or
/// time zone.
pub fn is_mbox_line(line: &[u8]) -> bool {
    let is_time = |word: &&[u8]| {
        let mut parts = word.split(|b| *b == b':');
        parts.clone().count() > 1 && parts.all(|p| p.len() == 2 && p.iter().all(u8::is_ascii_digit))
    };
    let is_year_or_zone = |word: &[u8]| {
        let digits = word.strip_prefix(b"+").or(word.strip_prefix(b"-"));
        let digits = digits.unwrap_or(word);
        digits.len() == 4 && digits.iter().all(u8::is_ascii_digit)
    };
    if !starts_like_mbox_line(line) {
        return false;
    }
    let words = strip_quote_markers(line)
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    let words: Vec<&[u8]> = words.take(MBOX_WORDS_MAX + 1).collect();
    match &words[..] {
        [b"From", _sender, day, date @ .., last] if words.len() <= MBOX_WORDS_MAX => {
            let day = day.strip_suffix(b",").unwrap_or(day);
            WEEKDAY_NAMES.contains(&day) && date.iter().any(is_time) && is_year_or_zone(last)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_starting_with_from_is_not_an_mbox_line() {
        for (line, is_one) in [
            ("From a@b.example Thu Dec 17 10:00:00 2026", true),
            ("From a@b.example Thu Dec  7 10:00 CET 2026", true),
            (">From - Thu, 17 Dec 2026 10:00:00 +0100", true),
            ("From: a@b.example Thu Dec 17 10:00:00 2026", false),
            (">>From a@b.example\tThu Dec 17 10:00:00 2026", true),
            ("From : Thu Dec 17 10:00:00 2026", false),
            ("From 10:00 on the power is off", false),
            ("From Alice, Thu Dec 17 10:00: we meet", false),
            ("From Thu Dec 17 10:00:00 2026", false),
            ("From", false),
            ("", false),
        ] {
            assert_eq!(is_mbox_line(line.as_bytes()), is_one, "{line}");
        }
    }
}
