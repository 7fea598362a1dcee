//! Queue node management: configuring, joining, restarting with an empty disk or changed arguments,
//! and finding the control group's leader.

use anyhow::{Context, Result};
use free_port::free_port;
use rpc::{QueueClient, Role};

use super::{CLUSTER, Cluster};

impl Cluster {
    pub(super) fn configure_queue_node(&mut self, id: u32, peer: u16, state: &str) -> Result<()> {
        let client = format!("127.0.0.1:{}", free_port()?);
        self.clients.insert(id, client.clone());
        self.peers.insert(id, peer);
        let (id, listen) = (id.to_string(), format!("127.0.0.1:{peer}"));
        let (initial, shards) = (self.initial.clone(), self.spec.shards.to_string());
        let args = [
            "--cluster-id",
            CLUSTER,
            "--node-id",
            &id,
            "--initial-cluster",
            &initial,
            "--initial-cluster-state",
            state,
            "--advertise",
            &listen,
            "--listen-peer",
            &listen,
            "--listen",
            &client,
            "--shards",
            &shards,
            "--hostname",
            "queue.chaos.test",
        ];
        self.configure_node(Role::Queue, &id, &args)
    }

    /// Starts a new queue node that waits to be added to the cluster. Returns its peer address.
    pub fn spawn_joining_node(&mut self, id: u32) -> Result<String> {
        let peer = free_port()?;
        self.configure_queue_node(id, peer, "existing")?;
        self.spawn(&format!("queue-{id}"))?;
        Ok(format!("127.0.0.1:{peer}"))
    }

    /// Wipes a queue node's data and restarts it under its old ID as a joining node.
    pub fn restart_with_empty_disk(&mut self, id: u32) -> Result<()> {
        let name = format!("queue-{id}");
        let data = self.data(&name);
        std::fs::remove_dir_all(&data)?;
        std::fs::create_dir(&data)?;
        let peer = self.peers.get(&id).copied().context("no such queue node")?;
        std::fs::remove_dir_all(self.pki(&name))?;
        self.configure_queue_node(id, peer, "existing")?;
        self.spawn(&name)
    }

    /// The queue node that leads the control group, as far as this client knows.
    pub fn control_leader(&self, admin: &QueueClient) -> Option<String> {
        let view = admin.view();
        let leader = view.leader_of_group(0)?;
        let (id, _) = self.clients.iter().find(|(_, at)| at.as_str() == leader)?;
        Some(format!("queue-{id}"))
    }

    /// Changes the value of an existing argument, effective at the node's next start.
    pub fn set_argument(&mut self, name: &str, argument: &str, value: &str) -> Result<()> {
        let place = self.node_configs.get_mut(name).context("no such node")?;
        let at = place.args.iter().position(|arg| arg == argument);
        let at = at.with_context(|| format!("{name} has no {argument}"))?;
        let old = place.args.get_mut(at + 1).context("it has no value")?;
        value.clone_into(old);
        Ok(())
    }
}
