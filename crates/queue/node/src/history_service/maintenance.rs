//! The history's background work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use history::HistoryStatistics;
use proto::v1;
use rpc::NodeTls;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::history_service::backfill::HistoryBackfill;
use crate::history_service::budget::DiskSpace;
use crate::history_service::clock::RetentionClock;
use crate::history_service::handle::History;
use crate::history_service::handover::HistoryHandover;
use crate::history_service::peers::HistoryPeers;

/// How often the history's disk usage and missing event ranges are checked. A check that finds
/// nothing to do reads only memory.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

impl History {
    /// Runs the background tasks until dropped. `own` is this node's ID. `disk` receives the
    /// history's size in bytes and returns the disk's state.
    pub async fn run_maintenance(
        self: Arc<Self>,
        own: u64,
        tls: Arc<NodeTls>,
        topology: watch::Receiver<v1::Topology>,
        disk: impl Fn(u64) -> DiskSpace,
    ) {
        let peers = HistoryPeers { own, tls, topology };
        let budget = async {
            let mut statistics = HistoryStatistics::default();
            let mut clock = RetentionClock::new(self.last_ms, Instant::now());
            loop {
                if let Ok(store) = self.store() {
                    let wall_ms = util::clock::unix_ms();
                    store.set_retention_time(clock.trusted_time_ms(wall_ms, Instant::now()));
                }
                let bytes = self
                    .store()
                    .map_or(0, |store| store.statistics().disk_bytes);
                statistics = self.apply_disk_budget(disk(bytes), statistics);
                if self.is_enabled() && self.start.has_unsaved_changes() {
                    let history = self.clone();
                    let _ = tokio::task::spawn_blocking(move || history.start.save()).await;
                }
                sleep(MAINTENANCE_INTERVAL).await;
            }
        };
        let backfill = async {
            let mut backfill = HistoryBackfill::default();
            loop {
                sleep(MAINTENANCE_INTERVAL).await;
                backfill.run(&self, &peers).await;
            }
        };
        let handover = async {
            let mut handover = HistoryHandover::default();
            loop {
                sleep(MAINTENANCE_INTERVAL).await;
                handover.run(&self, &peers).await;
            }
        };
        tokio::select! {
            () = budget => {}
            () = backfill => {}
            () = handover => {}
        }
    }
}
