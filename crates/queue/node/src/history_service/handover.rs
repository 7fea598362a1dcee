//! Deletes the event history of a replica that was removed from this node, once the other replicas
//! have copied all they need.
//!
//! A leaving node stays in the cluster until then, so history survives even if all replicas of a
//! shard move at once.

use std::time::{Duration, Instant};

use proto::v1;
use rpc::Role;
use tokio::task::JoinSet;
use tonic::Code;

use crate::caller::Caller;
use crate::history_service::handle::History;
use crate::history_service::peers::HistoryPeers;

/// How long the other replicas may make no copy progress before the history is deleted anyway, so
/// that a node can always leave.
const HANDOVER_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Tracks other replicas copying the event history of this node's removed replicas: their last
/// known missing ranges, and since when those are unchanged.
#[derive(Default)]
pub struct HistoryHandover {
    gaps: Vec<v1::EntryRange>,
    since: Option<Instant>,
}

impl HistoryHandover {
    pub async fn run(&mut self, history: &History, peers: &HistoryPeers) {
        let mut retired = history
            .store()
            .map(|store| store.shard_numbers())
            .unwrap_or_default();
        retired.retain(|shard| !history.hosted_shards().contains(shard));
        if retired.is_empty() {
            self.since = None;
            return;
        }
        let (copies, keeps_none) = query_peer_coverage(peers).await;
        let mut gaps: Vec<_> = copies.iter().flat_map(|copy| copy.gaps.clone()).collect();
        gaps.sort_by_key(|gap| (gap.first, gap.last));
        if gaps != self.gaps {
            (self.gaps, self.since) = (gaps, None);
        }
        let stalled =
            self.since.get_or_insert_with(Instant::now).elapsed() >= HANDOVER_STALL_TIMEOUT;
        for shard in retired {
            let missing = ranges_missing_on_peers(&copies, shard);
            let needed = if missing.is_empty() {
                !keeps_none
            } else {
                has_events_in_ranges(history, shard, missing).await
            };
            if needed && !stalled {
                continue;
            }
            if needed {
                tracing::warn!(
                    shard,
                    "deleting the event history of a removed replica although other queue nodes have not copied all of it; check the disks of those nodes"
                );
            }
            // Hold the lock on the hosted shards, so that the replica cannot be re-created between
            // the check and the removal.
            let hosted = history.hosted_shards();
            if !hosted.contains(&shard)
                && let Ok(store) = history.store()
            {
                store.remove_shard(shard);
            }
        }
    }
}

/// Queries all peers for their history coverage. Returns the coverage of each replica on the nodes
/// that respond, and whether any node keeps no history at all.
async fn query_peer_coverage(peers: &HistoryPeers) -> (Vec<v1::ShardCoverage>, bool) {
    let mut calls = JoinSet::new();
    for (_, mut peer) in peers.clients_for_other_nodes() {
        calls.spawn(async move { peer.coverage(v1::CoverageRequest {}).await });
    }
    let (mut copies, mut keeps_none) = (Vec::new(), false);
    while let Some(Ok(answer)) = calls.join_next().await {
        match answer {
            Ok(answer) => copies.extend(answer.into_inner().shards),
            Err(status) => {
                keeps_none |= matches!(
                    status.code(),
                    Code::Unimplemented | Code::FailedPrecondition
                )
            }
        }
    }
    (copies, keeps_none)
}

/// Returns the ranges of log entries whose events the shard's replicas lack, including entries they
/// have not reached. Empty only if no replica responded.
fn ranges_missing_on_peers(copies: &[v1::ShardCoverage], shard: u32) -> Vec<v1::EntryRange> {
    let mut missing = Vec::new();
    for copy in copies.iter().filter(|copy| copy.shard == shard) {
        missing.extend_from_slice(&copy.gaps);
        missing.push(v1::EntryRange {
            first: copy.last_index + 1,
            last: u64::MAX,
        });
    }
    missing
}

async fn has_events_in_ranges(history: &History, shard: u32, ranges: Vec<v1::EntryRange>) -> bool {
    let caller = Caller::new(Role::Queue, None);
    let found = history.run_blocking_query(&history.cursors, &caller, move |store| {
        for range in ranges {
            if !store
                .export_events(shard, range.first..=range.last)?
                .bytes
                .is_empty()
            {
                return Ok(true);
            }
        }
        Ok(false)
    });
    found.await.unwrap_or(true)
}
