//! Batches DSNs, so that a message to thirty dead domains causes a single bounce.
//!
//! The entry that ends a recipient marks it as unreported. An item with no unfinished recipients
//! but some unreported ones becomes [`ItemState::Settled`], and its message records when the DSN is
//! due. [`Command::Report`](crate::Command::Report) queues the DSN and clears the marks in one
//! entry. Each recipient is therefore reported once, even across a leader change.

use message::Ulid;

use crate::apply::Shard;
use crate::planted::{Mutation, planted};
use crate::{
    Effect, Item, ItemId, ItemState, Message, MessageOutcome, MessageReport, PendingDsn, Recipient,
    RecipientId, RecipientResult, ReportedItem, SettleItem, TimerKey, Timestamp, Verdict, version,
};

/// How long a DSN waits for more recipients after the first one ends, in ms. Most rejections arrive
/// within seconds, and a 30 s delay is harmless.
pub const DSN_BATCH_DELAY_MS: u64 = 30_000;

impl Shard<'_> {
    /// Whether this message's recipients are reported in batched DSNs.
    pub(crate) fn batches_dsns(&self, message: &Message) -> bool {
        self.supports_version(version::GATHERED_REPORTS)
            && !message.is_report
            && !message.return_path.is_empty()
    }

    /// Whether this result requires a DSN (RFC 3461 section 4.1). `message` must be one whose
    /// sender can receive DSNs.
    pub(crate) fn needs_dsn(
        &mut self,
        id: RecipientId,
        message: &Message,
        result: &RecipientResult,
    ) -> bool {
        let notify = match &message.dsn {
            Some(_) => self.rows.recipients().get(&id),
            None => None,
        };
        let notify = notify.and_then(|row| row.dsn.as_ref()?.notify);
        match result.verdict {
            Verdict::Deferred => false,
            Verdict::Failed => {
                notify.is_none_or(|notify| notify.failure) || planted(Mutation::NotifyIgnored)
            }
            Verdict::Delivered => {
                let wanted = notify.is_some_and(|notify| notify.success);
                let passed = result.dsn_passed && !planted(Mutation::DsnPassedIgnored);
                wanted && !passed && !planted(Mutation::SuccessUntold)
            }
        }
    }

    /// Fails all unfinished recipients of an item.
    pub(crate) fn fail_open_recipients(&mut self, id: ItemId, item: &mut Item) {
        item.recipients_left = 0;
        let first = RecipientId {
            item: id,
            number: 0,
        };
        let rows = self
            .rows
            .recipients()
            .range(Some(&first), item.recipients as usize);
        for (key, row) in rows.into_iter().filter(|(key, _)| key.item == id) {
            let notify = row.dsn.as_ref().and_then(|dsn| dsn.notify);
            if row.is_ended() || notify.is_some_and(|notify| !notify.failure) {
                continue;
            }
            item.unreported += 1;
            let row = Recipient {
                unreported_since: Some(self.now),
                ..(*row).clone()
            };
            self.rows.recipients().put(key, row);
        }
    }

    /// Handles an item whose recipients have all ended. Removes it, or keeps it until its DSN is
    /// queued.
    pub(crate) fn end_or_settle(
        &mut self,
        id: ItemId,
        before: &Item,
        item: Item,
        message: &Message,
        ending: MessageOutcome,
    ) {
        if item.unreported == 0 {
            return self.end_item(id, before, message, ending);
        }
        let more = item.unreported - before.unreported;
        let item = Item {
            state: ItemState::Settled,
            pending_action: None,
            ..item
        };
        self.transition(id, Some(before), Some(item), message);
        self.add_to_pending_dsn(id.message, more, 1, ending);
    }

    /// Adds recipients and settled items to the message's pending DSN.
    pub(crate) fn add_to_pending_dsn(
        &mut self,
        id: Ulid,
        recipients: u32,
        items: u32,
        ending: MessageOutcome,
    ) {
        if recipients + items == 0 {
            return;
        }
        let Some(row) = self.rows.messages().get(&id) else {
            return;
        };
        let mut row = (*row).clone();
        row.ending = row.ending.max(ending);
        let mut pending = row.pending_dsn.unwrap_or(PendingDsn {
            recipients: 0,
            items: 0,
            due: self.now.plus(DSN_BATCH_DELAY_MS),
        });
        pending.recipients += recipients;
        pending.items += items;
        if planted(Mutation::ReportLate) {
            pending.due = self.now.plus(DSN_BATCH_DELAY_MS);
        }
        self.set_pending_dsn(id, &mut row, pending);
        self.rows.messages().put(id, row);
    }

    /// Sets a message's pending DSN and its timer. The DSN is due immediately if all items are
    /// settled.
    pub(crate) fn set_pending_dsn(&mut self, id: Ulid, row: &mut Message, mut pending: PendingDsn) {
        if pending.items == row.items_left || planted(Mutation::ReportEarly) {
            pending.due = pending.due.min(self.now);
        }
        let after = (pending.recipients > 0).then_some(pending);
        let before = std::mem::replace(&mut row.pending_dsn, after);
        let due = |pending: Option<PendingDsn>| pending.map(|pending| pending.due);
        if due(before) == due(after) {
            return;
        }
        if let Some(due) = due(before) {
            self.rows.timers().delete(&report_key(id, due));
        }
        if let Some(due) = due(after).filter(|_| !planted(Mutation::ReportForgotten)) {
            self.rows.timers().put(report_key(id, due), ());
            self.emit(Effect::ReportDue { message: id, due });
        }
    }

    pub(crate) fn report(&mut self, report: &MessageReport) {
        let Some(message) = self.rows.messages().get(&report.message) else {
            return;
        };
        let holds = match report.delayed {
            true => report
                .items
                .iter()
                .all(|item| self.is_late(item, report.message)),
            false => report
                .items
                .iter()
                .all(|item| self.is_unreported(item, report.message)),
        };
        // The DSN is stale if a former leader's entry or an admin action came first.
        let stale = !holds && !planted(Mutation::StaleReport);
        if stale || report.items.is_empty() {
            return;
        }
        for item in &report.items {
            let id = ItemId {
                message: report.message,
                number: item.number,
            };
            match report.delayed {
                true if planted(Mutation::NoticeRepeated) => {}
                true => self.note_delay(id),
                false => self.mark_reported(id, &item.recipients),
            }
        }
        self.append_reports(&report.reports, &message);
    }

    fn is_unreported(&mut self, reported: &ReportedItem, message: Ulid) -> bool {
        let item = ItemId {
            message,
            number: reported.number,
        };
        let recipients = self.rows.recipients();
        let mut numbers = reported.recipients.iter();
        !reported.recipients.is_empty()
            && reported.recipients.is_sorted_by(|a, b| a < b)
            && numbers.all(|number| {
                let row = recipients.get(&RecipientId {
                    item,
                    number: *number,
                });
                row.is_some_and(|row| row.unreported_since.is_some())
            })
    }

    /// Marks these recipients as reported by this entry.
    fn mark_reported(&mut self, id: ItemId, recipients: &[u32]) {
        let Some((before, message)) = self.item_with_message(id) else {
            return;
        };
        if planted(Mutation::ToldAgain) {
            return;
        }
        for number in recipients {
            let key = RecipientId {
                item: id,
                number: *number,
            };
            if let Some(row) = self.rows.recipients().get(&key) {
                let row = Recipient {
                    unreported_since: None,
                    ..(*row).clone()
                };
                self.rows.recipients().put(key, row);
            }
        }
        self.reduce_unreported(id, &before, &message, recipients.len() as u32);
    }

    /// Reduces the unreported recipient counts of an item and its message.
    fn reduce_unreported(&mut self, id: ItemId, before: &Item, message: &Message, recipients: u32) {
        let item = Item {
            unreported: before.unreported.saturating_sub(recipients),
            ..before.clone()
        };
        if item.state == ItemState::Settled && item.unreported == 0 {
            return self.end_item(id, before, message, MessageOutcome::Delivered);
        }
        self.rows.items().put(id, item);
        let Some(mut pending) = message.pending_dsn else {
            return;
        };
        let mut row = message.clone();
        pending.recipients = pending.recipients.saturating_sub(recipients);
        self.set_pending_dsn(id.message, &mut row, pending);
        self.rows.messages().put(id.message, row);
    }

    /// Replaces unreported failures with a late success, so that no false bounce is sent. Returns
    /// whether any failure was undone.
    pub(crate) fn undo_failures(&mut self, settle: &SettleItem) -> bool {
        let (id, results) = (settle.item, &settle.results);
        let Some((before, message)) = self
            .item_with_message(id)
            .filter(|(item, _)| item.unreported > 0)
        else {
            return false;
        };
        let mut undone = 0;
        let delivered = results.iter().filter(|r| r.verdict == Verdict::Delivered);
        for result in delivered {
            let key = RecipientId {
                item: id,
                number: result.recipient,
            };
            let row = self.rows.recipients().get(&key);
            let failed = |row: &Recipient| {
                let verdict = row.result.as_ref().map(|result| result.verdict);
                row.unreported_since.is_some() && verdict != Some(Verdict::Delivered)
            };
            if let Some(row) = row.filter(|row| failed(row)) {
                let row = Recipient {
                    result: Some(result.stored()),
                    unreported_since: None,
                    ..(*row).clone()
                };
                self.rows.recipients().put(key, row);
                self.record_result((id, &*before, &*message), settle.session, result, true);
                undone += 1;
            }
        }
        if undone > 0 {
            self.reduce_unreported(id, &before, &message, undone);
        }
        undone > 0
    }

    fn is_late(&mut self, reported: &ReportedItem, message: Ulid) -> bool {
        let item = self.rows.items().get(&ItemId {
            message,
            number: reported.number,
        });
        item.is_some_and(|item| {
            let waits = matches!(item.state, ItemState::Waiting { .. });
            waits && !item.notice_sent && self.now >= item.timer
        })
    }

    /// Records that this entry sends the item's delay notification.
    pub(crate) fn note_delay(&mut self, id: ItemId) {
        let Some((before, message)) = self.item_with_message(id) else {
            return;
        };
        let item = Item {
            notice_sent: true,
            timer: message.expires,
            ..(*before).clone()
        };
        let key = |at| TimerKey { at, item: id };
        self.rows.timers().delete(&key(before.timer));
        self.rows.timers().put(key(item.timer), ());
        self.rows.items().put(id, item);
    }
}

/// Returns the `timers` key of a message's pending DSN.
pub(crate) fn report_key(message: Ulid, due: Timestamp) -> TimerKey {
    let number = ItemId::REPORT;
    TimerKey {
        at: due,
        item: ItemId { message, number },
    }
}
