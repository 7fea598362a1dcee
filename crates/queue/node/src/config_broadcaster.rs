//! Serves the applied config documents to watching nodes, and tracks those watchers.
//!
//! The state thread writes and the services read, each holding the lock for one page at a time. The
//! broadcaster is open while this node leads the control group and has applied all earlier commits.
//! Watchers then receive every change, and are redirected when it closes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock};
use proto::v1;
use queue::config::{ConfigChange, ConfigWatchCursor, Configuration, DocumentAudience};
use rpc::Role;
use tokio::sync::watch;

use replica::wire::config::{audience_to_wire, document_to_wire};

// The limits of compiled resources must match the queue's.
const _: () = {
    assert!(resource::document::KEY_BYTES_MAX == queue::config::KEY_BYTES_MAX);
    assert!(resource::document::BODY_BYTES_MAX == queue::config::BODY_BYTES_MAX);
};

/// Bytes of documents per page. Far below the message limit, and holds the lock for only a few
/// hundred µs.
const DOCUMENT_BYTES_PER_PAGE: usize = 256 << 10;
/// Maximum number of config changes examined for one page.
const CHANGES_PER_PAGE_MAX: usize = 2_000;
/// Maximum number of config documents recorded per node as rejected by that node. The first ones
/// are enough to diagnose the problem.
const REJECTED_DOCUMENTS_PER_NODE_MAX: usize = 100;
/// The error text with which a node rejects a config document is truncated to this many bytes.
const REJECTION_TEXT_BYTES_MAX: usize = 512;
/// Maximum documents in one list response.
const LISTED_DOCUMENTS_MAX: usize = 1_000;

/// Shares the applied config documents with watching nodes.
#[derive(Clone)]
pub struct ConfigBroadcaster {
    inner: Arc<BroadcasterState>,
}

struct BroadcasterState {
    documents: RwLock<Configuration>,
    /// The current config revision while this node serves config watchers, or `None` otherwise.
    open: watch::Sender<Option<u64>>,
    /// Watching nodes by role and name. Not persisted: nodes register again with the next leader.
    nodes: Mutex<BTreeMap<(&'static str, String), WatchingNode>>,
}

#[derive(Default)]
struct WatchingNode {
    streams: usize,
    ack: v1::AckConfigRequest,
}

/// A batch of config changes for a watcher.
pub struct ConfigChangePage {
    /// The changes, in order.
    pub events: Vec<v1::ConfigEvent>,
    /// Cursor after the last change.
    pub cursor: ConfigWatchCursor,
    /// The current config revision if this is the last page of changes, or `None` if more follow.
    pub end: Option<u64>,
}

/// Registration of a watching node. Dropping it unregisters the watcher.
pub struct WatcherGuard {
    config_broadcaster: ConfigBroadcaster,
    key: (&'static str, String),
}

impl Drop for WatcherGuard {
    fn drop(&mut self) {
        let mut nodes = self.config_broadcaster.lock_watchers();
        if let Some(node) = nodes.get_mut(&self.key) {
            node.streams -= 1;
            if node.streams == 0 {
                nodes.remove(&self.key);
            }
        }
    }
}

impl Default for ConfigBroadcaster {
    fn default() -> ConfigBroadcaster {
        let inner = BroadcasterState {
            documents: RwLock::default(),
            open: watch::Sender::new(None),
            nodes: Mutex::default(),
        };
        ConfigBroadcaster {
            inner: Arc::new(inner),
        }
    }
}

impl ConfigBroadcaster {
    /// Calls `read` with the applied config documents, under the read lock.
    pub fn read<T>(&self, read: impl FnOnce(&Configuration) -> T) -> T {
        let documents = self.inner.documents.read();
        read(&documents)
    }

    /// Modifies the documents and notifies watchers.
    pub fn write<T>(&self, write: impl FnOnce(&mut Configuration) -> T) -> T {
        let (done, revision) = {
            let mut documents = self.inner.documents.write();
            let done = write(&mut documents);
            (done, documents.revision())
        };
        self.inner.open.send_if_modified(|open| {
            let changed = open.is_some_and(|before| before != revision);
            if changed {
                *open = Some(revision);
            }
            changed
        });
        done
    }

