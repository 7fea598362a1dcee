//! Injects faults at each simulation step.

use queue::Rows;
use replica::node::GroupInput;

use crate::churn::replica_index_of;
use crate::net::{Packet, SimulatedClient};
use crate::world::Simulation;

/// One hour in milliseconds.
const HOUR_MS: i64 = 3_600_000;
/// A month in milliseconds: longer than any clock jump that cluster time follows.
const MONTH_MS: i64 = 720 * HOUR_MS;
/// Maximum extra steps before a resumed replica receives its peers' messages.
const PEER_DELAY_MAX: u64 = 40;
/// Steps that a write may be blocked on a full disk before the process restarts, as in production.
const DISK_FULL_TIMEOUT_STEPS: u64 = 500;

impl Simulation {
    pub fn inject_faults(&mut self) {
        let faults = self.faults.clone();
        let count = self.replicas.len();
        if self.rng.one_in_or_never(faults.cut) {
            self.net.randomly_repartition(&mut self.rng, count);
        }
        if self.rng.one_in_or_never(faults.slow_link) {
            self.net.randomly_slow_link(&mut self.rng, count);
        }
        if self.rng.one_in_or_never(faults.isolate) {
            let client = match self.rng.below(3) {
                0 => SimulatedClient::Edge(self.random_index(self.edges.len())),
                _ => SimulatedClient::Delivery(self.random_index(self.delivery_nodes.len())),
            };
            // Pick an isolation time that may be shorter or longer than the lease session TTL.
            let until = self.now + self.rng.in_range_inclusive(30, 900);
            self.net.isolate(client, until);
            self.log_trace(|| format!("{client:?} is cut off until {until}"));
        }
        if self.rng.one_in_or_never(faults.crash) {
            let all = self.rng.one_in_or_never(faults.crash_all);
            let power = self.rng.one_in(2);
            let victim = self.random_index(count);
            for replica_idx in (0..count).filter(|&replica_idx| all || replica_idx == victim) {
                let until = self.now + 1 + self.rng.below(60);
                let in_write = self.rng.one_in_or_never(faults.crash_in_write);
                self.crash_replica(replica_idx, until, power, in_write);
            }
        }
        if self.rng.one_in_or_never(faults.transfer) {
            let (replica_idx, to) = (self.random_index(count), self.random_index(count));
            let to = self.replicas[to].peer;
            if let Some(group) = self.replicas[replica_idx].group.as_mut() {
                group.handle(GroupInput::TransferLeader { to: Some(to) });
            }
        }
        self.inject_disk_faults(count);
        self.inject_clock_faults(count);
    }

    fn inject_disk_faults(&mut self, count: usize) {
        let faults = self.faults.clone();
        if self.rng.one_in_or_never(faults.slow_disk) {
            let replica_idx = self.random_index(count);
            let replica = &mut self.replicas[replica_idx];
            replica.slow_until = self.now + 20 + self.rng.below(120);
            replica.slow_flush_interval = if self.rng.one_in(4) { 300 } else { 30 };
        }
        if self.rng.one_in_or_never(faults.hang_disk) {
            let replica_idx = self.random_index(count);
            // Hang for up to a minute, which may be shorter or longer than the replica's hung-disk
            // timeout.
            self.replicas[replica_idx].hung_until =
                self.now + self.rng.in_range_inclusive(30, 3500);
            self.log_trace(|| format!("the disk of replica {} hangs", replica_idx + 1));
        }
        if self.rng.one_in_or_never(faults.disk_error) && self.failing_disks.len() < (count - 1) / 2
        {
            let replica_idx = self.random_index(count);
            if let Some(real) = &mut self.replicas[replica_idx].disk.real_log {
                real.inject_io_error(&mut self.rng);
                self.failing_disks.insert(replica_idx);
                self.log_trace(|| {
                    format!("the disk of replica {} is about to fail", replica_idx + 1)
                });
            }
        }
        if self.rng.one_in_or_never(faults.full_disk) {
            let replica_idx = self.random_index(count);
            let percent = self.rng.in_range_inclusive(40, 100);
            if let Some(real) = &mut self.replicas[replica_idx].disk.real_log {
                real.fill_disk(Some(percent));
                self.replicas[replica_idx].full_until =
                    self.now + self.rng.in_range_inclusive(20, 600);
                self.log_trace(|| {
                    format!(
                        "{percent} % of the disk of replica {} are taken",
                        replica_idx + 1
                    )
                });
            }
        }
        for replica_idx in 0..count {
            if self.replicas[replica_idx].full_until <= self.now {
                self.free_disk_space(replica_idx);
            }
        }
    }

