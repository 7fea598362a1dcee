//! The history's background work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use history::Statistics;
use proto::v1;
use rpc::NodeTls;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::history_service::backfill::Backfill;
use crate::history_service::budget::DiskSpace;
use crate::history_service::clock::RetentionClock;
use crate::history_service::handle::History;
use crate::history_service::handover::Handover;
use crate::history_service::peers::Peers;

/// How often the history's disk usage and missing event ranges are checked. A check that finds
/// nothing to do reads only memory.
const INTERVAL: Duration = Duration::from_secs(1);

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
        let peers = Peers { own, tls, topology };
        let budget = async {
            let mut statistics = Statistics::default();
            let mut clock = RetentionClock::new(self.last_ms, Instant::now());
            loop {
                if let Ok(store) = self.store() {
                    let wall_ms = util::clock::unix_ms();
                    store.set_retention_time(clock.time_ms(wall_ms, Instant::now()));
                }
                let bytes = self
                    .store()
                    .map_or(0, |store| store.statistics().disk_bytes);
                statistics = self.apply_budget(disk(bytes), statistics);
                if self.is_enabled() && self.start.is_unsaved() {
                    let history = self.clone();
                    let _ = tokio::task::spawn_blocking(move || history.start.save()).await;
                }
                sleep(INTERVAL).await;
            }
        };
        let backfill = async {
            let mut backfill = Backfill::default();
            loop {
                sleep(INTERVAL).await;
                backfill.run(&self, &peers).await;
            }
        };
        let handover = async {
            let mut handover = Handover::default();
            loop {
                sleep(INTERVAL).await;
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
