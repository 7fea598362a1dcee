//! Routes messages that finish at about the same time to the same queue shard, so that they share
//! RPC batches and disk flushes, and one message's delivery result is written with the next one's
//! append. Each such run of messages picks a random shard.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum consecutive messages sent to the same shard. Equals the size of one Append RPC batch.
const RUN_MESSAGES_MAX: u32 = 32;
/// Number of queue items that a delivery node leases at once for a next hop with 20 connections.
/// Each shard supplies only an equal part of them, so sending more consecutive messages to one
/// shard would leave connections idle.
const LEASED_ITEMS_PER_NEXT_HOP: u32 = 160;
/// Maximum time for which consecutive messages go to the same shard. A slow shard thus delays few
/// messages, and light traffic spreads across shards message by message.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);

/// Assigns runs of consecutive messages to the same shard. Clones share the current run.
#[derive(Clone, Default)]
pub(crate) struct StickyShardSelector(Arc<Mutex<Option<CurrentShardBatch>>>);

struct CurrentShardBatch {
    shard_byte: u8,
    until: Instant,
    messages: u32,
}

impl StickyShardSelector {
    /// Returns `random`, the random bits for a message id, with its last byte replaced. That byte
    /// selects the queue shard, and is kept the same for a run of consecutive messages.
    pub fn set_shard_byte(&self, random: u128, shards: u32, now: Instant) -> u128 {
        let mut run = self.0.lock();
        let max_messages = (LEASED_ITEMS_PER_NEXT_HOP / shards.max(1)).min(RUN_MESSAGES_MAX);
        run.take_if(|run| run.messages >= max_messages || now >= run.until);
        let run = run.get_or_insert(CurrentShardBatch {
            shard_byte: random as u8,
            until: now + RUN_TIME_MAX,
            messages: 0,
        });
        run.messages += 1;
        random & !0xff | u128::from(run.shard_byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ends_by_count_or_time_and_sets_only_last_byte() {
        let (runs, start) = (StickyShardSelector::default(), Instant::now());
        assert_eq!(runs.set_shard_byte(0xa01, 4, start), 0xa01);
        for _ in 1..RUN_MESSAGES_MAX {
            assert_eq!(runs.set_shard_byte(0xb02, 4, start), 0xb01);
        }
        assert_eq!(runs.set_shard_byte(0xc03, 4, start), 0xc03);
        assert_eq!(
            runs.set_shard_byte(0xd04, 4, start + RUN_TIME_MAX / 2),
            0xd03
        );
        assert_eq!(runs.set_shard_byte(0xe05, 4, start + RUN_TIME_MAX), 0xe05);
    }

    #[test]
    fn run_length_is_limited_by_shard_count() {
        for (shards, expected) in [(1, 32), (16, 10), (256, 1)] {
            let (runs, now) = (StickyShardSelector::default(), Instant::now());
            let in_first = (1..100).filter(|random| runs.set_shard_byte(*random, shards, now) == 1);
            assert_eq!(in_first.count(), expected, "{shards} shards");
        }
    }
}
