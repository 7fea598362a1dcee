//! Checks that a leader sends no response or event before the facts that it reports are committed.

use std::collections::{BTreeMap, BTreeSet};

use leader::{LeaderOutput, LeaderResponse, OutgoingLeaseMessage, item_id_from_wire};
use proto::v1::lease_event::What;
use proto::v1::{AppendOutcome, SettleOutcome};
use queue::{
    Effect, ItemId, ItemState, LeaseSessionId, LeaseToken, Rows, SettleOutcome as Settled,
};

use crate::model::ReferenceModel;
use crate::net::ClientCallId;
use crate::world::Simulation;

/// The lease grants, delivery results and keepalives that are committed to the Raft log. A leader
/// may confirm only these to its clients.
#[derive(Default)]
pub struct CommittedFacts {
    granted: BTreeSet<(ItemId, LeaseSessionId, LeaseToken)>,
    settled: BTreeSet<(ItemId, LeaseToken)>,
    /// Number of committed but unanswered keepalives per session.
    kept_alive: BTreeMap<LeaseSessionId, u64>,
}

impl CommittedFacts {
    /// Returns whether a delivery result (settle) for this item and lease token is committed.
    pub fn has_committed_result(&self, item: ItemId, token: LeaseToken) -> bool {
        self.settled.contains(&(item, token))
    }

    /// Records the effects of an entry that is applied for the first time.
    pub fn record_effects(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Granted {
                    item,
                    session,
                    token,
                    ..
                } => {
                    self.granted.insert((*item, *session, *token));
                }
                Effect::SessionOpened { session, kept, .. } => {
                    let kept = kept.iter().map(|kept| (kept.item, *session, kept.token));
                    self.granted.extend(kept);
                }
                Effect::KeptAlive { session } => *self.kept_alive.entry(*session).or_default() += 1,
                Effect::Settled {
                    item,
                    token,
                    outcome: Settled::Applied,
                } => {
                    self.settled.insert((*item, *token));
                }
                _ => {}
            }
        }
    }
}

impl Simulation {
    /// Checks a leader's output against the committed log.
    pub fn check_leader_output(
        &mut self,
        replica_idx: usize,
        out: &LeaderOutput,
    ) -> Result<(), String> {
        let replica = &self.replicas[replica_idx];
        if let Some(leader) = &replica.serving.leader
            && !out.proposals.is_empty()
            && self.model.term_of_entry(replica.applied) != leader.term
        {
            return Err(format!(
                "replica {} leads in term {}, and decides before it has applied an entry of it",
                replica_idx + 1,
                leader.term
            ));
        }
        for (request, answer) in &out.answers {
            if let Some(call) = self.replicas[replica_idx].serving.pending_call(*request) {
                self.model.check_leader_response(call, answer)?;
            }
        }
        for (_, outgoing) in &out.events {
            let (OutgoingLeaseMessage::Event(event) | OutgoingLeaseMessage::Read { event, .. }) =
                outgoing;
            if let Some(what) = &event.what {
                self.model.check_lease_event(what)?;
            }
        }
        Ok(())
    }
}

impl ReferenceModel {
    fn check_leader_response(
        &mut self,
        call: ClientCallId,
        answer: &LeaderResponse,
    ) -> Result<(), String> {
        use AppendOutcome::{AlreadyQueued, Created};
        if let ClientCallId::Append { id } = call {
            self.send_options.check_key_answer(id, answer)?;
        }
        match (call, answer) {
            (ClientCallId::Append { id }, LeaderResponse::Append(Created | AlreadyQueued, _))
                if !self.was_message_created(id) =>
            {
                Err(format!(
                    "{id} is answered {answer:?}, and never began to exist"
                ))
            }
            (
                ClientCallId::Settle { item, token, .. },
                LeaderResponse::Settle(SettleOutcome::Applied, _),
            ) if !self.committed_facts.settled.contains(&(item, token)) => Err(format!(
                "{item:?} is said to be settled under {token:?}, and is not"
            )),
            (_, LeaderResponse::Records(response))
                if response.revision != 0 && !self.records.applied.contains(&response.revision) =>
            {
                Err(format!(
                    "{response:?} confirms a write that was not applied"
                ))
            }
            // `AlreadyTerminal` is valid for an item that still exists if the result came under an
            // earlier lease token. It is wrong only if the item is still leased under this token.
            (
                ClientCallId::Settle { item, token, .. },
                LeaderResponse::Settle(SettleOutcome::AlreadyTerminal, _),
            ) => match self.rows.items().get(&item).map(|row| row.state.clone()) {
                Some(state @ ItemState::Leased { token: now, .. }) if now == token => {
                    Err(format!("{item:?} is said to be over, and is {state:?}"))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_lease_event(&mut self, what: &What) -> Result<(), String> {
        match what {
            What::KeptAlive(kept) => {
                let session = LeaseSessionId(kept.session);
                let written = self.committed_facts.kept_alive.entry(session).or_default();
                *written = written.checked_sub(1).ok_or_else(|| {
                    format!("a keepalive of {session:?} is answered, and not committed")
                })?;
                Ok(())
            }
            What::Handout(handout) => {
                let (session, token) = (LeaseSessionId(handout.session), LeaseToken(handout.token));
                let item = handout.item.as_ref().and_then(item_id_from_wire);
                let item = item.ok_or_else(|| format!("a handout names no item: {handout:?}"))?;
                if self
                    .committed_facts
                    .granted
                    .contains(&(item, session, token))
                {
                    Ok(())
                } else {
                    Err(format!(
                        "{item:?} is handed out to {session:?} under {token:?}, and was not granted so"
                    ))
                }
            }
            _ => Ok(()),
        }
    }
}
