//! Finds the table in a file: its separator, its first row and the meaning of its columns.

use csv::StringRecord;
use unicode_normalization::UnicodeNormalization;

use super::dates;
use super::error::ImportError;
use super::text::CsvRows;
use crate::entry::{SuppressionCause, normalize_address, sanitize_single_line};

/// Maximum number of lines searched for the start of the CSV table. Titles and export details take
/// only a few.
pub(super) const TABLE_SEARCH_LINES_MAX: usize = 100;
/// Candidate CSV separators. If two yield the same number of columns, the later one wins.
const CSV_SEPARATORS: &[u8] = b"|\t;,";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportColumn {
    Address,
    Tenant,
    Class,
    Cause,
    Reason,
    Status,
    Origin,
    Created,
    Expires,
    Event,
    Actor,
    Note,
    /// The column with the time of the bounce. Used as the entry's creation time if the row has no
    /// other.
    BouncedAt,
    /// A column whose presence suggests a Postmark bounce list, although other lists may have it
    /// too.
    BounceMarker,
    /// Whether Postmark stopped sending to the address.
    Inactive,
}

/// Header names for each column, normalized by `normalize_keyword`, in order of preference.
const COLUMN_HEADER_NAMES: [(ImportColumn, &str); 15] = [
    (
        ImportColumn::Address,
        "emailaddress email emailaddresses emails recipientemail emailadresse recipient mail address",
    ),
    (ImportColumn::Tenant, "tenant"),
    // Not "class", which would narrow the entries of a list that has such a column for other uses.
    (ImportColumn::Class, "trafficclass"),
    (ImportColumn::Cause, "cause"),
    (ImportColumn::Reason, "suppressionreason reason type"),
    (ImportColumn::Status, "status"),
    (ImportColumn::Origin, "origin"),
    (
        ImportColumn::Created,
        "created createdat lastupdatetime dateadded added date timestamp",
    ),
    (
        ImportColumn::Expires,
        "expires expiresat expiry expirydate expiration expirationdate until ends end",
    ),
    (ImportColumn::Event, "eventid"),
    (ImportColumn::Actor, "actor"),
    (ImportColumn::Note, "note notes comment description"),
    (ImportColumn::BouncedAt, "bouncedat"),
    (ImportColumn::BounceMarker, "typecode bouncedat"),
    (ImportColumn::Inactive, "inactive"),
];

pub(super) struct TableLayout {
    pub(super) separator: u8,
    /// Number of title lines above the table, not counting the header row.
    pub(super) title_lines: usize,
    pub(super) has_header: bool,
    /// Number of cells in the table's first row.
    pub(super) width: usize,
    /// Header names that match no known column.
    pub(super) ignored: Vec<String>,
    columns: Vec<(ImportColumn, usize)>,
}

/// A function that maps known columns to cell indexes, given the table's first row. Returns `None`
/// if it finds no address column.
type ColumnDetector = fn(&StringRecord) -> Option<Vec<(ImportColumn, usize)>>;

impl TableLayout {
    fn new(
        row: &StringRecord,
        columns: Vec<(ImportColumn, usize)>,
        has_header: bool,
    ) -> TableLayout {
        let ignored = (0..row.len())
            .filter(|at| has_header && columns.iter().all(|(_, known)| known != at))
            .map(|at| sanitize_single_line(&row[at]))
            .filter(|name| !name.is_empty())
            .collect();
        TableLayout {
            separator: b',',
            title_lines: 0,
            has_header,
            width: row.len(),
            ignored,
            columns,
        }
    }

    /// Builds a layout from a JSON object's field names. Returns `None` if there is no address
    /// field.
    pub(super) fn from_field_names(names: &StringRecord) -> Option<TableLayout> {
        Some(TableLayout::new(names, columns_by_name(names)?, true))
    }

