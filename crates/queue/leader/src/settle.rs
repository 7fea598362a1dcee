//! Interprets the results of a delivery attempt. Delivery nodes only report replies. The leader
//! decides whether the remaining recipients are retried or fail, and writes any bounce into the
//! same entry.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use proto::v1::SettleOutcome;
use queue::retry::{self, AttemptHistory, RetryDecision};
use queue::{
    Command, Effect, ItemState, Message, RecipientId, RecipientResult, SettleItem, Timestamp,
    Verdict,
};
use rand::RngExt;

use super::planted::{Mutation as Bug, planted};
use super::report::{DsnRecipient, Reason};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, LeaderOutput, PendingHeaderRead, ShardRows};
use crate::RequestId;

/// Items that one entry settles at most.
const ITEMS_PER_ENTRY_MAX: usize = 256;

/// Approximate maximum bytes of results per entry. One settle has at most 100 results of 1 KB, so
/// the entry's context stays below its 256 KiB limit.
const RESULT_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of DSNs per entry, which keeps the entry below the 1 MiB of one Raft message.
const REPORT_BYTES_MAX: usize = 512 * 1024;

impl Leader {
    /// Decides on the results of one attempt.
    pub fn decide_settle(
        &mut self,
        mut item: SettleItem,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if !self.ready {
            return cx.out.answer_settle(request, SettleOutcome::Busy);
        }
        // This leader is stale, so let the log decide. The proposal will fail and the node retries
        // at the next leader.
        if self.is_behind(item.token.0) {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let Some(row) = cx.rows.items().get(&item.item) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        let success = item.results.iter().any(|r| r.verdict == Verdict::Delivered);
        let refused = !super::lease::is_granted(&row.state, item.token) && !success;
        if refused && !planted(Bug::PassesStale) {
            return cx.out.answer_settle(request, SettleOutcome::Fenced);
        }
        if item.release {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let Some(message) = cx.rows.messages().get(&item.item.message) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        self.decide_retry(&mut item, &row, &message, cx.now);
        if item.give_up && super::lease::is_granted(&row.state, item.token) {
            self.log_given_up(item.item, &row, &message, &item.results, cx);
        }
        if message.is_report && self.fails(&item, &row.state) {
            super::report::log_undeliverable_dsn(item.item, &message, item.results.first());
        }
        let can_receive_dsn = !message.is_report && !message.return_path.is_empty();
        let wanted =
            can_receive_dsn && !Leader::batches_dsns(cx.rows) && self.fails(&item, &row.state);
        if !self.is_urgent(&item, &row, cx) {
            return self.batch_settle_until(
                item,
                Bytes::new(),
                request,
                cx.now + super::SETTLE_WAIT,
            );
        }
        if !wanted {
            return self.batch_settle(item, Bytes::new(), request, cx.now);
        }
        let pending = PendingHeaderRead::Settle(Box::new(item), request);
        self.with_header(pending, &message, cx);
    }

    /// Whether a settle is urgent because something depends on it: a retry, a DSN, revoking a later
    /// lease, or mail that needs the item's window slot or credit.
    fn is_urgent<R>(
        &self,
        item: &SettleItem,
        row: &queue::Item,
        cx: &LeaderContext<'_, R>,
    ) -> bool {
        let delivered = |result: &RecipientResult| result.verdict == Verdict::Delivered;
        let is_done = item.retry.is_none() && !item.give_up && item.results.iter().all(delivered);
        let is_late = !super::lease::is_granted(&row.state, item.token);
        !is_done || is_late || self.scheduler.has_due(&row.destination) || !cx.streams.has_credit()
    }

    /// Decides when the remaining recipients are retried, or that they are given up.
    fn decide_retry(
        &mut self,
        item: &mut SettleItem,
        row: &queue::Item,
        message: &Message,
        now: Instant,
    ) {
        let deferred = item.results.iter().any(|r| r.verdict == Verdict::Deferred);
        let named = item
            .results
            .iter()
            .filter(|r| r.verdict != Verdict::Deferred)
            .count() as u32;
        // Recipients without a result stay unfinished.
        let silent = row.recipients_left > named && !deferred;
        if !(deferred || silent) {
            return;
        }
        let reached = item.results.iter().any(|r| !r.never_reached);
        let history = AttemptHistory {
            attempts: row.attempts + u32::from(reached),
            unreached: if reached { 0 } else { row.unreached + 1 },
            ambiguous: item.results.iter().any(|r| r.ambiguous),
        };
        let time = self.time(now);
        // An immediate retry is only for hosts that did not reply. A host's deferral is respected.
        let answered = item.results.iter().any(|r| r.code > 0);
        if !reached && !answered && self.retry_requested.remove(&item.item) {
            item.retry = Some(time);
            return;
        }
        let jitter = self.rng.random_range(0.0..=1.0);
        let policy = &self.policy.retry;
        let next = match self
            .availability
            .overdue(message, policy.overdue_ms(), time)
        {
            Some(since) => retry::next_overdue(policy, history, time, since, jitter),
            None => retry::next(policy, history, time, message.expires, jitter),
        };
        match next {
            RetryDecision::Retry(at) if at <= message.expires || self.postpone(item, row, at) => {
                item.retry = Some(at);
            }
            // Also give up if the attempt was made but there is no room to postpone the item.
            RetryDecision::Retry(_) | RetryDecision::GiveUp => item.give_up = true,
        }
    }

    /// Postpones overdue mail in memory until `at`, since its row says it is due now. A settle
    /// under a stale lease postpones nothing.
    fn postpone(&mut self, item: &SettleItem, row: &queue::Item, at: Timestamp) -> bool {
        !super::lease::is_granted(&row.state, item.token) || self.scheduler.postpone(item.item, at)
    }

    /// Whether this settle will turn a recipient to failed.
    fn fails(&self, item: &SettleItem, state: &ItemState) -> bool {
        let current = super::lease::is_granted(state, item.token);
        current && (item.give_up || item.results.iter().any(|r| r.verdict == Verdict::Failed))
    }

    /// Composes the bounce once the header block is available, and batches the settle.
    pub(super) fn settle_with_header(
        &mut self,
        mut item: SettleItem,
        request: RequestId,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let (rows, now) = (&mut *cx.rows, cx.now);
        let (Some(row), Some(message)) = (
            rows.items().get(&item.item),
            rows.messages().get(&item.item.message),
        ) else {
            return cx
                .out
                .answer_settle(request, SettleOutcome::AlreadyTerminal);
        };
        let time = self.time(now);
        let failed = failures(&item, &row, rows, time);
        let report = self.compose(
            item.item.message,
            &message,
            &failed,
            Reason::Failed,
            header,
            now,
        );
        let mut data = Bytes::new();
        if let Some((report, body)) = report.filter(|_| !planted(Bug::FailsSilently)) {
            item.reports = vec![report];
            data = body;
        }
        self.batch_settle(item, data, request, now);
    }

    fn batch_settle(&mut self, item: SettleItem, report: Bytes, request: RequestId, now: Instant) {
        self.batch_settle_until(item, report, request, now + super::BATCH_WINDOW);
    }

    fn batch_settle_until(
        &mut self,
        item: SettleItem,
        report: Bytes,
        request: RequestId,
        until: Instant,
    ) {
        self.settles.push((item, request));
        self.settle_data.push(report);
        self.settles_due = Some(self.settles_due.map_or(until, |due| due.min(until)));
    }

    /// Proposes the batched settles when one is due or the keepalive window ends.
    pub(super) fn run_settles<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        let window_ends = self.window_since.map(|since| since + super::BATCH_WINDOW);
        let due = [self.settles_due, window_ends]
            .into_iter()
            .flatten()
            .any(|due| cx.now >= due);
        if !due && self.settles.len() < ITEMS_PER_ENTRY_MAX {
            return;
        }
        self.flush_settles(cx);
    }

    /// Proposes the batched settles immediately.
    pub(super) fn flush_settles<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        self.settles_due = None;
        let mut batch = SettleBatch::default();
        let gathered = std::mem::take(&mut self.settles)
            .into_iter()
            .zip(std::mem::take(&mut self.settle_data));
        for ((item, request), report) in gathered {
            batch.push(item, request, &report);
            if batch.is_full() {
                self.propose_settles(std::mem::take(&mut batch), cx);
            }
        }
        if !batch.items.is_empty() {
            self.propose_settles(batch, cx);
        }
    }

