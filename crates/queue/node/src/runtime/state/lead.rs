//! Lifecycle of the shard leaders on this node. A leader lives for one term and runs after each
//! batch of events.

use std::time::Instant;

use leader::{Environment, Leader, LeaderConfig, LeaderContext, LeaderOutput};

use super::{PUBLISH_INTERVAL, StateThread, slept_ms};
use crate::clock::wall_ms;
use crate::event::RaftEvent;

impl StateThread {
    pub(super) fn handle_role_change(&mut self, group: u32, leads: bool, term: u64) {
        let now = Instant::now();
        let own_ms = wall_ms();
        let others = self.directory.peer_wall_clocks(group, now);
        if group == queue::control::CONTROL_GROUP {
            if let Some(control) = &mut self.control {
                control.on_role_change(leads, term, own_ms);
            }
            return;
        }
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        if shard
            .leader
            .as_ref()
            .is_some_and(|l| leads && l.term == term)
        {
            return;
        }
        if shard.leader.is_some() {
            shard.tickets.clear();
            self.end_leader(group);
        }
        let Some(shard) = self.shards.get_mut(&group).filter(|_| leads) else {
            return;
        };
        tracing::debug!(group, term, "leads");
        let config = LeaderConfig {
            group,
            term,
            policy: self.policy.clone(),
            applied: shard.rows.applied().0,
            awaits_policy: self.config_wait.is_some(),
            seed: self.seed,
            tickets: self.tickets.clone(),
        };
        let mut leader = Leader::elected(config, own_ms, &others, now);
        let mut out = LeaderOutput::default();
        if self.config_wait.is_none() && shard.rows.applied().1 == term {
            leader.begin(&mut LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now,
                out: &mut out,
            });
        }
        shard.leader = Some(leader);
        self.dispatch_output(group, out);
    }

    /// Stops this node's leader of a group, if any, and redirects waiting clients to the next
    /// leader.
    pub(super) fn end_leader(&mut self, group: u32) {
        let Some(shard) = self.shards.get_mut(&group) else {
            return;
        };
        shard.record_feed = Default::default();
        let Some(leader) = shard.leader.take() else {
            return;
        };
        let (address, mut out) = (
            self.directory.leader_address(group),
            LeaderOutput::default(),
        );
        leader.step_down(&address, &mut self.streams, &mut out);
        self.streams.leader_changed(group - 1, &mut out);
        self.replies.deliver(&mut out);
    }

    pub(super) fn run_leaders(&mut self) {
        let (now, wall, slept) = (Instant::now(), wall_ms(), slept_ms());
        let (mut outs, mut agreed_ms) = (Vec::new(), 0);
        for (group, shard) in &mut self.shards {
            let Some(leader) = &mut shard.leader else {
                continue;
            };
            let mut out = LeaderOutput::default();
            let mut cx = LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now,
                out: &mut out,
            };
            let environment = Environment {
                slept_ms: slept,
                voters_supported_version: self
                    .directory
                    .min_voter_version(*group)
                    .min(self.directory.allowed_version())
                    .min(self.supported_version),
            };
            leader.run(environment, &mut cx);
            outs.push((*group, out));
            if leader.is_clock_check_due(now) {
                leader.check_clock(wall, &self.directory.peer_wall_clocks(*group, now), now);
            }
            agreed_ms = leader.wall_ms(now);
        }
        for (group, out) in outs {
            self.dispatch_output(group, out);
        }
        if let Some(control) = &mut self.control {
            let know = self
                .directory
                .min_voter_version(queue::control::CONTROL_GROUP);
            let proposals = control.run(now, wall_ms(), know.min(self.supported_version));
            self.propose_control(proposals);
        }
        if now >= self.next_publish {
            self.next_publish = now + PUBLISH_INTERVAL;
            self.directory.set_cluster_time(agreed_ms);
            self.directory.publish();
        }
    }

    /// Dispatches a leader's output: responses, proposals and header reads.
    pub(super) fn dispatch_output(&mut self, group: u32, mut out: LeaderOutput) {
        self.replies.deliver(&mut out);
        if !out.proposals.is_empty() {
            let replies = self.replies.at_commit(out.at_commit);
            let proposals = out.proposals;
            self.mailboxes.raft.put(RaftEvent::Propose {
                group,
                proposals,
                replies,
            });
        }
        for (pending, pieces) in out.reads {
            let _ = self.headers.send((group, pending, pieces));
        }
    }
}
