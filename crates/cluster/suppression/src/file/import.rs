//! Turns the rows of a file into entries.

use std::collections::BTreeSet;

use csv::StringRecord;
use events::EventId;

use super::dates::{self, DateOrder};
use super::error::{ImportError, RowError};
use super::export::unescape;
use super::failure::{self, ImportDecision};
use super::json::{self, JsonError, SendGridList};
use super::layout::{Column, Layout, normalize_keyword, parse_cause};
use super::text::{Rows, decode};
use crate::entry::{Cause, Entry, clean_text, normalize_address, normalize_tenant};

/// User-supplied import options.
#[derive(Clone, Copy, Default, Debug)]
pub struct Options<'a> {
    /// The normalized tenant for rows that do not specify one.
    pub tenant: &'a str,
    /// Whether a row that specifies another tenant is invalid.
    pub only_this_tenant: bool,
    /// The cause for rows that do not specify one.
    pub cause: Option<Cause>,
    /// Day/month order. If `None`, it is inferred from the file's unambiguous dates.
    pub date_order: Option<DateOrder>,
    /// The file's encoding. If `None`, it is detected.
    pub encoding: Option<&'a str>,
}

/// The result of parsing a suppression list file.
#[derive(Default, Debug)]
pub struct Import {
    /// Entries sorted by tenant and address. For duplicate addresses, the first row with the latest
    /// expiry is kept.
    pub entries: Vec<Entry>,
    /// One message per invalid row, with its line (or JSON record number) and the reason.
    pub invalid: Vec<String>,
    /// Warnings about assumptions made during the import, to be shown to the user.
    pub warnings: Vec<String>,
}

/// Parses a suppression list in CSV or JSON.
///
/// # Errors
/// Fails if the file as a whole is unreadable. The message says how to fix it.
pub fn import(bytes: &[u8], options: Options<'_>) -> Result<Import, ImportError> {
    let (text, is_encoding_guessed) = decode(bytes, options.encoding)?;
    let mut collector = Collector::default();
    if is_encoding_guessed {
        collector.imported.warnings.push("the file is not UTF-8 and is read as windows-1252; if notes look wrong, give --encoding".to_owned());
    }
    if json::is_json(&text) {
        read_json(&text, options, is_encoding_guessed, &mut collector)?;
        return Ok(collector.finish());
    }
    let layout = Layout::find(&text)?;
    let lines_before = layout.title_lines + usize::from(layout.has_header);
    let start: usize = text
        .split_inclusive('\n')
        .take(lines_before)
        .map(str::len)
        .sum();
    // Text that was copied from a chat ends with a code fence; the opening one counts as a title.
    let rows = Rows::new(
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
            "the columns {:?} are ignored; if one says when entries end, name it `expires`",
            layout.ignored
        ));
    }
    let date_order = options
        .date_order
        .or_else(|| infer_date_order(&layout, &rows));
    let reader = RowReader {
        layout,
        options: Options {
            date_order,
            ..options
        },
        is_encoding_guessed,
        list: None,
    };
    for (line, row) in rows.iter() {
        collector.add(&reader, &row, &format!("line {line}"));
    }
    Ok(collector.finish())
}

