//! Lists a directory's certificate/key pairs and detects changes without reading the files.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use keys::FileStamp;

use super::{PAIRS_MAX, TOP_LEVEL_NAME};

/// The certificate chain, PEM, leaf first.
pub(super) const CERTIFICATE: &str = "tls.crt";
/// The private key, PEM.
pub(super) const KEY: &str = "tls.key";

/// The issuing root CA, PEM, if clients already trust it.
pub(super) const ROOT_CA: &str = "ca.crt";

/// The pairs of a directory by name, with the stamps of their files.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Stamps {
    pairs: BTreeMap<String, [Option<FileStamp>; 3]>,
    too_many: Option<usize>,
}

impl Stamps {
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.pairs.keys().map(String::as_str)
    }

    /// Returns the number of pairs found if it exceeds the limit.
    pub(super) fn too_many(&self) -> Option<usize> {
        self.too_many
    }
}

/// Scans `dir` and each subdirectory for certificates and keys. Skips names starting with a dot,
/// which the kubelet uses internally.
pub(super) fn stamps(dir: &Path) -> io::Result<Stamps> {
    let mut pairs = BTreeMap::new();
    let mut add = |name: &str, dir: &Path| {
        let found = [CERTIFICATE, KEY, ROOT_CA].map(|file| FileStamp::from_path(&dir.join(file)));
        if found[..2].iter().any(Option::is_some) {
            pairs.insert(name.to_owned(), found);
        }
    };
    add(TOP_LEVEL_NAME, dir);
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && std::fs::metadata(entry.path()).is_ok_and(|m| m.is_dir()) {
            add(&name, &entry.path());
        }
    }
    let too_many = (pairs.len() > PAIRS_MAX).then_some(pairs.len());
    while pairs.len() > PAIRS_MAX {
        pairs.pop_last();
    }
    Ok(Stamps { pairs, too_many })
}
