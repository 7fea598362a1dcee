//! Runs CLI commands against the cluster, and fetches the config that each role may see.

use std::process::Output;

use anyhow::{Context, Result};
use rpc::client::{ConfigUpdate, QueueClient};
use rpc::{Role, pki};
use tokio::process::Command;

use super::{Cluster, path_to_string};
use crate::program::program;
use crate::wait::{hang_timeout, wait_flag};

impl Cluster {
    /// Returns an unstarted `run_cli` command with these arguments, authenticated as an
    /// administrator of this cluster.
    pub fn cli_command(&self, args: &[&str]) -> Result<Command> {
        let queue: Vec<&str> = self.client_addresses.values().map(String::as_str).collect();
        let mut command = Command::new(program()?);
        command.args(args).args(wait_flag(args)).kill_on_drop(true);
        command.env("POSTROAD_QUEUE", queue.join(","));
        command.env("POSTROAD_PKI", path_to_string(&self.pki_dir("admin"))?);
        Ok(command)
    }

    /// Runs [`Self::cli_command`] to completion and returns its output.
    pub async fn run_cli(&self, args: &[&str]) -> Result<Output> {
        let mut command = self.cli_command(args)?;
        let output = tokio::time::timeout(hang_timeout(), command.output()).await;
        Ok(output.with_context(|| format!("postroad {args:?} does not end"))??)
    }

    /// Returns all config documents visible to a certificate with `role`.
    pub async fn config_for_role(&self, role: Role) -> Result<ConfigUpdate> {
        // Queue certificates are named by node ID. Any unused ID works.
        let name = match role {
            Role::Queue => "99".to_owned(),
            _ => format!("watcher-{role}"),
        };
        let pki = self.pki_dir(&name);
        pki::issue_node_certificate(&self.dir.path().join("ca"), role, &name, &pki)?;
        let client: QueueClient = self.queue_client_for_identity(&name)?;
        let mut stream = client.config_client().watch();
        Ok(tokio::time::timeout(hang_timeout(), stream.next()).await?)
    }
}
