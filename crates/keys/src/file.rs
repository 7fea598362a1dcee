//! Keys and certificates out of files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::hide::redacted_path as shown;
use crate::{Certificate, KeyError, PrivateKey, certificates, private_key, text};

/// Octets of a file at most: all CAs that browsers know have 250 KiB, and an RSA key of 8192 bits has 6.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A file that cannot be used. The text names the file, the cause, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The system does not let us.
    #[error("cannot read {}: {source}", shown(.path))]
    Read {
        /// Which file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// It holds something else.
    #[error("{} {fault}", shown(.path))]
    Content {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        fault: KeyError,
    },
}

/// The first private key of a file.
///
/// # Errors
/// It cannot be read, or holds something else.
pub fn read_private_key(path: &Path) -> Result<PrivateKey, FileError> {
    private_key(&read_limited(path)?).map_err(|fault| content_error(path, fault))
}

/// All certificates of a file, at least one.
///
/// # Errors
/// It cannot be read, or holds something else.
pub fn read_certificates(path: &Path) -> Result<Vec<Certificate>, FileError> {
    certificates(&read_limited(path)?).map_err(|fault| content_error(path, fault))
}

/// The text of a file that holds keys or certificates, to be written elsewhere.
///
/// # Errors
/// It cannot be read, or is longer than any such file.
pub fn read_text(path: &Path) -> Result<String, FileError> {
    read_limited(path).map(|bytes| text::decode(&bytes))
}

/// The octets of a file that holds keys or certificates; also of one that is a pipe.
///
/// # Errors
/// It cannot be read, or is longer than any such file.
pub fn read_limited(path: &Path) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|source| FileError::Read {
            path: path.into(),
            source,
        })?;
    match bytes.len() as u64 > FILE_BYTES_MAX {
        true => Err(content_error(path, KeyError::TooLong(FILE_BYTES_MAX))),
        false => Ok(bytes),
    }
}

fn content_error(path: &Path, fault: KeyError) -> FileError {
    FileError::Content {
        path: path.into(),
        fault,
    }
}
