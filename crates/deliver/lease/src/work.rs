//! Handles events from a shard leader: handouts, opened sessions and `StillWorking` probes.

use proto::v1;
use v1::lease_request::What as Request;

use super::planted::{Mutation as Bug, planted};
use super::{Effect, Leases};
use crate::ItemId;
use crate::leased::{HandoutOutcome, LeasedItems};

impl Leases {
    pub(super) fn handle_handout(
        &mut self,
        serial: u64,
        id: u32,
        handout: v1::Handout,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let bytes = crate::leased::credit_bytes(&handout);
        let shard = &self.shards[id as usize];
        let Some(item) = ItemId::from_wire(handout.item.as_ref()) else {
            return;
        };
        if shard.link != Some(serial) {
            // The sender no longer leads the shard and may not know it yet. After a stall it may
            // resend grants that are long settled. Its successor resends those that are still
            // valid.
            self.return_credit(serial, 1, bytes);
            return;
        }
        if shard.session != Some(handout.session) {
            // The grant belongs to a lease session that has since ended on this node.
            self.return_credit(serial, 1, bytes);
            leased.refuse(item, handout.token);
            out.push(Effect::Release {
                shard: id,
                item,
                token: handout.token,
                session: handout.session,
            });
            return;
        }
        match leased.accept_handout(item, id, serial, &handout) {
            HandoutOutcome::New => out.push(Effect::Work(id, Box::new(handout))),
            HandoutOutcome::Known => self.return_credit(serial, 1, bytes),
            HandoutOutcome::Refused => {
                self.return_credit(serial, 1, bytes);
                leased.refuse(item, handout.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: handout.token,
                    session: handout.session,
                });
            }
        }
    }

    pub(super) fn handle_session_opened(
        &mut self,
        serial: u64,
        id: u32,
        opened: &v1::SessionOpened,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let shard = &mut self.shards[id as usize];
        let (Some((sequence, requested_at)), true) = (shard.opening, shard.link == Some(serial))
        else {
            return;
        };
        if sequence != opened.sequence && !planted(Bug::AnyOpen) {
            return;
        }
        shard.opening = None;
        shard.was_open = true;
        shard.session = Some(opened.session);
        shard.delivery_nodes = opened.delivery_nodes;
        shard.last_keepalive = Some(requested_at);
        leased.open_session(id, opened.session, requested_at);
        self.resend_backoffs(serial);
        tracing::debug!(
            shard = id,
            session = opened.session,
            kept = opened.kept.len(),
            "lease session opened"
        );
        let mut recalled = self.recovered.remove(&id).unwrap_or_default();
        for kept in &opened.kept {
            let Some(item) = ItemId::from_wire(kept.item.as_ref()) else {
                continue;
            };
            leased.adopt(item, kept.token, opened.session);
            if let Some(at) = recalled.iter().position(|(known, _)| *known == item) {
                let (_, if_lost) = recalled.swap_remove(at);
                leased.begin_settle(item, any_delivered(&if_lost.results));
                out.push(Effect::SettleRecovered(v1::SettleRequest {
                    token: kept.token,
                    session: opened.session,
                    ..if_lost
                }));
            } else if leased.get(item).is_none() {
                // The item's results were rejected as stale while the session was opening, so no
                // attempt is running.
                leased.refuse(item, kept.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: kept.token,
                    session: opened.session,
                });
            }
        }
        for (item, if_lost) in recalled {
            // A success counts regardless of who holds the lease now. The queue rejects the other
            // results as stale.
            if any_delivered(&if_lost.results) {
                leased.begin_settle(item, true);
                out.push(Effect::SettleRecovered(if_lost));
            } else {
                out.push(Effect::Forget(item));
            }
        }
    }

    pub(super) fn handle_still_working(
        &mut self,
        id: u32,
        probe: &v1::StillWorking,
        leased: &mut LeasedItems,
        out: &mut Vec<Effect>,
    ) {
        let shard = &self.shards[id as usize];
        let (Some(session), Some(address)) = (shard.session, shard.leader.clone()) else {
            return;
        };
        let Some(item) = ItemId::from_wire(probe.item.as_ref()) else {
            return;
        };
        match leased.get(item).filter(|held| held.token == probe.token) {
            Some(held) => {
                let past_dot = held.stage >= crate::leased::Stage::PastDot;
                let items = vec![v1::HeldItem {
                    item: Some(item.to_wire()),
                    token: probe.token,
                    past_dot,
                }];
                out.push(Effect::Send(
                    address,
                    Request::Extend(v1::ExtendItems {
                        shard: id,
                        session,
                        items,
                    }),
                ));
            }
            None => {
                leased.refuse(item, probe.token);
                out.push(Effect::Release {
                    shard: id,
                    item,
                    token: probe.token,
                    session,
                });
            }
        }
    }
}

/// Returns whether any result is a success. A success must always reach the queue.
pub fn any_delivered(results: &[v1::RecipientResult]) -> bool {
    let mut verdicts = results.iter().map(v1::RecipientResult::verdict);
    verdicts.any(|verdict| verdict == v1::Verdict::Delivered)
}
