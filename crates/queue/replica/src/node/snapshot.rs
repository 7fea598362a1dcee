//! Snapshot handling in a Raft group. On the sender, Raft requests a snapshot, and the driver
//! creates it, sends it out of band and reports the result. On the receiver, the driver offers a
//! staged snapshot to Raft, and later writes wait until it is installed. \n`Progress::Snapshot`
//! pauses a follower until the result is reported, so every [`SnapshotAction::Send`] must be
//! answered by exactly one [`SnapshotInput::Sent`] (tikv#2341, #16435).

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType, Snapshot};
use raft::{ProgressState, SnapshotStatus};
use wal::WriteTask;

use super::{Action, Group, Proposal, SnapshotMeta};
use crate::wire::snapshot as wire;

/// Ticks after which a snapshot that Raft has not picked up is dropped: 30 s. Raft asks on every
/// heartbeat response, so the follower must be gone.
const OFFER_TICKS: u64 = 600;
/// Initial backoff in ticks after a failed snapshot, doubling up to [`RETRY_TICKS_MAX`]. Avoids
/// retrying a follower with a full disk on every heartbeat.
const RETRY_TICKS: u64 = 20;
/// See [`RETRY_TICKS`]: half a minute.
const RETRY_TICKS_MAX: u64 = 600;
/// Maximum burst in bytes for throttled appends, so that some messages pass between progress
/// reports.
const CREDIT_MAX: u64 = 8 << 20;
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
struct OutgoingSnapshot {
    id: u64,
    index: u64,
    /// Whether the follower has received the snapshot and is installing it.
    staged: bool,
    since: u64,
    /// Tick at which sending started.
    begun: u64,
    bytes_sent: u64,
}

impl OutgoingSnapshot {
    /// Returns the append allowance in bytes per tick during installation: half the rate at which
    /// the snapshot was sent.
    fn pace(&self) -> u64 {
        let ticks = self.since.saturating_sub(self.begun).max(1);
        (self.bytes_sent / ticks / 2).max(PACE_MIN)
    }
}

/// An incoming snapshot being installed.
#[derive(Debug)]
struct IncomingSnapshot {
    /// Number of the snapshot's `Ready`.
    number: u64,
    index: u64,
    installed: bool,
    /// The snapshot's write and all later ones, held until it is installed.
    writes: Vec<WriteTask>,
}

/// What a group knows of snapshots under way.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// Tick at which snapshot creation was requested, by peer.
    making: BTreeMap<u64, u64>,
    /// Snapshots waiting for Raft to pick them up, with the tick of the offer.
    offered: BTreeMap<u64, (SnapshotMeta, u64)>,
    sending: BTreeMap<u64, OutgoingSnapshot>,
    /// Backoff by peer: the tick at which it ends and the failure count.
    backoff: BTreeMap<u64, (u64, u32)>,
    installing: Option<IncomingSnapshot>,
    pub(super) over_budget: bool,
    /// Remaining byte allowance for new mail while throttled.
    credit: u64,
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

impl Group {
    /// Returns whether a snapshot is being installed.
    pub(super) fn is_installing(&self) -> bool {
        self.snapshots.installing.is_some()
    }

    pub(super) fn snapshot(&mut self, input: SnapshotInput) {
        match input {
            SnapshotInput::Made { to, made } => self.made(to, made),
            SnapshotInput::Progress { octets } => {
                // Allow appends at half the snapshot's rate, so the follower eventually catches up.
                self.snapshots.credit = (self.snapshots.credit + octets / 2).min(CREDIT_MAX);
                let sending = self.snapshots.sending.values_mut();
                sending
                    .filter(|sending| !sending.staged)
                    .for_each(|sending| sending.bytes_sent += octets);
            }
            SnapshotInput::Sent { to, id, staged } => self.sent(to, id, staged),
            SnapshotInput::Staged(message) => self.staged(message),
            SnapshotInput::Installed { index } => self.installed(index),
        }
    }

    fn act(&mut self, action: SnapshotAction) {
        self.actions.push(Action::Snapshot(action));
    }

    /// Turns raft-rs snapshot requests into actions for the driver.
    pub(super) fn collect_snapshots(&mut self) {
        for to in self.raw.mut_store().take_wanted_snapshots() {
            let known = &self.snapshots;
            let waits = known.backoff.get(&to).is_some_and(|w| self.ticks < w.0);
            let busy = known.making.contains_key(&to)
                || known.offered.contains_key(&to)
                || known.outgoing_id(to).is_some();
            if waits || busy || !self.is_leader() {
                continue;
            }
            self.snapshots.making.insert(to, self.ticks);
            self.act(SnapshotAction::Make { to });
        }
    }

