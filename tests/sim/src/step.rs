//! One simulation step of a replica: clock, disk, log and state machine.

use std::collections::BTreeSet;

use leader::Answer;
use proto::v1;
use queue::Rows;
use replica::node::{Committed, Input};

use crate::actions::context_of;
use crate::bodies::count_bodies;
use crate::churn::slot_of;
use crate::disk::DiskError;
use crate::net::{Actor, Packet};
use crate::real_log::{ENTRY_MAX, RealLog};
use crate::replica::LiveEntry;
use crate::serve::command_of;
use crate::world::{TICK_STEP_MS, World};

impl World {
    pub fn step_replica(&mut self, k: usize) -> Result<(), String> {
        let replica = &mut self.replicas[k];
        if self.now < replica.paused_until {
            return Ok(());
        }
        if replica.group.is_none() {
            if self.now < replica.down_until || replica.dead || replica.hosted.is_none() {
                return Ok(());
            }
            self.start(k)?;
            if self.replicas[k].group.is_none() {
                return Ok(());
            }
        }
        if self.replicas[k].next_tick <= self.now {
            self.replicas[k].next_tick = self.now + self.rng.within(2, 4);
            self.input(k, Input::Tick)?;
        }
        self.flush(k)?;
        self.maintain_log(k)?;
        self.read(k)?;
        self.apply(k)?;
        self.install(k)?;
        self.collect(k)?;
        self.flush_state(k)?;
        self.run_leader(k);
        self.flush_proposals(k);
        self.pump(k)
    }

    /// Starts a replica's process from its disk.
    pub fn start(&mut self, k: usize) -> Result<(), String> {
        let started = self.replicas[k].start(&self.knobs, &self.planted, &mut self.rng);
        if let Err(disk_error) = started {
            return self.handle_disk_error(k, disk_error);
        }
        self.upgrade(k);
        #[cfg(feature = "planted-bugs")]
        if let Some(group) = self.replicas[k].group.as_mut() {
            group.plant(self.planted.group);
        }
        Ok(())
    }

    fn flush(&mut self, k: usize) -> Result<(), String> {
        let replica = &self.replicas[k];
        if replica.disk.queue.is_empty() || replica.hung_until > self.now {
            return Ok(());
        }
        let slow = !self.faults_stopped && self.now < replica.slow_until;
        let pause = if slow { replica.slow_by } else { 3 };
        if !self.rng.one_in(pause) {
            return Ok(());
        }
        let most = self.rng.within(1, 4) as usize;
        let lies = self.planted.lose_flushed_write;
        for _ in 0..if lies { most } else { 1 } {
            let lie = lies && self.rng.one_in(50);
            let most = if lies { 1 } else { most };
            let durable = match self.replicas[k].disk.flush(most, lie) {
                Ok(durable) => durable,
                Err(disk_error) => return self.handle_disk_error(k, disk_error),
            };
            for (number, locations) in durable {
                self.trace
                    .fold_all(&[k as u64, number, locations.len() as u64]);
                self.input(k, Input::Persisted { number, locations })?;
            }
        }
        self.restart_if_disk_stays_full(k);
        Ok(())
    }

    /// Handles a replica's disk error.
    pub fn handle_disk_error(&mut self, k: usize, disk_error: DiskError) -> Result<(), String> {
        match disk_error {
            DiskError::InvariantViolated(error) => Err(format!("replica {}: {error}", k + 1)),
            DiskError::PowerLoss => {
                self.kill(k, self.now + 10, true, false);
                Ok(())
            }
            DiskError::NoRoom => {
                self.kill(k, self.now + 10, false, false);
                Ok(())
            }
            DiskError::Failed(error) if self.failing_disks.contains(&k) => {
                self.note(|| format!("replica {} stops for good: {error}", k + 1));
                self.kill(k, u64::MAX, false, false);
                self.replicas[k].dead = true;
                Ok(())
            }
            DiskError::Failed(error) => Err(format!("replica {} stops: {error}", k + 1)),
        }
    }

