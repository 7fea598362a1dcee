//! Converts the rows of a CSV or JSON file into suppression list entries.

use std::collections::BTreeSet;

use csv::StringRecord;
use events::EventId;

use super::dates::{self, DayMonthOrder};
use super::error::{ImportError, RowError};
use super::export::unescape_cell;
use super::failure::{self, ImportDecision};
use super::json::{self, JsonError, SendGridList};
use super::layout::{ImportColumn, TableLayout, normalize_keyword, parse_cause};
use super::text::{CsvRows, decode};
use crate::entry::{
    SuppressionCause, SuppressionEntry, normalize_address, normalize_class, normalize_tenant,
    sanitize_single_line,
};

/// User-supplied import options.
#[derive(Clone, Copy, Default, Debug)]
pub struct ImportOptions<'a> {
    /// The normalized tenant for rows that do not specify one.
    pub tenant: &'a str,
    /// Whether a row that specifies another tenant is invalid.
    pub only_this_tenant: bool,
    /// The cause for rows that do not specify one.
    pub cause: Option<SuppressionCause>,
    /// Day/month order. If `None`, it is inferred from the file's unambiguous dates.
    pub date_order: Option<DayMonthOrder>,
    /// The file's encoding. If `None`, it is detected.
    pub encoding: Option<&'a str>,
}

/// The result of parsing a suppression list file.
#[derive(Default, Debug)]
pub struct ImportResult {
    /// Entries sorted by tenant, address and class. Among duplicates, the first row with the latest
    /// expiry is kept.
    pub entries: Vec<SuppressionEntry>,
    /// One message per invalid row, with its line (or JSON record number) and the reason.
    pub invalid: Vec<String>,
    /// Warnings about assumptions made during the import, to be shown to the user.
    pub warnings: Vec<String>,
}

/// Parses a suppression list in CSV or JSON.
///
/// # Errors
/// Fails if the file as a whole is unreadable. The message says how to fix it.
pub fn parse_suppression_list(
    bytes: &[u8],
    options: ImportOptions<'_>,
) -> Result<ImportResult, ImportError> {
    let (text, is_encoding_guessed) = decode(bytes, options.encoding)?;
    let mut collector = ImportCollector::default();
    if is_encoding_guessed {
        collector.imported.warnings.push("the file is not UTF-8 and was read as windows-1252; if the imported notes look garbled, specify --encoding".to_owned());
    }
    if json::looks_like_json(&text) {
        import_json_records(&text, options, is_encoding_guessed, &mut collector)?;
        return Ok(collector.finish());
    }
    let layout = TableLayout::detect(&text)?;
    let lines_before = layout.title_lines + usize::from(layout.has_header);
    let start: usize = text
        .split_inclusive('\n')
        .take(lines_before)
        .map(str::len)
        .sum();
    // Strip the closing Markdown code fence of text that was copied from a chat. The opening fence
    // was already skipped as a title line.
    let rows = CsvRows::new(
        text[start..].trim_end().trim_end_matches("\n```"),
        layout.separator,
        lines_before,
    )?;
    drop(text);

    let imported = &mut collector.imported;
    if layout.title_lines > 0 {
        imported.warnings.push(format!(
            "the table starts at line {}; the lines above it are skipped",
            layout.title_lines + 1
        ));
    }
    if !layout.ignored.is_empty() {
        imported.warnings.push(format!(
            "ignoring the columns {:?}; if one of them contains expiry dates, rename it to \
             `expires`",
            layout.ignored
        ));
    }
    let date_order = options
        .date_order
        .or_else(|| infer_date_order(&layout, &rows));
    let reader = RowReader {
        layout,
        options: ImportOptions {
            date_order,
            ..options
        },
        is_encoding_guessed,
        list: None,
    };
    for (line, row) in rows.iter() {
        collector.add_row(&reader, &row, &format!("line {line}"));
    }
    Ok(collector.finish())
}

