//! Logs the final line for each expired recipient. Expiry is decided by time, so no attempt logs
//! it.

use std::sync::Arc;

use queue::{Item, ItemId, Message, Recipient, RecipientId, RecipientResult, Verdict};

use super::{Leader, LeaderContext, ShardRows};

impl Leader {
    /// Logs one line per recipient that is neither delivered nor rejected. `results` are those of
    /// an attempt that just ended.
    pub(super) fn log_given_up(
        &mut self,
        item: ItemId,
        row: &Item,
        message: &Message,
        results: &[RecipientResult],
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let waited = self.wall_ms(cx.now).saturating_sub(message.arrived.0);
        let detail = self.policy.reports.log_addresses;
        let from = RecipientId { item, number: 0 };
        let recipients = cx.rows.recipients();
        let recipients = recipients.range(Some(&from), row.recipients as usize);
        let own = recipients.into_iter().filter(|(of, _)| of.item == item);
        for (to, reply) in open(own, &row.reason, results) {
            tracing::info!(
                id = %item.message,
                to = %detail.redact(&to),
                reply = %detail.redact_reply(&reply, &to),
                tries = row.attempts + row.unreached + u32::from(!results.is_empty()),
                delay_seconds = waited / 1000,
                "given up"
            );
        }
    }
}

/// Returns the recipients that are still waiting, each with its last reply.
fn open(
    recipients: impl Iterator<Item = (RecipientId, Arc<Recipient>)>,
    reason: &Arc<str>,
    results: &[RecipientResult],
) -> Vec<(Arc<str>, Arc<str>)> {
    let mut open = Vec::new();
    for (id, recipient) in recipients {
        let now = results.iter().find(|result| result.recipient == id.number);
        let last = now.or(recipient.result.as_ref());
        if last.is_none_or(|last| last.verdict == Verdict::Deferred) {
            let reply = last.map_or(reason, |last| &last.text);
            open.push((recipient.address.clone(), reply.clone()));
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unfinished_recipients_are_given_up() {
        let item = ItemId {
            message: message::Ulid::from_parts(1, 1),
            number: 0,
        };
        let result = |number, verdict, text: &str| RecipientResult {
            recipient: number,
            verdict,
            code: 0,
            enhanced: "".into(),
            text: text.into(),
            remote_host: "".into(),
            remote_address: "".into(),
            tls: "".into(),
            connect_ms: 0,
            total_ms: 0,
            dkim_selectors: Vec::new(),
            never_reached: false,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
        };
        let before = [
            None,
            Some(result(1, Verdict::Delivered, "250")),
            Some(result(2, Verdict::Deferred, "450 before")),
            Some(result(3, Verdict::Deferred, "450 before")),
            Some(result(4, Verdict::Deferred, "450 before")),
        ];
        let recipients = before.into_iter().zip(0..).map(|(result, number)| {
            let recipient = Recipient {
                address: format!("{number}@a.example").into(),
                result,
                dsn: None,
                unreported_since: None,
            };
            (RecipientId { item, number }, Arc::new(recipient))
        });
        let now = [
            result(3, Verdict::Failed, "550"),
            result(4, Verdict::Deferred, "450 now"),
        ];
        let open = open(recipients, &"never tried".into(), &now);
        let open: Vec<_> = open.iter().map(|(to, why)| (&**to, &**why)).collect();
        assert_eq!(
            open,
            [
                ("0@a.example", "never tried"),
                ("2@a.example", "450 before"),
                ("4@a.example", "450 now"),
            ]
        );
    }
}
