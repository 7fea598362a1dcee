//! The spool directories of a `postroad up`, which it lists in its data directory. The list lets
//! `why` and `status` find them, and lets a later start close one that it no longer reads.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::Spool;

const LIST_FILE: &str = "spools.json";

/// Returns the directory that the relay in `data` reads, and earlier ones that still hold mail.
pub fn read(data: &Path) -> Vec<Spool> {
    let text = fs::read(data.join(LIST_FILE)).unwrap_or_default();
    let roots: Vec<PathBuf> = serde_json::from_slice(&text).unwrap_or_default();
    roots.into_iter().map(Spool::new).collect()
}

/// Records `current`, which this process has opened, and closes the directories that nobody reads.
pub fn update(data: &Path, current: Option<&Path>) -> io::Result<()> {
    let before = read(data);
    let mut roots = Vec::from_iter(current.map(fs::canonicalize).transpose()?);
    for spool in before.iter().filter(|spool| !spool.has_reader()) {
        let Ok(listing) = spool.list() else { continue };
        let path = spool.root().display();
        if let Err(error) = spool.close() {
            tracing::warn!(%path, %error, "cannot close the former spool directory, so sendmail may store mail that no relay reads; remove the directory, or pass it with --spool");
        }
        if !listing.messages.is_empty() {
            let messages = listing.messages.len();
            tracing::warn!(%path, messages, "the former spool directory holds mail; pass it with --spool to send that mail");
        }
        if !listing.messages.is_empty() || !spool.is_closed() {
            roots.push(spool.root().into());
        }
    }
    if before.iter().map(Spool::root).eq(&roots) {
        return Ok(());
    }
    let list = serde_json::to_vec(&roots)?;
    crate::replace_file(&data.join(LIST_FILE), crate::PRIVATE_FILE_MODE, &list)
}
