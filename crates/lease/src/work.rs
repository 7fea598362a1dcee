//! What a leader gives: hand-outs, a lease session with what it kept, and the question whether an attempt still runs.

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
            // Its sender does not lead the shard any more, and may not know yet: stopped for a while, it hands out what
            // its successor has given and settled long ago. What of it still holds, the successor hands out again.
            self.return_credit(serial, 1, bytes);
            return;
        }
        if shard.session != Some(handout.session) {
            // Granted under a lease session that died here meanwhile.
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
                // Its results were refused as late while this node asked for the lease session: nobody works on it.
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
            // A success counts whoever has the item now; what it says of the others the queue refuses as late.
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

/// A success stands among them: it must reach the queue, whatever becomes of the others.
pub fn any_delivered(results: &[v1::RecipientResult]) -> bool {
    let mut verdicts = results.iter().map(v1::RecipientResult::verdict);
    verdicts.any(|verdict| verdict == v1::Verdict::Delivered)
}
