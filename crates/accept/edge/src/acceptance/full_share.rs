//! Keeps one tenant's full share of the queue from holding up mail that also goes to another.
//!
//! SMTP has one reply for the content, and the queue refuses a message unless it fits every
//! recipient's share. After such a refusal, the node defers further tenants at RCPT, so that the
//! sending server's retry has a transaction for each.

use std::time::{Duration, Instant};

use message::Reply;

use super::{MailClient, MailTransaction, MessageOutcome};

/// How long tenants stay separate after a refusal. Mail servers retry well within this time.
const SEPARATION_PERIOD: Duration = Duration::from_secs(6 * 3600);

impl MailClient {
    /// Begins the separation if a stranger's message to several tenants met a full share.
    pub(super) fn note_full_share(&self, transaction: &MailTransaction, outcome: &MessageOutcome) {
        let MessageOutcome::Refused(refusal) = outcome else {
            return;
        };
        let mut tenants = transaction.recipients.iter().map(|it| &it.admission.tenant);
        let first = tenants.next();
        if (refusal.reply.text).starts_with(&*Reply::queue_share_full().text)
            && tenants.any(|tenant| Some(tenant) != first)
            && self.owner_of(transaction).is_stranger()
        {
            *self.node.separate_tenants_until.lock() = Some(Instant::now() + SEPARATION_PERIOD);
        }
    }

    /// Returns whether the transaction may only have recipients like its first.
    pub(super) fn must_separate_tenants(&self, transaction: &MailTransaction) -> bool {
        let until = *self.node.separate_tenants_until.lock();
        until.is_some_and(|until| Instant::now() < until)
            && self.owner_of(transaction).is_stranger()
    }
}
