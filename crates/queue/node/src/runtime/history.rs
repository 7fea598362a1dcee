//! Connects the mail event history to the rest of the queue node.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::history_service::{DiskSpace, History};
use leader::ClockOffset;
use queue::Rows;
use tokio::task::JoinHandle;

use super::NodeThreads;
use super::recover::RecoveredState;
use crate::config::Config;
use crate::event::LogThreadEvent;

/// Opens the event history of the recovered replicas. Events lost in a crash are restored when the
/// log entries are applied again. Blocking.
pub(super) fn open_history(config: &Config, state: &mut RecoveredState) -> Arc<History> {
    let applied: BTreeMap<u32, u64> = state
        .shards
        .iter()
        .map(|(group, rows)| (group - 1, rows.applied().0))
        .collect();
    // Take each shard's latest time, as the earlier of cluster time and wall time, because cluster
    // time does not follow forward clock jumps.
    let times = state.shards.values_mut().map(|rows| {
        let time = rows.shard_state().time;
        ClockOffset::load_stored(rows).to_wall_ms(time).min(time.0)
    });
    let (settings, last_ms) = (config.history.clone(), times.max().unwrap_or(0));
    History::open(&config.dir, settings, config.shards, &applied, last_ms)
}

impl NodeThreads {
    /// Starts the history's background work.
    pub fn start_history_maintenance(&self, config: &Config) -> JoinHandle<()> {
        let (log, health) = (self.log.clone(), self.health.clone());
        let disk = move |bytes: u64| {
            let _ = log.send(LogThreadEvent::HistoryBytes(bytes));
            let disk = health.disk_usage();
            DiskSpace {
                limit: disk.limit,
                available: disk.bytes_until_full(),
            }
        };
        let history = self.history.clone();
        tokio::spawn(history.run_maintenance(
            config.node,
            config.tls.clone(),
            self.directory.watch_topology(),
            disk,
        ))
    }
}