    fn made(&mut self, to: u64, made: Option<SnapshotMeta>) {
        let requested = self.snapshots.making.remove(&to).is_some();
        let Some(made) = made else {
            self.snapshots
                .backoff
                .entry(to)
                .or_insert((self.ticks + RETRY_TICKS, 0));
            return;
        };
        let fits = made.index > 0 && made.index + 1 >= self.raw.store().first();
        if !requested || !fits || !self.is_leader() {
            return self.act(SnapshotAction::Drop { id: made.id });
        }
        // Raft picks up the snapshot on the next heartbeat response.
        let manifest = wire::manifest(&made);
        self.raw.mut_store().offer(to, wire::to_raft(&manifest));
        self.snapshots.offered.insert(to, (made, self.ticks));
    }

    /// Removes snapshot messages from `messages`, to be sent out of band.
    pub(super) fn hold_snapshots(&mut self, messages: &mut Vec<Message>) {
        let held = messages.extract_if(.., |m| m.get_msg_type() == MessageType::MsgSnapshot);
        for message in held.collect::<Vec<_>>() {
            let to = message.to;
            self.raw.mut_store().withdraw(to);
            let Some((made, _)) = self.snapshots.offered.remove(&to) else {
                continue;
            };
            let (id, index) = (made.id, made.index);
            let sending = OutgoingSnapshot {
                id,
                index,
                staged: false,
                since: self.ticks,
                begun: self.ticks,
                bytes_sent: 0,
            };
            self.snapshots.sending.insert(to, sending);
            let message = Box::new(message);
            self.act(SnapshotAction::Send { to, id, message });
        }
    }

    fn sent(&mut self, to: u64, id: u64, staged: bool) {
        let now = self.ticks;
        let Some(sending) = self.snapshots.sending.get_mut(&to).filter(|s| s.id == id) else {
            return;
        };
        if staged {
            (sending.staged, sending.since) = (true, now);
            self.snapshots.backoff.remove(&to);
            self.raw.report_snapshot(to, SnapshotStatus::Finish);
            return;
        }
        self.snapshots.sending.remove(&to);
        let failures = self.snapshots.backoff.get(&to).map_or(0, |w| w.1);
        let pause = (RETRY_TICKS << failures.min(8)).min(RETRY_TICKS_MAX);
        self.snapshots
            .backoff
            .insert(to, (now + pause, failures + 1));
        self.raw.report_snapshot(to, SnapshotStatus::Failure);
    }

    /// Returns the index up to which the log may be truncated while this peer has a snapshot in
    /// flight. A peer that staged the snapshot and then went silent is ignored when space is
    /// needed.
    pub(super) fn snapshot_at(&mut self, peer: u64, matched: u64, given_up: bool) -> Option<u64> {
        if matched + 1 >= self.raw.store().first() {
            // The log still has the entries the peer needs.
            self.snapshots.backoff.remove(&peer);
        }
        if let Some((made, _)) = self.snapshots.offered.get(&peer) {
            return Some(made.index.max(matched));
        }
        let sending = *self.snapshots.sending.get(&peer)?;
        let late = self.ticks - sending.since >= self.config.limits.silent_ticks;
        if sending.staged && (matched >= sending.index || given_up || late) {
            self.snapshots.sending.remove(&peer);
            return None;
        }
        Some(sending.index.max(matched))
    }

    /// Drops snapshots that Raft did not pick up in time.
    pub(super) fn expire_offers(&mut self) {
        let (now, prs) = (self.ticks, self.raw.raft.prs());
        // Once Raft is in this state the message is on its way out.
        let taken = |peer: u64| {
            prs.get(peer)
                .is_some_and(|progress| progress.state == ProgressState::Snapshot)
        };
        let old: Vec<u64> = self
            .snapshots
            .offered
            .iter()
            .filter(|&(&peer, (_, since))| now - since >= OFFER_TICKS && !taken(peer))
            .map(|(&peer, _)| peer)
            .collect();
        self.snapshots
            .making
            .retain(|_, since| now - *since < OFFER_TICKS);
        for peer in old {
            self.raw.mut_store().withdraw(peer);
            if let Some((made, _)) = self.snapshots.offered.remove(&peer) {
                self.act(SnapshotAction::Drop { id: made.id });
            }
        }
    }

    /// Drops outgoing snapshots for the matching peers, after this replica lost leadership or they
    /// left the group.
    pub(super) fn drop_snapshots(&mut self, matches_peer: impl Fn(u64) -> bool) {
        let known = &mut self.snapshots;
        known.making.retain(|&peer, _| !matches_peer(peer));
        known.backoff.retain(|&peer, _| !matches_peer(peer));
        let offered: BTreeMap<_, _> = known
            .offered
            .extract_if(.., |&peer, _| matches_peer(peer))
            .collect();
        let sending: BTreeMap<_, _> = known
            .sending
            .extract_if(.., |&peer, _| matches_peer(peer))
            .collect();
        for &peer in offered.keys() {
            self.raw.mut_store().withdraw(peer);
        }
        let offered = offered.into_values().map(|(made, _)| made.id);
        let sending = sending.into_values().filter(|s| !s.staged).map(|s| s.id);
        for id in offered.chain(sending).collect::<Vec<_>>() {
            self.act(SnapshotAction::Drop { id });
        }
    }

