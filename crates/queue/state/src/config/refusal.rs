//! Validation of a config Put, and the reasons for rejecting one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    BODY_BYTES_MAX, CONFIG_DOCUMENTS_MAX, ConfigPut, KEY_BYTES_MAX, PUT_DOCUMENTS_MAX,
    PUT_OCTETS_MAX, TOTAL_BYTES_MAX, WRITER_BYTES_MAX, WRITERS_MAX,
};

/// Why a config Put is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PutRefusal {
    /// The writer's revision is not the expected one, because another client wrote under the same
    /// writer name.
    #[error(
        "the last change by {writer} is revision {revision}, not {expected}: somebody else wrote as {writer} meanwhile; look at \
         `postroad config status` and write again"
    )]
    Conflict {
        /// The writer's name.
        writer: Arc<str>,
        /// The revision that the Put expected.
        expected: u64,
        /// The writer's actual revision.
        revision: u64,
    },
    /// A key belongs to another writer.
    #[error(
        "{key} belongs to {owner}: only {owner} changes or removes it; give yours another name, or let {owner} remove it first"
    )]
    Owned {
        /// The key.
        key: Arc<str>,
        /// The writer that owns the key.
        owner: Arc<str>,
    },
    /// The Put is too large for one entry.
    #[error(
        "a Put of {documents} changes and {bytes} octets is too large; at most {PUT_DOCUMENTS_MAX} and {PUT_OCTETS_MAX}: split it"
    )]
    TooLarge {
        /// Number of upserts and deletes.
        documents: usize,
        /// Bytes of keys and bodies.
        bytes: usize,
    },
    /// The whole config would be too large.
    #[error(
        "the configuration would have {documents} documents and {bytes} octets; at most {CONFIG_DOCUMENTS_MAX} and {TOTAL_BYTES_MAX}: remove \
         some, or use a second cluster"
    )]
    Full {
        /// The resulting number of documents.
        documents: usize,
        /// The resulting size in bytes.
        bytes: usize,
    },
    /// There are too many writers.
    #[error(
        "{writer} would be one writer more than the {WRITERS_MAX} that there can be; write under a name that exists"
    )]
    TooManyWriters {
        /// The new writer's name.
        writer: Arc<str>,
    },
    /// The Put violates the protocol.
    #[error("{0}")]
    Invalid(String),
}

/// Whether `text` is 1 to `max` visible ASCII characters, so it cannot terminate a row key or hide
/// in a terminal.
fn is_valid_name(text: &str, max: usize) -> bool {
    !text.is_empty() && text.len() <= max && text.bytes().all(|b| b.is_ascii_graphic())
}

impl ConfigPut {
    /// Validates the Put on its own, without the stored config.
    ///
    /// # Errors
    /// Returns [`PutRefusal::Invalid`] or [`PutRefusal::TooLarge`].
    pub fn validate(&self) -> Result<(), PutRefusal> {
        let invalid = |text: String| Err(PutRefusal::Invalid(text));
        if !is_valid_name(&self.writer, WRITER_BYTES_MAX) {
            return invalid(format!(
                "{:?} is no name of a writer: use 1 to {WRITER_BYTES_MAX} letters, digits and signs",
                self.writer
            ));
        }
        let documents = self.upserts.len() + self.deletes.len();
        let bytes = self.upserts.iter().map(super::Document::size_bytes);
        let bytes: usize = bytes.chain(self.deletes.iter().map(|key| key.len())).sum();
        if documents > PUT_DOCUMENTS_MAX || bytes > PUT_OCTETS_MAX {
            return Err(PutRefusal::TooLarge { documents, bytes });
        }
        let mut seen = BTreeSet::new();
        for key in self.upserts.iter().map(|one| &one.key).chain(&self.deletes) {
            if !is_valid_name(key, KEY_BYTES_MAX)
                || key.splitn(3, '/').filter(|part| !part.is_empty()).count() != 3
            {
                return invalid(format!(
                    "{key:?} is no key of a document: Kind/namespace/name, at most {KEY_BYTES_MAX} octets"
                ));
            }
            if !seen.insert(key) {
                return invalid(format!("{key} stands in the change twice"));
            }
        }
        match self
            .upserts
            .iter()
            .find(|one| one.body.len() > BODY_BYTES_MAX)
        {
            Some(one) => invalid(format!(
                "the body of {} has {} octets; at most {BODY_BYTES_MAX}",
                one.key,
                one.body.len()
            )),
            None => Ok(()),
        }
    }
}
