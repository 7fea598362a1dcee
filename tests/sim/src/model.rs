//! The reference model against which all simulation events are checked.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use message::Ulid;
use queue::{
    Command, Effect, Item, ItemId, ItemState, LeaseSessionId, LeaseToken, LogEntry, MemoryRows,
    Rows, SettleOutcome,
};

use replica::node::Membership;

use crate::duplicates::DeliveryTracker;
use crate::history::EventHistoryModel;
use crate::leader_output::CommittedFacts;
use crate::members::MembershipHistory;
use crate::recipients::RecipientTracker;
use crate::records::KeyValueRecordsModel;
use crate::send_options::SendOptionsModel;

/// The committed log, the state derived from it, and what clients and remote servers have seen.
#[derive(Default)]
pub struct ReferenceModel {
    /// Term and command of each committed entry, by index - 1.
    committed_entries: Vec<(u64, Bytes)>,
    /// The effects of each applied log entry, by index - 1.
    effects: Vec<Vec<Effect>>,
    pub rows: MemoryRows,
    pub history: EventHistoryModel,
    leaders: BTreeMap<u64, u64>,
    /// The candidate that each `(peer, term)` voted for.
    votes: BTreeMap<(u64, u64), u64>,
    pub acked: BTreeSet<Ulid>,
    /// Messages that were created. Each may be created only once.
    pub(crate) created: BTreeSet<Ulid>,
    /// Messages that have left the queue.
    finished: BTreeSet<Ulid>,
    /// Each recipient's expected mail, and the DSNs that senders received.
    pub recipients: RecipientTracker,
    /// The replicated key-value records that the queue must contain.
    pub records: KeyValueRecordsModel,
    pub send_options: SendOptionsModel,
    /// Items on hold.
    pub(crate) held: BTreeSet<ItemId>,
    /// The recipients that remote servers accepted with 250.
    pub deliveries: DeliveryTracker,
    pub(crate) tokens: BTreeMap<ItemId, LeaseToken>,
    /// Upper bound on any replica's wall clock so far, including monotonic drift, in ms.
    pub latest_clock: u64,
    pub grants: u64,
    pub expired: u64,
    /// The committed Raft membership configurations, by log index.
    configurations: MembershipHistory,
    /// The committed lease grants, delivery results and keepalives, against which a leader's
    /// responses to clients are checked.
    pub committed_facts: CommittedFacts,
    /// State digests, by the index of the entry that requested them.
    pub digests: BTreeMap<u64, message::Digest>,
}

impl ReferenceModel {
    /// Records the membership that a replica saw at `index`. Returns `true` if it is new.
    pub fn record_membership(&mut self, index: u64, members: &Membership) -> Result<bool, String> {
        self.configurations.add(index, members)
    }

    /// Returns all current voters.
    pub fn latest_voters(&self) -> BTreeSet<u64> {
        self.configurations.latest_voters()
    }

    /// Returns the term of a committed entry, or 0 if there is none.
    pub fn term_of_entry(&self, index: u64) -> u64 {
        let chosen = index
            .checked_sub(1)
            .and_then(|at| self.committed_entries.get(at as usize));
        chosen.map_or(0, |chosen| chosen.0)
    }

    pub fn committed_index(&self) -> u64 {
        self.committed_entries.len() as u64
    }

    pub fn applied_index(&self) -> u64 {
        self.effects.len() as u64
    }

    pub fn record_leader(&mut self, term: u64, peer: u64) -> Result<(), String> {
        match self.leaders.insert(term, peer) {
            Some(other) if other != peer => {
                Err(format!("two leaders in term {term}: {other} and {peer}"))
            }
            _ => Ok(()),
        }
    }

