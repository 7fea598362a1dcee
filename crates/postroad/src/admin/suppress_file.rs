//! Reads the file of `postroad suppress import`, and tells the user what is wrong with it.

use std::fs::File;
use std::path::Path;

use suppression::Cause;
use suppression::file::{self, DateOrder, Options};

use super::table::{plain, size};
use crate::failure::Failure;
use crate::input::{self, ReadError};
use crate::settings::suppress::{DateOrderFlag, Import};

/// Octets of a file, which is checked in memory before anything is written: a million rows with long notes.
const FILE_BYTES_MAX: u64 = 512 << 20;
/// Invalid rows that a failed import names: a screenful. Rows that are skipped are all named.
const INVALID_SHOWN_MAX: usize = 20;

/// `tenant` and `cause` are for rows that name none.
pub fn read(flags: &Import, tenant: &str, cause: Option<Cause>) -> Result<file::Import, Failure> {
    let name = flags.file.display();
    let fail = |text: String| Failure::Failed(format!("{name}: {}", plain(&text)));
    let bytes = read_bytes(&flags.file).map_err(|error| match error {
        ReadError::Io(error) => fail(format!("the file cannot be read: {error}")),
        ReadError::TooLarge(limit) => {
            fail(format!("the file is larger than {}; split it", size(limit)))
        }
    })?;
    let options = Options {
        tenant,
        only_this_tenant: flags.target.tenant.is_some(),
        cause,
        date_order: flags.date_order.map(|flag| match flag {
            DateOrderFlag::Dmy => DateOrder::DayFirst,
            DateOrderFlag::Mdy => DateOrder::MonthFirst,
        }),
        encoding: flags.encoding.as_deref(),
    };
    let found = file::import(&bytes, options).map_err(fail)?;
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
        eprintln!("postroad: {name}: {}", keys::redact_keys(&plain(text)));
    }
    if !found.invalid.is_empty() && !flags.skip_invalid {
        return Err(fail(format!(
            "nothing was imported because of {} invalid row(s); correct them, or give --skip-invalid",
            found.invalid.len()
        )));
    }
    Ok(found)
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, ReadError> {
    let file = if path == Path::new("-") {
        input::stdin()?
    } else {
        File::open(path)?
    };
    input::read(&file, FILE_BYTES_MAX)
}
