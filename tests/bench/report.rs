//! Medians, and a table that can be printed row by row.

/// Returns the median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.get(middle) {
        None => f64::NAN,
        Some(upper) if values.len() % 2 == 1 => *upper,
        Some(upper) => (values[middle - 1] + upper) / 2.0,
    }
}

/// A Markdown table that is also readable as plain text.
pub struct MarkdownTable {
    columns: Vec<&'static str>,
}

/// Minimum column width.
const COLUMN_WIDTH_MIN: usize = 6;
/// Width of the column of system names, which are longer than its header.
const SYSTEM_COLUMN_WIDTH: usize = 16;

impl MarkdownTable {
    /// Creates a table with these column headers.
    pub fn new(columns: &[&'static str]) -> MarkdownTable {
        MarkdownTable {
            columns: columns.to_vec(),
        }
    }

    /// Formats the header and separator lines.
    pub fn format_header(&self) -> String {
        let names: Vec<String> = self.columns.iter().map(|name| (*name).to_owned()).collect();
        let rule: Vec<String> = self
            .column_widths()
            .map(|width| "-".repeat(width + 2))
            .collect();
        format!("{}\n|{}|", self.format_row(&names), rule.join("|"))
    }

    /// Formats one row.
    pub fn format_row(&self, cells: &[String]) -> String {
        let cells: Vec<String> = self
            .column_widths()
            .zip(cells)
            .map(|(width, cell)| format!(" {cell:>width$} "))
            .collect();
        format!("|{}|", cells.join("|"))
    }

    fn column_widths(&self) -> impl Iterator<Item = usize> {
        self.columns.iter().map(|name| match *name {
            "system" => SYSTEM_COLUMN_WIDTH,
            _ => name.len().max(COLUMN_WIDTH_MIN),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_even_and_empty_input() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0]), 2.5);
        assert!(median(vec![]).is_nan());
    }
}