/// Imports a JSON suppression list, treating each object as a CSV row whose header is the object's
/// field names.
fn read_json(
    text: &str,
    options: Options<'_>,
    is_encoding_guessed: bool,
    collector: &mut Collector,
) -> Result<(), JsonError> {
    let (mut header, mut reader) = (StringRecord::new(), None::<RowReader<'_>>);
    let (mut warnings, mut ignored) = (BTreeSet::<String>::new(), BTreeSet::<String>::new());
    let mut number = 0_usize;
    let has_more = json::read(text, &mut |names, row| {
        number += 1;
        if names != header {
            header = names;
            reader = Layout::from_field_names(&header).map(|layout| {
                let list = SendGridList::from_field_names(&header);
                let implied = list.and_then(implied_cause).filter(|_| options.cause.is_none());
                if let Some((cause, name)) = implied {
                    warnings.insert(format!(
                        "records with the fields of SendGrid's {name} get the cause {}; for another, give --cause",
                        cause.as_str()
                    ));
                }
                // Do not warn about ignored fields of known providers. Postmark's bounce records
                // have a dozen fields, and none is an expiry time.
                if list.is_none() && layout.cell(&row, Column::BounceMarker).is_empty() {
                    ignored.extend(layout.ignored.iter().cloned());
                }
                let cause = options.cause.or(implied.map(|(cause, _)| cause));
                RowReader {
                    layout,
                    options: Options { cause, ..options },
                    is_encoding_guessed,
                    list,
                }
            });
        }
        let place = format!("record {number}");
        match &reader {
            Some(reader) => collector.add(reader, &row, &place),
            None => collector.imported.invalid.push(format!(
                "{place}: no field is named `email` or `EmailAddress` (found: {})",
                clean_text(&header.iter().collect::<Vec<_>>().join(", "))
            )),
        }
    })?;
    if !ignored.is_empty() {
        let names = clean_text(&Vec::from_iter(ignored).join(", "));
        warnings.insert(format!(
            "these fields are ignored: {names}; if one says when entries end, name it `expires`"
        ));
    }
    if has_more {
        let text = "the provider has more records than this file; import the other pages too";
        warnings.insert(text.to_owned());
    }
    collector.imported.warnings.extend(warnings);
    Ok(())
}

/// Returns the cause implied for all records of a SendGrid list, and the list's name.
fn implied_cause(list: SendGridList) -> Option<(Cause, &'static str)> {
    match list {
        SendGridList::BouncesOrBlocks => None,
        SendGridList::InvalidEmails => Some((Cause::Bounce, "invalid emails")),
        SendGridList::SpamReports => Some((Cause::Complaint, "spam reports")),
        SendGridList::Unsubscribes => Some((Cause::Unsubscribe, "unsubscribes")),
    }
}

#[derive(Default)]
struct Collector {
    imported: Import,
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
    fn add(&mut self, place: &str, address: &str) {
        if self.count == 0 {
            self.first = format!("{place}, {}", clean_text(address));
        }
        self.count += 1;
    }

    fn warning(&self, what: &str) -> Option<String> {
        let WarningTally { count, first } = self;
        (*count > 0).then(|| format!("{count} row(s) {what} (the first: {first})"))
    }
}

impl Collector {
    fn add(&mut self, reader: &RowReader<'_>, row: &StringRecord, place: &str) {
        let is_failure = reader.list == Some(SendGridList::BouncesOrBlocks);
        let decision = failure::decide(&reader.layout, row, is_failure);
        if decision == ImportDecision::Skip {
            self.skipped
                .add(place, reader.layout.cell(row, Column::Address));
            return;
        }
        match reader.entry(row) {
            Ok(entry) => {
                if decision == ImportDecision::ImportWithWarning {
                    self.doubtful.add(place, &entry.address);
                }
                self.imported.entries.push(entry);
            }
            Err(cause) => self.imported.invalid.push(format!("{place}: {cause}")),
        }
    }

    fn finish(self) -> Import {
        let mut imported = self.imported;
        imported.warnings.extend(self.skipped.warning(
            "are skipped because the address may be valid: a temporary failure, a block, or a reactivated address",
        ));
        imported.warnings.extend(self.doubtful.warning(
            "are imported although the refusal does not show that the address is invalid; check them with --dry-run",
        ));
        imported.entries.sort_by(|a, b| {
            (&a.tenant, &a.address, b.outlasts(a)).cmp(&(&b.tenant, &b.address, a.outlasts(b)))
        });
        imported
            .entries
            .dedup_by(|a, b| a.tenant == b.tenant && a.address == b.address);
        imported
    }
}

/// Returns the day/month order if all unambiguous dates agree on one.
fn infer_date_order(layout: &Layout, rows: &Rows) -> Option<DateOrder> {
    let cells = rows.iter().flat_map(|(_, row)| {
        [Column::Created, Column::Expires]
            .map(|column| dates::detect_order(layout.cell(&row, column)))
    });
    let mut orders = cells.flatten();
    let first = orders.next()?;
    orders.all(|order| order == first).then_some(first)
}

struct RowReader<'a> {
    layout: Layout,
    options: Options<'a>,
    is_encoding_guessed: bool,
    list: Option<SendGridList>,
}

