//! What a leader does for the state machine itself: raises its version, and has the replicas compared.

use std::time::{Duration, Instant};

use bytes::Bytes;
use queue::Command;

use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, ShardRows};

/// Rows of one digest: a millisecond or two between two entries.
const DIGEST_ROWS: u32 = 500;

/// Between two digests of a pass: apply is held up for a thousandth of its time at the most.
const DIGEST_PAUSE: Duration = Duration::from_secs(1);

/// Between two passes over all rows.
const PASS_PAUSE: Duration = Duration::from_secs(600);

/// A new leader waits for so long: after an election there is more urgent work.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(10);

/// How far the comparison of the replicas has come. A new leader begins at the first row.
pub(super) struct DigestPass {
    from: Vec<u8>,
    next_at: Instant,
    pub(super) in_flight: bool,
}

impl DigestPass {
    pub(super) fn new(now: Instant) -> DigestPass {
        DigestPass {
            from: Vec::new(),
            next_at: now + FIRST_PASS_DELAY,
            in_flight: false,
        }
    }
}

impl Leader {
    /// The state machine's version goes up when the program of every voter knows the next one (`members_know`: the oldest of
    /// them). An entry that repeats another changes nothing.
    pub(super) fn raise_version(
        &mut self,
        members_know: u32,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let in_force = cx.rows.shard().version_in_force();
        let members_know = match planted(Bug::VersionEarly) {
            true => queue::version::NEWEST,
            false => members_know,
        };
        if members_know > in_force {
            tracing::debug!(
                group = self.group,
                in_force,
                members_know,
                "every voter's program knows a newer state machine"
            );
            let command = Command::SetVersion {
                version: members_know,
            };
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }

    /// The next digest of a pass, when it is time.
    pub(super) fn compare_replicas(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let command = Command::VerifyDigest {
            from: self.pass.from.as_slice().into(),
            rows: DIGEST_ROWS,
        };
        let known = cx.rows.shard().version_in_force() >= command.min_version();
        if known && !self.pass.in_flight && cx.now >= self.pass.next_at {
            self.pass.in_flight = true;
            self.propose(command, Bytes::new(), Waiter::Digest, cx);
        }
    }

    /// Rows were digested at an entry; the next digest begins at `next` (empty: the pass is over).
    pub fn digested(&mut self, next: &[u8], now: Instant) {
        self.pass.from = next.to_vec();
        self.pass.next_at = now
            + if next.is_empty() {
                PASS_PAUSE
            } else {
                DIGEST_PAUSE
            };
    }
}
