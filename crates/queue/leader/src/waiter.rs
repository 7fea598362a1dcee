//! Completes the work that waits on a proposal, when its entry is applied or the proposal fails.

use message::Ulid;
use proto::v1;
use queue::{Effect, ItemId, LeaseSessionId, SettleItem};

use super::grants::CreditReservation;
use super::{
    Answer, Leader, LeaderContext, LeaderOutput, ShardRows, admin, append, lease, records, settle,
};
use crate::{ProposalFailure, RequestId, StreamId};

/// The work to complete when a proposed entry is applied.
pub(super) enum Waiter {
    /// An Append that is answered at commit. Only its bookkeeping remains.
    AnsweredAtCommit(Ulid, CreditReservation),
    /// An Append of a chunked message.
    Append(RequestId, Ulid, CreditReservation),
    Chunk(RequestId),
    Settle(Vec<RequestId>),
    /// An OpenSession, with its stream and request sequence number.
    Open(StreamId, u64),
    Window(Vec<(LeaseSessionId, u64)>, CreditReservation),
    Admin(RequestId),
    Records(RequestId),
    Timer(ItemId),
    Expire(LeaseSessionId),
    /// The revocation of a lease whose body is unreadable.
    TakeBack(Box<SettleItem>),
    /// A VerifyDigest.
    Digest,
    Internal,
}

impl Leader {
    /// Completes a waiter whose entry was applied.
    pub(super) fn answer(
        &mut self,
        waiter: Waiter,
        effects: &[Effect],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        match waiter {
            Waiter::AnsweredAtCommit(_, reserved) => self.grants.applied(reserved),
            Waiter::Internal | Waiter::Expire(_) => {}
            Waiter::Digest => self.pass.in_flight = false,
            Waiter::TakeBack(settle) => {
                self.taken_back.remove(&(settle.item, settle.token));
            }
            Waiter::Append(request, _, reserved) => {
                self.grants.applied(reserved);
                cx.out.answer_append(request, append::outcome(effects));
            }
            Waiter::Chunk(request) => {
                self.chunks.complete_one();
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

    /// Fails a waiter whose entry was not written or has an unknown outcome.
    pub(super) fn fail(
        &mut self,
        waiter: Waiter,
        failure: ProposalFailure,
        leader_address: &str,
        out: &mut LeaderOutput,
    ) {
        let append = failure.append_outcome();
        let settle = match failure {
            ProposalFailure::NotLeader => v1::SettleOutcome::NotLeader,
            ProposalFailure::Busy => v1::SettleOutcome::Busy,
            ProposalFailure::Unknown => v1::SettleOutcome::Unknown,
        };
        let address = || leader_address.to_owned();
        match waiter {
            Waiter::AnsweredAtCommit(message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.roll_back(reserved, &mut self.scheduler);
            }
            Waiter::Append(request, message, reserved) => {
                self.in_flight.remove(&message);
                self.grants.roll_back(reserved, &mut self.scheduler);
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Chunk(request) => {
                self.chunks.complete_one();
                let answer = Answer::Append(append, address());
                out.answers.push((request, answer));
            }
            Waiter::Settle(requests) => {
                let answers = requests.into_iter();
                let answers = answers.map(|id| (id, Answer::Settle(settle, address())));
                out.answers.extend(answers);
            }
            // The node retries immediately with a later sequence number instead of waiting for its
            // timeout.
            Waiter::Open(stream, sequence) => {
                let failed = v1::SessionNotOpened {
                    sequence,
                    leader_address: address(),
                };
                let failed = v1::lease_event::What::NotOpened(failed);
                out.event(stream, self.shard, failed);
            }
            // The next scan proposes it again.
            Waiter::Internal => {}
            // Retry in the next scan, or the item would stay leased until its deadline.
            Waiter::TakeBack(settle) => self.to_take_back.push(*settle),
            Waiter::Digest => self.pass.in_flight = false,
            // Roll back the batch's grants. The nodes resend their keepalives.
            Waiter::Window(_, reserved) => self.grants.roll_back(reserved, &mut self.scheduler),
            Waiter::Timer(item) => {
                self.timers_busy.remove(&item);
            }
            Waiter::Records(request) => {
                let answer = records::retry_response(leader_address);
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
