//! Decides what follows an SMTP transaction: releasing the item, resending it or settling it.
//!
//! An attempt never resends a message to a recipient who may have received it. An item with any
//! such recipient is not released, because the next delivery node would send it to all recipients.

use proto::v1;

use crate::planted::{DeliveryBug as Bug, planted};
use crate::{AttemptStopReason, any_delivered};

/// How an SMTP transaction for a queue item ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionEnd {
    /// Stopped before the final dot, because this node may no longer send the item.
    Stopped(AttemptStopReason),
    /// Aborted before the final dot by a local error.
    Aborted,
    /// The connection was lost before the message was processed. Another connection may retry the
    /// item.
    Lost,
    /// The next hop replied for every recipient.
    Answered {
        /// Whether some recipients need another transaction.
        has_more_recipients: bool,
    },
}

/// The step that follows a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepAfterTransaction {
    /// Release the item to the queue as if it had never been tried.
    Release(AttemptStopReason),
    /// Wait for another connection.
    Reconnect,
    /// Start another transaction on the same connection, for recipients without a final result (see
    /// [`crate::outcomes::step_after_transaction`]).
    NextTransaction,
    /// Try the next host, for the recipients that another host might accept.
    TryNextHost,
    /// Send the results to the queue.
    Settle,
}

/// Decides the next step. `results` covers every recipient of the attempt, including earlier
/// transactions.
pub fn next_step(ended: TransactionEnd, results: &[v1::RecipientResult]) -> StepAfterTransaction {
    let untouched = !any_possibly_delivered(results) || planted(Bug::ReleasesPartlyDeliveredItem);
    match ended {
        TransactionEnd::Stopped(stop) if untouched => StepAfterTransaction::Release(stop),
        // A successful delivery counts regardless of which node holds the lease now. The queue
        // rejects any other result if it is stale.
        TransactionEnd::Stopped(_) | TransactionEnd::Aborted => StepAfterTransaction::Settle,
        TransactionEnd::Lost if untouched => StepAfterTransaction::Reconnect,
        TransactionEnd::Answered {
            has_more_recipients: true,
        } => StepAfterTransaction::NextTransaction,
        TransactionEnd::Lost
        | TransactionEnd::Answered {
            has_more_recipients: false,
        } => {
            if should_try_next_host(results) {
                StepAfterTransaction::TryNextHost
            } else {
                StepAfterTransaction::Settle
            }
        }
    }
}

/// Returns whether to try another host in the same attempt, "in order until a delivery attempt
/// succeeds" (RFC 5321 section 5.1).
///
/// Once any recipient is accepted, the others wait for the next attempt, so that recording the
/// delivery does not depend on a second host.
pub fn should_try_next_host(results: &[v1::RecipientResult]) -> bool {
    results.iter().any(is_retryable_on_next_host) && !any_possibly_delivered(results)
}

/// Returns whether another host might accept a recipient. Any deferral (greylisting, a full disk, a
/// database failure) is specific to the host, as is a missing SMTP extension.
pub fn is_retryable_on_next_host(result: &v1::RecipientResult) -> bool {
    result.verdict() == v1::Verdict::Deferred || is_local_rejection(result)
}

/// Returns whether this node skipped the host because it lacks an extension that the message needs.
/// The attempt fails only if all hosts lack it.
pub fn is_local_rejection(result: &v1::RecipientResult) -> bool {
    result.verdict() == v1::Verdict::Failed && result.code == 0 && !result.suppressed
}

fn any_possibly_delivered(results: &[v1::RecipientResult]) -> bool {
    any_delivered(results) || results.iter().any(|result| result.ambiguous)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipient_result(verdict: v1::Verdict, code: u32) -> v1::RecipientResult {
        let mut result = v1::RecipientResult {
            code,
            ..Default::default()
        };
        result.set_verdict(verdict);
        result
    }

    #[test]
    fn possibly_delivered_item_is_not_released_or_resent() {
        let (later, taken) = (
            recipient_result(v1::Verdict::Deferred, 451),
            recipient_result(v1::Verdict::Delivered, 250),
        );
        let in_doubt = v1::RecipientResult {
            ambiguous: true,
            ..recipient_result(v1::Verdict::Deferred, 0)
        };
        let stopped = TransactionEnd::Stopped(AttemptStopReason::Fenced);
        let answered = TransactionEnd::Answered {
            has_more_recipients: false,
        };
        let open = [later.clone(), later.clone()];
        assert_eq!(
            next_step(stopped, &open),
            StepAfterTransaction::Release(AttemptStopReason::Fenced)
        );
        assert_eq!(
            next_step(TransactionEnd::Lost, &open),
            StepAfterTransaction::Reconnect
        );
        assert_eq!(
            next_step(answered, &open),
            StepAfterTransaction::TryNextHost
        );
        assert_eq!(
            next_step(TransactionEnd::Aborted, &open),
            StepAfterTransaction::Settle
        );
        for has_it in [taken, in_doubt] {
            let part = [later.clone(), has_it];
            for ended in [
                stopped,
                TransactionEnd::Aborted,
                TransactionEnd::Lost,
                answered,
            ] {
                assert_eq!(
                    next_step(ended, &part),
                    StepAfterTransaction::Settle,
                    "{ended:?}"
                );
            }
            let more = TransactionEnd::Answered {
                has_more_recipients: true,
            };
            assert_eq!(
                next_step(more, &part),
                StepAfterTransaction::NextTransaction
            );
        }
    }

    #[test]
    fn local_rejection_tries_next_host() {
        let answered = TransactionEnd::Answered {
            has_more_recipients: false,
        };
        let ours = recipient_result(v1::Verdict::Failed, 0);
        assert_eq!(
            next_step(answered, &[ours]),
            StepAfterTransaction::TryNextHost
        );
        let theirs = recipient_result(v1::Verdict::Failed, 550);
        assert_eq!(next_step(answered, &[theirs]), StepAfterTransaction::Settle);
    }

    #[test]
    fn a_suppressed_recipient_does_not_wait_for_another_host() {
        let suppressed = v1::RecipientResult {
            verdict: v1::Verdict::Failed.into(),
            suppressed: true,
            ..Default::default()
        };
        assert!(!should_try_next_host(&[suppressed]));
    }
}
