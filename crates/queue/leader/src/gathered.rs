//! Composes batched DSNs: one for all of a message's recipients that ended since the last DSN, and
//! one delay notification for all delayed ones.
//!
//! The state machine tracks the recipients and due time (`queue::Untold`). The proposed entry
//! queues the DSN and marks the recipients as reported.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use message::Ulid;
use queue::{
    Command, Item, ItemId, ItemState, Message, MessageReport, Recipient, RecipientId, ReportedItem,
    Verdict, version,
};

use super::planted::{Mutation as Bug, planted};
use super::report::{DsnRecipient, Reason};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, PendingHeaderRead, ShardRows};

/// Maximum recipients per DSN. At 512 bytes of reply each, it stays below an entry's 1 MiB. The
/// rest go in the next DSN.
const REPORTED_MAX: usize = 250;
const _: () = assert!(queue::RECIPIENTS_PER_ITEM_MAX <= REPORTED_MAX);

/// The recipients that one DSN entry covers.
#[derive(Default)]
struct DsnBatch {
    items: Vec<ReportedItem>,
    /// Recipients that failed permanently.
    failed: Vec<DsnRecipient>,
    /// Recipients relayed to a server that will not send a DSN.
    relayed: Vec<DsnRecipient>,
    late: Vec<DsnRecipient>,
}

impl Leader {
    /// Whether the active state machine version batches DSNs.
    pub(super) fn batches_dsns(rows: &impl ShardRows) -> bool {
        rows.shard().version_in_force() >= version::GATHERED_REPORTS
    }

    /// Starts a DSN for a message's ended recipients or, if `delayed`, for its delayed ones.
    pub(super) fn run_report(
        &mut self,
        id: Ulid,
        delayed: bool,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(message) = cx.rows.messages().get(&id) else {
            return;
        };
        // One DSN at a time per message. The next one covers the remainder.
        if self.timers_busy.insert(report_timer_id(id)) {
            self.with_header(PendingHeaderRead::Report(id, delayed), &message, cx);
        }
    }

    /// Composes and proposes the DSN once the message's header block is available.
    pub(super) fn report_with_header(
        &mut self,
        id: Ulid,
        delayed: bool,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let Some(message) = cx.rows.messages().get(&id) else {
            self.timers_busy.remove(&report_timer_id(id));
            return;
        };
        let batch = match delayed {
            true => self.collect_delayed(id, &message, cx),
            false => collect_ended(id, &message, cx.rows),
        };
        if batch.items.is_empty() {
            self.timers_busy.remove(&report_timer_id(id));
            return;
        }
        let (reports, data) = self.compose_all(id, &message, &batch, header, cx.now);
        let command = Command::Report(MessageReport {
            message: id,
            delayed,
            items: batch.items,
            reports,
        });
        self.propose(command, data, Waiter::Timer(report_timer_id(id)), cx);
    }

    fn compose_all(
        &mut self,
        id: Ulid,
        message: &Message,
        batch: &DsnBatch,
        header: &Bytes,
        now: Instant,
    ) -> (Vec<queue::Report>, Bytes) {
        let (mut reports, mut data) = (Vec::new(), BytesMut::new());
        for (recipients, reason) in [
            (&batch.failed, Reason::Failed),
            (&batch.relayed, Reason::Relayed),
            (&batch.late, Reason::Delayed),
        ] {
            let composed = self.compose(id, message, recipients, reason, header, now);
            let Some((report, body)) = composed.filter(|_| !planted(Bug::FailsSilently)) else {
                continue;
            };
            let offset = data.len() as u64;
            data.extend_from_slice(&body);
            reports.push(queue::Report { offset, ..report });
        }
        (reports, data.freeze())
    }

    /// Collects the waiting items whose delay notification is due.
    fn collect_delayed(
        &mut self,
        id: Ulid,
        message: &Message,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) -> DsnBatch {
        let time = self.due_until(cx.now);
        let mut batch = DsnBatch::default();
        let Some(since) = self.availability.since(time) else {
            return batch;
        };
        for (item, row) in items(id, message, cx.rows) {
            let waits = matches!(row.state, ItemState::Waiting { .. });
            let due = waits && !row.notice_sent && time >= row.timer && time < message.expires;
            if !due || self.awaits_attempt(&row, message, since, time) {
                continue;
            }
            let mut late = Vec::new();
            for (_, recipient) in recipients_of(item, &row, cx.rows) {
                let notify = recipient.dsn.as_ref().and_then(|dsn| dsn.notify);
                let wanted =
                    notify.is_none_or(|notify| notify.delay) || planted(Bug::NoticeUnwanted);
                if !recipient.is_ended() && wanted {
                    late.push(DsnRecipient::from_rows(&recipient, &row));
                }
            }
            // The entry marks whole items. An item that does not fit stays due, and the next notice
            // names it.
            if batch.late.len() + late.len() > REPORTED_MAX {
                break;
            }
            batch.late.extend(late);
            let number = item.number;
            let recipients = Vec::new();
            batch.items.push(ReportedItem { number, recipients });
            if planted(Bug::NoticePerItem) {
                break;
            }
        }
        batch
    }
}

/// Collects the ended recipients not yet reported to the sender.
fn collect_ended(id: Ulid, message: &Message, rows: &mut impl ShardRows) -> DsnBatch {
    let mut batch = DsnBatch::default();
    let mut left = REPORTED_MAX;
    for (item, row) in items(id, message, rows) {
        if row.unreported == 0 || left == 0 {
            continue;
        }
        let mut recipients = Vec::new();
        for (of, recipient) in recipients_of(item, &row, rows) {
            let Some(at) = recipient.unreported_since.filter(|_| left > 0) else {
                continue;
            };
            let verdict = recipient.result.as_ref().map(|result| result.verdict);
            let one = match verdict {
                Some(Verdict::Delivered) => &mut batch.relayed,
                _ => &mut batch.failed,
            };
            // The last attempt time of expired recipients is not stored.
            let attempt = (verdict == Some(Verdict::Failed)).then_some(at);
            let batch = DsnRecipient::from_rows(&recipient, &row);
            one.push(DsnRecipient { attempt, ..batch });
            recipients.push(of.number);
            left -= 1;
        }
        let number = item.number;
        batch.items.push(ReportedItem { number, recipients });
    }
    if planted(Bug::NamesOne) {
        batch.failed.truncate(1);
    }
    batch
}

fn items(id: Ulid, message: &Message, rows: &mut impl ShardRows) -> Vec<(ItemId, Arc<Item>)> {
    let first = ItemId {
        message: id,
        number: 0,
    };
    let items = rows.items();
    let mut items = items.range(Some(&first), message.items_left as usize);
    items.retain(|(item, _)| item.message == id);
    items
}

fn recipients_of(
    item: ItemId,
    row: &Item,
    rows: &mut impl ShardRows,
) -> Vec<(RecipientId, Arc<Recipient>)> {
    let first = RecipientId { item, number: 0 };
    let recipients = rows.recipients();
    let mut recipients = recipients.range(Some(&first), row.recipients as usize);
    recipients.retain(|(id, _)| id.item == item);
    recipients
}

/// Returns the pseudo item ID that represents a message's DSN among the timers in progress.
fn report_timer_id(message: Ulid) -> ItemId {
    let number = ItemId::REPORT;
    ItemId { message, number }
}
