//! What may follow a transaction with a next hop: whether its item may go back, or be sent once more, and to whom.
//!
//! This attempt never sends a message again to a recipient who has it, or may have it. If any recipient of an item may have the message,
//! the item is not handed back: the next delivery node would send it to all of them.

use proto::v1;

use crate::planted::{Mutation as Bug, planted};
use crate::{StopReason, any_delivered};

/// How a transaction ended for its item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionEnd {
    /// Before the final dot, because this node may not send the item any more.
    Stopped(StopReason),
    /// Before the final dot, for a trouble of this node's own.
    Aborted,
    /// The connection is gone and the message was not looked at: another connection may serve the item.
    Lost,
    /// The next hop answered for every recipient. `more`: some of them need another transaction.
    Answered {
        /// See there.
        more: bool,
    },
}

/// What follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The item goes back to the queue as if it had never been tried.
    Release(StopReason),
    /// It waits for another connection.
    Reconnect,
    /// Another transaction over the same connection, for those who have no final result (see [`crate::outcomes::after_transaction`]).
    NextTransaction,
    /// The next host is asked, for those who may still be taken.
    TryNextHost,
    /// The results go to the queue.
    Settle,
}

/// Decides by the results of this attempt so far, `results`: of every recipient, those of earlier transactions included.
pub fn next_step(ended: TransactionEnd, results: &[v1::RecipientResult]) -> NextStep {
    let untouched = !any_possibly_delivered(results) || planted(Bug::PartHandedBack);
    match ended {
        TransactionEnd::Stopped(stop) if untouched => NextStep::Release(stop),
        // The success counts, whosever the item is now; what is late of the rest the queue refuses.
        TransactionEnd::Stopped(_) | TransactionEnd::Aborted => NextStep::Settle,
        TransactionEnd::Lost if untouched => NextStep::Reconnect,
        TransactionEnd::Answered { more: true } => NextStep::NextTransaction,
        TransactionEnd::Lost | TransactionEnd::Answered { more: false } => {
            match should_try_next_host(results) {
                true => NextStep::TryNextHost,
                false => NextStep::Settle,
            }
        }
    }
}

/// A transaction came to an end, and took nobody in for whom another host might still do: that one is asked in the same
/// attempt, "in order until a delivery attempt succeeds" (RFC 5321 section 5.1). Where a recipient was taken the attempt
/// has succeeded; the others wait for their next one, for what is delivered must not hang on a conversation with a second
/// host.
pub fn should_try_next_host(results: &[v1::RecipientResult]) -> bool {
    results.iter().any(is_retryable_on_next_host) && !any_possibly_delivered(results)
}

/// It said "not now", whatever it was about: a greylist, a full disk, a sick database are that host's own. Or this node
/// itself saw from what the host offers that it cannot take the message.
pub fn is_retryable_on_next_host(result: &v1::RecipientResult) -> bool {
    result.verdict() == v1::Verdict::Deferred || is_local_rejection(result)
}

/// The host was not asked: it lacks what the message needs. The attempt fails for that only if all hosts lack it.
pub fn is_local_rejection(result: &v1::RecipientResult) -> bool {
    result.verdict() == v1::Verdict::Failed && result.code == 0 && !result.suppressed
}

fn any_possibly_delivered(results: &[v1::RecipientResult]) -> bool {
    any_delivered(results) || results.iter().any(|result| result.ambiguous)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(verdict: v1::Verdict, code: u32) -> v1::RecipientResult {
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
            result(v1::Verdict::Deferred, 451),
            result(v1::Verdict::Delivered, 250),
        );
        let in_doubt = v1::RecipientResult {
            ambiguous: true,
            ..result(v1::Verdict::Deferred, 0)
        };
        let stopped = TransactionEnd::Stopped(StopReason::Fenced);
        let answered = TransactionEnd::Answered { more: false };
        let open = [later.clone(), later.clone()];
        assert_eq!(
            next_step(stopped, &open),
            NextStep::Release(StopReason::Fenced)
        );
        assert_eq!(next_step(TransactionEnd::Lost, &open), NextStep::Reconnect);
        assert_eq!(next_step(answered, &open), NextStep::TryNextHost);
        assert_eq!(next_step(TransactionEnd::Aborted, &open), NextStep::Settle);
        for has_it in [taken, in_doubt] {
            let part = [later.clone(), has_it];
            for ended in [
                stopped,
                TransactionEnd::Aborted,
                TransactionEnd::Lost,
                answered,
            ] {
                assert_eq!(next_step(ended, &part), NextStep::Settle, "{ended:?}");
            }
            let more = TransactionEnd::Answered { more: true };
            assert_eq!(next_step(more, &part), NextStep::NextTransaction);
        }
    }

    #[test]
    fn local_rejection_tries_next_host() {
        let answered = TransactionEnd::Answered { more: false };
        let ours = result(v1::Verdict::Failed, 0);
        assert_eq!(next_step(answered, &[ours]), NextStep::TryNextHost);
        let theirs = result(v1::Verdict::Failed, 550);
        assert_eq!(next_step(answered, &[theirs]), NextStep::Settle);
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
