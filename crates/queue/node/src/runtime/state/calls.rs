//! Handles client requests to the shards that this node leads: append, lease, settle and queries.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use leader::StreamId;
use leader::{Leader, LeaderContext, LeaderOutput, PendingHeaderRead, RouteAction};
use proto::v1::lease_request::What as LeaseRequest;
use replica::state::GroupState;

use super::StateThread;
use super::replies::Reply;
use crate::event::{AppendCall, LeaseCall, SettleCall, ShardRequest};
use crate::runtime::questions;

impl StateThread {
    pub(super) fn handle_appends(&mut self, calls: Vec<AppendCall>) {
        let now = Instant::now();
        let mut out: BTreeMap<u32, LeaderOutput> = BTreeMap::new();
        for call in calls {
            let group = call.shard + 1;
            if call.shard >= self.shard_count {
                let text = format!("shard {} does not exist on this cluster", call.shard);
                call.reply
                    .send_with(proto::v1::AppendOutcome::Invalid, String::new(), text);
                continue;
            }
            let shard = self.shards.get_mut(&group);
            let led = shard.and_then(|shard| Some((shard.leader.as_mut()?, &mut shard.rows)));
            let Some((leader, rows)) = led else {
                let address = self.directory.leader_address(group);
                call.reply
                    .send_with(proto::v1::AppendOutcome::NotLeader, address, String::new());
                continue;
            };
            let full = self.directory.majority_full(group);
            let out = out.entry(group).or_default();
            let mut cx = LeaderContext {
                rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now,
                out,
            };
            let request = self.replies.add(Reply::Append(call.reply));
            leader.append(call.kind, request, full, &mut cx);
        }
        for (group, out) in out {
            self.dispatch_output(group, out);
        }
    }

    pub(super) fn handle_settles(&mut self, calls: Vec<SettleCall>) {
        for call in calls {
            let group = call.shard + 1;
            let leads = self.shards.get(&group).is_some_and(|s| s.leader.is_some());
            if !leads {
                let address = self.directory.leader_address(group);
                call.reply
                    .send(proto::v1::SettleOutcome::NotLeader, address);
                continue;
            }
            let request = self.replies.add(Reply::Settle(call.reply));
            self.with_leader(group, |leader, cx| {
                leader.decide_settle(call.item, request, cx);
            });
        }
    }

    pub(super) fn lease(&mut self, id: StreamId, call: LeaseCall) {
        let request = match call {
            LeaseCall::Connected { hello, to } => {
                self.replies.connected(id, to);
                return self.streams.connected(id, &hello);
            }
            LeaseCall::Disconnected => {
                self.replies.disconnected(id);
                for (shard, session) in self.streams.disconnected(id) {
                    self.with_leader(shard + 1, |leader, _| leader.detached(session));
                }
                return;
            }
            LeaseCall::Request(request, _permit) => request,
        };
        let Some(what) = request.what else { return };
        match self.streams.route(id, what) {
            RouteAction::Done => {}
            RouteAction::Request(shard, what) => self.handle_shard_lease_request(id, shard, what),
            RouteAction::Hint(sessions, hint) => {
                for (shard, session) in sessions {
                    self.with_leader(shard + 1, |leader, cx| leader.hint(session, &hint, cx.now));
                }
            }
        }
    }

    pub(super) fn handle_shard_lease_request(
        &mut self,
        id: StreamId,
        shard: u32,
        what: LeaseRequest,
    ) {
        let group = shard.saturating_add(1);
        if self.shards.get(&group).is_none_or(|s| s.leader.is_none()) {
            let leader_address = self.directory.leader_address(group);
            let not_leader = proto::v1::NotLeader { leader_address };
            let not_leader = proto::v1::lease_event::What::NotLeader(not_leader);
            let mut out = LeaderOutput::default();
            out.event(id, shard, not_leader);
            return self.replies.deliver(&mut out);
        }
        self.with_leader(group, |leader, cx| leader.lease_request(id, what, cx));
    }

    pub(super) fn handle_query(&mut self, question: ShardRequest) {
        let group = question.shard().saturating_add(1);
        let address = self.directory.leader_address(group);
        let shard = self.shards.get_mut(&group);
        let led =
            shard.and_then(|s| Some((s.leader.as_mut().filter(|l| l.is_ready())?, &mut s.rows)));
        let Some((leader, rows)) = led else {
            return question.not_leader(address);
        };
        let time = queue::Timestamp(leader.wall_ms(Instant::now()));
        let live = questions::LeaderView {
            leader,
            streams: &self.streams,
            time,
        };
        match question {
            ShardRequest::OfTenant(tenant, asked) => {
                if let Some(act) = questions::tenant::answer(&tenant, *asked, rows, &live) {
                    self.handle_query(act);
                }
            }
            ShardRequest::Act(request, reply) => {
                let id = self.replies.add(Reply::Act(reply));
                self.with_leader(group, |leader, cx| leader.act(id, &request, cx));
            }
            other => questions::answer(other, rows, &live),
        }
    }

    /// Resumes a decision after its message header was read. If leadership was lost, the request's
    /// outcome is unknown.
    pub(super) fn header_read(&mut self, pending: PendingHeaderRead, header: &Bytes) {
        let group = pending.group(self.shard_count);
        if self.shards.get(&group).is_none_or(|s| s.leader.is_none()) {
            if let PendingHeaderRead::Settle(_, request) = pending {
                self.replies.forget(request);
            }
            return;
        }
        self.with_leader(group, |leader, cx| {
            leader.header_read(pending, header, cx);
        });
    }

    /// Runs `f` on a shard's leader and dispatches its output. Returns `false` if this node is not
    /// the leader.
    pub(super) fn with_leader(
        &mut self,
        group: u32,
        f: impl FnOnce(&mut Leader, &mut LeaderContext<'_, GroupState>),
    ) -> bool {
        let Some(shard) = self.shards.get_mut(&group) else {
            return false;
        };
        let Some(leader) = &mut shard.leader else {
            return false;
        };
        let mut out = LeaderOutput::default();
        let mut cx = LeaderContext {
            rows: &mut shard.rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now: Instant::now(),
            out: &mut out,
        };
        f(leader, &mut cx);
        self.dispatch_output(group, out);
        true
    }
}