    fn propose_settles<R>(&mut self, mut batch: SettleBatch, cx: &mut LeaderContext<'_, R>) {
        if planted(Bug::SettledEarly) {
            let requests = std::mem::take(&mut batch.requests).into_iter();
            requests.for_each(|id| cx.out.answer_settle(id, SettleOutcome::Applied));
        }
        let command = Command::Settle(batch.items);
        let waiter = Waiter::Settle(batch.requests);
        self.propose(command, batch.data.freeze(), waiter, cx);
    }
}

/// The settles of one entry.
#[derive(Default)]
struct SettleBatch {
    items: Vec<SettleItem>,
    requests: Vec<RequestId>,
    /// The concatenated DSN bodies.
    data: BytesMut,
    /// Approximate size of the results, in bytes.
    results: usize,
}

impl SettleBatch {
    fn push(&mut self, mut item: SettleItem, request: RequestId, report: &Bytes) {
        for r in &mut item.reports {
            r.offset += self.data.len() as u64;
        }
        self.data.extend_from_slice(report);
        self.results += item.results.iter().map(result_bytes).sum::<usize>();
        self.items.push(item);
        self.requests.push(request);
    }

    fn is_full(&self) -> bool {
        self.items.len() >= ITEMS_PER_ENTRY_MAX
            || self.data.len() >= REPORT_BYTES_MAX
            || self.results >= RESULT_BYTES_MAX
    }
}