impl RowReader<'_> {
    fn entry(&self, row: &StringRecord) -> Result<Entry, RowError> {
        let cell = |column| self.layout.cell(row, column);
        let width = self.layout.width;
        if row.iter().skip(width).any(|extra| !extra.trim().is_empty()) {
            return Err(RowError::TooManyCells {
                cells: row.len(),
                width,
            });
        }
        let address = unescape(cell(Column::Address));
        if self.is_encoding_guessed && !address.is_ascii() {
            return Err(RowError::GuessedEncoding);
        }
        let note = match (cell(Column::Note), cell(Column::Reason)) {
            ("", reason) if parse_cause(reason).is_none() => reason,
            (note, _) => note,
        };
        // An unreadable time of the bounce does not make the row invalid.
        let bounced_ms = self.time(cell(Column::BouncedAt)).ok().flatten();
        Ok(Entry {
            address: normalize_address(&address)?,
            tenant: self.tenant(cell(Column::Tenant))?,
            cause: self.cause(row)?,
            event: match cell(Column::Event).trim_start_matches('\'') {
                "" => None,
                id => Some(id.parse::<EventId>()?),
            },
            actor: clean_text(&unescape(cell(Column::Actor))),
            note: clean_text(&unescape(note)),
            created_ms: self.time(cell(Column::Created))?.or(bounced_ms),
            expires_ms: self.time(cell(Column::Expires))?,
        })
    }

    fn tenant(&self, cell: &str) -> Result<String, RowError> {
        let chosen = self.options.tenant;
        if cell.is_empty() {
            return Ok(chosen.to_owned());
        }
        let named = normalize_tenant(&unescape(cell))?;
        if self.options.only_this_tenant && named != chosen {
            return Err(RowError::OtherTenant {
                named,
                chosen: chosen.to_owned(),
            });
        }
        Ok(named)
    }

    fn cause(&self, row: &StringRecord) -> Result<Cause, RowError> {
        let cell = |column| self.layout.cell(row, column);
        let own = cell(Column::Cause);
        if !own.is_empty() {
            return parse_cause(own).ok_or_else(|| RowError::UnknownCause(clean_text(own)));
        }
        let (reason, status) = (cell(Column::Reason), cell(Column::Status));
        Ok(match parse_cause(reason).or_else(|| parse_cause(status)) {
            // Postmark has no separate reason for an unsubscribe. It reports a manual suppression
            // that originated from the recipient.
            Some(Cause::Manual) if normalize_keyword(cell(Column::Origin)) == "recipient" => {
                Cause::Unsubscribe
            }
            Some(cause) => cause,
            // SendGrid's bounce lists contain the receiving server's status code and reply instead
            // of a cause.
            None if status.starts_with(['4', '5']) || reason.starts_with("55") => {
                self.options.cause.unwrap_or(Cause::Bounce)
            }
            None => self.options.cause.unwrap_or_default(),
        })
    }

    fn time(&self, cell: &str) -> Result<Option<u64>, RowError> {
        if ["", "-", "never", "none", "null", "n/a"]
            .iter()
            .any(|blank| cell.eq_ignore_ascii_case(blank))
        {
            return Ok(None);
        }
        dates::parse(cell, self.options.date_order).map(Some)
    }
}
