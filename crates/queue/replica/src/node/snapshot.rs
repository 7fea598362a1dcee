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

/// Maximum burst in bytes of new mail while appends are throttled for an outgoing snapshot. Lets
/// some messages pass between snapshot progress reports.
pub(super) const APPEND_ALLOWANCE_BYTES_MAX: u64 = 8 << 20;

/// Minimum bytes of new mail that may be appended per tick while a follower installs a snapshot: 1
/// MB/s. The rate normally follows the snapshot's transfer rate, but a snapshot too small to
/// measure must not stall all mail.
const APPEND_BYTES_PER_TICK_MIN: u64 = 50_000;

/// A snapshot event that the caller reports to the Raft group.
#[derive(Debug)]
pub enum SnapshotInput {
    /// Response to [`SnapshotAction::Make`].
    Made {
        /// ID of the peer that needs the snapshot.
        to: u64,
        /// The snapshot, or `None` if one cannot be created now.
        snapshot: Option<SnapshotMeta>,
    },
    /// More snapshot data was sent to some follower.
    Progress {
        /// Bytes sent since the last report.
        bytes: u64,
    },
    /// Reports the result of a [`SnapshotAction::Send`].
    Sent {
        /// ID of the peer that the snapshot was sent to.
        to: u64,
        /// The snapshot's ID ([`SnapshotMeta::id`]).
        id: u64,
        /// Whether the receiver has durably staged the snapshot and passed it to Raft.
        staged: bool,
    },
    /// An incoming snapshot is verified and durably stored in the staging area. Contains its Raft
    /// message.
    Staged(Message),
    /// The snapshot installation requested by [`SnapshotAction::Install`] is complete and durable.
    Installed {
        /// Log index of the installed snapshot.
        index: u64,
    },
}

/// A snapshot operation that the Raft group asks its caller to perform.
#[derive(Debug)]
pub enum SnapshotAction {
    /// Create a snapshot of the durably applied state, then report [`SnapshotInput::Made`].
    Make {
        /// ID of the peer that needs the snapshot.
        to: u64,
    },
    /// Send the snapshot to a peer. The result must always be reported with
    /// [`SnapshotInput::Sent`].
    Send {
        /// ID of the peer to send the snapshot to.
        to: u64,
        /// The snapshot's ID ([`SnapshotMeta::id`]).
        id: u64,
        /// The Raft message that the receiver passes to its Raft group once it has stored the whole
        /// snapshot.
        message: Box<Message>,
    },
    /// Drop an outgoing snapshot that is no longer needed.
    Drop {
        /// The snapshot's ID ([`SnapshotMeta::id`]).
        id: u64,
    },
    /// Once all dispatched entries are applied, replace rows and bodies with the staged snapshot,
    /// then report [`SnapshotInput::Installed`].
    Install(SnapshotMeta),
    /// Discard a staged incoming snapshot.
    Discard {
        /// The snapshot's ID ([`SnapshotMeta::id`]).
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
    pub(super) started_at_tick: u64,
    pub(super) bytes_sent: u64,
}

impl OutgoingSnapshot {
    /// Returns how many bytes of new mail may be appended per tick while the follower installs this
    /// snapshot: half the rate at which the snapshot was sent.
    pub(super) fn append_bytes_per_tick(&self) -> u64 {
        let ticks = self.since.saturating_sub(self.started_at_tick).max(1);
        (self.bytes_sent / ticks / 2).max(APPEND_BYTES_PER_TICK_MIN)
    }
}

/// An incoming snapshot being installed.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    /// Number of the raft-rs `Ready` that contained the snapshot.
    pub(super) number: u64,
    pub(super) index: u64,
    pub(super) installed: bool,
    /// The snapshot's write and all later ones, held until it is installed.
    pub(super) writes: Vec<WriteTask>,
}

/// A Raft group's state for snapshots that are being created, sent or installed.
#[derive(Debug, Default)]
pub(super) struct SnapshotTracker {
    /// Tick at which snapshot creation was requested, by peer.
    pub(super) creating: BTreeMap<u64, u64>,
    /// Snapshots waiting for Raft to pick them up, with the tick of the offer.
    pub(super) offered: BTreeMap<u64, (SnapshotMeta, u64)>,
    pub(super) sending: BTreeMap<u64, OutgoingSnapshot>,
    /// Retry backoff after failed snapshots, by peer ID: the tick at which the backoff ends, and
    /// the failure count.
    pub(super) backoff: BTreeMap<u64, (u64, u32)>,
    pub(super) installing: Option<IncomingSnapshot>,
    pub(super) over_budget: bool,
    /// Bytes of new mail that may still be appended while appends are throttled for an outgoing
    /// snapshot.
    pub(super) append_allowance: u64,
}

impl SnapshotTracker {
    /// Returns whether Raft requested a snapshot for this peer that is not yet being sent.
    pub(super) fn is_requested_for_peer(&self, peer: u64) -> bool {
        let waits = self.backoff.contains_key(&peer) && !self.sending.contains_key(&peer);
        waits || self.creating.contains_key(&peer) || self.offered.contains_key(&peer)
    }

    /// Returns the lowest index of any outgoing snapshot. Later entries must be retained for its
    /// receiver.
    pub(super) fn min_outgoing_index(&self) -> u64 {
        let offered = self.offered.values().map(|(made, _)| made.index);
        let sending = self.sending.values().map(|sending| sending.index);
        offered.chain(sending).min().unwrap_or(u64::MAX)
    }

    /// Returns the ID of the snapshot that is being sent to `peer`, if any.
    pub(super) fn outgoing_snapshot_id(&self, peer: u64) -> Option<u64> {
        self.sending
            .get(&peer)
            .filter(|sending| !sending.staged)
            .map(|sending| sending.id)
    }
}
