//! Handles RCPT for feedback addresses, which receive asynchronous bounces and spam complaints.

use message::{Mailbox, Reply};
use policy::{Admission, Refusal, Verdict};

use super::SessionDriver;

impl SessionDriver {
    /// Returns a verdict if this or an earlier recipient is a feedback address. Such a message may
    /// have only one recipient, because it is queued with the null return path and may be forwarded
    /// to another domain.
    pub(super) fn feedback_verdict(&self, recipient: &Mailbox) -> Option<Verdict<Admission>> {
        let catalog = self.node.catalog()?;
        let admission = policy::feedback_admission(&catalog, recipient);
        if admission.is_none() && !self.transaction.is_feedback {
            return None;
        }
        if !self.transaction.admissions.is_empty() {
            let reason = "a bounce or complaint needs a transaction of its own";
            return Some(Err(Refusal::new(Reply::too_many_recipients(), reason)));
        }
        // Before format version 5, an older delivery node could lease the message and relay it.
        if !self.node.appender.queue.records().available() {
            let reason = "late bounces need version 5 of the stored format; `postroad upgrade` shows what it waits for";
            return Some(Err(Refusal::new(Reply::try_again(), reason)));
        }
        admission.map(Ok)
    }
}