    fn inject_clock_faults(&mut self, count: usize) {
        if self.rng.one_in_or_never(self.faults.pause) {
            let replica_idx = self.random_index(count);
            let until = self.now + self.random_pause_steps();
            self.replicas[replica_idx].paused_until = until;
            self.log_trace(|| format!("replica {} stands still until {until}", replica_idx + 1));
        }
        // Shift all wall clocks only once the shard has a cluster time. Before that, it has no
        // earlier time from which to detect a jump.
        if self.rng.one_in_or_never(self.faults.all_walls_jump)
            && self.model.rows.shard_state().time.0 > 0
        {
            let shift = [0, MONTH_MS, MONTH_MS, -MONTH_MS][self.random_index(4)];
            self.shift_wall_clocks(shift);
        }
        // Skew only one clock at a time, and only once all replicas know each other's clocks. With
        // two clocks, the correct one cannot be identified.
        let known = self
            .replicas
            .iter()
            .all(|replica| replica.peer_wall_clocks.len() + 1 >= count);
        if known && self.rng.one_in_or_never(self.faults.wall_jump) {
            let last = self.skewed_replica.take();
            if let Some(last) = last {
                self.replicas[last].wall_offset = self.wall_shift + self.rng.below(3000) as i64;
                // Update the peers' readings too, so that a stale one does not act as a second
                // skewed clock.
                let (peer, wall) = (last as u64 + 1, self.replicas[last].wall_clock_ms(self.now));
                for replica in &mut self.replicas {
                    let clock = replica.monotonic_steps(self.now);
                    replica.peer_wall_clocks.insert(peer, (wall, clock));
                }
            }
            if last.is_none() || self.rng.one_in(2) {
                let replica_idx = self.random_index(count);
                let ahead = self.rng.one_in(2);
                self.replicas[replica_idx].wall_offset =
                    self.wall_shift + if ahead { HOUR_MS } else { -HOUR_MS };
                self.skewed_replica = Some(replica_idx);
                self.log_trace(|| format!("the wall clock of replica {} jumps", replica_idx + 1));
            }
        }
    }

    /// Sets the wall clocks of all replicas and edges `shift` ms from true time.
    fn shift_wall_clocks(&mut self, shift: i64) {
        let step = shift - std::mem::replace(&mut self.wall_shift, shift);
        for replica in &mut self.replicas {
            replica.wall_offset += step;
            for (wall, _) in replica.peer_wall_clocks.values_mut() {
                *wall = wall.saturating_add_signed(step);
            }
        }
        self.log_trace(|| format!("all wall clocks jump by {step} ms"));
    }

    /// Returns a random pause length in steps. It often exceeds an election, and sometimes several
    /// lease session TTLs.
    pub fn random_pause_steps(&mut self) -> u64 {
        let most = if self.rng.one_in(3) { 900 } else { 200 };
        self.rng.in_range_inclusive(20, most)
    }

    /// Removes the unrelated data with which a disk-full fault filled a replica's disk.
    pub fn free_disk_space(&mut self, replica_idx: usize) {
        if self.replicas[replica_idx].full_until == 0 {
            return;
        }
        self.replicas[replica_idx].full_until = 0;
        if let Some(real) = &mut self.replicas[replica_idx].disk.real_log {
            real.fill_disk(None);
        }
    }

    /// Crashes a replica's process, or with `power` its machine.
    pub fn crash_replica(&mut self, replica_idx: usize, until: u64, power: bool, in_write: bool) {
        self.trace
            .hash_words(&[replica_idx as u64, until, power.into()]);
        self.log_trace(|| {
            let what = if power { "loses power" } else { "crashes" };
            format!("replica {} {what} until {until}", replica_idx + 1)
        });
        self.break_queue_node_streams(replica_idx);
        self.replicas[replica_idx].crash(until, &mut self.rng, power, in_write);
        self.proposals[replica_idx].clear();
    }

    /// Restarts a replica whose write has been blocked on a full disk for too long. The write is
    /// lost.
    pub fn restart_if_disk_stays_full(&mut self, replica_idx: usize) {
        let replica = &mut self.replicas[replica_idx];
        if !replica.disk.out_of_space {
            replica.out_of_space_since = None;
            return;
        }
        let since = *replica.out_of_space_since.get_or_insert(self.now);
        if self.now - since > DISK_FULL_TIMEOUT_STEPS {
            let until = self.now + 1;
            self.crash_replica(replica_idx, until, false, false);
        }
    }

    /// Returns the step until which a packet must wait because its recipient is paused.
    pub fn recipient_paused_until(&mut self, packet: &Packet) -> Option<u64> {
        let until = match packet {
            // Peer messages arrive slightly after client messages, so a former leader briefly
            // believes that it still leads.
            Packet::Raft(message) => match self.replicas[replica_index_of(message.to)].paused_until
            {
                until if until > self.now => until + self.rng.below(PEER_DELAY_MAX),
                until => until,
            },
            Packet::Order { to, .. } => self.replicas[*to].paused_until,
            Packet::Snapshot(parcel) => self.replicas[parcel.receiver_index()].paused_until,
            Packet::SnapshotSent { from, .. } => {
                self.replicas[replica_index_of(*from)].paused_until
            }
            Packet::Report { .. } => 0,
            Packet::Full { to, .. } | Packet::Request { to, .. } => self.replicas[*to].paused_until,
            Packet::Response {
                to: SimulatedClient::Delivery(d),
                ..
            } => self.delivery_nodes[*d].paused_until,
            Packet::Frame { id, up } | Packet::Broken { id, up } => {
                self.frame_waits_until(*id, *up)
            }
            Packet::Response { .. } | Packet::Topology { .. } => 0,
        };
        (until > self.now).then_some(until)
    }

    fn random_index(&mut self, count: usize) -> usize {
        self.rng.below(count as u64) as usize
    }
}
