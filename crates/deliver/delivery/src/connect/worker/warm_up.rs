//! Charges a worker's transactions to the warm-up allowance of its source address, and records
//! what the provider did with them.

use std::sync::Arc;

use pacing::RecipientBatch;
use proto::v1;
use smtp::client::{DeliveryVerdict, FailureScope, RecipientOutcome, TransactionOutcome};

use super::ConnectionWorker;
use super::quota::{keep_first_recipients, quota_deferral_result};
use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::connect::batch::is_too_many_recipients;
use crate::limits::warm_up::WarmUpAllowance;
use crate::route::Hop;

/// RFC 3463 X.2.X: mailbox status.
const MAILBOX_SUBJECT: u16 = 2;
/// RFC 3463 X.7.X: security or policy status.
const POLICY_SUBJECT: u16 = 7;

/// The recipients that one transaction took from an allowance.
pub(super) struct WarmUpCharge {
    allowance: Arc<WarmUpAllowance>,
    recipients: RecipientBatch,
    is_first_attempt: bool,
}

impl WarmUpCharge {
    /// Refunds the recipients that will be offered again, and records the provider's replies.
    /// `outcome` is `None` if the transaction did not start.
    pub(super) fn settle(self, outcome: Option<&TransactionOutcome>) {
        let all = outcome.map_or(&[][..], |outcome| &outcome.recipients);
        let (used, results) = count_recipients(all, self.is_first_attempt);
        let unused = self.recipients.recipients().saturating_sub(used);
        let mut share = self.allowance.share();
        share.refund(self.recipients.with_recipients(unused), now());
        share.record(results);
    }
}

/// Returns how many recipients count against the allowance, and the results that decide whether it
/// grows. Rejected recipients count, so that a list of unknown addresses is limited too.
fn count_recipients(all: &[RecipientOutcome], is_first_attempt: bool) -> (u32, v1::WarmUpResults) {
    let (mut used, mut results) = (0, v1::WarmUpResults::default());
    for one in all {
        used += u32::from(one.verdict != DeliveryVerdict::Deferred || one.ambiguous);
        results.delivered += u32::from(one.verdict == DeliveryVerdict::Delivered);
        // Retries do not count as deferrals, because a few stuck messages would otherwise keep a
        // small allowance from growing for days.
        results.deferred += u32::from(is_first_attempt && is_deferred_or_blocked(one));
    }
    (used, results)
}

/// Returns whether a reply may concern the sender's reputation rather than one mailbox.
fn is_deferred_or_blocked(one: &RecipientOutcome) -> bool {
    let subject = one.enhanced.subject;
    one.reply.is_some()
        && match one.verdict {
            DeliveryVerdict::Delivered => false,
            DeliveryVerdict::Failed => subject == POLICY_SUBJECT,
            DeliveryVerdict::Deferred => {
                one.scope == FailureScope::Setup
                    || subject != MAILBOX_SUBJECT && !is_too_many_recipients(one)
            }
        }
}

impl ConnectionWorker {
    /// Returns the allowance that limits a tenant's mail on this worker, if any.
    pub(super) fn warm_up_allowance(&self, tenant: &str) -> Option<Arc<WarmUpAllowance>> {
        (self.context.limits.warm_ups).for_next_hop(&self.next_hop, tenant)
    }

    /// Charges the next transaction's recipients to the allowance, and defers those that exceed
    /// it. Returns `None` if none fit. The item has then been handed to another address or back to
    /// the queue.
    ///
    /// `is_taken_early` means that the envelope may already have been sent, so the recipients can
    /// no longer change. Items are taken early only after the warm-up is complete.
    pub(super) async fn charge_warm_up(
        &mut self,
        hop: &Hop,
        mut work: DeliveryItem,
        is_taken_early: bool,
    ) -> Option<(DeliveryItem, Option<WarmUpCharge>)> {
        let allowance = self.warm_up_allowance(work.tenant());
        let Some(allowance) = allowance.filter(|_| !work.is_exempt_from_warm_up()) else {
            return Some((work, None));
        };
        let wanted = u32::try_from(work.next_recipient_batch(hop).len()).unwrap_or(u32::MAX);
        let recipients = if is_taken_early {
            RecipientBatch::default().with_recipients(wanted)
        } else {
            let tenant_count = self.context.limits.rules().sending_tenant_count;
            Box::pin(allowance.charge(wanted, tenant_count, &self.context.queue)).await
        };
        let granted = recipients.recipients();
        if granted < wanted {
            let reason = allowance.constraint(now()).map(|one| one.text);
            let reason = reason.as_deref();
            let reason = reason.unwrap_or("the source address's warm-up allowance is used up");
            let results = work.results_for_all(&quota_deferral_result(reason));
            if granted > 0 {
                keep_first_recipients(&mut work, granted, &results);
            } else if work.is_delivered_in_part()
                || (work.final_results.iter()).any(|one| !one.remote_host.is_empty())
            {
                // A host has answered for some recipients. Releasing the item would discard those
                // results, and the same recipients would use up the next allowance again.
                self.end_attempt(work, results, None);
                return None;
            } else {
                let context = &self.context;
                (context.outcomes.leased()).mark_waiting_for_connection(work.item);
                (context.dispatcher).move_items_to_next_hop(vec![work], &self.next_hop);
                return None;
            }
        }
        let charge = WarmUpCharge {
            allowance,
            recipients,
            is_first_attempt: work.handout.attempts == 0,
        };
        Some((work, Some(charge)))
    }

    /// Counts a session that a known provider refused as one deferral. Other hosts do not count,
    /// because one broken server would keep the allowance that all of them share from growing.
    pub(super) fn record_refused_session_for_warm_up(&self, failure: &v1::RecipientResult) {
        if failure.code >= 400
            && self.next_hop.route.known_provider_name().is_some()
            && let Some(allowance) = self.warm_up_allowance("")
        {
            allowance.share().record(v1::WarmUpResults {
                delivered: 0,
                deferred: 1,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use message::{EnhancedCode, Reply};
    use smtp::client::DeliveryVerdict::{Deferred, Delivered, Failed};
    use smtp::client::Stage;

    use super::*;

    #[test]
    fn replies_about_one_mailbox_do_not_hold_the_allowance() {
        // Expected: recipients used, delivered and deferred.
        for (verdict, code, enhanced, expected) in [
            (Delivered, 250, "2.0.0", (1, 1, 0)),
            (Failed, 550, "5.1.1", (1, 0, 0)),
            (Failed, 550, "5.7.1", (1, 0, 1)),
            (Deferred, 421, "4.7.28", (0, 0, 1)),
            (Deferred, 452, "4.2.2", (0, 0, 0)),
            (Deferred, 452, "4.5.3", (0, 0, 0)),
        ] {
            let enhanced = EnhancedCode::parse(enhanced).unwrap();
            let outcome = [RecipientOutcome {
                verdict,
                scope: FailureScope::Message,
                reply: Some(Reply {
                    code,
                    enhanced: Some(enhanced),
                    text: "text".into(),
                }),
                enhanced,
                text: String::new(),
                stage: Stage::Rcpt,
                ambiguous: false,
            }];
            let (used, results) = count_recipients(&outcome, true);
            let counted = (used, results.delivered, results.deferred);
            assert_eq!(counted, expected, "{enhanced}");
            assert_eq!(count_recipients(&outcome, false).1.deferred, 0);
        }
    }
}
