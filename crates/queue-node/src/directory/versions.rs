//! Which version of the state machine may be used: what the control group allows, and what the clients at this node know.

use super::Directory;

/// Clients with an older program that a report names: enough to go and look.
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
    /// The newest version of the state machine that a shard may go to. Those that the programs of its voters alone decide on are always
    /// allowed.
    pub fn allowed_version(&self) -> u32 {
        self.read(|i| i.allowed.max(queue::version::ALLOWED_BY_CONTROL - 1))
    }

    /// What the control group's leader says of that.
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

    /// An edge or a delivery node watches the topology here, until the answer is dropped.
    pub fn register_client(&self, name: String, version: u32) -> ClientRegistration {
        let id = self.write(|i| {
            i.last_client += 1;
            i.clients.insert(i.last_client, (name, version));
            i.last_client
        });
        let directory = self.clone();
        ClientRegistration { directory, id }
    }

    /// The newest version that all of these clients know (0: there are none), and some of those that know less than this node.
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
