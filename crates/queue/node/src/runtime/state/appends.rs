//! Checks the requests of the Append stream against tenants' shares of the disk, and passes them to
//! the shards' leaders.

use std::collections::BTreeMap;
use std::time::Instant;

use leader::shares::SpaceRequest;
use leader::{AppendOperation, LeaderContext, LeaderOutput, LeaderResponse};
use message::Ulid;
use proto::v1::{AppendOutcome, SpaceClaim};
use queue::Rows;
use queue::control::raft_group_of_shard;

use super::StateThread;
use super::replies::ReplySender;
use crate::event::{AppendCall, AppendResponder, AppendWork, SpaceHints};

/// What tenants' shares mean for a message or chunk.
enum Admission {
    /// It counts as this request if the leader takes it.
    Fits(SpaceRequest),
    /// It is refused with this text, unless it repeats something that is stored.
    Exceeds(String),
    /// It takes no space.
    Free,
    /// It is a chunk of a message whose idempotency key is in use. Its client must get as far as
    /// the final request, which finds the first message, even if the share is full.
    Superfluous,
}

impl StateThread {
    pub(super) fn handle_appends(&mut self, calls: Vec<AppendCall>) {
        let now = Instant::now();
        let mut out: BTreeMap<u32, LeaderOutput> = BTreeMap::new();
        for AppendCall { shard, work, reply } in calls {
            let group = raft_group_of_shard(shard);
            if shard >= self.shard_count {
                let text = format!("shard {shard} does not exist on this cluster");
                reply.send_with_details(AppendOutcome::Invalid, String::new(), text);
                continue;
            }
            if self.shards.get(&group).is_none_or(|it| it.leader.is_none()) {
                let address = self.directory.leader_address(group);
                reply.send_with_details(AppendOutcome::NotLeader, address, String::new());
                continue;
            }
            match work {
                AppendWork::Reserve(id, claims) => self.reserve(group, id, &claims, reply, now),
                AppendWork::Store(operation, hints) => {
                    let admission = self.admission(group, &operation, &hints, now);
                    let out = out.entry(group).or_default();
                    self.store_mail(group, (operation, admission), reply, now, out);
                }
            }
        }
        for (group, out) in out {
            self.dispatch_leader_output(group, out);
        }
    }

    fn reserve(
        &mut self,
        group: u32,
        id: Ulid,
        claims: &[SpaceClaim],
        reply: AppendResponder,
        now: Instant,
    ) {
        if !claims.is_empty() && self.directory.is_majority_disk_full(group) {
            return reply.send(AppendOutcome::Full);
        }
        let request = SpaceRequest::for_reservation(id, claims);
        if let Some(Err(full)) = self.room(group).map(|it| self.shares.check(&request, it)) {
            let text = full.explain_for_claims(claims);
            return reply.send_with_details(AppendOutcome::Full, String::new(), text);
        }
        self.shares.admit(request, now);
        reply.send(AppendOutcome::Reserved);
    }

    fn admission(
        &mut self,
        group: u32,
        operation: &AppendOperation,
        hints: &SpaceHints,
        now: Instant,
    ) -> Admission {
        let (message, chunk_bytes) = match operation {
            AppendOperation::Abandon(_) => return Admission::Free,
            AppendOperation::Chunk { message, data, .. } => (*message, data.len() as u64),
            AppendOperation::Message { facts, body } => {
                let request = SpaceRequest::for_message(facts, body.len() as u64);
                let room = self.room(group).filter(|_| !hints.is_reserved);
                return match room.map(|room| self.shares.check(&request, room)) {
                    Some(Err(full)) => Admission::Exceeds(full.explain_for_message(facts)),
                    Some(Ok(())) | None => Admission::Fits(request),
                };
            }
        };
        let Some(shard) = self.shards.get_mut(&group) else {
            return Admission::Free;
        };
        let leader = shard.leader.as_mut().filter(|it| it.is_ready());
        let first = (hints.key).and_then(|key| shard.rows.idempotency_keys().get(&key));
        if (leader.zip(first)).is_some_and(|(leader, it)| it.expires > leader.cluster_time(now)) {
            return Admission::Superfluous;
        }
        let stored = shard.rows.uploads().get(&message).map_or(0, |it| it.bytes);
        let upload_bytes = shard.rows.shard_state().upload_bytes;
        let request = SpaceRequest::for_chunk((group, message), &hints.claims, stored, chunk_bytes);
        let room = self.room(group).filter(|_| !hints.is_reserved);
        let checked = room.map_or(Ok(()), |room| self.shares.check(&request, room));
        match checked.and_then(|()| self.shares.check_upload(&request, upload_bytes)) {
            Ok(()) => Admission::Fits(request),
            Err(full) => Admission::Exceeds(full.explain_for_claims(&hints.claims)),
        }
    }

    fn store_mail(
        &mut self,
        group: u32,
        (operation, admission): (AppendOperation, Admission),
        reply: AppendResponder,
        now: Instant,
        out: &mut LeaderOutput,
    ) {
        if matches!(admission, Admission::Superfluous) {
            return reply.send(AppendOutcome::ChunkStored);
        }
        let shard = self.shards.get_mut(&group);
        let Some((leader, rows)) = shard.and_then(|it| Some((it.leader.as_mut()?, &mut it.rows)))
        else {
            return reply.send(AppendOutcome::NotLeader);
        };
        let mut cx = LeaderContext {
            rows,
            streams: &mut self.streams,
            bodies: &mut self.bodies,
            now,
            out,
        };
        let is_disk_full = self.directory.is_majority_disk_full(group);
        let full = is_disk_full || matches!(admission, Admission::Exceeds(_));
        let request = self.replies.add_request(ReplySender::Append(reply));
        leader.handle_append_request(operation, request, full, &mut cx);
        // The leader answers at once exactly if it stores nothing.
        let answer = out.answers.last().filter(|(to, _)| *to == request);
        match (admission, answer) {
            (Admission::Fits(space), None) => self.shares.admit(space, now),
            (
                Admission::Exceeds(text),
                Some((_, LeaderResponse::Append(AppendOutcome::Full, _))),
            ) if !is_disk_full => {
                out.answers.pop();
                if let Some(reply) = self.replies.take_append_request(request) {
                    reply.send_with_details(AppendOutcome::Full, String::new(), text);
                }
            }
            _ => {}
        }
    }
}
