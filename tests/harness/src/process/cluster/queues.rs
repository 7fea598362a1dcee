//! Queue node management: configuring, joining, restarting with an empty disk or changed arguments,
//! and finding the control group's leader.

use anyhow::{Context, Result};
use free_port::free_port;
use rpc::{QueueClient, Role};

use super::{CLUSTER_ID, Cluster};

impl Cluster {
    pub(super) fn configure_queue_node(&mut self, id: u32, peer: u16, state: &str) -> Result<()> {
        let client = format!("127.0.0.1:{}", free_port()?);
        self.client_addresses.insert(id, client.clone());
        self.peer_ports.insert(id, peer);
        let (id, listen) = (id.to_string(), format!("127.0.0.1:{peer}"));
        let (initial, shards) = (self.initial_cluster.clone(), self.spec.shards.to_string());
        let args = [
            "--cluster-id",
            CLUSTER_ID,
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
        self.spawn_node(&format!("queue-{id}"))?;
        Ok(format!("127.0.0.1:{peer}"))
    }

    /// Wipes a queue node's data and restarts it under its old ID as a joining node.
    pub fn restart_with_empty_disk(&mut self, id: u32) -> Result<()> {
        let name = format!("queue-{id}");
        let data = self.data_dir(&name);
        std::fs::remove_dir_all(&data)?;
        std::fs::create_dir(&data)?;
        let peer = self
            .peer_ports
            .get(&id)
            .copied()
            .context("no such queue node")?;
        std::fs::remove_dir_all(self.pki_dir(&name))?;
        self.configure_queue_node(id, peer, "existing")?;
        self.spawn_node(&name)
    }

    /// Returns the name of the queue node that leads the control Raft group, according to the
    /// topology cached in `admin`.
    pub fn control_group_leader_name(&self, admin: &QueueClient) -> Option<String> {
        let view = admin.current_topology();
        let leader = view.leader_of_group(0)?;
        let (id, _) = self
            .client_addresses
            .iter()
            .find(|(_, at)| at.as_str() == leader)?;
        Some(format!("queue-{id}"))
    }

    /// Changes the value of an existing argument, effective at the node's next start.
    pub fn set_node_argument(&mut self, name: &str, argument: &str, value: &str) -> Result<()> {
        let node_config = self.node_configs.get_mut(name).context("no such node")?;
        let at = node_config.args.iter().position(|arg| arg == argument);
        let at = at.with_context(|| format!("{name} has no {argument}"))?;
        let old = node_config
            .args
            .get_mut(at + 1)
            .context("it has no value")?;
        value.clone_into(old);
        Ok(())
    }
}
