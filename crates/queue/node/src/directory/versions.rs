//! Tracks the state machine version that the control group allows and the versions that this node's
//! clients support.

use super::Directory;

/// Maximum outdated clients named in a status report.
const OLD_CLIENTS_REPORTED_MAX: usize = 10;

/// See [`Directory::register_client`].
pub struct ClientRegistration {
    directory: Directory,
    id: u64,
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        self.directory.write(|i| i.clients.remove(&self.id));
    }
}

impl Directory {
    /// Returns the newest state machine version a shard may use. Versions that depend only on the
    /// shard's voters are always allowed.
    pub fn allowed_version(&self) -> u32 {
        self.read(|i| i.allowed.max(queue::version::ALLOWED_BY_CONTROL - 1))
    }

    /// Raises the allowed version, as instructed by the control group's leader.
    pub fn set_allowed_version(&self, version: u32) {
        let changed = self.write(|i| {
            let changed = version > i.allowed;
            i.allowed = i.allowed.max(version);
            changed
        });
        if changed {
            self.publish();
        }
    }

    /// Registers an edge or delivery node that watches the topology, until the returned guard is
    /// dropped.
    pub fn register_client(&self, name: String, version: u32) -> ClientRegistration {
        let id = self.write(|i| {
            i.last_client += 1;
            i.clients.insert(i.last_client, (name, version));
            i.last_client
        });
        let directory = self.clone();
        ClientRegistration { directory, id }
    }

    /// Returns the newest version all watching clients support (0 if there are none), and the names
    /// of some that are older than this node.
    pub fn client_versions(&self) -> (u32, Vec<String>) {
        self.read(|i| {
            let own = i.nodes.get(&i.own).map_or(0, |node| node.state_machine);
            let old = i.clients.values().filter(|(_, version)| *version < own);
            let old = old
                .take(OLD_CLIENTS_REPORTED_MAX)
                .map(|(name, _)| name.clone());
            let all = i.clients.values().map(|(_, version)| *version).min();
            (all.unwrap_or(0), old.collect())
        })
    }
}