    /// Occasionally runs log maintenance and broadcasts the replica's disk-full status.
    fn maintain_log(&mut self, k: usize) -> Result<(), String> {
        if self.replicas[k].disk.real.is_none() || !self.rng.one_in(15) {
            return Ok(());
        }
        let replica = &mut self.replicas[k];
        if replica.hung_until <= self.now {
            let places = replica.flushed.live.values();
            let mut live: BTreeSet<u64> = places.map(|place| place.at.segment).collect();
            if self.planted.release_live_segment {
                live.pop_first();
            }
            if let Err(disk_error) = replica.disk.run_maintenance(&live) {
                return self.handle_disk_error(k, disk_error);
            }
        }
        let replica = &mut self.replicas[k];
        let full = replica.disk.real.as_ref().is_some_and(RealLog::is_full);
        let changed = std::mem::replace(&mut replica.reported_full, full) != full;
        if changed {
            self.note(|| format!("the disk of replica {} is full: {full}", k + 1));
        }
        let peer = self.replicas[k].peer;
        self.input(k, Input::PeerFull { peer, full })?;
        // Repeat the status, because packets can be lost.
        if changed || self.rng.one_in(3) {
            for to in (0..self.replicas.len()).filter(|&to| to != k) {
                let packet = Packet::Full { from: k, to, full };
                self.net.send(self.now, &mut self.rng, packet);
            }
        }
        Ok(())
    }

