//! Peer tracking: replication lag, the log entries peers still need, and catch-up reads.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};
use raft::{GetEntriesContext, ProgressState};

use super::group::PendingFetch;
use super::planted::Mutation;
use super::{Action, FetchEntry, Group, GroupStatus, PeerStatus};
use crate::storage::FetchRequest;

/// Maximum concurrent log reads for a group's lagging followers. Each is one message in size, so
/// this bounds memory.
const FETCHES_MAX: usize = 4;
/// Maximum waiters per read. A group has fewer replicas, so more would be duplicates.
const FETCH_CONTEXTS_MAX: usize = 16;

impl Group {
    /// Resets peer tracking for a new leader, counting each peer's silence from now.
    pub(super) fn init_leader_state(&mut self) {
        let peers: Vec<u64> = self.raw.raft.prs().iter().map(|(&peer, _)| peer).collect();
        for peer in peers {
            self.last_heard.insert(peer, self.ticks);
        }
        self.needs_snapshot.clear();
        self.last_progress.clear();
        self.reset_reconciler();
        self.pace_full_peers();
    }

    /// Updates peer tracking after a membership change: starts tracking new members and forgets
    /// removed ones.
    pub(super) fn sync_peer_tracking(&mut self) {
        let peers: BTreeSet<u64> = self.raw.raft.prs().iter().map(|(&peer, _)| peer).collect();
        for peer in &peers {
            self.last_heard.entry(*peer).or_insert(self.ticks);
        }
        self.last_heard.retain(|peer, _| peers.contains(peer));
        self.needs_snapshot.retain(|peer| peers.contains(peer));
        self.last_progress.retain(|peer, _| peers.contains(peer));
        self.drop_snapshots(|peer| !peers.contains(&peer));
        self.pace_full_peers();
    }

