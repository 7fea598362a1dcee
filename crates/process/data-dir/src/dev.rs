//! Keeps the data directories of `postroad dev` and `postroad up` apart. Otherwise `up` would send
//! test mail to real people, and `dev` would put real mail into its inbox.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use settings::{DEFAULT_DATA_DIR, DEV_DATA_DEFAULT};
use terminal::Failure;

use crate::{DataDir, io_failure, lock, open_locked, permissions, running};

/// Name of the file that marks a data directory as belonging to `postroad dev`.
const DEV_MARKER_FILE: &str = "DEV";

/// Opens the data directory of `postroad dev`, and writes its marker file before anything else is
/// stored there.
pub fn open_dev_data_dir(data: &Path) -> Result<DataDir, Failure> {
    // Check before creating the lock file too, so that a directory not made by `postroad dev` is
    // left untouched.
    reject_non_dev_directory(data)?;
    permissions::prepare_data_dir(data, &permissions::UP_DATA_DIR)?;
    let lock = lock(data)?;
    reject_non_dev_directory(data)?;
    let mark = data.join(DEV_MARKER_FILE);
    File::create(&mark)
        .and_then(|_| File::open(data)?.sync_all())
        .map_err(|error| io_failure("write", &mark, error))?;
    open_locked(data, None, lock)
}

/// Returns the data directory in which admin commands look for a queue. That is `data`, unless
/// `data` is the default, does not exist, and `postroad dev` is running in its own default
/// directory. A stopped `postroad up` is never replaced by `dev`.
pub fn resolve_data_dir(data: &Path) -> &Path {
    let dev = Path::new(DEV_DATA_DEFAULT);
    let is_absent = matches!(data.try_exists(), Ok(false));
    if data == Path::new(DEFAULT_DATA_DIR) && is_absent && running::is_locked(dev) {
        dev
    } else {
        data
    }
}

pub(super) fn reject_dev_directory(data: &Path) -> Result<(), Failure> {
    if has_dev_marker(data)? {
        return Err(Failure::usage(format!(
            "data directory {} belongs to `postroad dev` and may contain test mail, which \
             `postroad up` would deliver; specify a different --data directory",
            data.display()
        )));
    }
    Ok(())
}

fn reject_non_dev_directory(data: &Path) -> Result<(), Failure> {
    let mut entries = match fs::read_dir(data) {
        Ok(entries) => entries.flatten(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_failure("read", data, error)),
    };
    let is_empty =
        entries.all(|entry| matches!(entry.file_name().to_str(), Some("LOCK" | "lost+found")));
    if is_empty || has_dev_marker(data)? {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} is not empty and was not created by `postroad dev`; specify a different --data \
         directory",
        data.display()
    )))
}

fn has_dev_marker(data: &Path) -> Result<bool, Failure> {
    let mark = data.join(DEV_MARKER_FILE);
    mark.try_exists()
        .map_err(|error| io_failure("read", &mark, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open;

    #[test]
    fn up_and_dev_refuse_each_others_directory() {
        let (of_up, of_dev) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        drop(open(of_up.path(), None).unwrap());
        let first = open_dev_data_dir(of_dev.path()).unwrap().installation;

        let error = open(of_dev.path(), None).unwrap_err().to_string();
        assert!(error.contains("may contain test mail"), "{error}");
        let error = open_dev_data_dir(of_up.path()).unwrap_err().to_string();
        assert!(error.contains("was not created by"), "{error}");

        open(of_up.path(), None).unwrap();
        let second = open_dev_data_dir(of_dev.path()).unwrap().installation;
        assert_eq!(second.cluster_id, first.cluster_id);
    }
}
