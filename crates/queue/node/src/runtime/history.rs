//! Connects the mail event history to the rest of the queue node.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::history_service::{DiskSpace, History};
use leader::ClockOffset;
use queue::Rows;
use tokio::task::JoinHandle;

use super::Threads;
use super::recover::RecoveredState;
use crate::config::Config;
use crate::event::LogEvent;

/// Opens the event history of the recovered replicas. Events lost in a crash are restored when the
/// log entries are applied again. Blocking.
pub(super) fn open(config: &Config, state: &mut RecoveredState) -> Arc<History> {
    let applied: BTreeMap<u32, u64> = state
        .shards
        .iter()
        .map(|(group, rows)| (group - 1, rows.applied().0))
        .collect();
    // Cluster time does not follow forward clock jumps. Use the earlier of cluster time and wall
    // time.
    let times = state.shards.values_mut().map(|rows| {
        let time = rows.shard().time;
        ClockOffset::stored(rows).to_wall(time).min(time.0)
    });
    let (settings, last_ms) = (config.history.clone(), times.max().unwrap_or(0));
    History::open(&config.dir, settings, config.shards, &applied, last_ms)
}

impl Threads {
    /// Starts the history's background work.
    pub fn start_history_upkeep(&self, config: &Config) -> JoinHandle<()> {
        let (log, health) = (self.log.clone(), self.health.clone());
        let disk = move |bytes: u64| {
            let _ = log.send(LogEvent::HistoryBytes(bytes));
            let disk = health.disk();
            DiskSpace {
                limit: disk.limit,
                available: disk.room_for_mail(),
            }
        };
        let history = self.history.clone();
        tokio::spawn(history.run_maintenance(
            config.node,
            config.tls.clone(),
            self.directory.watch(),
            disk,
        ))
    }
}
