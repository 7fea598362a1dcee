//! Fills gaps in this node's event history from other nodes. Raft snapshots carry no events, so a
//! new replica also gets its history this way.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use proto::v1;
use tonic::Status;

use crate::history_service::handle::History;
use crate::history_service::peers::{Peer, Peers};

/// Initial backoff after a round that left gaps. It doubles while the gaps stay the same.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum backoff. Retries continue because a returning node may have events that all others lack.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

type Gaps = Vec<(u32, RangeInclusive<u64>)>;

/// State for copying missing history events from peers: the ranges tried in the last round, and
/// when to retry them.
#[derive(Default)]
pub struct Backfill {
    tried: Gaps,
    pause: Duration,
    due: Option<Instant>,
}

impl Backfill {
    /// Requests every range of missing events from every peer, unless the backoff is still running.
    pub async fn run(&mut self, history: &History, peers: &Peers) {
        let wanted = gaps(history);
        if history.handover_pending.swap(false, Relaxed) || wanted != self.tried {
            *self = Backfill {
                tried: wanted,
                ..Backfill::default()
            };
        }
        if self.tried.is_empty() || self.due.is_some_and(|due| Instant::now() < due) {
            return;
        }
        for (node, mut peer) in peers.all() {
            for (shard, gap) in gaps(history) {
                match fill(history, &mut peer, shard, gap).await {
                    Ok(0) => {}
                    Ok(entries) => tracing::info!(
                        shard,
                        node,
                        entries,
                        "missing history was copied from another node"
                    ),
                    Err(status) => {
                        let reason = rpc::client::describe_status(&status);
                        tracing::debug!(
                            shard,
                            node,
                            reason,
                            "missing history cannot be copied from this node"
                        );
                        break;
                    }
                }
            }
        }
        self.pause = (self.pause * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.due = Some(Instant::now() + self.pause);
    }
}

fn gaps(history: &History) -> Gaps {
    let Ok(store) = history.store() else {
        return Gaps::new();
    };
    let hosted = history.hosted().clone();
    let shard_gaps = |shard: u32| store.gaps(shard).into_iter().map(move |gap| (shard, gap));
    hosted.into_iter().flat_map(shard_gaps).collect()
}

/// Fills one gap from a peer. Returns the number of entries recovered.
async fn fill(
    history: &History,
    peer: &mut Peer,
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
        history.start.raise(shard, export.start_index);
        let events = export.events;
        if !events.is_empty() {
            filled += history
                .query(&history.cursors, move |store| store.import(shard, &events))
                .await?;
        }
        match export.next_index {
            Some(next) if next > first => first = next,
            _ => return Ok(filled),
        }
        // Sleep half of the time, leaving both disks free for mail.
        tokio::time::sleep(began.elapsed()).await;
    }
}