    /// Records a vote, and checks that `peer` votes only once per term, even across crashes.
    pub fn record_vote(&mut self, peer: u64, term: u64, candidate: u64) -> Result<(), String> {
        match self.votes.insert((peer, term), candidate) {
            Some(other) if other != candidate => Err(format!(
                "peer {peer} votes for {other} and for {candidate} in term {term}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks leader completeness: a leader of the last committed entry's term or later has all
    /// committed entries.
    pub fn check_leader_completeness(&self, peer: u64, term: u64, last: u64) -> Result<(), String> {
        let chosen = self.committed_entries.last().map_or(0, |chosen| chosen.0);
        if term < chosen || last >= self.committed_index() {
            Ok(())
        } else {
            Err(format!(
                "peer {peer} leads in term {term} with entries to {last}, and {} are committed",
                self.committed_index()
            ))
        }
    }

    /// Checks state machine safety: every replica applies the same entries.
    pub fn check_committed_entry(
        &mut self,
        index: u64,
        term: u64,
        context: &Bytes,
    ) -> Result<(), String> {
        if index == self.committed_index() + 1 {
            self.committed_entries.push((term, context.clone()));
            return Ok(());
        }
        match self.committed_entries.get(index as usize - 1) {
            Some(chosen) if *chosen == (term, context.clone()) => Ok(()),
            Some(chosen) => Err(format!(
                "entry {index} is {chosen:?} on one replica and {:?} on another",
                (term, context)
            )),
            None => Err(format!(
                "entry {index} is handed out before {}",
                self.committed_index() + 1
            )),
        }
    }

    /// Checks a replica's effects for an entry against those of the first replica that applied it.
    pub fn apply_and_check_entry(
        &mut self,
        index: u64,
        entry: Option<&LogEntry>,
        effects: &[Effect],
    ) -> Result<(), String> {
        if index <= self.applied_index() {
            return if self.effects[index as usize - 1] == effects {
                Ok(())
            } else {
                Err(format!(
                    "entry {index} has effects {effects:?} on one replica and {:?} on another",
                    self.effects[index as usize - 1]
                ))
            };
        }
        if let Some(entry) = entry {
            let before = self.capture_pre_apply_state(entry)?;
            let ours = queue::apply(&mut self.rows, index, entry);
            if ours != effects {
                return Err(format!(
                    "entry {index} has effects {effects:?}, and in the model {ours:?}"
                ));
            }
            self.check_applied_entry(index, entry, effects, &before)?;
            self.track_effects(entry, effects)?;
            let now = self.rows.shard_state().time;
            self.send_options.check_entry(entry, effects, now)?;
            if let Command::Records(batch) = &entry.command {
                self.records
                    .check_batch(index, batch, effects, &mut self.rows)?;
            }
            self.committed_facts.record_effects(effects);
        }
        self.effects.push(effects.to_vec());
        Ok(())
    }

    fn track_effects(&mut self, entry: &LogEntry, effects: &[Effect]) -> Result<(), String> {
        self.count_expired_items(entry, effects);
        // Handle creations first: a message may finish in the entry that creates its DSN.
        for effect in effects {
            if let Effect::Created { message } = effect {
                self.recipients.record_message_created(*message)?;
            }
        }
        for effect in effects {
            match effect {
                Effect::Granted { .. } => self.grants += 1,
                Effect::Created { message } if !self.created.insert(*message) => {
                    return Err(format!("{message} is created a second time"));
                }
                Effect::SessionOpened { session, kept, .. } => {
                    for kept in kept {
                        let old = self.tokens.insert(kept.item, kept.token);
                        match old {
                            Some(old) if old < kept.token => {
                                self.deliveries
                                    .transfer_lease_grant(kept.item, old, *session, kept.token);
                            }
                            _ => return Err(format!("{:?} is kept after {old:?}", kept.item)),
                        }
                    }
                }
                Effect::SessionEnded { session, .. } => {
                    let expired = matches!(entry.command, Command::ExpireSession { .. });
                    self.deliveries.record_session_ended(*session, expired);
                }
                Effect::Revoke { item, session } => self.deliveries.revoked(*item, *session),
                Effect::Settled { item, token, .. } => self.deliveries.record_settle(*item, *token),
                _ => {}
            }
        }
        // Check finished messages last: one may expire in the entry that ends its lease session.
        for effect in effects {
            if let Effect::Finished { message } = effect {
                self.finished.insert(*message);
                self.recipients
                    .check_finished_message(*message, &self.deliveries)?;
            }
        }
        Ok(())
    }

    /// Counts items that failed because they expired.
    fn count_expired_items(&mut self, entry: &LogEntry, effects: &[Effect]) {
        let settled = effects.iter().filter_map(|effect| match effect {
            Effect::Settled { outcome, .. } => Some(*outcome),
            _ => None,
        });
        let expired = match &entry.command {
            Command::Settle(items) => {
                let outcomes = items.iter().zip(settled);
                let applied = |outcome| outcome == SettleOutcome::Applied;
                let given_up = outcomes.filter(|(item, outcome)| item.give_up && applied(*outcome));
                given_up.count()
            }
            Command::ItemTimerCommand(timer) if timer.expire => {
                let row = self.item(timer.item);
                let ended = row.is_none_or(|row| row.state == ItemState::Settled);
                usize::from(ended)
            }
            _ => 0,
        };
        self.expired += expired as u64;
    }

    /// Returns whether a message was ever created.
    pub fn was_message_created(&self, id: Ulid) -> bool {
        self.created.contains(&id)
    }

    fn item(&mut self, id: ItemId) -> Option<std::sync::Arc<Item>> {
        self.rows.items().get(&id)
    }

    /// Checks that a delivery node that sends an item's final SMTP dot holds the item's current
    /// lease, or a lease that was just revoked because an earlier holder reported a successful
    /// delivery late.
    pub fn check_final_dot(
        &mut self,
        item: ItemId,
        session: LeaseSessionId,
        token: LeaseToken,
    ) -> Result<(), String> {
        let held = self.item(item).is_some_and(|row| {
            matches!(
                row.state,
                ItemState::Leased { session: s, token: t, .. } if s == session && t == token
            )
        });
        if held || self.deliveries.was_lease_revoked(item, session) {
            Ok(())
        } else {
            Err(format!(
                "{item:?} is sent under {session:?} with {token:?}, but the log says {:?}",
                self.item(item).map(|row| row.state.clone())
            ))
        }
    }

    /// Checks that every acknowledged message is queued or finished. Recipients were checked when
    /// it finished.
    pub fn check_no_message_lost(&mut self) -> Result<(), String> {
        for id in self.acked.clone() {
            let queued = self.rows.messages().get(&id).is_some();
            if !self.finished.contains(&id) && !queued {
                return Err(format!("acknowledged message {id} is lost"));
            }
        }
        Ok(())
    }

    /// Describes any leaked state: remembered IDs, uploads, timers, expiring records, item counts
    /// or dead lease sessions.
    pub fn describe_leaked_state(&mut self, sessions: usize) -> Option<String> {
        let state = self.rows.shard_state();
        let counts = [
            (
                "remembered ids",
                self.rows.dedupe_records().range(None, 9).len(),
                0,
            ),
            (
                "forget rows",
                self.rows.dedupe_expiries().range(None, 9).len(),
                0,
            ),
            ("uploads", self.rows.uploads().range(None, 9).len(), 0),
            ("octets of uploads", state.upload_bytes as usize, 0),
            ("timers", self.rows.timers().range(None, 9).len(), 0),
            (
                "expiring records",
                self.rows.record_expiries().range(None, 9).len(),
                0,
            ),
            ("labels", self.rows.annotations().range(None, 9).len(), 0),
            ("waiting", state.waiting as usize, 0),
            ("leased", state.leased as usize, 0),
            (
                "sessions",
                self.rows.sessions().range(None, 9).len(),
                sessions,
            ),
        ];
        let over = counts.iter().find(|(_, count, most)| count > most)?;
        Some(format!("{}: {}", over.0, over.1))
    }

    /// Describes one undelivered item, for failure messages.
    pub fn describe_first_undelivered(&mut self) -> String {
        let waits = self.rows.due_index().range(None, 1).pop();
        let leased = self.rows.leased_index().range(None, 1).pop();
        let any = self.rows.items().range(None, 1).pop();
        format!("waits: {waits:?}; leased: {leased:?}; first: {any:?}")
    }

    /// Returns the number of items waiting for an attempt, results, a DSN or an administrator.
    pub fn undelivered_count(&mut self) -> usize {
        self.rows.items().range(None, usize::MAX).len()
    }
}
