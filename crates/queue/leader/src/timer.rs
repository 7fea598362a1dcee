//! Delay notifications and expiry of waiting items. A leased item expires at its next settle, and a
//! held one never does.
//!
//! Mail bounces only after an attempt. An expired item that can still be leased gets its last
//! attempt, and no DSN is sent for mail that could not be tried yet. Such items stay in the table,
//! so each scan resumes where the previous one ended to keep them from blocking others.

use bytes::Bytes;
use queue::{
    Command, Item, ItemId, ItemState, ItemTimer, Message, RecipientId, TimerKey, Timestamp, Verdict,
};

use super::planted::{Mutation as Bug, planted};
use super::report::{DsnRecipient, Reason};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, PendingHeaderRead, ShardRows};

/// Timer rows per read.
const TIMERS_PER_READ: usize = 2 * CONCURRENT_TIMERS_MAX;

/// Maximum reads per scan when all rows are due. Takes a few milliseconds per second.
const READS_MAX: usize = 8;

/// Maximum timers processed concurrently. Each may need a header read and a log entry.
const CONCURRENT_TIMERS_MAX: usize = 64;

/// More timers are started once only this many are in progress. A large backlog is then limited by
/// log throughput, not to 64 per second.
const TIMERS_REFILL: usize = CONCURRENT_TIMERS_MAX / 2;

impl Leader {
    pub(super) fn run_timers(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let time = self.due_until(cx.now);
        self.timers_left = false;
        let mut from = self.timers_from.take();
        // Without delivery nodes, no mail can be attempted and no DSN can be sent.
        let Some(since) = self.availability.since(time) else {
            return;
        };
        for _ in 0..READS_MAX {
            let page = cx.rows.timers().range(from.as_ref(), TIMERS_PER_READ);
            let whole = page.len() == TIMERS_PER_READ;
            for (key, _) in page {
                if key.at > time {
                    return;
                }
                if self.timers_busy.len() >= CONCURRENT_TIMERS_MAX {
                    (self.timers_left, self.timers_from) = (true, Some(key));
                    return;
                }
                self.run_timer(key.item, since, time, cx);
                from = Some(next_timer_key(key));
            }
            if !whole {
                return;
            }
        }
        self.timers_from = from;
    }

    fn run_timer(
        &mut self,
        item: ItemId,
        since: Timestamp,
        time: Timestamp,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if item.number == ItemId::REPORT {
            return self.run_report(item.message, false, cx);
        }
        if self.timers_busy.contains(&item) {
            return;
        }
        let Some(row) = cx.rows.items().get(&item) else {
            return;
        };
        let Some(message) = cx.rows.messages().get(&item.message) else {
            return;
        };
        let waits = matches!(row.state, ItemState::Waiting { .. });
        let tried = self.awaits_attempt(&row, &message, since, time);
        if !waits || (tried && !planted(Bug::Hasty)) {
            return;
        }
        let expire = time >= message.expires;
        let can_receive_dsn = !message.is_report && !message.return_path.is_empty();
        let gathers = Leader::batches_dsns(cx.rows);
        if can_receive_dsn && gathers && !expire {
            return self.run_report(item.message, true, cx);
        }
        self.timers_busy.insert(item);
        if expire {
            self.log_given_up(item, &row, &message, &[], cx);
            if message.is_report {
                super::report::log_undeliverable_dsn(item, &message, None);
            }
        }
        if !can_receive_dsn || gathers {
            self.propose_timer(item, expire, Vec::new(), Bytes::new(), cx);
        } else {
            self.with_header(PendingHeaderRead::Timer(item, expire), &message, cx);
        }
    }

    /// Whether a waiting item with a due timer should get an attempt first. `since` is when
    /// delivery nodes became available.
    pub(super) fn awaits_attempt(
        &self,
        row: &Item,
        message: &Message,
        since: Timestamp,
        time: Timestamp,
    ) -> bool {
        let policy = &self.policy.retry;
        if message.appended < since && time < since.plus(policy.overdue_ms()) {
            return true;
        }
        if time < message.expires {
            return false;
        }
        // Unreachable hosts were tried just now. Any other destination gets an attempt, even one
        // that is deferring. An item with no attempt in one further lifetime (no node takes its
        // class) is given up anyway.
        let end = message.expires.max(since).plus(policy.lifetime_ms);
        time < end && !self.scheduler.is_unreached_by_all(&row.destination)
    }

    /// Whether due timers remain and there is capacity to start them.
    pub(super) fn wants_timers(&self) -> bool {
        self.timers_left && self.timers_busy.len() <= TIMERS_REFILL
    }

    /// Composes the DSN and proposes the timer once the header block is available.
    pub(super) fn timer_with_header(
        &mut self,
        item: ItemId,
        expire: bool,
        header: &Bytes,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let (rows, now) = (&mut *cx.rows, cx.now);
        let (Some(row), Some(message)) =
            (rows.items().get(&item), rows.messages().get(&item.message))
        else {
            self.timers_busy.remove(&item);
            return;
        };
        let from = RecipientId { item, number: 0 };
        let recipients = rows
            .recipients()
            .range(Some(&from), row.recipients as usize);
        let terminal = |v: Option<Verdict>| matches!(v, Some(Verdict::Delivered | Verdict::Failed));
        let open = recipients
            .into_iter()
            .filter(|(id, r)| id.item == item && !terminal(r.result.as_ref().map(|r| r.verdict)));
        let open: Vec<_> = open
            .map(|(_, recipient)| DsnRecipient::from_rows(&recipient, &row))
            .collect();
        let reason = if expire {
            Reason::Expired
        } else {
            Reason::Delayed
        };
        match self.compose(item.message, &message, &open, reason, header, now) {
            Some((report, data)) => self.propose_timer(item, expire, vec![report], data, cx),
            None => self.propose_timer(item, expire, Vec::new(), Bytes::new(), cx),
        }
    }

    fn propose_timer<R>(
        &mut self,
        item: ItemId,
        expire: bool,
        reports: Vec<queue::Report>,
        data: Bytes,
        cx: &mut LeaderContext<'_, R>,
    ) {
        let command = Command::ItemTimer(ItemTimer {
            item,
            expire,
            reports,
        });
        self.propose(command, data, Waiter::Timer(item), cx);
    }
}

/// Returns the first key after `key`.
fn next_timer_key(key: TimerKey) -> TimerKey {
    let number = key.item.number.saturating_add(1);
    let item = ItemId { number, ..key.item };
    TimerKey { item, ..key }
}
