//! Reads public test suites, which are not part of this repository. `tests/README.md` lists them.

use std::path::{Path, PathBuf};

/// The variable that names the directory with the suites.
const DIRECTORY_ENV_VAR: &str = "POSTROAD_TEST_SUITES";

/// Returns the contents of a suite, or `None` if `POSTROAD_TEST_SUITES` is not set. The calling
/// test then counts as skipped.
///
/// # Panics
/// If the variable is set and the file cannot be read.
pub fn read(name: &str) -> Option<String> {
    let path = suite_path(name)?;
    match std::fs::read_to_string(&path) {
        Ok(text) => Some(text),
        Err(error) => panic!(
            "cannot read {}: {error}; check {DIRECTORY_ENV_VAR}",
            path.display()
        ),
    }
}

/// Returns the path of the public test suite file `name`, or `None` if `POSTROAD_TEST_SUITES` is
/// not set; the calling test then counts as skipped. Use it instead of [`read`] for files that are
/// not text.
pub fn suite_path(name: &str) -> Option<PathBuf> {
    let Some(directory) = std::env::var_os(DIRECTORY_ENV_VAR).filter(|value| !value.is_empty())
    else {
        eprintln!("skipped: needs a public test suite; set {DIRECTORY_ENV_VAR} (tests/README.md)");
        return None;
    };
    Some(Path::new(&directory).join(name))
}
