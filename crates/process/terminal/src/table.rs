//! Formats tables, times and sizes for terminal output.

pub use events::text::format_time_span;

/// Formats rows under a heading, in aligned columns separated by two spaces.
pub fn table(heading: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = heading.iter().map(|text| text.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let heading = heading.iter().map(|text| (*text).to_owned()).collect();
    let mut text = String::new();
    for row in std::iter::once(&heading).chain(rows) {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            line.push_str(cell);
            line.push_str(&" ".repeat(width - cell.chars().count() + 2));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Like [`table`], but leaves out the column named `optional` if every row has `placeholder` there.
pub fn table_with_optional_column(
    heading: &[&str],
    mut rows: Vec<Vec<String>>,
    optional: &str,
    placeholder: &str,
) -> String {
    let mut heading = heading.to_vec();
    let at = heading.iter().position(|name| *name == optional);
    if let Some(at) = at.filter(|at| rows.iter().all(|row| row[*at] == placeholder)) {
        heading.remove(at);
        for row in &mut rows {
            row.remove(at);
        }
    }
    table(&heading, &rows)
}

/// Formats a time relative to now: `in 5m 0s`, `3s ago`.
pub fn format_relative_time(at_ms: u64, now_ms: u64) -> String {
    if at_ms > now_ms {
        format!("in {}", format_time_span(at_ms - now_ms))
    } else {
        format!("{} ago", format_time_span(now_ms - at_ms))
    }
}

/// Formats a byte count in a suitable binary unit.
pub fn format_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => format!("{bytes} B"),
        _ => format!("{value:.1} {}", units[unit]),
    }
}

/// Replaces line breaks and terminal control characters. Replies and addresses are untrusted.
pub fn sanitize_for_terminal(text: &str) -> String {
    text.chars()
        .map(|c| match c {
            '\r' | '\n' | '\t' => ' ',
            c if message::escape::is_unsafe_to_display(c) => '?',
            c => c,
        })
        .collect()
}

/// Truncates text to `max_chars` characters, at a word boundary if one is near. A trailing `…`
/// marks truncation.
pub fn truncate_text(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept: String = text.chars().take(max_chars.saturating_sub(1)).collect();
    let words = kept.rfind(' ').filter(|at| *at >= kept.len() / 2);
    format!("{}…", kept[..words.unwrap_or(kept.len())].trim_end())
}

/// Quotes text for a POSIX shell where that is needed.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@+=:,./_-".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [
            vec!["a".into(), "1".into()],
            vec!["long name".into(), "22".into()],
        ];
        assert_eq!(
            table(&["NAME", "N"], &rows),
            "NAME       N\na          1\nlong name  22\n"
        );
    }

    #[test]
    fn formats_times_and_sizes() {
        assert_eq!(format_time_span(8_999), "8s");
        assert_eq!(format_time_span(725_000), "12m 5s");
        assert_eq!(format_time_span(273_600_000), "3d 4h");
        assert_eq!(format_relative_time(5_000, 2_000), "in 3s");
        assert_eq!(format_relative_time(2_000, 5_000), "3s ago");
        assert_eq!(
            (format_size(1023), format_size(1536)),
            ("1023 B".into(), "1.5 KiB".into())
        );
        assert_eq!(sanitize_for_terminal("a\x1b[2Jb\nc\u{202e}d"), "a?[2Jb c?d");
    }

    #[test]
    fn shell_quoting_preserves_the_text() {
        assert_eq!(
            ["--to=a@b.example", "", "$(id) it's"].map(shell_quote),
            ["--to=a@b.example", "''", r"'$(id) it'\''s'"]
        );
    }

    #[test]
    fn a_long_text_is_cut_between_words() {
        assert_eq!(truncate_text("not tried yet", 13), "not tried yet");
        assert_eq!(truncate_text("not tried yet", 12), "not tried…");
        assert_eq!(truncate_text("a verylongword", 8), "a veryl…");
        assert_eq!(truncate_text("grüße", 4), "grü…");
    }
}
