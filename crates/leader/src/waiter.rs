//! What waits for the entry of a ticket: answered when the entry is applied, or when its fate is unknown.

use mail::Ulid;
use proto::v1;
use queue::{Effect, ItemId, LeaseSessionId, SettleItem};

use super::grants::Reserved;
use super::{Answer, Leader, LeaderContext, Out, ShardRows, admin, append, lease, records, settle};
use crate::{Failure, RequestId, StreamId};

/// What waits for an entry.
pub(super) enum Waiter {
    /// An Append that is answered at commit; only the note of it goes.
    Fast(Ulid, Reserved),
    /// An Append of chunks.
    Append(RequestId, Ulid, Reserved),
    Chunk(RequestId),
    Settle(Vec<RequestId>),
    /// Of which stream, and which of its requests.
    Open(StreamId, u64),
    Window(Vec<(LeaseSessionId, u64)>, Reserved),
    Admin(RequestId),
    Records(RequestId),
    Timer(ItemId),
    Expire(LeaseSessionId),
    /// An item whose body cannot be read.
    TakeBack(Box<SettleItem>),
    /// A VerifyDigest.
    Digest,
    Internal,
}

impl Leader {
    /// The entry was applied.
    pub(super) fn answer(
        &mut self,
        waiter: Waiter,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match waiter {
            Waiter::Fast(_, reserved) => self.grants.applied(reserved),
            Waiter::Internal | Waiter::Expire(_) => {}
            Waiter::Digest => self.pass.under_way = false,
            Waiter::TakeBack(settle) => {
                self.taken_back.remove(&(settle.item, settle.token));
            }
            Waiter::Append(request, _, reserved) => {
                self.grants.applied(reserved);
                cx.out.answer_append(request, append::outcome(effects));
            }
            Waiter::Chunk(request) => {
                self.chunks.ended();
                cx.out
                    .answer_append(request, append::chunk_outcome(effects));
            }
            Waiter::Settle(requests) => settle::answer(requests, effects, cx.out),
            Waiter::Open(stream, sequence) => {
                self.opened(stream, sequence, effects, cx);
            }
            Waiter::Window(keepalives, reserved) => {
                self.grants.applied(reserved);
                self.kept_alive(&keepalives, effects, cx);
            }
            Waiter::Admin(request) => {
                let outcome = admin::outcome(effects);
                for item in outcome.marked_items.iter().filter_map(lease::item_id) {
                    self.withdraw_if_marked(item, cx);
                }
                cx.out.answers.push((request, Answer::Act(outcome)));
            }
            Waiter::Records(request) => {
                let answer = records::answer(self.shard, effects);
                cx.out.answers.push((request, answer));
            }
            Waiter::Timer(item) => {
                self.timers_busy.remove(&item);
            }
        }
    }

    /// The entry was not written, or nobody knows.
    pub(super) fn fail(
        &mut self,
        waiter: Waiter,
        why: Failure,
        leader_address: &str,
        out: &mut Out,
    ) {
        let append = why.append_outcome();
        let settle = match why {
            Failure::NotLeader => v1::SettleOutcome::NotLeader,
            Failure::Busy => v1::SettleOutcome::Busy,
            Failure::Unknown => v1::SettleOutcome::Unknown,
        };
        let address = || leader_address.to_owned();
        match waiter {
            Waiter::Fast(message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.undone(reserved, &mut self.scheduler);
            }
            Waiter::Append(request, message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.undone(reserved, &mut self.scheduler);
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Chunk(request) => {
                self.chunks.ended();
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Settle(requests) => {
                let answers = requests.into_iter();
                let answers = answers.map(|id| (id, Answer::Settle(settle, address())));
                out.answers.extend(answers);
            }
            // The node asks again at once, with a later sequence, in place of waiting for its patience to end.
            Waiter::Open(stream, sequence) => {
                let failed = v1::SessionNotOpened {
                    sequence,
                    leader_address: address(),
                };
                let failed = v1::lease_event::What::NotOpened(failed);
                out.event(stream, self.shard, failed);
            }
            // The next scan asks again.
            Waiter::Internal => {}
            // So does it here: the item would stay leased until its deadline.
            Waiter::TakeBack(settle) => self.to_take_back.push(*settle),
            Waiter::Digest => self.pass.under_way = false,
            // The grants of this window were not made; its keepalives are asked again by the nodes.
            Waiter::Window(_, reserved) => self.grants.undone(reserved, &mut self.scheduler),
            Waiter::Timer(item) => {
                self.timers_busy.remove(&item);
            }
            Waiter::Records(request) => {
                let answer = records::ask_again(leader_address);
                out.answers.push((request, answer));
            }
            Waiter::Expire(session) => {
                if let Some(liveness) = self.sessions.get_mut(&session) {
                    liveness.ending = false;
                }
            }
            Waiter::Admin(request) => {
                let response = v1::ActResponse {
                    not_leader: Some(v1::NotLeader {
                        leader_address: address(),
                    }),
                    ..Default::default()
                };
                out.answers.push((request, Answer::Act(response)));
            }
        }
    }
}
