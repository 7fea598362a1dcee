//! Decides on feedback addresses, which receive asynchronous bounces and spam complaints.

use message::{Mailbox, Reply};
use policy::{PolicyResult, RecipientAdmission, Refusal};

use super::{MailClient, MailTransaction};

impl MailClient {
    /// Decides on a recipient if it, or an earlier recipient of the message, is a feedback address
    /// (one that receives bounces and complaints). Returns `None` otherwise. Such a message may
    /// have only one recipient, because it is queued with the null return path and may be forwarded
    /// to another domain.
    pub(super) fn check_feedback_recipient(
        &self,
        transaction: &MailTransaction,
        recipient: &Mailbox,
    ) -> Option<PolicyResult<RecipientAdmission>> {
        let catalog = self.node.catalog()?;
        let admission = policy::admit_feedback_recipient(&catalog, recipient);
        if admission.is_none() && !transaction.is_feedback {
            return None;
        }
        if !transaction.recipients.is_empty() {
            let reason = "a bounce or complaint needs a transaction of its own";
            return Some(Err(Refusal::new(Reply::too_many_recipients(), reason)));
        }
        // Defer bounces and complaints until the queue's format is at least version 5. Before that,
        // an older delivery node could lease the message and relay it as ordinary mail.
        if !self.node.appender.queue.records_client().is_supported() {
            let reason = "late bounces need version 5 of the stored format; `postroad upgrade` shows what it waits for";
            return Some(Err(Refusal::new(Reply::try_again(), reason)));
        }
        admission.map(Ok)
    }
}