    /// Sets whether this node may serve config watchers.
    pub fn set_serving_watchers(&self, open: bool) {
        let now = open.then(|| self.read(Configuration::revision));
        self.inner.open.send_if_modified(|before| {
            let changed = before.is_some() != now.is_some();
            *before = now;
            changed
        });
    }

    /// Returns a receiver for the current config revision, which is `None` while this node does not
    /// serve config watchers.
    pub fn subscribe_revision(&self) -> watch::Receiver<Option<u64>> {
        self.inner.open.subscribe()
    }

    fn lock_watchers(&self) -> MutexGuard<'_, BTreeMap<(&'static str, String), WatchingNode>> {
        self.inner.nodes.lock()
    }

    /// Returns the number of edge nodes that are watching the config.
    pub fn edge_node_count(&self) -> u32 {
        let nodes = self.lock_watchers();
        let edges = nodes
            .keys()
            .filter(|(role, _)| *role == Role::Edge.as_str());
        edges.count() as u32
    }

    /// Registers a node as a watcher.
    pub fn register_watcher(&self, role: Role, name: &str) -> WatcherGuard {
        let key = (role.as_str(), name.to_owned());
        self.lock_watchers().entry(key.clone()).or_default().streams += 1;
        WatcherGuard {
            config_broadcaster: self.clone(),
            key,
        }
    }

    /// Records the config revision that a node has applied. Returns `false` if no such node is
    /// watching.
    pub fn record_config_ack(&self, role: Role, mut ack: v1::AckConfigRequest) -> bool {
        ack.rejected.truncate(REJECTED_DOCUMENTS_PER_NODE_MAX);
        let cut = ack.files.floor_char_boundary(REJECTION_TEXT_BYTES_MAX);
        ack.files.truncate(cut);
        for rejected in &mut ack.rejected {
            let cut = rejected.text.floor_char_boundary(REJECTION_TEXT_BYTES_MAX);
            rejected.text.truncate(cut);
            let cut = rejected
                .key
                .floor_char_boundary(queue::config::KEY_BYTES_MAX);
            rejected.key.truncate(cut);
        }
        match self
            .lock_watchers()
            .get_mut(&(role.as_str(), ack.name.clone()))
        {
            Some(node) => {
                node.ack = ack;
                true
            }
            None => false,
        }
    }

    /// Returns the start cursor for a config watcher that has revision `from`, and whether it needs
    /// a full resync.
    pub fn start_cursor(&self, from: u64) -> (ConfigWatchCursor, bool) {
        self.read(|all| all.start_watch(from))
    }

    /// Returns the changes after a cursor that `role` may see. `None` means some are no longer
    /// retained and the watcher must restart.
    pub fn changes_after(
        &self,
        after: &ConfigWatchCursor,
        role: Role,
        is_full_resync: bool,
    ) -> Option<ConfigChangePage> {
        self.read(|all| {
            if all.is_cursor_expired(after) {
                return None;
            }
            let mut page = ConfigChangePage {
                events: Vec::new(),
                cursor: after.clone(),
                end: None,
            };
            let mut bytes = 0;
            for (n, (cursor, change)) in all.changes_after(after).enumerate() {
                if bytes >= DOCUMENT_BYTES_PER_PAGE || n == CHANGES_PER_PAGE_MAX {
                    return Some(page);
                }
                page.cursor = cursor;
                let what = match change {
                    ConfigChange::Upsert(stored) if is_visible_to(&stored.document, role) => {
                        bytes += stored.document.key.len() + stored.document.body.len();
                        v1::config_event::What::Upsert(document_to_wire(&stored.document))
                    }
                    // The watcher may have received this document before its audience changed.
                    ConfigChange::Upsert(stored) if !is_full_resync => {
                        v1::config_event::What::Delete(stored.document.key.to_string())
                    }
                    ConfigChange::Upsert(_) => continue,
                    ConfigChange::Delete(key) => v1::config_event::What::Delete(key.to_string()),
                };
                page.events.push(v1::ConfigEvent { what: Some(what) });
            }
            page.end = Some(all.revision());
            Some(page)
        })
    }

