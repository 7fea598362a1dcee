//! A minimal reference model of the state machine, without index rows, counters or bodies.

use std::collections::{BTreeMap, BTreeSet};

use message::Ulid;
use queue::*;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModelItemState {
    Waiting(u64),
    Leased(u64, u64),
    Held,
    Settled,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RecipientOutcome {
    Delivered,
    Failed,
    Dropped,
}

#[derive(Clone, PartialEq, Debug)]
pub struct ModelItem {
    pub state: ModelItemState,
    pub unfinished: BTreeSet<u32>,
    pub lost_attempts: u32,
    pub pending_action: Option<AdminAction>,
    pub delay_notified: bool,
    /// Failed recipients not yet reported to the sender.
    pub unreported: BTreeSet<u32>,
}

#[derive(Clone, Debug)]
pub struct ModelMessage {
    pub facts: MessageEnvelope,
    pub appended: u64,
    pub expires: u64,
    pub notice: Option<u64>,
    pub report: bool,
}

#[derive(Clone, Default, Debug)]
pub struct Model {
    pub now: u64,
    pub index: u64,
    pub messages: BTreeMap<Ulid, ModelMessage>,
    pub items: BTreeMap<ItemId, ModelItem>,
    /// Lease sessions by ID, each with its node name, boot ID and request sequence number.
    pub sessions: BTreeMap<u64, ((String, String), u64)>,
    version: u32,
    pub chunks: BTreeMap<Ulid, (u32, u64)>,
    /// IDs of finished messages, with the time until which each must be retained.
    pub finished: BTreeMap<Ulid, u64>,
    /// The final outcome of each recipient.
    pub recipient_outcomes: BTreeMap<(ItemId, u32), RecipientOutcome>,
    /// Every message that was created, with its recipients.
    pub created: BTreeMap<Ulid, Vec<(ItemId, u32)>>,
    /// Finished IDs that the real state machine retained before this entry. It may retain them
    /// longer than required.
    pub retained_ids: BTreeSet<Ulid>,
    /// Messages with a failure that a late success undid.
    pub undone: BTreeSet<Ulid>,
    /// Messages with an item that an admin dropped while it only awaited its DSN.
    pub reports_dropped: BTreeSet<Ulid>,
    /// Outcomes of the last Settle command.
    pub outcomes: Vec<SettleOutcome>,
    /// The `(session, token)` of every lease granted so far, by item.
    pub grants: BTreeMap<ItemId, Vec<(u64, u64)>>,
}

impl Model {
    /// Whether the item's failures are reported to the sender in a batched DSN.
    fn uses_batched_dsn(&self, id: ItemId) -> bool {
        let message = self.messages.get(&id.message);
        let has_sender = message.is_some_and(|m| !m.report && !m.facts.return_path.is_empty());
        let item = self.items.get(&id);
        let dropped = item.is_some_and(|item| item.pending_action == Some(AdminAction::Drop));
        self.version >= 4 && has_sender && !dropped
    }

    fn set_recipient_outcome(&mut self, id: ItemId, recipient: u32, outcome: RecipientOutcome) {
        let needs_report = self.uses_batched_dsn(id) && outcome == RecipientOutcome::Failed;
        if self
            .items
            .get_mut(&id)
            .is_some_and(|item| item.unfinished.remove(&recipient))
        {
            if let Some(item) = self.items.get_mut(&id).filter(|_| needs_report) {
                item.unreported.insert(recipient);
            }
            assert_eq!(
                self.recipient_outcomes.insert((id, recipient), outcome),
                None,
                "{id:?} {recipient} met two fates"
            );
        }
    }

    /// Gives all unfinished recipients of an item the same outcome. Returns whether there were any.
    fn finish_remaining_recipients(&mut self, id: ItemId, outcome: RecipientOutcome) -> bool {
        let open = self
            .items
            .get(&id)
            .map(|item| item.unfinished.clone())
            .unwrap_or_default();
        open.iter()
            .for_each(|recipient| self.set_recipient_outcome(id, *recipient, outcome));
        if let Some(item) = self
            .items
            .get_mut(&id)
            .filter(|_| outcome == RecipientOutcome::Dropped)
        {
            if item.state == ModelItemState::Settled {
                self.reports_dropped.insert(id.message);
            }
            item.unreported.clear();
        }
        self.end_item_if_done(id);
        !open.is_empty()
    }

    pub(super) fn end_item_if_done(&mut self, id: ItemId) -> bool {
        if !self
            .items
            .get(&id)
            .is_some_and(|item| item.unfinished.is_empty())
        {
            return false;
        }
        if let Some(item) = self.items.get_mut(&id).filter(|i| !i.unreported.is_empty()) {
            item.state = ModelItemState::Settled;
            return true;
        }
        self.items.remove(&id);
        if !self.items.keys().any(|other| other.message == id.message) {
            let message = self.messages.remove(&id.message).expect("lives");
            self.finished.insert(
                id.message,
                message.appended.saturating_add(DEDUPE_WINDOW_MS),
            );
        }
        true
    }

    pub(super) fn create(&mut self, message: ModelMessage, grants: &[AppendTimeLeaseGrant]) {
        let id = message.facts.message;
        // An ID whose dedupe record has expired is treated as a new message.
        self.finished.remove(&id);
        self.recipient_outcomes
            .retain(|(item, _), _| item.message != id);
        self.grants.retain(|item, _| item.message != id);
        let mut all = Vec::new();
        for (number, facts) in (0..).zip(&message.facts.items) {
            let item = ItemId {
                message: id,
                number,
            };
            let grant = grants
                .iter()
                .find(|g| g.number == number && self.sessions.contains_key(&g.session.0));
            let place = match grant {
                Some(grant) => self.record_lease_grant(item, grant.session.0),
                None => ModelItemState::Waiting(self.now),
            };
            let open: BTreeSet<u32> = (0..facts.recipients.len() as u32).collect();
            all.extend(open.iter().map(|recipient| (item, *recipient)));
            self.items.insert(
                item,
                ModelItem {
                    state: place,
                    unfinished: open,
                    lost_attempts: 0,
                    pending_action: None,
                    delay_notified: false,
                    unreported: BTreeSet::new(),
                },
            );
        }
        self.created.insert(id, all);
        self.messages.insert(id, message);
    }

    fn record_lease_grant(&mut self, id: ItemId, session: u64) -> ModelItemState {
        self.grants
            .entry(id)
            .or_default()
            .push((session, self.index));
        ModelItemState::Leased(session, self.index)
    }

    fn end_lease(&mut self, id: ItemId, due: u64) {
        let (now, expires) = (self.now, self.messages[&id.message].expires);
        let Some(item) = self.items.get_mut(&id) else {
            return;
        };
        match item.pending_action.take() {
            Some(AdminAction::Drop) => {
                self.finish_remaining_recipients(id, RecipientOutcome::Dropped);
            }
            Some(_) => item.state = ModelItemState::Held,
            None => item.state = ModelItemState::Waiting(due.min(expires).max(now)),
        }
    }

    fn handle_lost_attempt(&mut self, id: ItemId, retry: u64) {
        let now = self.now;
        let Some(item) = self.items.get_mut(&id) else {
            return;
        };
        item.lost_attempts += 1;
        if item.lost_attempts >= 5 && item.pending_action.is_none() {
            item.state = ModelItemState::Held;
        } else {
            let due = if item.lost_attempts == 1 { now } else { retry };
            self.end_lease(id, due);
        }
    }

    /// Queues the bounces of an entry that failed some recipients of a message.
    fn queue_unbatched_bounces(
        &mut self,
        about: Option<ModelMessage>,
        reports: &[QueuedDsn],
        failed: bool,
    ) {
        let Some(about) = about else { return };
        if !failed || self.version >= 4 {
            return;
        }
        self.enqueue_dsn_messages(&about, reports);
    }

    pub(super) fn is_known_message(&self, id: Ulid) -> bool {
        self.messages.contains_key(&id) || self.retained_ids.contains(&id)
    }

    pub fn apply(&mut self, index: u64, facts: &LogEntry) {
        self.index = index;
        self.now = self.now.max(facts.time.0);
        self.outcomes.clear();
        match &facts.command {
            Command::Append(append) => self.append(append),
            Command::BodyChunk { message, seq, .. } => {
                let known = self.is_known_message(*message);
                let have = self.chunks.get(message).map_or(0, |(have, _)| *have);
                if !known && *seq == have {
                    self.chunks.insert(*message, (have + 1, self.now));
                }
            }
            Command::ExpireUpload { messages } => {
                let now = self.now;
                self.chunks
                    .retain(|id, (_, last)| !messages.contains(id) || *last + UPLOAD_IDLE_MS > now);
            }
            Command::OpenSession(open) => self.open(open),
            Command::LeaseBatch(window) => self.apply_lease_batch(window),
            Command::ExpireSession { session, retry } => {
                if self.sessions.remove(&session.0).is_some() {
                    self.items_leased_to(session.0)
                        .into_iter()
                        .for_each(|id| self.handle_lost_attempt(id, retry.0));
                }
            }
            Command::Settle(items) => items.iter().for_each(|item| self.apply_settle(item)),
            Command::ItemTimerCommand(timer) => self.apply_item_timer(timer),
            Command::Report(report) => self.apply_dsn_command(report),
            Command::Admin(admin) => admin
                .items
                .iter()
                .for_each(|id| self.apply_admin_action(*id, admin.action)),
            Command::SetVersion { version } => self.version = self.version.max(*version),
            Command::Records(_) | Command::Note { .. } | Command::VerifyDigest { .. } => {}
        }
    }

    fn append(&mut self, append: &AppendCommand) {
        let id = append.facts.message;
        let upload = self.chunks.remove(&id);
        if self.is_known_message(id) {
            return;
        }
        if append.facts.chunks > 0 && upload.is_none_or(|(have, _)| have != append.facts.chunks) {
            return;
        }
        let message = ModelMessage {
            facts: append.facts.clone(),
            appended: self.now,
            expires: append.expires.0,
            notice: append.delay_notice_at.map(|notice| notice.0),
            report: false,
        };
        self.create(message, &append.express_grants);
    }

    fn items_leased_to(&self, session: u64) -> Vec<ItemId> {
        let of =
            |item: &ModelItem| matches!(item.state, ModelItemState::Leased(by, _) if by == session);
        self.items
            .iter()
            .filter(|(_, item)| of(item))
            .map(|(id, _)| *id)
            .collect()
    }

    fn open(&mut self, open: &OpenSession) {
        let name = (open.node.to_string(), open.boot_id.to_string());
        let ordered = self.version >= 2;
        let sequence = if ordered { open.sequence } else { 0 };
        let of_name = self
            .sessions
            .iter()
            .filter(|(_, (other, _))| *other == name);
        let older: Vec<(u64, u64)> = of_name.map(|(id, (_, at))| (*id, *at)).collect();
        if ordered && older.iter().any(|(_, at)| *at > sequence) {
            return;
        }
        let older: Vec<u64> = older.into_iter().map(|(id, _)| id).collect();
        for session in older {
            self.sessions.remove(&session);
            for id in self.items_leased_to(session) {
                if open.final_dot_sent.contains(&id) {
                    let place = self.record_lease_grant(id, self.index);
                    self.items.get_mut(&id).expect("lives").state = place;
                } else if open.handed_back.contains(&id) {
                    self.end_lease(id, self.now);
                } else {
                    self.handle_lost_attempt(id, open.retry_at.0);
                }
            }
        }
        self.sessions.insert(self.index, (name, sequence));
    }

    fn apply_lease_batch(&mut self, window: &LeaseBatch) {
        for batch in &window.grants {
            for (id, _) in &batch.items {
                let due = match self.items.get(id).map(|item| item.state) {
                    Some(ModelItemState::Waiting(due))
                        if self.sessions.contains_key(&batch.session.0) =>
                    {
                        due
                    }
                    _ => continue,
                };
                if due <= self.now {
                    let place = self.record_lease_grant(*id, batch.session.0);
                    self.items.get_mut(id).expect("lives").state = place;
                }
            }
        }
    }

    fn apply_settle(&mut self, settle: &ItemDeliveryReport) {
        let left = |model: &Model| {
            model
                .items
                .get(&settle.item)
                .map(|item| (item.state, (item.unfinished.len(), item.unreported.len())))
        };
        let before = left(self);
        self.settle_item(settle);
        let success = settle
            .results
            .iter()
            .any(|result| result.verdict == DeliveryVerdict::Delivered);
        self.outcomes.push(match before {
            None => SettleOutcome::AlreadyTerminal,
            Some((place, _))
                if place == ModelItemState::Leased(settle.session.0, settle.token.0) =>
            {
                SettleOutcome::Applied
            }
            Some(_) if !success => SettleOutcome::Fenced,
            Some(_) if before == left(self) => SettleOutcome::AlreadyTerminal,
            Some(_) => SettleOutcome::Applied,
        });
    }

    fn settle_item(&mut self, settle: &ItemDeliveryReport) {
        let id = settle.item;
        let Some(item) = self.items.get(&id).cloned() else {
            return;
        };
        let about = self.messages.get(&id.message).cloned();
        let current = item.state == ModelItemState::Leased(settle.session.0, settle.token.0);
        let mut failed = false;
        for result in &settle.results {
            let open = self
                .items
                .get(&id)
                .is_some_and(|item| item.unfinished.contains(&result.recipient));
            let late = (id, result.recipient);
            let undoes = !current && result.verdict == DeliveryVerdict::Delivered;
            if let Some(item) = self.items.get_mut(&id).filter(|_| undoes)
                && item.unreported.remove(&result.recipient)
            {
                self.recipient_outcomes
                    .insert(late, RecipientOutcome::Delivered);
                self.undone.insert(id.message);
            }
            match result.verdict {
                DeliveryVerdict::Delivered => {
                    self.set_recipient_outcome(id, result.recipient, RecipientOutcome::Delivered)
                }
                DeliveryVerdict::Failed if current => {
                    self.set_recipient_outcome(id, result.recipient, RecipientOutcome::Failed);
                    failed |= open;
                }
                _ => {}
            }
        }
        if self.end_item_if_done(id) || !current {
            return self.queue_unbatched_bounces(
                about,
                &settle.reports,
                failed && item.pending_action != Some(AdminAction::Drop),
            );
        }
        if !settle.results.is_empty() {
            self.items.get_mut(&id).expect("lives").lost_attempts = 0;
        }
        if settle.give_up && !settle.release && item.pending_action != Some(AdminAction::Drop) {
            failed |= self.finish_remaining_recipients(id, RecipientOutcome::Failed);
        } else {
            match (settle.release, settle.retry_at) {
                (true, Some(retry)) => self.handle_lost_attempt(id, retry.0),
                (true, None) => self.end_lease(id, self.now),
                (false, retry) => {
                    self.end_lease(id, retry.map_or(self.now + 300_000, |retry| retry.0))
                }
            }
        }
        self.queue_unbatched_bounces(
            about,
            &settle.reports,
            failed && item.pending_action != Some(AdminAction::Drop),
        );
    }

    fn apply_item_timer(&mut self, timer: &ItemTimerCommand) {
        let id = timer.item;
        let Some(item) = self.items.get_mut(&id) else {
            return;
        };
        let message = self.messages[&id.message].clone();
        if !matches!(item.state, ModelItemState::Waiting(_)) {
            return;
        }
        if timer.expire {
            if self.now >= message.expires {
                self.finish_remaining_recipients(id, RecipientOutcome::Failed);
                self.queue_unbatched_bounces(Some(message), &timer.reports, true);
            }
        } else if !item.delay_notified
            && self.now
                >= message
                    .notice
                    .unwrap_or(message.expires)
                    .min(message.expires)
        {
            item.delay_notified = true;
            self.enqueue_dsn_messages(&message, &timer.reports);
        }
    }

    fn apply_admin_action(&mut self, id: ItemId, action: AdminAction) {
        let now = self.now;
        let Some(item) = self.items.get_mut(&id) else {
            return;
        };
        match (action, item.state) {
            (AdminAction::Hold, ModelItemState::Waiting(_)) => item.state = ModelItemState::Held,
            (AdminAction::Hold, ModelItemState::Leased(..)) if item.pending_action.is_none() => {
                item.pending_action = Some(action)
            }
            (AdminAction::Release, ModelItemState::Held) => {
                item.lost_attempts = 0;
                self.end_lease(id, now);
            }
            (AdminAction::Release, ModelItemState::Leased(..))
                if item.pending_action == Some(AdminAction::Hold) =>
            {
                item.pending_action = None
            }
            (AdminAction::Retry, ModelItemState::Waiting(due)) if due > now => {
                self.end_lease(id, now)
            }
            (AdminAction::Drop, ModelItemState::Leased(..)) => item.pending_action = Some(action),
            (AdminAction::Drop, _) => {
                self.finish_remaining_recipients(id, RecipientOutcome::Dropped);
            }
            _ => {}
        }
    }
}