    pub(super) fn detect(text: &str) -> Result<TableLayout, ImportError> {
        if text.trim().is_empty() {
            return Err(ImportError::Empty);
        }
        let lines: Vec<&str> = text.lines().take(TABLE_SEARCH_LINES_MAX).collect();
        let declared = lines[0]
            .trim_matches('"')
            .strip_prefix("sep=")
            .filter(|rest| rest.len() == 1);
        let separators = declared.map_or(CSV_SEPARATORS, str::as_bytes);
        let at_line = |number: usize, has_header: bool| {
            let columns: ColumnDetector = if has_header {
                columns_by_name
            } else {
                columns_by_content
            };
            let layouts = separators.iter().filter_map(|&separator| {
                let rows = CsvRows::new(lines[number], separator, 0).ok()?;
                let (_, row) = rows.iter().next()?;
                Some(TableLayout {
                    separator,
                    title_lines: number,
                    ..TableLayout::new(&row, columns(&row)?, has_header)
                })
            });
            layouts.max_by_key(|layout| layout.width)
        };
        // A title line may look like a header row, so use the last candidate above the data.
        let mut header = None;
        for (number, line) in lines.iter().enumerate() {
            if !line.contains('@') {
                header = at_line(number, true).or(header);
            } else if header.is_some() {
                break;
            }
        }
        if let Some(header) = header {
            return Ok(header);
        }
        let Some(first) = lines.iter().position(|line| line.contains('@')) else {
            return Err(ImportError::NoAddress);
        };
        at_line(first, false).ok_or(ImportError::NoAddressColumn(first + 1))
    }

    /// Returns the trimmed cell, or an empty string if the file or row lacks the column.
    pub(super) fn cell<'a>(&self, row: &'a StringRecord, column: ImportColumn) -> &'a str {
        let found = self.columns.iter().find(|(known, _)| *known == column);
        found.and_then(|(_, at)| row.get(*at)).unwrap_or("").trim()
    }
}

fn columns_by_name(row: &StringRecord) -> Option<Vec<(ImportColumn, usize)>> {
    let cells: Vec<String> = row.iter().map(normalize_keyword).collect();
    let mut columns = Vec::new();
    for (column, names) in COLUMN_HEADER_NAMES {
        let at = names.split(' ').find_map(|name| {
            cells
                .iter()
                .position(|cell| cell.trim_end_matches("utc") == name)
        });
        columns.extend(at.map(|at| (column, at)));
    }
    (columns.first()?.0 == ImportColumn::Address).then_some(columns)
}

fn columns_by_content(row: &StringRecord) -> Option<Vec<(ImportColumn, usize)>> {
    let mut addresses = (0..row.len()).filter(|at| normalize_address(&row[*at]).is_ok());
    let mut columns = vec![(ImportColumn::Address, addresses.next()?)];
    let reason = row.iter().position(|cell| parse_cause(cell).is_some());
    columns.extend(reason.map(|at| (ImportColumn::Reason, at)));
    // Without a header, do not treat a plain number as a date, since it could mean anything.
    let created = row
        .iter()
        .position(|cell| cell.trim().parse::<f64>().is_err() && dates::is_date(cell.trim()));
    columns.extend(created.map(|at| (ImportColumn::Created, at)));
    addresses.next().is_none().then_some(columns)
}

/// Normalizes text to lowercase letters and digits.
pub(super) fn normalize_keyword(text: &str) -> String {
    text.nfkc()
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

/// Parses a cause from Postroad's or a provider's name for it.
pub(super) fn parse_cause(text: &str) -> Option<SuppressionCause> {
    match normalize_keyword(text).as_str() {
        "manual" | "manualsuppression" | "manuallydeactivated" => Some(SuppressionCause::Manual),
        "bounce" | "bounced" | "hardbounce" | "invalid" | "bademailaddress" => {
            Some(SuppressionCause::Bounce)
        }
        "complaint" | "complained" | "spamcomplaint" | "spamreport" | "spam" => {
            Some(SuppressionCause::Complaint)
        }
        "unsubscribe" | "unsubscribed" => Some(SuppressionCause::Unsubscribe),
        _ => None,
    }
}