    /// Returns the stored documents and each watcher's status.
    pub fn status(&self, request: &v1::ConfigStatusRequest) -> v1::ConfigStatusResponse {
        let nodes = self.lock_watchers();
        let file_tenants = nodes.values().flat_map(|node| &node.ack.tenants);
        let mut tenants: BTreeSet<String> = file_tenants.cloned().collect();
        let nodes = nodes.iter().map(|((role, name), node)| v1::ConfigNode {
            role: (*role).to_owned(),
            name: name.clone(),
            acknowledged: node.ack.revision,
            rejected: node.ack.rejected.clone(),
            ca_hash: node.ack.ca_hash.clone(),
            files: node.ack.files.clone(),
            feature_level: node.ack.feature_level,
        });
        let nodes = nodes.collect();
        self.read(|all| {
            let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
            for (key, stored) in all.documents() {
                *counts.entry(&stored.writer).or_default() += 1;
                let domain = key.strip_prefix("RelayDomain/");
                if let Some((tenant, _)) = domain.and_then(|rest| rest.split_once('/')) {
                    tenants.insert(tenant.to_owned());
                }
            }
            let writers = all.writers().iter().map(|(name, writer)| v1::ConfigWriter {
                name: name.to_string(),
                revision: writer.revision,
                documents: counts.get(&**name).copied().unwrap_or(0),
            });
            let after = (
                std::ops::Bound::Excluded(request.after.as_str()),
                std::ops::Bound::Unbounded,
            );
            let limit = (request.limit as usize).min(LISTED_DOCUMENTS_MAX);
            let mut rest = all.documents().range::<str, _>(after);
            let documents = rest.by_ref().take(limit).map(|(key, stored)| {
                let document = &stored.document;
                v1::ConfigListed {
                    key: key.to_string(),
                    writer: stored.writer.to_string(),
                    generation: document.generation,
                    audience: audience_to_wire(document.audience).into(),
                    sha256: bytes::Bytes::copy_from_slice(&document.sha256),
                    size: document.body.len() as u32,
                    revision: stored.revision,
                }
            });
            v1::ConfigStatusResponse {
                not_leader: None,
                revision: all.revision(),
                writers: writers.collect(),
                documents: documents.collect(),
                more: rest.next().is_some(),
                nodes,
                tenants: tenants.into_iter().collect(),
            }
        })
    }
}

/// Returns whether a role may receive a document. Documents for delivery nodes are secret, even
/// from their writers.
fn is_visible_to(document: &queue::config::Document, role: Role) -> bool {
    match document.audience {
        // Queue nodes apply aliases to the bounces that they write.
        DocumentAudience::Edge if role == Role::Queue => document.key.starts_with("AddressTable/"),
        DocumentAudience::All => true,
        DocumentAudience::Delivery => role == Role::Delivery,
        DocumentAudience::Edge => matches!(role, Role::Edge | Role::Operator | Role::Admin),
        DocumentAudience::Queue => matches!(role, Role::Queue | Role::Operator | Role::Admin),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queue::config::{ConfigPut, Document};

    fn config_broadcaster(audiences: &[(&str, DocumentAudience)]) -> ConfigBroadcaster {
        let config_broadcaster = ConfigBroadcaster::default();
        config_broadcaster.set_serving_watchers(true);
        put_documents(&config_broadcaster, 1, 0, audiences);
        config_broadcaster
    }

    fn put_documents(
        config_broadcaster: &ConfigBroadcaster,
        index: u64,
        expected: u64,
        audiences: &[(&str, DocumentAudience)],
    ) {
        let upserts = audiences.iter().map(|(name, audience)| Document {
            key: format!("Kind/a/{name}").as_str().into(),
            generation: 0,
            audience: *audience,
            sha256: [0; 32],
            body: bytes::Bytes::from_static(b"body"),
        });
        let put = ConfigPut {
            writer: "w".into(),
            expected_revision: expected,
            upserts: upserts.collect(),
            deletes: Vec::new(),
            complete: false,
            since: 0,
            digest: [index as u8; 32],
        };
        config_broadcaster
            .write(|all| all.apply(index, &put))
            .unwrap();
    }

    fn config_changes_seen_by(
        config_broadcaster: &ConfigBroadcaster,
        role: Role,
        from: u64,
    ) -> Vec<String> {
        let (cursor, is_full_resync) = config_broadcaster.start_cursor(from);
        let page = config_broadcaster
            .changes_after(&cursor, role, is_full_resync)
            .unwrap();
        let what = page.events.into_iter().filter_map(|event| event.what);
        what.map(|what| match what {
            v1::config_event::What::Upsert(document) => format!("+{}", &document.key[7..]),
            v1::config_event::What::Delete(key) => format!("-{}", &key[7..]),
            other => format!("{other:?}"),
        })
        .collect()
    }

    #[test]
    fn documents_are_filtered_by_role() {
        use DocumentAudience::*;
        let config_broadcaster =
            config_broadcaster(&[("all", All), ("dkim", Delivery), ("e", Edge), ("q", Queue)]);
        assert_eq!(
            config_changes_seen_by(&config_broadcaster, Role::Edge, 0),
            ["+all", "+e"]
        );
        assert_eq!(
            config_changes_seen_by(&config_broadcaster, Role::Delivery, 0),
            ["+all", "+dkim"]
        );
        assert_eq!(
            config_changes_seen_by(&config_broadcaster, Role::Queue, 0),
            ["+all", "+q"]
        );
        for person in [Role::Operator, Role::Admin] {
            assert_eq!(
                config_changes_seen_by(&config_broadcaster, person, 0),
                ["+all", "+e", "+q"]
            );
        }
        put_documents(&config_broadcaster, 2, 1, &[("all", Delivery)]);
        assert_eq!(
            config_changes_seen_by(&config_broadcaster, Role::Edge, 1),
            ["-all"],
            "it is not his any more"
        );
        assert_eq!(
            config_changes_seen_by(&config_broadcaster, Role::Edge, 0),
            ["+e"]
        );
    }

    #[test]
    fn node_is_listed_and_can_ack_only_while_watching() {
        let config_broadcaster = config_broadcaster(&[]);
        let ack = |revision| v1::AckConfigRequest {
            name: "e1".into(),
            revision,
            ..Default::default()
        };
        let nodes = || {
            config_broadcaster
                .status(&v1::ConfigStatusRequest::default())
                .nodes
        };
        assert!(
            !config_broadcaster.record_config_ack(Role::Edge, ack(1)),
            "it does not watch"
        );
        let (first, second) = (
            config_broadcaster.register_watcher(Role::Edge, "e1"),
            config_broadcaster.register_watcher(Role::Edge, "e1"),
        );
        assert!(config_broadcaster.record_config_ack(Role::Edge, ack(1)));
        assert!(
            !config_broadcaster.record_config_ack(Role::Delivery, ack(1)),
            "another role's name"
        );
        drop(first);
        assert_eq!(nodes()[0].acknowledged, 1);
        drop(second);
        assert!(nodes().is_empty());
    }

    #[test]
    fn document_list_is_paginated() {
        use DocumentAudience::All;
        let config_broadcaster = config_broadcaster(&[("a", All), ("b", All), ("c", All)]);
        let mut after = String::new();
        let mut keys = Vec::new();
        loop {
            let page = config_broadcaster.status(&v1::ConfigStatusRequest { after, limit: 2 });
            keys.extend(page.documents.into_iter().map(|one| one.key));
            if !page.more {
                break;
            }
            after = keys.last().cloned().unwrap();
        }
        assert_eq!(keys, ["Kind/a/a", "Kind/a/b", "Kind/a/c"]);
    }
}
