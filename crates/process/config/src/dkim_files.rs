//! User-supplied DKIM keys in a resource directory: `secrets/NAME/private.key`.

use std::path::Path;

use keys::{FileError, PrivateKey};
use resource::DkimKeyFile;
use resource::dkim::PublicKey;

use crate::secret_files::{PRIVATE_KEY_FILE_NAME, SECRETS_DIR_NAME};

/// Reads a DKIM private key and derives its public key.
///
/// # Errors
/// The file is unreadable, or the key is unsuitable for DKIM.
pub fn read_dkim_key(dir: &Path, key: &DkimKeyFile) -> Result<(PrivateKey, PublicKey), FileError> {
    let path = dir
        .join(SECRETS_DIR_NAME)
        .join(&key.secret_name)
        .join(PRIVATE_KEY_FILE_NAME);
    let private = keys::read_private_key(&path)?;
    match PublicKey::from_private(&private) {
        Ok(public) => Ok((private, public)),
        Err(fault) => Err(FileError::Content { path, fault }),
    }
}
