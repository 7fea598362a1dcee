//! Assigns a reason (unknown recipient, policy, connection and so on) to each delivery failure, for
//! history events and webhooks.

use events::Reason;
use message::{EnhancedCode, Reply};
use proto::v1;
use smtp::client::{
    DeliveryVerdict, FailureScope, NextHopKind, RecipientOutcome, Stage, reason_from_reply,
};

/// Returns the reason class of a rejection in a transaction with `recipients` recipients, or 0 if
/// there was none.
pub(crate) fn failure_reason_code(outcome: &RecipientOutcome, recipients: usize) -> u32 {
    let refusal = outcome
        .reply
        .as_ref()
        .filter(|_| outcome.verdict != DeliveryVerdict::Delivered);
    let Some(reply) = refusal else { return 0 };
    // Treat the next hop as a configured host only for rejections of this relay's setup, since the
    // rules specific to configured hosts cover only those.
    let hop = if outcome.scope == FailureScope::Setup {
        NextHopKind::Declared
    } else {
        NextHopKind::Mx
    };
    match reason_from_reply(reply, outcome.stage, hop) {
        // The reply does not say which recipient is unknown, and the others must not be suppressed.
        Reason::UnknownRecipient if outcome.stage != Stage::Rcpt && recipients > 1 => {
            Reason::Other as u32
        }
        reason => reason as u32,
    }
}

/// Sets the failure reason of each result that has none yet: sessions that the host rejected, and
/// results that this node generated.
pub(crate) fn fill_missing_failure_reasons(
    mut results: Vec<v1::RecipientResult>,
) -> Vec<v1::RecipientResult> {
    for result in &mut results {
        if result.reason == 0 && !result.suppressed && result.verdict() != v1::Verdict::Delivered {
            result.reason = classify_outside_transaction(result) as u32;
        }
    }
    results
}

fn classify_outside_transaction(result: &v1::RecipientResult) -> Reason {
    let enhanced = EnhancedCode::parse(&result.enhanced);
    if let Ok(code @ 1..) = u16::try_from(result.code) {
        let reply = Reply {
            code,
            enhanced,
            text: result.text.clone().into(),
        };
        return reason_from_reply(&reply, Stage::Greeting, NextHopKind::Mx);
    }
    match enhanced.map(|code| (code.class, code.subject, code.detail)) {
        Some((_, 1, 2 | 10) | (5, 4, 4)) => Reason::UnknownDomain,
        Some((_, 3, 4) | (_, 6, _)) => Reason::Content,
        Some((_, 7, 1)) => Reason::Policy,
        Some((_, 3, 5) | (_, 4, 5 | 6) | (_, 7, _)) => Reason::Setup,
        Some((_, 4 | 5, _)) => Reason::Connection,
        _ => Reason::Other,
    }
}
