//! One simulation step of a replica: clock, disk, log and state machine.

use std::collections::BTreeSet;

use leader::LeaderResponse;
use proto::v1;
use queue::Rows;
use replica::node::{CommittedEntry, GroupInput};

use crate::actions::read_entry_command;
use crate::bodies::update_live_bodies;
use crate::churn::replica_index_of;
use crate::disk::DiskError;
use crate::net::{Packet, SimulatedClient};
use crate::real_log::{ENTRY_BYTES_MAX, ProductionWal};
use crate::replica::LiveBodyLocation;
use crate::serve::command_for_context;
use crate::world::{Simulation, TICK_STEP_MS};

impl Simulation {
    pub fn step_replica(&mut self, replica_idx: usize) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        if self.now < replica.paused_until {
            return Ok(());
        }
        if replica.group.is_none() {
            if self.now < replica.down_until || replica.dead || replica.hosted.is_none() {
                return Ok(());
            }
            self.start_replica(replica_idx)?;
            if self.replicas[replica_idx].group.is_none() {
                return Ok(());
            }
        }
        if self.replicas[replica_idx].next_tick <= self.now {
            self.replicas[replica_idx].next_tick = self.now + self.rng.in_range_inclusive(2, 4);
            self.send_raft_input(replica_idx, GroupInput::Tick)?;
        }
        self.flush_log_writes(replica_idx)?;
        self.maintain_log(replica_idx)?;
        self.serve_entry_fetch(replica_idx)?;
        self.apply_committed_entries(replica_idx)?;
        self.install_snapshot(replica_idx)?;
        self.step_garbage_collector(replica_idx)?;
        self.flush_state(replica_idx)?;
        self.run_leader(replica_idx);
        self.flush_proposals(replica_idx);
        self.drain_raft_actions(replica_idx)
    }

    /// Starts a replica's process from its disk.
    pub fn start_replica(&mut self, replica_idx: usize) -> Result<(), String> {
        let started = self.replicas[replica_idx].start(&self.knobs, &self.planted, &mut self.rng);
        if let Err(disk_error) = started {
            return self.handle_disk_error(replica_idx, disk_error);
        }
        self.maybe_upgrade_replica(replica_idx);
        #[cfg(feature = "planted-bugs")]
        if let Some(group) = self.replicas[replica_idx].group.as_mut() {
            group.plant(self.planted.group);
        }
        Ok(())
    }

    fn flush_log_writes(&mut self, replica_idx: usize) -> Result<(), String> {
        let replica = &self.replicas[replica_idx];
        if replica.disk.queue.is_empty() || replica.hung_until > self.now {
            return Ok(());
        }
        let slow = !self.faults_stopped && self.now < replica.slow_until;
        let pause = if slow { replica.slow_flush_interval } else { 3 };
        if !self.rng.one_in(pause) {
            return Ok(());
        }
        let most = self.rng.in_range_inclusive(1, 4) as usize;
        let lies = self.planted.lose_flushed_write;
        for _ in 0..if lies { most } else { 1 } {
            let lie = lies && self.rng.one_in(50);
            let most = if lies { 1 } else { most };
            let durable = match self.replicas[replica_idx].disk.flush(most, lie) {
                Ok(durable) => durable,
                Err(disk_error) => return self.handle_disk_error(replica_idx, disk_error),
            };
            for (number, locations) in durable {
                self.trace
                    .hash_words(&[replica_idx as u64, number, locations.len() as u64]);
                self.send_raft_input(replica_idx, GroupInput::Persisted { number, locations })?;
            }
        }
        self.restart_if_disk_stays_full(replica_idx);
        Ok(())
    }

    /// Handles a replica's disk error.
    pub fn handle_disk_error(
        &mut self,
        replica_idx: usize,
        disk_error: DiskError,
    ) -> Result<(), String> {
        match disk_error {
            DiskError::InvariantViolated(error) => {
                Err(format!("replica {}: {error}", replica_idx + 1))
            }
            DiskError::PowerLoss => {
                self.crash_replica(replica_idx, self.now + 10, true, false);
                Ok(())
            }
            DiskError::NoSpace => {
                self.crash_replica(replica_idx, self.now + 10, false, false);
                Ok(())
            }
            DiskError::Failed(error) if self.failing_disks.contains(&replica_idx) => {
                self.log_trace(|| format!("replica {} stops for good: {error}", replica_idx + 1));
                self.crash_replica(replica_idx, u64::MAX, false, false);
                self.replicas[replica_idx].dead = true;
                Ok(())
            }
            DiskError::Failed(error) => Err(format!("replica {} stops: {error}", replica_idx + 1)),
        }
    }

    /// Occasionally runs log maintenance and broadcasts the replica's disk-full status.
    fn maintain_log(&mut self, replica_idx: usize) -> Result<(), String> {
        if self.replicas[replica_idx].disk.real_log.is_none() || !self.rng.one_in(15) {
            return Ok(());
        }
        let replica = &mut self.replicas[replica_idx];
        if replica.hung_until <= self.now {
            let places = replica.flushed.live.values();
            let mut live: BTreeSet<u64> = places.map(|place| place.at.segment).collect();
            if self.planted.release_live_segment {
                live.pop_first();
            }
            if let Err(disk_error) = replica.disk.run_maintenance(&live) {
                return self.handle_disk_error(replica_idx, disk_error);
            }
        }
        let replica = &mut self.replicas[replica_idx];
        let full = replica
            .disk
            .real_log
            .as_ref()
            .is_some_and(ProductionWal::is_disk_full);
        let changed = std::mem::replace(&mut replica.reported_full, full) != full;
        if changed {
            self.log_trace(|| format!("the disk of replica {} is full: {full}", replica_idx + 1));
        }
        let peer = self.replicas[replica_idx].peer;
        self.send_raft_input(replica_idx, GroupInput::PeerFull { peer, full })?;
        // Resend the disk-full status occasionally even if it has not changed, because packets can
        // be lost.
        if changed || self.rng.one_in(3) {
            for to in (0..self.replicas.len()).filter(|&to| to != replica_idx) {
                let packet = Packet::Full {
                    from: replica_idx,
                    to,
                    full,
                };
                self.net.send(self.now, &mut self.rng, packet);
            }
        }
        Ok(())
    }

    /// Occasionally runs a garbage collector step, and points live bodies at their new copies.
    fn step_garbage_collector(&mut self, replica_idx: usize) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        let hung = replica.hung_until > self.now;
        let now_ms = replica.monotonic_steps(self.now) * TICK_STEP_MS;
        let Some(real) = replica.disk.real_log.as_mut().filter(|_| !hung) else {
            return Ok(());
        };
        if self.rng.one_in(6)
            && let Err(disk_error) = real.step_garbage_collector(now_ms)
        {
            return self.handle_disk_error(replica_idx, disk_error);
        }
        if !self.rng.one_in(4) {
            return Ok(());
        }
        for it in real.take_body_moves() {
            let place = replica.live_entries.get_mut(&it.index);
            match place.filter(|place| place.at == it.from) {
                Some(place) => place.at = it.to,
                // Injected bug: keep the copy of a body that was deleted while it was being copied.
                None if self.planted.move_dead_body => {
                    let bytes = 1;
                    replica.live_entries.insert(
                        it.index,
                        LiveBodyLocation {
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

    /// Returns whether too few voters have free disk space to form a majority.
    pub fn is_majority_disk_full(&self) -> bool {
        let hosting = || {
            let replicas = self.replicas.iter();
            replicas.filter(|replica| replica.hosted.is_some() && !replica.dead)
        };
        let count = match self.churn {
            Some(_) => hosting().count(),
            None => self.replicas.len(),
        };
        let full = hosting().filter(|replica| replica.reported_full).count();
        replica::lacks_quorum_with_disk_space(count, full)
    }

    /// Reads log entries for lagging followers.
    fn serve_entry_fetch(&mut self, replica_idx: usize) -> Result<(), String> {
        if !self.rng.one_in(3) {
            return Ok(());
        }
        let Some((id, wanted)) = self.replicas[replica_idx].fetching.pop_front() else {
            return Ok(());
        };
        let fails = !self.faults_stopped && self.rng.one_in_or_never(self.faults.fetch_fails);
        let disk = &self.replicas[replica_idx].disk;
        let mut entries = Vec::new();
        for read in wanted.iter().take(if fails { 0 } else { usize::MAX }) {
            let stored = disk.read(read.index, read.location);
            entries.extend(stored.map(|stored| (read.index, stored.context, stored.data)));
        }
        self.send_raft_input(replica_idx, GroupInput::Fetched { id, entries })
    }

    fn apply_committed_entries(&mut self, replica_idx: usize) -> Result<(), String> {
        if self.replicas[replica_idx].to_apply.is_empty()
            || !self.rng.one_in(self.knobs.apply_interval)
        {
            return Ok(());
        }
        for _ in 0..self.rng.in_range_inclusive(1, 24) {
            let Some(entry) = self.replicas[replica_idx].to_apply.pop_front() else {
                break;
            };
            self.apply_committed_entry(replica_idx, &entry)?;
        }
        let index = self.replicas[replica_idx].applied;
        self.send_raft_input(replica_idx, GroupInput::Applied { index })
    }

    fn apply_committed_entry(
        &mut self,
        replica_idx: usize,
        entry: &CommittedEntry,
    ) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        if entry.index != replica.applied + 1 {
            return Err(format!(
                "replica {} applies {} after {}",
                replica_idx + 1,
                entry.index,
                replica.applied
            ));
        }
        replica.applied = entry.index;
        let context = read_entry_command(replica, entry)?;
        let facts = command_for_context(&self.commands, &context);
        if let Some(facts) = facts {
            self.check_command_supported(replica_idx, entry.index, facts)?;
        }
        let replica = &mut self.replicas[replica_idx];
        let (rows, mut events) = (&mut replica.rows, Vec::new());
        let effects = facts
            .map(|facts| queue::apply_with_events(rows, 0, entry.index, facts, &mut events))
            .unwrap_or_default();
        update_live_bodies(replica, entry, &effects)?;
        self.model
            .apply_and_check_entry(entry.index, facts, &effects)?;
        let model = &mut self.model;
        for event in &events {
            model.recipients.check_event_labels(event)?;
        }
        model
            .history
            .check_entry_events(entry.index, events, &mut model.rows)?;
        if let Some(members) = self.replicas[replica_idx]
            .pending_memberships
            .remove(&entry.index)
        {
            self.replicas[replica_idx].members = members;
        }
        self.inject_state_drift(replica_idx, entry.index);
        let digested = self.verify_state_digests(replica_idx, entry.index, &effects)?;
        self.trace
            .hash_words(&[replica_idx as u64, entry.index, effects.len() as u64]);
        let ticket = self.replicas[replica_idx]
            .serving
            .by_index
            .remove(&entry.index);
        self.with_leader(replica_idx, |leader, cx| {
            leader.applied((entry.index, entry.term), ticket, &effects, cx);
            if let Some(next) = digested {
                leader.on_digest_computed(&next, cx.now);
            }
        });
        Ok(())
    }

    /// Occasionally flushes the state store and lets the log truncate.
    fn flush_state(&mut self, replica_idx: usize) -> Result<(), String> {
        if !self.rng.one_in(self.knobs.flush_state_interval) {
            return Ok(());
        }
        let replica = &mut self.replicas[replica_idx];
        let rows_stay = self.planted.applied_index_not_atomic && self.rng.one_in(2);
        replica.flushed.applied = replica.applied;
        if !rows_stay {
            replica.flushed.rows = replica.rows.clone();
            replica.flushed.live = replica.live_entries.clone();
        }
        if !self.planted.members_not_atomic {
            replica.flushed.members = replica.members.clone();
        }
        let same = replica.rows == self.model.rows || self.planted.drift;
        if replica.applied == self.model.applied_index() && !same {
            return Err(format!(
                "the rows of replica {} differ at {}",
                replica_idx + 1,
                replica.applied
            ));
        }
        let now_ms = replica.monotonic_steps(self.now) * TICK_STEP_MS;
        if let Some(real) = replica.disk.real_log.as_mut() {
            real.on_state_flushed(&replica.flushed.live, now_ms);
        }
        self.check_stored_bodies_intact(replica_idx, 2)?;
        self.check_backlog_bound(replica_idx)?;
        let upto = self.replicas[replica_idx].applied;
        let short = self.churn.is_some() && !self.faults_stopped && self.rng.one_in(3);
        let over_budget = self.replicas[replica_idx].reported_full || short;
        self.send_raft_input(replica_idx, GroupInput::Truncate { upto, over_budget })
    }

    pub fn send_raft_input(&mut self, replica_idx: usize, input: GroupInput) -> Result<(), String> {
        let Some(group) = self.replicas[replica_idx].group.as_mut() else {
            return Ok(());
        };
        group.handle(input);
        // Sometimes delay executing the Raft actions, so that several inputs are processed
        // together.
        if self.rng.one_in(4) {
            Ok(())
        } else {
            self.drain_raft_actions(replica_idx)
        }
    }

    pub fn deliver_packet(&mut self, packet: Packet) -> Result<(), String> {
        if let Some(until) = self.recipient_paused_until(&packet) {
            self.net.schedule(until, packet);
            return Ok(());
        }
        match packet {
            Packet::Raft(message) => {
                self.trace.hash_raft_message(&message);
                let (from, replica_idx) =
                    (replica_index_of(message.from), replica_index_of(message.to));
                if self.replicas[replica_idx].peer != message.to {
                    // The node does not host this replica, or no longer does.
                    return Ok(());
                }
                let wall = self.replicas[from].wall_clock_ms(self.now);
                let replica = &mut self.replicas[replica_idx];
                let clock = replica.monotonic_steps(self.now);
                replica.peer_wall_clocks.insert(message.from, (wall, clock));
                self.send_raft_input(replica_idx, GroupInput::Step(message))
            }
            Packet::Full { from, to, full } => {
                let peer = self.replicas[from].peer;
                self.send_raft_input(to, GroupInput::PeerFull { peer, full })
            }
            Packet::Order { to, order } => self.handle_placement_order(to, order),
            Packet::Report { node, term, report } => {
                self.handle_node_status_report(node, term, report);
                Ok(())
            }
            Packet::Snapshot(parcel) => self.receive_snapshot(parcel),
            Packet::SnapshotSent {
                from,
                to,
                id,
                staged,
            } => self.handle_snapshot_outcome(from, to, id, staged),
            Packet::Request {
                from,
                to,
                call,
                ask,
            } => {
                self.log_trace(|| format!("{from:?} asks {}: {call:?}", to + 1));
                self.trace.hash_client_call(from, call, to as u64);
                self.handle_client_request(from, to, call, ask);
                Ok(())
            }
            Packet::Response { to, call, answer } => {
                self.log_trace(|| format!("{to:?} hears {answer:?} to {call:?}"));
                self.trace.hash_response(to, call, &answer);
                match (to, answer) {
                    (SimulatedClient::Edge(e), LeaderResponse::Append(outcome, leader_address)) => {
                        let answer = v1::AppendAnswer {
                            outcome: outcome.into(),
                            leader_address,
                            ..Default::default()
                        };
                        self.handle_append_response(e, call, answer);
                    }
                    (SimulatedClient::Edge(e), LeaderResponse::Duplicate(original)) => {
                        let answer = v1::AppendAnswer {
                            outcome: v1::AppendOutcome::Duplicate.into(),
                            original: proto::ulid_bytes(original),
                            ..Default::default()
                        };
                        self.handle_append_response(e, call, answer);
                    }
                    (
                        SimulatedClient::Delivery(d),
                        LeaderResponse::Settle(outcome, leader_address),
                    ) => {
                        let answer = v1::SettleAnswer {
                            outcome: outcome.into(),
                            leader_address,
                            ..Default::default()
                        };
                        self.handle_settle_response(d, call, &answer);
                    }
                    (
                        SimulatedClient::Admin,
                        LeaderResponse::Act(_) | LeaderResponse::Records(_),
                    ) => {}
                    (to, answer) => return Err(format!("{to:?} is answered {answer:?}")),
                }
                Ok(())
            }
            Packet::Topology { to, topology } => {
                match to {
                    SimulatedClient::Delivery(d) => self.handle_topology(d, topology),
                    SimulatedClient::Edge(e) => self.handle_edge_topology(e, topology),
                    SimulatedClient::Admin => {}
                }
                Ok(())
            }
            Packet::Frame { id, up } => self.handle_frame(id, up),
            Packet::Broken { id, up } => {
                self.handle_stream_break(id, up);
                Ok(())
            }
        }
    }

    /// Executes a Raft group's actions until none remain.
    pub fn drain_raft_actions(&mut self, replica_idx: usize) -> Result<(), String> {
        loop {
            let Some(group) = self.replicas[replica_idx].group.as_mut() else {
                return Ok(());
            };
            let actions = group.drain_actions();
            if actions.is_empty() {
                return Ok(());
            }
            for action in actions {
                self.execute_raft_action(replica_idx, action)?;
            }
        }
    }

    /// Checks that the bodies of up to `max_messages` messages are intact at their recorded
    /// locations.
    pub fn check_stored_bodies_intact(
        &mut self,
        replica_idx: usize,
        max_messages: usize,
    ) -> Result<(), String> {
        let replica = &mut self.replicas[replica_idx];
        if replica.group.is_none() {
            return Ok(());
        }
        let state = replica.rows.shard_state();
        let referred: u64 = replica
            .live_entries
            .values()
            .map(|place| place.live_bytes)
            .sum();
        if referred != state.bytes + state.upload_bytes {
            return Err(format!(
                "replica {} keeps {referred} octets of bodies, and {} live",
                replica_idx + 1,
                state.bytes + state.upload_bytes
            ));
        }
        let messages = replica.rows.messages().range(None, max_messages);
        for (id, row) in messages {
            let mut body = Vec::new();
            for extent in &row.body {
                let place = replica.live_entries.get(&extent.index);
                let stored = place.and_then(|place| replica.disk.read(extent.index, place.at));
                let from = extent.offset as usize;
                let to = from + extent.length as usize;
                let bytes = stored.as_ref().and_then(|stored| stored.data.get(from..to));
                body.extend_from_slice(bytes.ok_or_else(|| {
                    format!(
                        "replica {} has not the body of {id} in entry {} ({place:?})",
                        replica_idx + 1,
                        extent.index
                    )
                })?);
            }
            let wanted = message::BodyDigest {
                head: row.head,
                content: row.digest,
            };
            if body.len() as u64 != row.size || !wanted.matches(&body) {
                return Err(format!(
                    "replica {} has another body for {id}",
                    replica_idx + 1
                ));
            }
            let sent = self.model.recipients.body(id);
            if sent.is_some_and(|sent| *sent != body) {
                return Err(format!(
                    "replica {} has somebody's body for {id}",
                    replica_idx + 1
                ));
            }
        }
        Ok(())
    }

    /// Checks that the unapplied backlog, which a peer can grow, stays within its limit.
    fn check_backlog_bound(&mut self, replica_idx: usize) -> Result<(), String> {
        let replica = &self.replicas[replica_idx];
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
        // Allow extra bytes above the backlog limit, because Raft still emits the entries that were
        // appended before the limit was reached.
        let most = limits.unapplied_bytes
            + limits.uncommitted_bytes
            + limits.committed_bytes_per_ready
            + (limits.message_bytes + u64::from(ENTRY_BYTES_MAX))
                * (limits.inflight_messages as u64 + 1);
        if status.unapplied_bytes > most {
            return Err(format!(
                "replica {} has {} octets handed out and not applied, and may have {most}",
                replica_idx + 1,
                status.unapplied_bytes
            ));
        }
        Ok(())
    }
}