/// Imports a JSON suppression list, treating each object as a CSV row whose header is the object's
/// field names.
fn import_json_records(
    text: &str,
    options: ImportOptions<'_>,
    is_encoding_guessed: bool,
    collector: &mut ImportCollector,
) -> Result<(), JsonError> {
    let (mut header, mut reader) = (StringRecord::new(), None::<RowReader<'_>>);
    let (mut warnings, mut ignored) = (BTreeSet::<String>::new(), BTreeSet::<String>::new());
    let mut number = 0_usize;
    let has_more = json::for_each_json_record(text, &mut |names, row| {
        number += 1;
        if names != header {
            header = names;
            reader = TableLayout::from_field_names(&header).map(|layout| {
                let list = SendGridList::from_field_names(&header);
                let implied = list
                    .and_then(cause_implied_by_list)
                    .filter(|_| options.cause.is_none());
                if let Some((cause, name)) = implied {
                    warnings.insert(format!(
                        "records that look like SendGrid's {name} list are imported with the \
                         cause {}; use --cause to override",
                        cause.as_str()
                    ));
                }
                // Do not warn about ignored fields of known providers. Postmark's bounce records
                // have a dozen fields, and none is an expiry time.
                if list.is_none() && layout.cell(&row, ImportColumn::BounceMarker).is_empty() {
                    ignored.extend(layout.ignored.iter().cloned());
                }
                let cause = options.cause.or(implied.map(|(cause, _)| cause));
                RowReader {
                    layout,
                    options: ImportOptions { cause, ..options },
                    is_encoding_guessed,
                    list,
                }
            });
        }
        let place = format!("record {number}");
        match &reader {
            Some(reader) => collector.add_row(reader, &row, &place),
            None => collector.imported.invalid.push(format!(
                "{place}: missing field `email` or `EmailAddress` (found: {})",
                sanitize_single_line(&header.iter().collect::<Vec<_>>().join(", "))
            )),
        }
    })?;
    if !ignored.is_empty() {
        let names = sanitize_single_line(&Vec::from_iter(ignored).join(", "));
        warnings.insert(format!(
            "ignoring the fields {names}; if one of them contains expiry dates, rename it to \
             `expires`"
        ));
    }
    if has_more {
        let text =
            "this file is only one page of the provider's export; import the other pages too";
        warnings.insert(text.to_owned());
    }
    collector.imported.warnings.extend(warnings);
    Ok(())
}

/// Returns the cause implied for all records of a SendGrid list, and the list's name.
fn cause_implied_by_list(list: SendGridList) -> Option<(SuppressionCause, &'static str)> {
    match list {
        SendGridList::BouncesOrBlocks => None,
        SendGridList::InvalidEmails => Some((SuppressionCause::Bounce, "invalid emails")),
        SendGridList::SpamReports => Some((SuppressionCause::Complaint, "spam reports")),
        SendGridList::Unsubscribes => Some((SuppressionCause::Unsubscribe, "unsubscribes")),
    }
}

#[derive(Default)]
struct ImportCollector {
    imported: ImportResult,
    skipped: WarningTally,
    doubtful: WarningTally,
}

/// Counts the imported rows that trigger the same warning, and remembers the first.
#[derive(Default)]
struct WarningTally {
    count: usize,
    first: String,
}

impl WarningTally {
    fn count_row(&mut self, place: &str, address: &str) {
        if self.count == 0 {
            self.first = format!("{place}, {}", sanitize_single_line(address));
        }
        self.count += 1;
    }

    fn format_warning(&self, what: &str) -> Option<String> {
        let WarningTally { count, first } = self;
        (*count > 0).then(|| format!("{count} row(s) {what} (first: {first})"))
    }
}

impl ImportCollector {
    fn add_row(&mut self, reader: &RowReader<'_>, row: &StringRecord, place: &str) {
        let is_failure = reader.list == Some(SendGridList::BouncesOrBlocks);
        let decision = failure::decide_row_import(&reader.layout, row, is_failure);
        if decision == ImportDecision::Skip {
            self.skipped
                .count_row(place, reader.layout.cell(row, ImportColumn::Address));
            return;
        }
        match reader.parse_entry(row) {
            Ok(entry) => {
                if decision == ImportDecision::ImportWithWarning {
                    self.doubtful.count_row(place, &entry.address);
                }
                self.imported.entries.push(entry);
            }
            Err(cause) => self.imported.invalid.push(format!("{place}: {cause}")),
        }
    }

    fn finish(self) -> ImportResult {
        let mut imported = self.imported;
        imported.warnings.extend(self.skipped.format_warning(
            "skipped because the address may be valid (temporary failure, blocked message or reactivated address)",
        ));
        imported.warnings.extend(self.doubtful.format_warning(
            "imported although the recorded rejection does not prove that the address is invalid; review them with --dry-run",
        ));
        imported.entries.sort_by(|a, b| {
            (&a.tenant, &a.address, &a.class, b.expires_later_than(a)).cmp(&(
                &b.tenant,
                &b.address,
                &b.class,
                a.expires_later_than(b),
            ))
        });
        imported
            .entries
            .dedup_by(|a, b| a.tenant == b.tenant && a.address == b.address && a.class == b.class);
        imported
    }
}

/// Returns the day/month order if all unambiguous dates agree on one.
fn infer_date_order(layout: &TableLayout, rows: &CsvRows) -> Option<DayMonthOrder> {
    let cells = rows.iter().flat_map(|(_, row)| {
        [ImportColumn::Created, ImportColumn::Expires]
            .map(|column| dates::detect_day_month_order(layout.cell(&row, column)))
    });
    let mut orders = cells.flatten();
    let first = orders.next()?;
    orders.all(|order| order == first).then_some(first)
}

struct RowReader<'a> {
    layout: TableLayout,
    options: ImportOptions<'a>,
    is_encoding_guessed: bool,
    list: Option<SendGridList>,
}