/// Returns a result's approximate encoded size, in bytes.
fn result_bytes(result: &RecipientResult) -> usize {
    64 + result.text.len() + result.enhanced.len() + result.remote_host.len()
}

/// Returns the recipients that this settle fails: those rejected by a reply and, on give-up, all
/// unfinished ones.
fn failures(
    item: &SettleItem,
    row: &queue::Item,
    rows: &mut impl ShardRows,
    now: Timestamp,
) -> Vec<DsnRecipient> {
    let from = RecipientId {
        item: item.item,
        number: 0,
    };
    let recipients = rows
        .recipients()
        .range(Some(&from), row.recipients as usize);
    let mut failed = Vec::new();
    for (id, recipient) in recipients {
        if id.item != item.item {
            break;
        }
        let before = recipient.result.as_ref().map(|r| r.verdict);
        if matches!(before, Some(Verdict::Delivered | Verdict::Failed)) {
            continue;
        }
        let result = item.results.iter().find(|r| r.recipient == id.number);
        match result.map(|r| r.verdict) {
            Some(Verdict::Delivered) => {}
            verdict if verdict == Some(Verdict::Failed) || item.give_up => {
                let last = result.or(recipient.result.as_ref()).cloned();
                failed.push(DsnRecipient {
                    // The failure is reported immediately, so the last attempt time is now.
                    attempt: last.as_ref().map(|_| now),
                    result: last,
                    ..DsnRecipient::from_rows(&recipient, row)
                });
            }
            _ => {}
        }
    }
    failed
}

/// Answers the requests of an applied Settle entry, in the order of its items.
pub(super) fn answer(requests: Vec<RequestId>, effects: &[Effect], out: &mut LeaderOutput) {
    let outcomes = effects.iter().filter_map(|e| match e {
        Effect::Settled { outcome, .. } => Some(match outcome {
            queue::SettleOutcome::Applied => SettleOutcome::Applied,
            queue::SettleOutcome::AlreadyTerminal => SettleOutcome::AlreadyTerminal,
            queue::SettleOutcome::Fenced => SettleOutcome::Fenced,
        }),
        _ => None,
    });
    let mut outcomes = outcomes.chain(std::iter::repeat(SettleOutcome::Unknown));
    for request in requests {
        out.answer_settle(request, outcomes.next().unwrap_or(SettleOutcome::Unknown));
    }
}
