//! What a person asks of the cluster at a command line, and what a node's certificate may hear of it.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result};
use proto::client::{ConfigUpdate, QueueClient};
use proto::{Role, pki};
use tokio::process::Command;

use super::{Cluster, text};
use crate::process::node::program;

/// A command that takes longer hangs.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// `postroad` with these arguments, as an administrator of this cluster.
    pub fn command(&self, args: &[&str]) -> Result<Command> {
        let queue: Vec<&str> = self.clients.values().map(String::as_str).collect();
        let mut command = Command::new(program()?);
        command.args(args).kill_on_drop(true);
        command.env("POSTROAD_QUEUE", queue.join(","));
        command.env("POSTROAD_PKI", text(&self.pki("admin"))?);
        Ok(command)
    }

    /// Runs [`Self::command`] to its end.
    pub async fn postroad(&self, args: &[&str]) -> Result<Output> {
        let mut command = self.command(args)?;
        let output = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
        Ok(output.with_context(|| format!("postroad {args:?} does not end"))??)
    }

    /// All documents that a certificate of this role is given.
    pub async fn config_for_role(&self, role: Role) -> Result<ConfigUpdate> {
        // A queue node is named by its id; any will do that is none of the cluster's.
        let name = match role {
            Role::Queue => "99".to_owned(),
            _ => format!("watcher-{role}"),
        };
        let pki = self.pki(&name);
        pki::issue(&self.dir.path().join("ca"), role, &name, &pki)?;
        let client: QueueClient = self.client(&name)?;
        let mut stream = client.config().watch();
        Ok(tokio::time::timeout(COMMAND_TIMEOUT, stream.next()).await?)
    }
}