impl RowReader<'_> {
    fn parse_entry(&self, row: &StringRecord) -> Result<SuppressionEntry, RowError> {
        let cell = |column| self.layout.cell(row, column);
        let width = self.layout.width;
        if row.iter().skip(width).any(|extra| !extra.trim().is_empty()) {
            return Err(RowError::TooManyCells {
                cells: row.len(),
                width,
            });
        }
        let address = unescape_cell(cell(ImportColumn::Address));
        if self.is_encoding_guessed && !address.is_ascii() {
            return Err(RowError::GuessedEncoding);
        }
        let note = match (cell(ImportColumn::Note), cell(ImportColumn::Reason)) {
            ("", reason) if parse_cause(reason).is_none() => reason,
            (note, _) => note,
        };
        // An unreadable time of the bounce does not make the row invalid.
        let bounced_ms = self
            .parse_time_cell(cell(ImportColumn::BouncedAt))
            .ok()
            .flatten();
        Ok(SuppressionEntry {
            address: normalize_address(&address)?,
            tenant: self.parse_tenant_cell(cell(ImportColumn::Tenant))?,
            class: match cell(ImportColumn::Class) {
                "" => String::new(),
                class => normalize_class(class)?,
            },
            cause: self.row_cause(row)?,
            event: match cell(ImportColumn::Event).trim_start_matches('\'') {
                "" => None,
                id => Some(id.parse::<EventId>()?),
            },
            actor: sanitize_single_line(&unescape_cell(cell(ImportColumn::Actor))),
            note: sanitize_single_line(&unescape_cell(note)),
            created_ms: self
                .parse_time_cell(cell(ImportColumn::Created))?
                .or(bounced_ms),
            expires_ms: self.parse_time_cell(cell(ImportColumn::Expires))?,
        })
    }

    fn parse_tenant_cell(&self, cell: &str) -> Result<String, RowError> {
        let chosen = self.options.tenant;
        if cell.is_empty() {
            return Ok(chosen.to_owned());
        }
        let named = normalize_tenant(&unescape_cell(cell))?;
        if self.options.only_this_tenant && named != chosen {
            return Err(RowError::OtherTenant {
                named,
                chosen: chosen.to_owned(),
            });
        }
        Ok(named)
    }

    fn row_cause(&self, row: &StringRecord) -> Result<SuppressionCause, RowError> {
        let cell = |column| self.layout.cell(row, column);
        let own = cell(ImportColumn::Cause);
        if !own.is_empty() {
            return parse_cause(own)
                .ok_or_else(|| RowError::UnknownCause(sanitize_single_line(own)));
        }
        let (reason, status) = (cell(ImportColumn::Reason), cell(ImportColumn::Status));
        Ok(match parse_cause(reason).or_else(|| parse_cause(status)) {
            // Postmark has no separate reason for an unsubscribe. It reports a manual suppression
            // that originated from the recipient.
            Some(SuppressionCause::Manual)
                if normalize_keyword(cell(ImportColumn::Origin)) == "recipient" =>
            {
                SuppressionCause::Unsubscribe
            }
            Some(cause) => cause,
            // SendGrid's bounce lists contain the receiving server's status code and reply instead
            // of a cause.
            None if status.starts_with(['4', '5']) || reason.starts_with("55") => {
                self.options.cause.unwrap_or(SuppressionCause::Bounce)
            }
            None => self.options.cause.unwrap_or_default(),
        })
    }

    fn parse_time_cell(&self, cell: &str) -> Result<Option<u64>, RowError> {
        if ["", "-", "never", "none", "null", "n/a"]
            .iter()
            .any(|blank| cell.eq_ignore_ascii_case(blank))
        {
            return Ok(None);
        }
        dates::parse(cell, self.options.date_order).map(Some)
    }
}
