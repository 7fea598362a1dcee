//! DSN handling in the reference model.

use queue::*;

use super::machine::{Model, ModelItemState, ModelMessage};

impl Model {
    pub(super) fn enqueue_dsn_messages(&mut self, about: &ModelMessage, reports: &[QueuedDsn]) {
        if about.report || about.facts.return_path.is_empty() {
            return;
        }
        for report in reports
            .iter()
            .filter(|report| !self.is_known_message(report.facts.message))
            .collect::<Vec<_>>()
        {
            let message = ModelMessage {
                facts: report.facts.clone(),
                appended: self.now,
                expires: report.expires.0,
                notice: None,
                report: true,
            };
            self.create(message, &[]);
        }
    }

    pub(super) fn apply_dsn_command(&mut self, report: &MessageDsnCommand) {
        let Some(about) = self.messages.get(&report.message).cloned() else {
            return;
        };
        let of = |item: &DsnItemRecipients| ItemId {
            message: report.message,
            number: item.number,
        };
        let due = about.notice.unwrap_or(about.expires).min(about.expires);
        let holds = report.items.iter().all(|item| {
            let row = self.items.get(&of(item));
            row.is_some_and(|row| {
                if report.delayed {
                    matches!(row.state, ModelItemState::Waiting(_))
                        && !row.delay_notified
                        && self.now >= due
                } else {
                    !item.recipients.is_empty()
                        && item.recipients.is_sorted_by(|a, b| a < b)
                        && item.recipients.iter().all(|n| row.unreported.contains(n))
                }
            })
        });
        if !holds || report.items.is_empty() {
            return;
        }
        for item in &report.items {
            let Some(row) = self.items.get_mut(&of(item)) else {
                continue;
            };
            if report.delayed {
                row.delay_notified = true;
                continue;
            }
            item.recipients.iter().for_each(|n| {
                row.unreported.remove(n);
            });
            if row.state == ModelItemState::Settled {
                self.end_item_if_done(of(item));
            }
        }
        self.enqueue_dsn_messages(&about, &report.reports);
    }
}
