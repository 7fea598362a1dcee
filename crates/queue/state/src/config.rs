//! The control group's store of config documents: opaque bytes under a key.
//!
//! A key belongs to the writer that created it. Each Put names the writer's previous revision, so
//! two processes sharing a writer name cannot silently overwrite each other. A repeated Put, sent
//! because its response was lost, is recognized by its digest and gets the same response. A Put's
//! revision is the Raft index of its entry.
//!
//! Nodes watch by revision. Recent deletions are retained so that a briefly disconnected node can
//! catch up. A node that was away longer, or has an unknown revision, gets a full snapshot.

mod follow;
mod refusal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

pub use follow::{ConfigChange, ConfigWatchCursor};
pub use refusal::PutRefusal;

/// Maximum number of documents: 10,000 domains with a few keys each, plus headroom. Together with
/// [`TOTAL_BYTES_MAX`], it bounds each replica's memory use.
pub const CONFIG_DOCUMENTS_MAX: usize = 65_536;
/// Maximum total bytes of the keys and bodies of all config documents.
pub const TOTAL_BYTES_MAX: usize = 64 << 20;
/// Maximum bytes in a key (`Kind/namespace/name`).
pub const KEY_BYTES_MAX: usize = 256;
/// Maximum bytes in the body of a config document.
pub const BODY_BYTES_MAX: usize = 32 << 10;
/// Maximum upserts and deletes per config write (Put). Applying it stalls the node's other groups
/// for a millisecond or two.
pub const PUT_DOCUMENTS_MAX: usize = 1_000;
/// Maximum bytes of keys and bodies per config write (Put), so that they fit in a log entry's
/// command (256 KiB) with framing.
pub const PUT_OCTETS_MAX: usize = 192 << 10;
/// Maximum number of config writers: one per operator, plus a few people.
pub const WRITERS_MAX: usize = 64;
/// Maximum bytes in a writer's name.
pub const WRITER_BYTES_MAX: usize = 128;
/// Maximum deletions retained, so that a briefly disconnected watcher does not need a full
/// snapshot.
pub const TOMBSTONES_MAX: usize = 10_000;

/// The node roles that receive a config document.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DocumentAudience {
    /// Nodes of every role.
    All,
    /// Edge nodes.
    Edge,
    /// Delivery nodes only. Used for secrets.
    Delivery,
    /// Queue nodes.
    Queue,
}

/// A config document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Document {
    /// The document's key.
    pub key: Arc<str>,
    /// Generation of the source resource, or 0 for files.
    pub generation: u64,
    /// Which nodes receive the document.
    pub audience: DocumentAudience,
    /// SHA-256 of the body.
    pub sha256: [u8; 32],
    /// The body, opaque to the queue.
    pub body: Bytes,
}

impl Document {
    fn size_bytes(&self) -> usize {
        self.key.len() + self.body.len()
    }
}

/// An atomic change to the config documents (a Put) by one writer, such as the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigPut {
    /// The writer's name.
    pub writer: Arc<str>,
    /// Revision of this writer's last accepted Put, or 0 if there was none.
    pub expected_revision: u64,
    /// Documents to add or replace.
    pub upserts: Vec<Document>,
    /// Keys to delete.
    pub deletes: Vec<Arc<str>>,
    /// Whether this write completes a full listing of the writer's documents. If so, the writer's
    /// documents that no write has listed from revision `since` on are deleted.
    pub complete: bool,
    /// If `complete` is set, the revision of the first config write of the full listing, or 0 if
    /// this write is the only one.
    pub since: u64,
    /// Digest of all other fields.
    pub digest: [u8; 32],
}

/// A stored document with its owner and revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredDocument {
    /// The document.
    pub document: Document,
    /// The writer that owns the key.
    pub writer: Arc<str>,
    /// Revision of the document's last change.
    pub revision: u64,
    /// Revision of the last config write that included the document, even if it was unchanged.
    pub last_listed: u64,
}

/// The last accepted config write (Put) of one writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfigWriterState {
    /// The revision that the Put created.
    pub revision: u64,
    /// The revision that the Put expected.
    pub expected_revision: u64,
    /// Digest of the Put's content.
    pub digest: [u8; 32],
}

/// The result of an accepted config write (Put).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcceptedPut {
    /// The revision at which the Put took effect.
    pub revision: u64,
    /// Keys whose rows were added, changed or deleted. Empty for a repeated Put.
    pub keys: Vec<Arc<str>>,
}

/// All config documents and their writers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configuration {
    documents: BTreeMap<Arc<str>, StoredDocument>,
    writers: BTreeMap<Arc<str>, ConfigWriterState>,
    size_bytes: usize,
    /// Revision of the last accepted Put.
    revision: u64,
    changes: follow::ChangeLog,
}

/// The result of validating an acceptable config write (Put): either a repeat of the last one, or
/// new.
enum PutCheckOutcome {
    /// The Put was already accepted, at this revision.
    Repeated(u64),
    /// The Put is new and removes these keys.
    New(BTreeSet<Arc<str>>),
}

impl Configuration {
    /// Rebuilds the config from its recovered rows.
    pub fn from_stored_rows(
        documents: impl IntoIterator<Item = StoredDocument>,
        writers: impl IntoIterator<Item = (Arc<str>, ConfigWriterState)>,
    ) -> Configuration {
        let mut all = Configuration {
            writers: writers.into_iter().collect(),
            ..Configuration::default()
        };
        for stored in documents {
            all.size_bytes += stored.document.size_bytes();
            all.changes
                .record_upsert(&stored.document.key, stored.revision);
            all.documents.insert(stored.document.key.clone(), stored);
        }
        let last = all.writers.values().map(|writer| writer.revision).max();
        all.revision = last.unwrap_or(0);
        // Deletions before recovery are no longer known.
        all.changes.set_discarded_up_to(all.revision);
        all
    }

