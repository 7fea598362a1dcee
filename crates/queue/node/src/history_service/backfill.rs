//! Fills gaps in this node's event history from other nodes. Raft snapshots carry no events, so a
//! new replica also gets its history this way.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use proto::v1;
use rpc::Role;
use tonic::Status;

use crate::caller::Caller;
use crate::history_service::handle::History;
use crate::history_service::peers::{HistoryPeers, PeerHistoryClient};

/// Initial backoff after an attempt to copy missing history events from peers left some still
/// missing. It doubles while the missing ranges stay the same.
const BACKFILL_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff between attempts to copy missing history events. Retries continue because a
/// returning node may have events that all others lack.
const BACKFILL_BACKOFF_MAX: Duration = Duration::from_secs(300);

type MissingRangesByShard = Vec<(u32, RangeInclusive<u64>)>;

/// State for copying missing history events from peers: the ranges tried in the last round, and
/// when to retry them.
#[derive(Default)]
pub struct HistoryBackfill {
    tried: MissingRangesByShard,
    pause: Duration,
    due: Option<Instant>,
}

impl HistoryBackfill {
    /// Requests every range of missing events from every peer, unless the backoff is still running.
    pub async fn run(&mut self, history: &History, peers: &HistoryPeers) {
        let wanted = missing_event_ranges(history);
        if history.handover_pending.swap(false, Relaxed) || wanted != self.tried {
            *self = HistoryBackfill {
                tried: wanted,
                ..HistoryBackfill::default()
            };
        }
        if self.tried.is_empty() || self.due.is_some_and(|due| Instant::now() < due) {
            return;
        }
        for (node, mut peer) in peers.clients_for_other_nodes() {
            for (shard, gap) in missing_event_ranges(history) {
                match copy_range_from_peer(history, &mut peer, shard, gap).await {
                    Ok(0) => {}
                    Ok(entries) => tracing::info!(
                        shard,
                        node,
                        entries,
                        "copied missing history events from another queue node"
                    ),
                    Err(status) => {
                        let reason = rpc::client::describe_status(&status);
                        tracing::debug!(
                            shard,
                            node,
                            reason,
                            "failed to copy missing history events from another queue node"
                        );
                        break;
                    }
                }
            }
        }
        self.pause = (self.pause * 2).clamp(BACKFILL_BACKOFF_MIN, BACKFILL_BACKOFF_MAX);
        self.due = Some(Instant::now() + self.pause);
    }
}

fn missing_event_ranges(history: &History) -> MissingRangesByShard {
    let Ok(store) = history.store() else {
        return MissingRangesByShard::new();
    };
    let hosted = history.hosted_shards().clone();
    let shard_gaps = |shard: u32| {
        store
            .missing_log_ranges(shard)
            .into_iter()
            .map(move |gap| (shard, gap))
    };
    hosted.into_iter().flat_map(shard_gaps).collect()
}

/// Copies one range of missing history events from a peer. Returns the number of Raft log entries
/// recovered.
async fn copy_range_from_peer(
    history: &History,
    peer: &mut PeerHistoryClient,
    shard: u32,
    gap: RangeInclusive<u64>,
) -> Result<u64, Status> {
    let (mut first, last) = gap.into_inner();
    let mut filled = 0;
    loop {
        let began = Instant::now();
        let entries = Some(v1::EntryRange { first, last });
        let export = peer
            .export(v1::ExportEventsRequest { shard, entries })
            .await?
            .into_inner();
        // Record the peer's history start before importing. After the import, the peer may consider
        // its history handed over and leave the cluster.
        history.start.raise_start_index(shard, export.start_index);
        let events = export.events;
        if !events.is_empty() {
            filled += history
                .run_blocking_query(
                    &history.cursors,
                    &Caller::new(Role::Queue, None),
                    move |store| store.import_events(shard, &events),
                )
                .await?;
        }
        match export.next_index {
            Some(next) if next > first => first = next,
            _ => return Ok(filled),
        }
        // Sleep as long as the copy took, so that both nodes' disks are free for mail half of the
        // time.
        tokio::time::sleep(began.elapsed()).await;
    }
}