    /// Keeps `next_idx` above the matched index. raft-rs 0.7 moves it back on a late rejection of
    /// an append that was since resent and accepted. If the log is truncated there, the follower
    /// would wait for a snapshot forever.
    pub(super) fn never_send_below_match(&mut self, peer: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer)
            && progress.next_idx <= progress.matched
        {
            progress.next_idx = progress.matched + 1;
        }
    }

    pub(super) fn peer_full(&mut self, peer: u64, full: bool) {
        let changed = if full {
            self.full.insert(peer)
        } else {
            self.full.remove(&peer)
        };
        if !changed {
            return;
        }
        if peer == self.config.peer_id && !full {
            // Time spent waiting for space does not count as a disk stall.
            for waits in &mut self.unpersisted {
                waits.since = self.ticks;
            }
        }
        self.pace_full_peers();
    }

    /// Returns whether no majority of voters has disk space. The state thread then rejects new
    /// mail, and remaining proposals free space.
    pub(super) fn majority_full(&self) -> bool {
        let voters = &self.members.voters;
        let full = voters.iter().filter(|peer| self.full.contains(peer));
        crate::majority_full(voters.len(), full.count())
    }

    /// Pauses replication to full followers while the others form a majority. Otherwise they must
    /// receive everything, or no settle could commit and no disk would regain space.
    fn pace_full_peers(&mut self) {
        let spare = !self.majority_full();
        let peers: Vec<u64> = self.raw.raft.prs().iter().map(|(&peer, _)| peer).collect();
        for peer in peers {
            let inflight = match spare && self.full.contains(&peer) {
                true => 0,
                false => self.config.limits.inflight_messages,
            };
            if peer != self.config.peer_id {
                self.raw.raft.adjust_max_inflight_msgs(peer, inflight);
            }
        }
    }

    pub(super) fn transfer_leader(&mut self, to: Option<u64>) {
        if !self.is_leader() {
            return;
        }
        let voter = |peer: &u64| self.members.voters.contains(peer);
        let to = to.or_else(|| self.furthest_follower());
        if let Some(to) = to.filter(|to| *to != self.config.peer_id && voter(to)) {
            self.raw.transfer_leader(to);
        }
    }

    /// Returns the responsive voter with the longest log.
    fn furthest_follower(&self) -> Option<u64> {
        let peers = self.raw.raft.prs().iter();
        let others = peers.filter(|&(&peer, progress)| {
            peer != self.config.peer_id
                && (progress.recent_active || self.is_alive(peer))
                && self.members.voters.contains(&peer)
                && !self.full.contains(&peer)
        });
        // raft-rs clears `recent_active` on each quorum check. Until new responses arrive, prefer
        // the most recently heard peer.
        let heard = |peer, active| match active {
            true => u64::MAX,
            false => self.last_heard.get(&peer).copied().unwrap_or(0),
        };
        // Break ties by the lower ID, for determinism.
        others
            .map(|(&peer, it)| (heard(peer, it.recent_active), it.matched, u64::MAX - peer))
            .max()
            .map(|(.., peer)| u64::MAX - peer)
    }

    pub(super) fn truncate(&mut self, upto: u64, over_budget: bool) {
        self.snapshots.over_budget = over_budget;
        if self.is_leader() {
            self.raise_floor(over_budget);
        }
        // Keep the entries after any in-flight snapshot. It reflects this replica's durable state,
        // which may be behind all other replicas.
        let held = match self.planted(Mutation::TruncatesPast) {
            true => u64::MAX,
            false => self.snapshots.min_outgoing_index(),
        };
        let applied = self.raw.raft.raft_log.applied();
        let upto = upto.min(applied).min(self.truncation_floor).min(held);
        if upto >= self.raw.store().first() {
            self.raw.mut_store().truncate_to(upto);
            self.actions.push(Action::Truncated {
                first: self.raw.store().first(),
            });
        }
    }

    /// Advances the truncation floor to the slowest replica, since keeping entries is cheaper than
    /// a snapshot. When over the disk budget, a replica that is long unresponsive or stuck on a
    /// full disk is skipped. It later gets a snapshot, and truncation waits while that is in
    /// flight.
    fn raise_floor(&mut self, over_budget: bool) {
        let silent = self.config.limits.silent_ticks;
        let first = self.raw.store().first();
        let mut floor = u64::MAX;
        let progress: Vec<(u64, u64)> = self
            .raw
            .raft
            .prs()
            .iter()
            .map(|(&peer, progress)| (peer, progress.matched))
            .collect();
        for (peer, matched) in progress {
            let own = peer == self.config.peer_id;
            let quiet = self.ticks - self.last_heard.get(&peer).copied().unwrap_or(0);
            let stuck = !own && self.is_stuck(peer, matched);
            if !own && over_budget && (quiet >= silent || stuck) {
                if self.needs_snapshot.insert(peer) {
                    let group = self.config.group;
                    tracing::warn!(
                        group,
                        peer,
                        stuck,
                        "a replica is left behind to make room, and gets a snapshot when it answers and has room: its disk \
                         is full and the others' too, or it was silent for too long"
                    );
                }
            } else if matched + 1 >= first && quiet < silent && !stuck {
                self.needs_snapshot.remove(&peer);
            }
            if let Some(index) = self.snapshot_at(peer, matched, over_budget && quiet >= silent) {
                floor = floor.min(index);
            } else if !self.needs_snapshot.contains(&peer) && !self.snapshots.wanted(peer) {
                // Peers that need a snapshot anyway do not hold back truncation.
                floor = floor.min(matched);
            }
        }
        if floor != u64::MAX {
            self.truncation_floor = self.truncation_floor.max(floor);
        }
    }

    /// Returns whether a peer with a full disk has made no progress for
    /// [`super::Limits::stuck_ticks`] while the local disk is also full, so that waiting would
    /// block the group. Always false unless a majority without it has every committed entry.
    fn is_stuck(&mut self, peer: u64, matched: u64) -> bool {
        let advanced = self
            .last_progress
            .entry(peer)
            .or_insert((matched, self.ticks));
        if advanced.0 != matched {
            *advanced = (matched, self.ticks);
        }
        let stalled = self.ticks - advanced.1 >= self.config.limits.stuck_ticks;
        let full = self.full.contains(&peer) && self.full.contains(&self.config.peer_id);
        let raft = &self.raw.raft;
        let committed = raft.raft_log.committed;
        let complete = self.members.voters.iter().filter(|&&voter| {
            voter == self.config.peer_id
                || voter != peer
                    && raft
                        .prs()
                        .get(voter)
                        .is_some_and(|p| p.matched >= committed)
        });
        stalled && full && matched < committed && complete.count() > self.members.voters.len() / 2
    }

    /// Adds the truncation floor to a heartbeat, since followers cannot see each other's progress.
    /// It uses the context field, which Raft needs only for the unused ReadIndex.
    pub(super) fn attach_floor(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat && self.truncation_floor > 0 {
            message.context = self.truncation_floor.to_be_bytes().to_vec().into();
        }
    }

    pub(super) fn extract_floor(&mut self, message: &mut Message) {
        let context = std::mem::take(&mut message.context);
        if message.term >= self.raw.raft.term
            && let Ok(floor) = <[u8; 8]>::try_from(&context[..])
        {
            self.truncation_floor = self.truncation_floor.max(u64::from_be_bytes(floor));
        }
    }

    /// Turns raft-rs cache misses into fetch actions for the driver.
    pub(super) fn collect_fetches(&mut self) {
        for wanted in self.raw.mut_store().take_fetch_requests() {
            let under_way = self.fetches.len();
            let same = self
                .fetches
                .values_mut()
                .find(|fetching| fetching.low == wanted.low);
            match same {
                Some(fetching) if fetching.contexts.len() < FETCH_CONTEXTS_MAX => {
                    fetching.contexts.push(wanted.context);
                }
                None if under_way < FETCHES_MAX => self.begin_fetch(wanted),
                // Raft asks again at the follower's next heartbeat response.
                _ => {}
            }
        }
    }

    fn begin_fetch(&mut self, wanted: FetchRequest) {
        let FetchRequest {
            low,
            high,
            max_bytes,
            context,
        } = wanted;
        let log = self.raw.store();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in low..high {
            // An entry without a location is not yet durable, so raft-rs reads it from the cache.
            let Some((slot, location)) = log
                .slot(index)
                .and_then(|slot| Some((slot, slot.location?)))
            else {
                break;
            };
            bytes += slot.bytes();
            if !entries.is_empty() && bytes > max_bytes {
                break;
            }
            entries.push((index, slot.term, location));
        }
        if entries.is_empty() {
            return;
        }
        let id = self.next_fetch;
        self.next_fetch += 1;
        let reads = entries.iter().map(|&(index, term, location)| FetchEntry {
            index,
            term,
            location,
        });
        self.actions.push(Action::Fetch {
            id,
            entries: reads.collect(),
        });
        let contexts: Vec<GetEntriesContext> = vec![context];
        self.fetches.insert(
            id,
            PendingFetch {
                low,
                entries,
                contexts,
            },
        );
    }

    /// Returns the status for the admin API. Copies less than the raft-rs status, so it is cheap
    /// for any number of groups.
    pub fn status(&self) -> GroupStatus {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let mut peers: Vec<PeerStatus> = Vec::new();
        if self.is_leader() {
            let others = raft
                .prs()
                .iter()
                .filter(|&(&peer, _)| peer != self.config.peer_id);
            peers.extend(others.map(|(&peer, progress)| PeerStatus {
                peer,
                matched: progress.matched,
                next: progress.next_idx,
                state: match progress.state {
                    ProgressState::Probe => "probe",
                    ProgressState::Replicate => "replicate",
                    ProgressState::Snapshot => "snapshot",
                },
                learner: self.members.learners.contains(&peer),
                silent_ticks: self.ticks - self.last_heard.get(&peer).copied().unwrap_or(0),
                needs_snapshot: self.needs_snapshot.contains(&peer) || self.snapshots.wanted(peer),
                snapshot: self.snapshots.outgoing_id(peer),
                full: self.full.contains(&peer),
            }));
            peers.sort_by_key(|peer| peer.peer);
        }
        GroupStatus {
            group: self.config.group,
            peer: self.config.peer_id,
            role: self.role_state.role,
            term: raft.term,
            leader: self.role_state.leader,
            first: self.raw.store().first(),
            last: log.last_index(),
            persisted: log.persisted,
            committed: log.committed,
            applied: log.applied(),
            unapplied_bytes: self.unapplied_bytes,
            disk_stalled: self.disk_stalled(),
            members: self.members.clone(),
            peers,
        }
    }
}
