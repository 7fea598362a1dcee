//! Applies the results of a delivery attempt, fenced by lease token.

use std::sync::Arc;

use crate::apply::Shard;
use crate::planted::{Mutation, opinion, planted};
use crate::{
    Effect, Item, ItemId, ItemState, Message, MessageOutcome, PendingAction, Recipient,
    RecipientId, RecipientResult, SettleItem, SettleOutcome, Verdict,
};

/// Fallback retry delay for a settle without a retry time, in ms. A leader always sets one.
const DEFAULT_RETRY_MS: u64 = 5 * 60 * 1000;

/// What the results of one settle changed.
#[derive(Default)]
struct MergeSummary {
    delivered: u32,
    failed: u32,
    /// Text of the last unsuccessful result.
    reason: Option<Arc<str>>,
}

impl Shard<'_> {
    pub(crate) fn apply_settles(&mut self, items: &[SettleItem]) {
        for settle in items {
            let outcome = self.settle_item(settle);
            self.emit(Effect::Settled {
                item: settle.item,
                token: settle.token,
                outcome,
            });
        }
    }

    fn settle_item(&mut self, settle: &SettleItem) -> SettleOutcome {
        let Some((before, message)) = self.item_with_message(settle.item) else {
            return SettleOutcome::AlreadyTerminal;
        };
        match before.state {
            ItemState::Leased { session, token, .. }
                if (session == settle.session && token == settle.token)
                    || planted(Mutation::StaleCounts) =>
            {
                self.settle_current(settle, &before, &message);
                SettleOutcome::Applied
            }
            _ => self.settle_stale(settle, &before, &message),
        }
    }

    /// Applies all results of the current lease.
    fn settle_current(&mut self, settle: &SettleItem, before: &Item, message: &Message) {
        let id = settle.item;
        let mut item = before.clone();
        let dropped = item.pending_action == Some(PendingAction::Drop);
        let wants_dsn = self.batches_dsns(message) && !dropped;
        let merged = self.merge(settle, &mut item, message, wants_dsn, |_| true);
        if settle.results.iter().any(|result| result.ambiguous) {
            self.emit(Effect::PossibleDuplicate {
                item: id,
                why: "ambiguous",
            });
        }
        if let Some(reason) = &merged.reason {
            item.reason = reason.clone();
        }
        if !settle.results.is_empty() {
            count_attempt(&mut item, &settle.results);
        }
        let gives_up = settle.give_up && !settle.release && !dropped;
        // Only new failures are reported, so a repeated settle causes no second bounce.
        let failed_now = merged.failed > 0 || (gives_up && item.recipients_left > 0);
        if gives_up && item.recipients_left > 0 {
            self.record_expired((id, before, message), Some(settle));
        }
        if wants_dsn && gives_up && item.recipients_left > 0 {
            self.fail_open_recipients(id, &mut item);
        }
        if item.recipients_left == 0 || gives_up {
            let ending = if failed_now {
                MessageOutcome::Failed
            } else {
                MessageOutcome::Delivered
            };
            self.end_or_settle(id, before, item, message, ending);
        } else {
            if failed_now {
                self.note_failure(id, message);
            }
            let more = item.unreported - before.unreported;
            self.add_to_pending_dsn(id.message, more, 0, MessageOutcome::Delivered);
            match (settle.release, settle.retry) {
                (true, Some(retry)) => self.lose_attempt(id, before, item, message, retry),
                (true, None) => self.requeue_or_apply_mark(id, before, item, message, self.now),
                (false, Some(retry)) => {
                    self.requeue_or_apply_mark(id, before, item, message, retry.plus(opinion()))
                }
                (false, None) => self.requeue_or_apply_mark(
                    id,
                    before,
                    item,
                    message,
                    self.now.plus(DEFAULT_RETRY_MS),
                ),
            }
        }
        if failed_now && !dropped && !wants_dsn {
            self.append_reports(&settle.reports, message);
        }
    }

    /// Applies results from a lease that has ended. Successes count, since ignoring them would
    /// deliver twice. Failures and deferrals are ignored so that they cannot disturb the current
    /// attempt.
    fn settle_stale(
        &mut self,
        settle: &SettleItem,
        before: &Item,
        message: &Message,
    ) -> SettleOutcome {
        let id = settle.item;
        let success = settle
            .results
            .iter()
            .any(|result| result.verdict == Verdict::Delivered);
        if !success || planted(Mutation::LateSuccessRefused) {
            return SettleOutcome::Fenced;
        }
        if !planted(Mutation::FailureStays) && self.undo_failures(settle) {
            self.emit(Effect::PossibleDuplicate {
                item: id,
                why: "stale success",
            });
            if let Some((before, message)) = self.item_with_message(id) {
                self.settle_stale(settle, &before, &message);
            }
            return SettleOutcome::Applied;
        }
        let mut item = before.clone();
        let wants_dsn = self.batches_dsns(message);
        let merged = self.merge(settle, &mut item, message, wants_dsn, |verdict| {
            verdict == Verdict::Delivered
        });
        if merged.delivered == 0 {
            return SettleOutcome::AlreadyTerminal;
        }
        self.emit(Effect::PossibleDuplicate {
            item: id,
            why: "stale success",
        });
        if let ItemState::Leased { session, .. } = before.state {
            self.emit(Effect::Revoke { item: id, session });
        }
        match item.recipients_left {
            0 => self.end_or_settle(id, before, item, message, MessageOutcome::Delivered),
            _ => {
                self.add_to_pending_dsn(
                    id.message,
                    item.unreported - before.unreported,
                    0,
                    MessageOutcome::Delivered,
                );
                self.rows.items().put(id, item);
            }
        }
        SettleOutcome::Applied
    }

    /// Writes results to the recipients that have no final outcome yet. `wants_dsn` is whether
    /// final outcomes are reported in a batched DSN.
    fn merge(
        &mut self,
        settle: &SettleItem,
        item: &mut Item,
        message: &Message,
        wants_dsn: bool,
        counts: impl Fn(Verdict) -> bool,
    ) -> MergeSummary {
        let (id, results) = (settle.item, &settle.results);
        let mut merged = MergeSummary::default();
        for result in results.iter().filter(|result| counts(result.verdict)) {
            if result.recipient >= item.recipients || item.recipients_left == 0 {
                continue;
            }
            let number = result.recipient;
            let recipient = RecipientId { item: id, number };
            let needs_report = wants_dsn && self.needs_dsn(recipient, message, result);
            // Skip the write for a sole recipient with a final outcome, since its row is about to
            // be deleted.
            let last = item.recipients == 1 && result.verdict != Verdict::Deferred && !needs_report;
            if !last && !self.write_result(recipient, result, needs_report) {
                continue;
            }
            self.record_result((id, &*item, message), settle.session, result, false);
            item.unreported += u32::from(needs_report);
            match result.verdict {
                Verdict::Delivered => merged.delivered += 1,
                Verdict::Failed => merged.failed += 1,
                Verdict::Deferred => {}
            }
            if result.verdict != Verdict::Deferred {
                item.recipients_left -= 1;
            }
            if result.verdict != Verdict::Delivered {
                merged.reason = Some(result.text.clone());
            }
        }
        merged
    }

    /// Stores a recipient's result. Returns `false` if the recipient already has a final outcome.
    /// `needs_report` marks it for a later DSN.
    fn write_result(
        &mut self,
        id: RecipientId,
        result: &RecipientResult,
        needs_report: bool,
    ) -> bool {
        let Some(row) = self.rows.recipients().get(&id) else {
            return false;
        };
        if row.is_ended() {
            return false;
        }
        let row = Recipient {
            result: Some(result.stored()),
            unreported_since: needs_report.then_some(self.now),
            ..(*row).clone()
        };
        self.rows.recipients().put(id, row);
        true
    }

    /// Marks the message as failed. One failed recipient is enough, even if the last one is
    /// delivered.
    pub(crate) fn note_failure(&mut self, id: ItemId, message: &Message) {
        if message.ending < MessageOutcome::Failed {
            let Some(row) = self.rows.messages().get(&id.message) else {
                return;
            };
            self.rows.messages().put(
                id.message,
                Message {
                    ending: MessageOutcome::Failed,
                    ..(*row).clone()
                },
            );
        }
    }
}

/// Counts an attempt. Unreachable hosts use a separate retry schedule (RFC 5321 4.5.4.1, see
/// [`crate::retry`]).
fn count_attempt(item: &mut Item, results: &[RecipientResult]) {
    item.lost_attempts = 0;
    if results.iter().all(|result| result.never_reached) {
        item.unreached = item.unreached.saturating_add(1);
    } else {
        item.attempts = item.attempts.saturating_add(1);
        item.unreached = 0;
    }
}
