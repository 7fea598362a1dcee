//! Reads the alias files that a directory's RelayDomains name.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use keys::FileStamp;
use resource::{
    AliasFile, AliasFileBudget, AliasFileSpec, AliasLoader, CompiledResources, TableError,
};
use terminal::input::{self, ReadError};

use super::{LoadedSecrets, SECRETS_DIR_NAME};

/// The path of each alias file, and its metadata if it exists.
pub type AliasFileStamps = Vec<(PathBuf, Option<FileStamp>)>;

/// Why an alias file was not read.
#[derive(Debug, thiserror::Error)]
enum AliasFileError {
    #[error("cannot read {}: {source}; check `aliases.files`", keys::redacted_path(.path))]
    Read { path: PathBuf, source: ReadError },
    #[error(transparent)]
    Budget(#[from] TableError),
}

/// Returns the path of an alias file of the resource directory `resources`.
pub fn alias_file_path(resources: &Path, file: &AliasFileSpec) -> PathBuf {
    match (&file.secret_name, &file.path) {
        (Some(name), _) => resources.join(format!(
            "{SECRETS_DIR_NAME}/{name}/{}",
            AliasFile::SECRET_KEY
        )),
        (None, path) => resources.join(path.as_deref().unwrap_or_default()),
    }
}

/// Returns the current metadata of these files, for change detection.
pub fn alias_file_stamps(paths: impl Iterator<Item = PathBuf>) -> AliasFileStamps {
    let stamp = |path: PathBuf| {
        let stamp = FileStamp::from_path(&path);
        (path, stamp)
    };
    paths.map(stamp).collect()
}

/// Reads the alias files, and completes their domains' documents.
pub(super) fn load(
    resources: &Path,
    loader: &mut AliasLoader,
    compiled: &mut CompiledResources,
    found: &mut LoadedSecrets,
) {
    let mut budget = AliasFileBudget::default();
    let mut domains = Vec::new();
    for source in &compiled.alias_sources {
        let paths = source.spec.files.iter();
        // Take the metadata before reading, so that the next poll detects a concurrent change.
        let stamps = alias_file_stamps(paths.map(|file| alias_file_path(resources, file)));
        let read = |(path, _): &(PathBuf, _)| read(path, &source.key.namespace, &mut budget);
        let files: Result<Vec<AliasFile>, AliasFileError> = stamps.iter().map(read).collect();
        found.should_retry |= files.as_ref().is_err_and(AliasFileError::is_transient);
        found.alias_stamps.extend(stamps);
        domains.push((source.clone(), files));
    }
    for (key, report) in loader.load(domains, &mut compiled.documents) {
        let label = |text| format!("RelayDomain {}/{}: {text}", key.namespace, key.name);
        found
            .alias_faults
            .extend(report.errors.into_iter().map(label));
        found
            .alias_warnings
            .extend(report.warnings.into_iter().map(label));
    }
    found.faults.extend_from_slice(&found.alias_faults);
}

fn read(
    path: &Path,
    namespace: &str,
    budget: &mut AliasFileBudget,
) -> Result<AliasFile, AliasFileError> {
    budget.check(namespace)?;
    let bytes = read_regular_file(path).map_err(|source| AliasFileError::Read {
        path: path.into(),
        source,
    })?;
    let file = AliasFile::new(keys::redacted_path(path), bytes);
    budget.charge(namespace, &file)?;
    Ok(file)
}

fn read_regular_file(path: &Path) -> Result<Vec<u8>, ReadError> {
    // Opening a named pipe would block until it has a writer.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file").into());
    }
    input::read(&File::open(path)?, AliasFile::BYTES_MAX as u64)
}

impl AliasFileError {
    /// Returns whether the error may end without a change of the file's metadata.
    fn is_transient(&self) -> bool {
        let lasting = [
            ErrorKind::NotFound,
            ErrorKind::PermissionDenied,
            ErrorKind::InvalidInput,
        ];
        matches!(
            self,
            AliasFileError::Read { source: ReadError::Io(error), .. }
                if !lasting.contains(&error.kind())
        )
    }
}
