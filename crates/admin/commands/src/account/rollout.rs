//! Checks whether running nodes have applied a change to a resource directory.

use std::path::Path;
use std::time::Duration;

use config::socket::{self, NotInEffect};
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

/// The rollout status of a saved change.
pub struct RolloutStatus<'a> {
    dir: &'a Path,
    /// The number of nodes that applied the change, or `None` if nodes were not queried.
    nodes: Option<Result<usize, NotInEffect>>,
}

impl RolloutStatus<'_> {
    /// Waits up to `seconds` for the nodes on this machine that read `dir` to apply the change. 0
    /// skips the wait.
    pub async fn wait(dir: &Path, seconds: u64) -> RolloutStatus<'_> {
        let nodes = match seconds {
            0 => None,
            _ => Some(socket::wait_for_nodes(dir, Duration::from_secs(seconds)).await),
        };
        RolloutStatus { dir, nodes }
    }

    /// Returns whether at least one node applied the change and none failed to.
    pub fn is_confirmed(&self) -> bool {
        matches!(self.nodes, Some(Ok(1..)))
    }

    /// Prints `in_effect` if the change is confirmed. Otherwise prints `saved` and when the change
    /// will apply.
    pub fn print(&self, in_effect: &str, saved: &str) {
        let dir = self.dir.display();
        match self.nodes {
            Some(Ok(1..)) => println!("{in_effect}"),
            Some(Ok(0)) => println!(
                "{saved}. No running node on this machine uses {dir}: the change takes effect \
                 when the relay next starts, or after `postroad apply -f {dir}`"
            ),
            Some(Err(_)) => println!("{saved}, but the change is not in effect"),
            None => println!("{saved}; did not wait for running nodes to apply the change"),
        }
    }

    /// Converts the status into the command's result.
    ///
    /// # Errors
    /// A node rejected the directory or did not respond.
    pub fn into_result(self) -> Result<(), Failure> {
        let Some(Err(error)) = self.nodes else {
            return Ok(());
        };
        let lines: Vec<String> = error
            .to_string()
            .lines()
            .map(sanitize_for_terminal)
            .collect();
        Err(Failure::Failed(format!(
            "the change is saved in {} but is not in effect: {}",
            self.dir.display(),
            lines.join("\n")
        )))
    }
}
