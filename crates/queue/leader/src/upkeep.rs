//! State machine maintenance by the leader: raising the version and comparing replicas.

use std::time::{Duration, Instant};

use bytes::Bytes;
use queue::Command;

use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, ShardRows};

/// Rows per digest. Takes a millisecond or two between entries.
const DIGEST_ROWS: u32 = 500;

/// Delay between digests in a pass, so that they stall apply for about a thousandth of the time at
/// most.
const DIGEST_PAUSE: Duration = Duration::from_secs(1);

/// Delay between full passes over all rows.
const PASS_PAUSE: Duration = Duration::from_secs(600);

/// Delay before a new leader's first pass, since an election leaves more urgent work.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(10);

/// Progress of the replica comparison. A new leader starts at the first row.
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
    /// Proposes a newer state machine version once every voter supports it. `members_know` is the
    /// newest version they all support. A duplicate entry is harmless.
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

    /// Proposes the next digest of the pass if it is due.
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

    /// Records that a digest was computed. The next one starts at `next`, which is empty if the
    /// pass is complete.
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
