//! Keeps the owners of a directory's Secrets in a node's data directory, so that a restart does not
//! make new sharing look like existing sharing.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use tokio::sync::watch;

use super::{DirStatus, WatchedDir};
use crate::secret_files::SecretOwners;

const FILE_NAME: &str = "secret-owners.json";

/// Returns the owners that the data directory records, or `None` if there is no usable record.
pub(crate) fn load(data: &Path) -> Option<SecretOwners> {
    let path = data.join(FILE_NAME);
    let loaded = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    if let Some(error) = loaded
        .as_ref()
        .err()
        .filter(|it| it.kind() != ErrorKind::NotFound)
    {
        tracing::warn!(path = %path.display(), %error, "cannot read which namespaces the Secrets \
            belong to; each now belongs to the namespaces that use it");
    }
    loaded.ok()
}

fn write(data: &Path, owners: &SecretOwners) -> io::Result<()> {
    let new = data.join(format!("{FILE_NAME}.new"));
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(owners)?)?;
    file.sync_all()?;
    fs::rename(new, data.join(FILE_NAME))
}

fn save(data: &Path, owners: Option<SecretOwners>) {
    let changed = owners.filter(|owners| load(data).as_ref() != Some(owners));
    if let Some(Err(error)) = changed.map(|owners| write(data, &owners)) {
        tracing::warn!(data = %data.display(), %error, "cannot record which namespaces the Secrets \
            belong to; after a restart, each may belong to the namespaces that then use it");
    }
}

impl WatchedDir {
    /// Records the owners of the Secrets in the existing directory `data`, now and after each change.
    pub fn keep_secret_owners_in(&self, data: &Path) {
        let (mut status, data) = (self.status.clone(), data.to_owned());
        let save_latest = move |status: &mut watch::Receiver<DirStatus>| {
            let owners = status.borrow_and_update().secret_owners.clone();
            crate::run_blocking(|| save(&data, owners));
        };
        save_latest(&mut status);
        tokio::spawn(async move {
            while status.changed().await.is_ok() {
                save_latest(&mut status);
            }
        });
    }
}
