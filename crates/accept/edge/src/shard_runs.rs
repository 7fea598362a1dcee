//! Routes messages that finish at about the same time to the same shard, so that they share frames
//! and flushes, and one message's settle travels with the next one's append. Each such run picks a
//! random shard.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum messages per run: one Append frame.
const RUN_MESSAGES_MAX: u32 = 32;
/// Queue items that a delivery node leases for a next hop with 20 connections. Each shard hands out
/// only its share at once, so a longer run would leave connections idle.
const NEXT_HOP_ITEMS: u32 = 160;
/// Maximum duration of a run. A slow shard thus delays few messages, and light traffic spreads
/// across shards message by message.
const RUN_TIME_MAX: Duration = Duration::from_millis(20);

/// Assigns consecutive messages to the same shard. Clones share the current run.
#[derive(Clone, Default)]
pub(crate) struct ShardRuns(Arc<Mutex<Option<Run>>>);

struct Run {
    shard_byte: u8,
    until: Instant,
    messages: u32,
}

impl ShardRuns {
    /// Returns the random bits for a message id, with the last byte, which selects the shard,
    /// replaced by the current run's.
    pub fn join(&self, random: u128, shards: u32, now: Instant) -> u128 {
        let mut run = self.0.lock();
        let max_messages = (NEXT_HOP_ITEMS / shards.max(1)).min(RUN_MESSAGES_MAX);
        run.take_if(|run| run.messages >= max_messages || now >= run.until);
        let run = run.get_or_insert(Run {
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
        let (runs, start) = (ShardRuns::default(), Instant::now());
        assert_eq!(runs.join(0xa01, 4, start), 0xa01);
        for _ in 1..RUN_MESSAGES_MAX {
            assert_eq!(runs.join(0xb02, 4, start), 0xb01);
        }
        assert_eq!(runs.join(0xc03, 4, start), 0xc03);
        assert_eq!(runs.join(0xd04, 4, start + RUN_TIME_MAX / 2), 0xd03);
        assert_eq!(runs.join(0xe05, 4, start + RUN_TIME_MAX), 0xe05);
    }

    #[test]
    fn run_length_is_limited_by_shard_count() {
        for (shards, expected) in [(1, 32), (16, 10), (256, 1)] {
            let (runs, now) = (ShardRuns::default(), Instant::now());
            let in_first = (1..100).filter(|random| runs.join(*random, shards, now) == 1);
            assert_eq!(in_first.count(), expected, "{shards} shards");
        }
    }
}