    /// Applies the config write in the log entry at `index`. Deterministic, and defined for every
    /// input.
    ///
    /// # Errors
    /// Fails if the write is rejected, in which case nothing changes.
    pub fn apply(&mut self, index: u64, put: &ConfigPut) -> Result<AcceptedPut, PutRefusal> {
        let removed = match self.check_put(put)? {
            PutCheckOutcome::Repeated(revision) => {
                let keys = Vec::new();
                return Ok(AcceptedPut { revision, keys });
            }
            PutCheckOutcome::New(removed) => removed,
        };
        let mut keys: Vec<Arc<str>> = Vec::new();
        for key in removed {
            if let Some(stored) = self.documents.remove(&key) {
                self.size_bytes -= stored.document.size_bytes();
                self.changes.record_delete(&key, stored.revision, index);
                keys.push(key);
            }
        }
        for document in &put.upserts {
            self.upsert(document, &put.writer, index);
            keys.push(document.key.clone());
        }
        let writer = ConfigWriterState {
            revision: index,
            expected_revision: put.expected_revision,
            digest: put.digest,
        };
        self.writers.insert(put.writer.clone(), writer);
        self.revision = index;
        Ok(AcceptedPut {
            revision: index,
            keys,
        })
    }

    fn upsert(&mut self, document: &Document, writer: &Arc<str>, index: u64) {
        let before = self.documents.get_mut(&document.key);
        if let Some(same) = before.filter(|stored| stored.document == *document) {
            same.last_listed = index;
            return;
        }
        let stored = StoredDocument {
            document: document.clone(),
            writer: writer.clone(),
            revision: index,
            last_listed: index,
        };
        self.size_bytes += document.size_bytes();
        if let Some(former) = self.documents.insert(document.key.clone(), stored) {
            self.size_bytes -= former.document.size_bytes();
            self.changes.remove_revision(&document.key, former.revision);
        }
        self.changes.record_upsert(&document.key, index);
    }

    /// Checks whether a Put would be accepted now. The leader calls this before proposing it.
    ///
    /// # Errors
    /// Returns the reason for rejection.
    pub fn validate_put(&self, put: &ConfigPut) -> Result<(), PutRefusal> {
        self.check_put(put).map(drop)
    }

    fn check_put(&self, put: &ConfigPut) -> Result<PutCheckOutcome, PutRefusal> {
        put.validate()?;
        let last = self.writers.get(&put.writer);
        if let Some(last) =
            last.filter(|w| w.digest == put.digest && w.expected_revision == put.expected_revision)
        {
            return Ok(PutCheckOutcome::Repeated(last.revision));
        }
        let revision = last.map_or(0, |last| last.revision);
        if put.expected_revision != revision {
            return Err(PutRefusal::Conflict {
                writer: put.writer.clone(),
                expected: put.expected_revision,
                revision,
            });
        }
        if last.is_none() && self.writers.len() >= WRITERS_MAX {
            let writer = put.writer.clone();
            return Err(PutRefusal::TooManyWriters { writer });
        }
        let upserted: BTreeSet<&str> = put.upserts.iter().map(|one| &*one.key).collect();
        let named = put
            .deletes
            .iter()
            .map(|key| &**key)
            .chain(upserted.iter().copied());
        for key in named {
            if let Some(stored) = self
                .documents
                .get(key)
                .filter(|stored| stored.writer != put.writer)
            {
                return Err(PutRefusal::Owned {
                    key: key.into(),
                    owner: stored.writer.clone(),
                });
            }
        }
        let mut removed: BTreeSet<Arc<str>> = put.deletes.iter().cloned().collect();
        if put.complete {
            let others = self.documents.values().filter(|stored| {
                stored.writer == put.writer && (put.since == 0 || stored.last_listed < put.since)
            });
            removed.extend(others.map(|stored| stored.document.key.clone()));
        }
        removed.retain(|key| !upserted.contains(&**key));
        self.check_size_limits(put, &removed)?;
        Ok(PutCheckOutcome::New(removed))
    }

    /// Checks that the config stays within its size limits after the Put.
    fn check_size_limits(
        &self,
        put: &ConfigPut,
        removed: &BTreeSet<Arc<str>>,
    ) -> Result<(), PutRefusal> {
        let former = |key: &str| {
            self.documents
                .get(key)
                .map(|stored| stored.document.size_bytes())
        };
        let gone = removed.iter().filter_map(|key| former(key));
        let replaced = put.upserts.iter().filter_map(|one| former(&one.key));
        let (mut documents, mut size_bytes) = (self.documents.len(), self.size_bytes);
        for size in gone.chain(replaced) {
            documents -= 1;
            size_bytes -= size;
        }
        documents += put.upserts.len();
        size_bytes += put.upserts.iter().map(Document::size_bytes).sum::<usize>();
        if documents > CONFIG_DOCUMENTS_MAX || size_bytes > TOTAL_BYTES_MAX {
            Err(PutRefusal::Full {
                documents,
                bytes: size_bytes,
            })
        } else {
            Ok(())
        }
    }

    /// Returns the revision of the last accepted config write, or 0 if there was none.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the documents by key.
    pub fn documents(&self) -> &BTreeMap<Arc<str>, StoredDocument> {
        &self.documents
    }

    /// Returns the writers by name.
    pub fn writers(&self) -> &BTreeMap<Arc<str>, ConfigWriterState> {
        &self.writers
    }

    /// Returns the total bytes of keys and bodies.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

#[cfg(test)]
#[path = "config/tests.rs"]
mod tests;
