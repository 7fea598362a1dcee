//! Finds the table in a file: its separator, its first row and the meaning of its columns.

use csv::StringRecord;
use unicode_normalization::UnicodeNormalization;

use super::dates;
use super::error::ImportError;
use super::text::Rows;
use crate::entry::{Cause, clean_text, normalize_address};

/// Maximum number of lines searched for the start of the CSV table. Titles and export details take
/// only a few.
pub(super) const HEAD_LINES_MAX: usize = 100;
/// Candidate CSV separators. If two yield the same number of columns, the later one wins.
const SEPARATORS: &[u8] = b"|\t;,";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Column {
    Address,
    Tenant,
    Cause,
    Reason,
    Status,
    Origin,
    Created,
    Expires,
    Event,
    Actor,
    Note,
    /// Used as the creation time if the row has no other.
    BouncedAt,
    /// A column whose presence suggests a Postmark bounce list, although other lists may have it
    /// too.
    BounceMarker,
    /// Whether Postmark stopped sending to the address.
    Inactive,
}

/// Header names for each column, normalized by `normalize_keyword`, in order of preference.
const COLUMN_HEADER_NAMES: [(Column, &str); 14] = [
    (
        Column::Address,
        "emailaddress email emailaddresses emails recipientemail emailadresse recipient mail address",
    ),
    (Column::Tenant, "tenant"),
    (Column::Cause, "cause"),
    (Column::Reason, "suppressionreason reason type"),
    (Column::Status, "status"),
    (Column::Origin, "origin"),
    (
        Column::Created,
        "created createdat lastupdatetime dateadded added date timestamp",
    ),
    (
        Column::Expires,
        "expires expiresat expiry expirydate expiration expirationdate until ends end",
    ),
    (Column::Event, "eventid"),
    (Column::Actor, "actor"),
    (Column::Note, "note notes comment description"),
    (Column::BouncedAt, "bouncedat"),
    (Column::BounceMarker, "typecode bouncedat"),
    (Column::Inactive, "inactive"),
];

pub(super) struct Layout {
    pub(super) separator: u8,
    /// Number of title lines above the table, not counting the header row.
    pub(super) title_lines: usize,
    pub(super) has_header: bool,
    /// Number of cells in the table's first row.
    pub(super) width: usize,
    /// Header names that match no known column.
    pub(super) ignored: Vec<String>,
    columns: Vec<(Column, usize)>,
}

/// A function that maps known columns to cell indexes, given the table's first row. Returns `None`
/// if it finds no address column.
type ColumnDetector = fn(&StringRecord) -> Option<Vec<(Column, usize)>>;

impl Layout {
    fn new(row: &StringRecord, columns: Vec<(Column, usize)>, has_header: bool) -> Layout {
        let ignored = (0..row.len())
            .filter(|at| has_header && columns.iter().all(|(_, known)| known != at))
            .map(|at| clean_text(&row[at]))
            .filter(|name| !name.is_empty())
            .collect();
        Layout {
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
    pub(super) fn from_field_names(names: &StringRecord) -> Option<Layout> {
        Some(Layout::new(names, columns_by_name(names)?, true))
    }

    pub(super) fn find(text: &str) -> Result<Layout, ImportError> {
        if text.trim().is_empty() {
            return Err(ImportError::Empty);
        }
        let lines: Vec<&str> = text.lines().take(HEAD_LINES_MAX).collect();
        let declared = lines[0]
            .trim_matches('"')
            .strip_prefix("sep=")
            .filter(|rest| rest.len() == 1);
        let separators = declared.map_or(SEPARATORS, str::as_bytes);
        let at_line = |number: usize, has_header: bool| {
            let columns: ColumnDetector = if has_header {
                columns_by_name
            } else {
                columns_by_content
            };
            let layouts = separators.iter().filter_map(|&separator| {
                let rows = Rows::new(lines[number], separator, 0).ok()?;
                let (_, row) = rows.iter().next()?;
                Some(Layout {
                    separator,
                    title_lines: number,
                    ..Layout::new(&row, columns(&row)?, has_header)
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
    pub(super) fn cell<'a>(&self, row: &'a StringRecord, column: Column) -> &'a str {
        let found = self.columns.iter().find(|(known, _)| *known == column);
        found.and_then(|(_, at)| row.get(*at)).unwrap_or("").trim()
    }
}

fn columns_by_name(row: &StringRecord) -> Option<Vec<(Column, usize)>> {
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
    (columns.first()?.0 == Column::Address).then_some(columns)
}

fn columns_by_content(row: &StringRecord) -> Option<Vec<(Column, usize)>> {
    let mut addresses = (0..row.len()).filter(|at| normalize_address(&row[*at]).is_ok());
    let mut columns = vec![(Column::Address, addresses.next()?)];
    let reason = row.iter().position(|cell| parse_cause(cell).is_some());
    columns.extend(reason.map(|at| (Column::Reason, at)));
    // Without a header, do not treat a plain number as a date, since it could mean anything.
    let created = row
        .iter()
        .position(|cell| cell.trim().parse::<f64>().is_err() && dates::is_date(cell.trim()));
    columns.extend(created.map(|at| (Column::Created, at)));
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
pub(super) fn parse_cause(text: &str) -> Option<Cause> {
    match normalize_keyword(text).as_str() {
        "manual" | "manualsuppression" | "manuallydeactivated" => Some(Cause::Manual),
        "bounce" | "bounced" | "hardbounce" | "invalid" | "bademailaddress" => Some(Cause::Bounce),
        "complaint" | "complained" | "spamcomplaint" | "spamreport" | "spam" => {
            Some(Cause::Complaint)
        }
        "unsubscribe" | "unsubscribed" => Some(Cause::Unsubscribe),
        _ => None,
    }
}