    /// Refills the append allowance at half the sending rate while a follower installs a snapshot,
    /// since no progress is reported then.
    pub(super) fn refill_credit(&mut self) {
        let known = &mut self.snapshots;
        let staged = known.sending.values().filter(|sending| sending.staged);
        if let Some(pace) = staged.map(OutgoingSnapshot::pace).min() {
            known.credit = (known.credit + pace).min(CREDIT_MAX);
        }
    }

    /// Splits proposals into accepted and throttled. When over the disk budget, new mail must not
    /// outpace a snapshot that blocks truncation, until its receiver has caught up. Settles and
    /// lease grants free space and are always accepted.
    pub(super) fn throttle_proposals(
        &mut self,
        proposals: Vec<Proposal>,
    ) -> (Vec<Proposal>, Vec<Proposal>) {
        let prs = self.raw.raft.prs();
        let lacks = |(&peer, sending): (&u64, &OutgoingSnapshot)| {
            let matched = prs.get(peer).map_or(0, |progress| progress.matched);
            !sending.staged || matched < sending.index
        };
        if !self.snapshots.over_budget || !self.snapshots.sending.iter().any(lacks) {
            return (proposals, Vec::new());
        }
        let credit = &mut self.snapshots.credit;
        proposals.into_iter().partition(|proposal| {
            let pays = !proposal.urgent && !proposal.data.is_empty();
            let may = !pays || *credit > 0;
            if pays {
                *credit = credit.saturating_sub(proposal.data.len() as u64);
            }
            may
        })
    }

    /// Passes a staged snapshot to Raft, discarding it if it is stale or the log has caught up.
    fn staged(&mut self, message: Message) {
        let Ok(made) = wire::from_raft(message.get_snapshot()) else {
            return;
        };
        let (id, index) = (made.id, made.index);
        if message.to != self.config.peer_id || self.is_installing() {
            return self.act(SnapshotAction::Discard { id });
        }
        self.last_heard.insert(message.from, self.ticks);
        if message.term >= self.raw.raft.term {
            self.last_leader_contact = Some(self.ticks);
        }
        let _ = self.raw.step(message);
        let taken = self.raw.snap().is_some_and(|snapshot| {
            snapshot.get_metadata().index == index
                && wire::from_raft(snapshot).is_ok_and(|taken| taken.id == id)
        });
        if !taken {
            self.act(SnapshotAction::Discard { id });
        }
    }

    /// Emits the write of a `Ready`. A write with a snapshot, and all later ones, wait for
    /// installation: the log may be reset only once the snapshot's rows and bodies are in place.
    pub(super) fn write_or_install(&mut self, task: WriteTask, snapshot: Option<Snapshot>) {
        let number = task.number;
        match (snapshot, &mut self.snapshots.installing) {
            (None, None) => self.actions.push(Action::Write(task)),
            (None, Some(installing)) if installing.installed => {
                self.actions.push(Action::Write(task));
            }
            (None, Some(installing)) => installing.writes.push(task),
            (Some(snapshot), _) => {
                let index = snapshot.get_metadata().index;
                self.snapshots.installing = Some(IncomingSnapshot {
                    number,
                    index,
                    installed: false,
                    writes: vec![task],
                });
                match wire::from_raft(&snapshot) {
                    Ok(made) => self.act(SnapshotAction::Install(made)),
                    // Should not happen: the manifest was parsed during staging.
                    Err(error) => {
                        tracing::error!(group = self.config.group, %error, "a snapshot without a manifest");
                    }
                }
            }
        }
    }

    fn installed(&mut self, index: u64) {
        let Some(installing) = &mut self.snapshots.installing else {
            return;
        };
        if installing.index != index || installing.installed {
            return;
        }
        installing.installed = true;
        let writes = std::mem::take(&mut installing.writes);
        self.actions.extend(writes.into_iter().map(Action::Write));
        for waits in &mut self.unpersisted {
            waits.since = self.ticks;
        }
    }

    /// Marks the snapshot as applied once the log reset is durable.
    pub(super) fn end_install(&mut self, number: u64) {
        let ends = |installing: &mut IncomingSnapshot| installing.number <= number;
        if let Some(installing) = self.snapshots.installing.take_if(ends) {
            while self
                .unapplied
                .pop_front_if(|(index, _)| *index <= installing.index)
                .is_some_and(|(_, bytes)| {
                    self.unapplied_bytes -= bytes;
                    true
                })
            {}
            self.raw.advance_apply_to(installing.index);
        }
    }
}
