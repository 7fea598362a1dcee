//! Reads the file for `postroad suppress import` and reports its problems.

use std::fs::File;
use std::path::Path;

use settings::suppress::{DateOrderFlag, Import};
use suppression::SuppressionCause;
use suppression::file::{self, DayMonthOrder, ImportOptions};
use terminal::input::ReadError;
use terminal::table::{format_size, sanitize_for_terminal};
use terminal::{Failure, input};

/// Maximum file size in bytes, enough for a million rows with long notes. The file is validated in
/// memory before anything is written.
const FILE_BYTES_MAX: u64 = 512 << 20;
/// Maximum invalid rows listed when an import fails: one screen. Skipped rows are all listed.
const INVALID_SHOWN_MAX: usize = 20;

/// Reads and parses the file. `tenant` and `cause` are the defaults for rows without them.
pub fn read(
    flags: &Import,
    tenant: &str,
    cause: Option<SuppressionCause>,
) -> Result<file::ImportResult, Failure> {
    let name = flags.file.display();
    let fail = |text: String| Failure::Failed(format!("{name}: {}", sanitize_for_terminal(&text)));
    let bytes = read_file_or_stdin(&flags.file).map_err(|error| match error {
        ReadError::Io(error) => fail(format!("cannot read the file: {error}")),
        ReadError::TooLarge(limit) => fail(format!(
            "the file is larger than {}; split it into smaller files",
            format_size(limit)
        )),
    })?;
    let options = ImportOptions {
        tenant,
        only_this_tenant: flags.target.tenant.is_some(),
        cause,
        date_order: flags.date_order.map(|flag| match flag {
            DateOrderFlag::Dmy => DayMonthOrder::DayFirst,
            DateOrderFlag::Mdy => DayMonthOrder::MonthFirst,
        }),
        encoding: flags.encoding.as_deref(),
    };
    let found =
        file::parse_suppression_list(&bytes, options).map_err(|error| fail(error.to_string()))?;
    let shown = if flags.skip_invalid {
        usize::MAX
    } else {
        INVALID_SHOWN_MAX
    };
    for text in found
        .warnings
        .iter()
        .chain(found.invalid.iter().take(shown))
    {
        eprintln!(
            "postroad: {name}: {}",
            keys::redact_keys(&sanitize_for_terminal(text))
        );
    }
    if !found.invalid.is_empty() && !flags.skip_invalid {
        return Err(fail(format!(
            "nothing was imported because of {} invalid row(s); fix them, or pass --skip-invalid",
            found.invalid.len()
        )));
    }
    Ok(found)
}

fn read_file_or_stdin(path: &Path) -> Result<Vec<u8>, ReadError> {
    let file = if path == Path::new("-") {
        input::stdin_as_file()?
    } else {
        File::open(path)?
    };
    input::read(&file, FILE_BYTES_MAX)
}
