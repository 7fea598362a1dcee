//! Snapshot handling in a Raft group. On the sender, Raft requests a snapshot, and the driver
//! creates it, sends it out of band and reports the result. On the receiver, the driver offers a
//! staged snapshot to Raft, and later writes wait until it is installed.
//!
//! `Progress::Snapshot`
//! pauses a follower until the result is reported, so every [`SnapshotAction::Send`] must be
//! answered by exactly one [`SnapshotInput::Sent`] (tikv#2341, #16435).

use std::collections::BTreeMap;

use raft::eraftpb::Message;
use wal::WriteTask;

use super::SnapshotMeta;

/// Maximum burst in bytes for throttled appends, so that some messages pass between progress
/// reports.
pub(super) const CREDIT_MAX: u64 = 8 << 20;

/// Minimum append allowance in bytes per tick while a follower installs a snapshot: 1 MB/s. A
/// snapshot too small to measure must not stall all mail.
const PACE_MIN: u64 = 50_000;

/// A snapshot event reported by the driver.
#[derive(Debug)]
pub enum SnapshotInput {
    /// Response to [`SnapshotAction::Make`].
    Made {
        /// Peer id.
        to: u64,
        /// The snapshot, or `None` if one cannot be created now.
        made: Option<SnapshotMeta>,
    },
    /// More snapshot data was sent to some follower.
    Progress {
        /// Bytes sent since the last report.
        octets: u64,
    },
    /// The answer to [`SnapshotAction::Send`].
    Sent {
        /// Peer id.
        to: u64,
        /// [`SnapshotMeta::id`].
        id: u64,
        /// Whether the receiver has durably staged the snapshot and passed it to Raft.
        staged: bool,
    },
    /// A snapshot is staged here, verified and durable; this is its message.
    Staged(Message),
    /// What [`SnapshotAction::Install`] asked for is durable.
    Installed {
        /// Its index.
        index: u64,
    },
}

/// A snapshot operation for the driver to perform.
#[derive(Debug)]
pub enum SnapshotAction {
    /// Create a snapshot of the durably applied state, then report [`SnapshotInput::Made`].
    Make {
        /// ID of the peer that needs the snapshot.
        to: u64,
    },
    /// Send it; then [`SnapshotInput::Sent`], always.
    Send {
        /// Peer id.
        to: u64,
        /// [`SnapshotMeta::id`].
        id: u64,
        /// To be handed to the receiver's Raft when everything is staged there.
        message: Box<Message>,
    },
    /// Drop an outgoing snapshot that is no longer needed.
    Drop {
        /// [`SnapshotMeta::id`].
        id: u64,
    },
    /// Once all dispatched entries are applied, replace rows and bodies with the staged snapshot,
    /// then report [`SnapshotInput::Installed`].
    Install(SnapshotMeta),
    /// Discard a staged incoming snapshot.
    Discard {
        /// [`SnapshotMeta::id`].
        id: u64,
    },
}

/// A snapshot being sent to a follower.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutgoingSnapshot {
    pub(super) id: u64,
    pub(super) index: u64,
    /// Whether the follower has received the snapshot and is installing it.
    pub(super) staged: bool,
    pub(super) since: u64,
    /// Tick at which sending started.
    pub(super) begun: u64,
    pub(super) bytes_sent: u64,
}

impl OutgoingSnapshot {
    /// Returns the append allowance in bytes per tick during installation: half the rate at which
    /// the snapshot was sent.
    pub(super) fn pace(&self) -> u64 {
        let ticks = self.since.saturating_sub(self.begun).max(1);
        (self.bytes_sent / ticks / 2).max(PACE_MIN)
    }
}

/// An incoming snapshot being installed.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    /// Number of the snapshot's `Ready`.
    pub(super) number: u64,
    pub(super) index: u64,
    pub(super) installed: bool,
    /// The snapshot's write and all later ones, held until it is installed.
    pub(super) writes: Vec<WriteTask>,
}

/// What a group knows of snapshots under way.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// Tick at which snapshot creation was requested, by peer.
    pub(super) making: BTreeMap<u64, u64>,
    /// Snapshots waiting for Raft to pick them up, with the tick of the offer.
    pub(super) offered: BTreeMap<u64, (SnapshotMeta, u64)>,
    pub(super) sending: BTreeMap<u64, OutgoingSnapshot>,
    /// Backoff by peer: the tick at which it ends and the failure count.
    pub(super) backoff: BTreeMap<u64, (u64, u32)>,
    pub(super) installing: Option<IncomingSnapshot>,
    pub(super) over_budget: bool,
    /// Remaining byte allowance for new mail while throttled.
    pub(super) credit: u64,
}

impl Snapshots {
    /// Returns whether Raft requested a snapshot for this peer that is not yet being sent.
    pub(super) fn wanted(&self, peer: u64) -> bool {
        let waits = self.backoff.contains_key(&peer) && !self.sending.contains_key(&peer);
        waits || self.making.contains_key(&peer) || self.offered.contains_key(&peer)
    }

    /// Returns the lowest index of any outgoing snapshot. Later entries must be retained for its
    /// receiver.
    pub(super) fn min_outgoing_index(&self) -> u64 {
        let offered = self.offered.values().map(|(made, _)| made.index);
        let sending = self.sending.values().map(|sending| sending.index);
        offered.chain(sending).min().unwrap_or(u64::MAX)
    }

    /// The snapshot that is on its way to a peer.
    pub(super) fn outgoing_id(&self, peer: u64) -> Option<u64> {
        self.sending
            .get(&peer)
            .filter(|sending| !sending.staged)
            .map(|sending| sending.id)
    }
}