    /// Occasionally runs a garbage collector step, and points live bodies at their new copies.
    fn collect(&mut self, k: usize) -> Result<(), String> {
        let replica = &mut self.replicas[k];
        let hung = replica.hung_until > self.now;
        let now_ms = replica.clock(self.now) * TICK_STEP_MS;
        let Some(real) = replica.disk.real.as_mut().filter(|_| !hung) else {
            return Ok(());
        };
        if self.rng.one_in(6)
            && let Err(disk_error) = real.collect(now_ms)
        {
            return self.handle_disk_error(k, disk_error);
        }
        if !self.rng.one_in(4) {
            return Ok(());
        }
        for it in real.moves() {
            let place = replica.live.get_mut(&it.index);
            match place.filter(|place| place.at == it.from) {
                Some(place) => place.at = it.to,
                // The body was deleted during the copy.
                None if self.planted.move_dead_body => {
                    let bytes = 1;
                    replica.live.insert(
                        it.index,
                        LiveEntry {
                            live_bytes: bytes,
                            at: it.to,
                        },
                    );
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Whether too few voters have room on their disks to form a majority.
    pub fn majority_full(&self) -> bool {
        let hosting = || {
            let replicas = self.replicas.iter();
            replicas.filter(|replica| replica.hosted.is_some() && !replica.dead)
        };
        let count = match self.churn {
            Some(_) => hosting().count(),
            None => self.replicas.len(),
        };
        let full = hosting().filter(|replica| replica.reported_full).count();
        replica::majority_full(count, full)
    }

    /// Reads log entries for lagging followers.
    fn read(&mut self, k: usize) -> Result<(), String> {
        if !self.rng.one_in(3) {
            return Ok(());
        }
        let Some((id, wanted)) = self.replicas[k].fetching.pop_front() else {
            return Ok(());
        };
        let fails = !self.faults_stopped && self.rng.chance(self.faults.fetch_fails);
        let disk = &self.replicas[k].disk;
        let mut entries = Vec::new();
        for read in wanted.iter().take(if fails { 0 } else { usize::MAX }) {
            let stored = disk.read(read.index, read.location);
            entries.extend(stored.map(|stored| (read.index, stored.context, stored.data)));
        }
        self.input(k, Input::Fetched { id, entries })
    }

    fn apply(&mut self, k: usize) -> Result<(), String> {
        if self.replicas[k].to_apply.is_empty() || !self.rng.one_in(self.knobs.apply_pause) {
            return Ok(());
        }
        for _ in 0..self.rng.within(1, 24) {
            let Some(entry) = self.replicas[k].to_apply.pop_front() else {
                break;
            };
            self.apply_one(k, &entry)?;
        }
        let index = self.replicas[k].applied;
        self.input(k, Input::Applied { index })
    }

    fn apply_one(&mut self, k: usize, entry: &Committed) -> Result<(), String> {
        let replica = &mut self.replicas[k];
        if entry.index != replica.applied + 1 {
            return Err(format!(
                "replica {} applies {} after {}",
                k + 1,
                entry.index,
                replica.applied
            ));
        }
        replica.applied = entry.index;
        let context = context_of(replica, entry)?;
        let facts = command_of(&self.commands, &context);
        if let Some(facts) = facts {
            self.check_command_supported(k, entry.index, facts)?;
        }
        let replica = &mut self.replicas[k];
        let (rows, mut events) = (&mut replica.rows, Vec::new());
        let effects = facts
            .map(|facts| queue::apply_with_events(rows, 0, entry.index, facts, &mut events))
            .unwrap_or_default();
        count_bodies(replica, entry, &effects)?;
        self.model.apply(entry.index, facts, &effects)?;
        let model = &mut self.model;
        model.history.check(entry.index, events, &mut model.rows)?;
        if let Some(members) = self.replicas[k].conf.remove(&entry.index) {
            self.replicas[k].members = members;
        }
        self.drift(k, entry.index);
        let digested = self.verify_digests(k, entry.index, &effects)?;
        self.trace
            .fold_all(&[k as u64, entry.index, effects.len() as u64]);
        let ticket = self.replicas[k].serving.by_index.remove(&entry.index);
        self.with_leader(k, |leader, turn| {
            leader.applied((entry.index, entry.term), ticket, &effects, turn);
            if let Some(next) = digested {
                leader.digested(&next, turn.now);
            }
        });
        Ok(())
    }

    /// Occasionally flushes the state store and lets the log truncate.
    fn flush_state(&mut self, k: usize) -> Result<(), String> {
        if !self.rng.one_in(self.knobs.flush_state_pause) {
            return Ok(());
        }
        let replica = &mut self.replicas[k];
        let rows_stay = self.planted.applied_index_not_atomic && self.rng.one_in(2);
        replica.flushed.applied = replica.applied;
        if !rows_stay {
            replica.flushed.rows = replica.rows.clone();
            replica.flushed.live = replica.live.clone();
        }
        if !self.planted.members_not_atomic {
            replica.flushed.members = replica.members.clone();
        }
        let same = replica.rows == self.model.rows || self.planted.drift;
        if replica.applied == self.model.applied() && !same {
            return Err(format!(
                "the rows of replica {} differ at {}",
                k + 1,
                replica.applied
            ));
        }
        let now_ms = replica.clock(self.now) * TICK_STEP_MS;
        if let Some(real) = replica.disk.real.as_mut() {
            real.flushed(&replica.flushed.live, now_ms);
        }
        self.check_bodies(k, 2)?;
        self.check_backlog_bound(k)?;
        let upto = self.replicas[k].applied;
        let short = self.churn.is_some() && !self.faults_stopped && self.rng.one_in(3);
        let over_budget = self.replicas[k].reported_full || short;
        self.input(k, Input::Truncate { upto, over_budget })
    }

    pub fn input(&mut self, k: usize, input: Input) -> Result<(), String> {
        let Some(group) = self.replicas[k].group.as_mut() else {
            return Ok(());
        };
        group.handle(input);
        // Sometimes several inputs share a turn.
        if self.rng.one_in(4) {
            Ok(())
        } else {
            self.pump(k)
        }
    }

    pub fn deliver(&mut self, packet: Packet) -> Result<(), String> {
        if let Some(until) = self.recipient_paused_until(&packet) {
            self.net.schedule(until, packet);
            return Ok(());
        }
        match packet {
            Packet::Raft(message) => {
                self.trace.fold_message(&message);
                let (from, k) = (slot_of(message.from), slot_of(message.to));
                if self.replicas[k].peer != message.to {
                    // The node does not host this replica, or no longer does.
                    return Ok(());
                }
                let wall = self.replicas[from].wall(self.now);
                let replica = &mut self.replicas[k];
                let clock = replica.clock(self.now);
                replica.peer_wall_clocks.insert(message.from, (wall, clock));
                self.input(k, Input::Step(message))
            }
            Packet::Full { from, to, full } => {
                let peer = self.replicas[from].peer;
                self.input(to, Input::PeerFull { peer, full })
            }
            Packet::Order { to, order } => self.handle_order(to, order),
            Packet::Report { node, term, report } => {
                self.handle_report(node, term, report);
                Ok(())
            }
            Packet::Snapshot(parcel) => self.receive_snapshot(parcel),
            Packet::SnapshotSent {
                from,
                to,
                id,
                staged,
            } => self.handle_snapshot_outcome(from, to, id, staged),
            Packet::Ask {
                from,
                to,
                call,
                ask,
            } => {
                self.note(|| format!("{from:?} asks {}: {call:?}", to + 1));
                self.trace.fold_call(from, call, to as u64);
                self.handle_request(from, to, call, ask);
                Ok(())
            }
            Packet::Answer { to, call, answer } => {
                self.note(|| format!("{to:?} hears {answer:?} to {call:?}"));
                self.trace.fold_answer(to, call, &answer);
                match (to, answer) {
                    (Actor::Edge(e), Answer::Append(outcome, leader_address)) => {
                        let answer = v1::AppendAnswer {
                            outcome: outcome.into(),
                            leader_address,
                            ..Default::default()
                        };
                        self.handle_append_response(e, call, answer);
                    }
                    (Actor::Delivery(d), Answer::Settle(outcome, leader_address)) => {
                        let answer = v1::SettleAnswer {
                            outcome: outcome.into(),
                            leader_address,
                            ..Default::default()
                        };
                        self.handle_settle_response(d, call, &answer);
                    }
                    (Actor::Admin, Answer::Act(_) | Answer::Records(_)) => {}
                    (to, answer) => return Err(format!("{to:?} is answered {answer:?}")),
                }
                Ok(())
            }
            Packet::Topology { to, topology } => {
                match to {
                    Actor::Delivery(d) => self.handle_topology(d, topology),
                    Actor::Edge(e) => self.handle_edge_topology(e, topology),
                    Actor::Admin => {}
                }
                Ok(())
            }
            Packet::Frame { id, up } => self.handle_frame(id, up),
            Packet::Broken { id, up } => {
                self.notice_break(id, up);
                Ok(())
            }
        }
    }

    /// Executes a Raft group's actions until none remain.
    pub fn pump(&mut self, k: usize) -> Result<(), String> {
        loop {
            let Some(group) = self.replicas[k].group.as_mut() else {
                return Ok(());
            };
            let actions = group.drain();
            if actions.is_empty() {
                return Ok(());
            }
            for action in actions {
                self.act(k, action)?;
            }
        }
    }

    /// Checks that the bodies of up to `most` messages are intact at their recorded locations.
    pub fn check_bodies(&mut self, k: usize, most: usize) -> Result<(), String> {
        let replica = &mut self.replicas[k];
        if replica.group.is_none() {
            return Ok(());
        }
        let state = replica.rows.shard();
        let referred: u64 = replica.live.values().map(|place| place.live_bytes).sum();
        if referred != state.bytes + state.upload_bytes {
            return Err(format!(
                "replica {} keeps {referred} octets of bodies, and {} live",
                k + 1,
                state.bytes + state.upload_bytes
            ));
        }
        let messages = replica.rows.messages().range(None, most);
        for (id, row) in messages {
            let mut body = Vec::new();
            for extent in &row.body {
                let place = replica.live.get(&extent.index);
                let stored = place.and_then(|place| replica.disk.read(extent.index, place.at));
                let from = extent.offset as usize;
                let to = from + extent.length as usize;
                let bytes = stored.as_ref().and_then(|stored| stored.data.get(from..to));
                body.extend_from_slice(bytes.ok_or_else(|| {
                    format!(
                        "replica {} has not the body of {id} in entry {} ({place:?})",
                        k + 1,
                        extent.index
                    )
                })?);
            }
            let wanted = message::BodyDigest {
                head: row.head,
                content: row.digest,
            };
            if body.len() as u64 != row.size || !wanted.matches(&body) {
                return Err(format!("replica {} has another body for {id}", k + 1));
            }
            let sent = self.model.recipients.body(id);
            if sent.is_some_and(|sent| *sent != body) {
                return Err(format!("replica {} has somebody's body for {id}", k + 1));
            }
        }
        Ok(())
    }

    /// Checks that the unapplied backlog, which a peer can grow, stays within its limit.
    fn check_backlog_bound(&mut self, k: usize) -> Result<(), String> {
        let replica = &self.replicas[k];
        let Some(group) = replica.group.as_ref() else {
            return Ok(());
        };
        let limits = &self.knobs.limits;
        let status = group.status();
        // Entries recovered at startup are all emitted at once, but as disk locations, which use
        // little memory.
        if status.applied < replica.replays_to {
            return Ok(());
        }
        // Entries appended before the limit was reached are still emitted.
        let most = limits.unapplied_bytes
            + limits.uncommitted_bytes
            + limits.committed_bytes_per_ready
            + (limits.message_bytes + u64::from(ENTRY_MAX)) * (limits.inflight_messages as u64 + 1);
        if status.unapplied_bytes > most {
            return Err(format!(
                "replica {} has {} octets handed out and not applied, and may have {most}",
                k + 1,
                status.unapplied_bytes
            ));
        }
        Ok(())
    }
}
