//! Lists a directory's certificate/key pairs and detects changes without reading the files.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use keys::FileStamp;

use super::{CERTIFICATE_PAIRS_MAX, TOP_LEVEL_NAME};

/// Name of the PEM file with the certificate chain, leaf first.
pub(super) const CERTIFICATE_FILE: &str = "tls.crt";
/// Name of the PEM file with the private key.
pub(super) const KEY_FILE: &str = "tls.key";

/// Name of the optional PEM file with the issuing root CA, for a private root that clients already
/// trust.
pub(super) const ROOT_CA_FILE: &str = "ca.crt";

/// File metadata of each certificate/key pair in a directory, by pair name. Used to detect changes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct CertificateFileMetadata {
    pairs: BTreeMap<String, [Option<FileStamp>; 3]>,
    count_if_over_limit: Option<usize>,
}

impl CertificateFileMetadata {
    pub(super) fn pair_names(&self) -> impl Iterator<Item = &str> {
        self.pairs.keys().map(String::as_str)
    }

    /// Returns the number of pairs found if it exceeds the limit.
    pub(super) fn count_if_over_limit(&self) -> Option<usize> {
        self.count_if_over_limit
    }
}

/// Scans `dir` and each subdirectory for certificates and keys. Skips names starting with a dot,
/// which the kubelet uses internally.
pub(super) fn scan_directory(dir: &Path) -> io::Result<CertificateFileMetadata> {
    let mut pairs = BTreeMap::new();
    let mut add = |name: &str, dir: &Path| {
        let found = [CERTIFICATE_FILE, KEY_FILE, ROOT_CA_FILE]
            .map(|file| FileStamp::from_path(&dir.join(file)));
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
    let count_if_over_limit = (pairs.len() > CERTIFICATE_PAIRS_MAX).then_some(pairs.len());
    while pairs.len() > CERTIFICATE_PAIRS_MAX {
        pairs.pop_last();
    }
    Ok(CertificateFileMetadata {
        pairs,
        count_if_over_limit,
    })
}
