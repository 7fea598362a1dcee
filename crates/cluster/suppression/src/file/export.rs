//! Exports suppression list entries as CSV.

use message::escape;

use crate::entry::{SuppressionEntry, format_rfc3339};

/// Characters that make a spreadsheet treat a cell as a formula, plus the apostrophe used to escape
/// them. A cell starting with one of these gets a leading apostrophe.
const FORMULA_PREFIXES: [char; 5] = ['=', '+', '-', '@', '\''];

/// Writes the entries as CSV with a header row, readable by `parse_suppression_list`.
///
/// # Errors
/// Fails if the CSV writer fails.
pub fn export_csv(entries: &[SuppressionEntry]) -> std::io::Result<String> {
    let mut writer = csv::WriterBuilder::new()
        .quote_style(csv::QuoteStyle::Always)
        .from_writer(Vec::new());
    // A list without entries for single classes keeps the columns that earlier releases read.
    let has_classes = entries.iter().any(|entry| !entry.class.is_empty());
    let names = [
        "tenant", "address", "cause", "created", "expires", "event_id", "actor", "note",
    ];
    writer.write_record(
        names
            .into_iter()
            .chain(has_classes.then_some("traffic_class")),
    )?;
    for entry in entries {
        let cells = [
            escape_cell(&entry.tenant),
            escape_cell(&entry.address),
            entry.cause.as_str().to_owned(),
            entry.created_ms.map(format_rfc3339).unwrap_or_default(),
            entry.expires_ms.map(format_rfc3339).unwrap_or_default(),
            // Prefix the event ID with an apostrophe, because a spreadsheet would turn an ID such
            // as 3-12-0 into a date.
            entry.event.map(|id| format!("'{id}")).unwrap_or_default(),
            escape_cell(&entry.actor),
            escape_cell(&entry.note),
        ];
        let class = has_classes.then(|| escape_cell(&entry.class));
        writer.write_record(cells.into_iter().chain(class))?;
    }
    let bytes = writer.into_inner().map_err(|error| error.into_error())?;
    let mut text = String::from_utf8(bytes).map_err(std::io::Error::other)?;
    // Excel recognizes UTF-8 only by its byte order mark.
    if !text.is_ascii() {
        text.insert(0, '\u{feff}');
    }
    Ok(text)
}

/// Escapes text so that a spreadsheet does not read it as a formula. Also escapes misleading
/// Unicode characters such as direction overrides.
///
/// In locales whose list separator is a semicolon, a spreadsheet starts a new cell after each
/// semicolon, so the text after each one is escaped too.
pub fn escape_cell(cell: &str) -> String {
    let escape_part = |part: &str| {
        if needs_formula_escape(part) {
            format!("'{part}")
        } else {
            part.to_owned()
        }
    };
    // Escape the backslash of text that already looks like `\uXXXX`, so that an import restores the
    // text unchanged.
    let mut text = String::with_capacity(cell.len());
    for (at, c) in cell.char_indices() {
        match c {
            '\\' if decode_unicode_escape(&cell[at..]).is_some() => text.push_str("\\u005c"),
            c if c.is_control() => text.push(' '),
            c => text.push(c),
        }
    }
    escape::single_line(&text)
        .split(';')
        .map(escape_part)
        .collect::<Vec<_>>()
        .join(";")
}

/// Reverses the formula and Unicode escaping that `escape_cell` applies to an exported CSV cell.
pub(super) fn unescape_cell(cell: &str) -> String {
    let parts = cell.split(';').map(|part| {
        part.strip_prefix('\'')
            .filter(|rest| needs_formula_escape(rest))
            .unwrap_or(part)
    });
    let cell = parts.collect::<Vec<_>>().join(";");
    let (mut text, mut rest) = (String::with_capacity(cell.len()), cell.as_str());
    while let Some(first) = rest.chars().next() {
        let (c, bytes) = decode_unicode_escape(rest).unwrap_or((first, first.len_utf8()));
        text.push(c);
        rest = &rest[bytes..];
    }
    text
}

/// Decodes the `\uXXXX` escape at the start of `text`. Returns the character and the number of
/// bytes consumed.
fn decode_unicode_escape(text: &str) -> Option<(char, usize)> {
    const UNICODE_ESCAPE_LEN: usize = "\\u0000".len();
    let units = [0, UNICODE_ESCAPE_LEN].into_iter().map_while(|at| {
        let digits = text.get(at..at + UNICODE_ESCAPE_LEN)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16).ok()
    });
    let c = char::decode_utf16(units).next()?.ok()?;
    (c == '\\' || escape::is_unsafe_to_display(c))
        .then_some((c, UNICODE_ESCAPE_LEN * c.len_utf16()))
}

fn needs_formula_escape(part: &str) -> bool {
    part.trim_start_matches([' ', '"'])
        .starts_with(FORMULA_PREFIXES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misleading_characters_are_escaped_and_restored() {
        for (text, cell) in [
            ("a\u{202e}b\u{2028}@x.example", r"a\u202eb\u2028@x.example"),
            ("\u{e0041};=1", r"\udb40\udc41;'=1"),
            (r"\u202e \u005c", r"\u005cu202e \u005cu005c"),
            ("\\\u{202e}", r"\\u202e"),
            (r"C:\users \u0041", r"C:\users \u0041"),
        ] {
            assert_eq!(escape_cell(text), cell);
            assert_eq!(unescape_cell(cell), text);
        }
    }

    #[test]
    fn entries_for_single_classes_survive_an_export_and_import() {
        let entries = ["", "bulk", "news"].map(|class| SuppressionEntry {
            tenant: "shop".into(),
            address: "bob@a.example".into(),
            class: class.into(),
            ..SuppressionEntry::default()
        });
        let csv = export_csv(&entries).unwrap();
        let found = crate::file::parse_suppression_list(csv.as_bytes(), Default::default());
        assert_eq!(found.unwrap().entries, entries);
        assert!(!export_csv(&entries[..1]).unwrap().contains("class"));
    }
}
