//! Whether a change of a directory has reached the running nodes.

use std::path::Path;
use std::time::Duration;

use crate::admin::table::plain;
use crate::failure::Failure;
use crate::resource_dir::socket::{self, NotInEffect};

/// What became of a change that is saved.
pub struct RolloutStatus<'a> {
    dir: &'a Path,
    /// The number of nodes that use it; `None` if they were not asked.
    nodes: Option<Result<usize, NotInEffect>>,
}

impl RolloutStatus<'_> {
    /// Waits for the nodes on this machine that read `dir`.
    pub async fn wait(dir: &Path, seconds: u64) -> RolloutStatus<'_> {
        let nodes = match seconds {
            0 => None,
            _ => Some(socket::wait_for_nodes(dir, Duration::from_secs(seconds)).await),
        };
        RolloutStatus { dir, nodes }
    }

    /// At least one node uses the change, and none lacks it.
    pub fn is_confirmed(&self) -> bool {
        matches!(self.nodes, Some(Ok(1..)))
    }

    /// Prints `in_effect` only if that is true. Otherwise it says what was `saved`, and when that
    /// applies.
    pub fn print(&self, in_effect: &str, saved: &str) {
        let dir = self.dir.display();
        match self.nodes {
            Some(Ok(1..)) => println!("{in_effect}"),
            Some(Ok(0)) => println!(
                "{saved}. No running node on this machine was found to read {dir}: the change applies at the next start, or after \
                 `postroad apply -f {dir}`"
            ),
            Some(Err(_)) => println!("{saved}, but the change is not in effect"),
            None => println!("{saved}; running nodes were not waited for"),
        }
    }

    /// # Errors
    /// A node rejected the directory, or did not answer.
    pub fn into_result(self) -> Result<(), Failure> {
        let Some(Err(error)) = self.nodes else {
            return Ok(());
        };
        let lines: Vec<String> = error.to_string().lines().map(plain).collect();
        Err(Failure::Failed(format!(
            "the change is saved in {} but is not in effect: {}",
            self.dir.display(),
            lines.join("\n")
        )))
    }
}
