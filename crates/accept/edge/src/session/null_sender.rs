//! Mail with the null sender from a permitted network: its tenant is known only at the end of the
//! content, from its From field.

use message::RecipientDsn;
use message::author::Authors;
use policy::{Admission, Refusal, Verdict};
use resource::Catalog;

use super::{SessionDriver, Transaction};
use crate::append::IncomingMessage;
use crate::append_request::RecipientBudget;
use crate::quota::QuotaReservation;

impl SessionDriver {
    /// Assigns a null-sender message to its tenant and counts it against that tenant's limits. Does
    /// nothing for other mail.
    pub(super) fn assign_null_sender(
        &self,
        catalog: &Catalog,
        authors: Option<&Authors>,
        transaction: &mut Transaction,
        incoming: &mut IncomingMessage,
    ) -> Verdict {
        let client = self.client();
        let envelope = incoming.envelope();
        let has_sender = envelope.return_path.mailbox().is_some();
        if has_sender || client.account.is_some() || transaction.is_feedback {
            return Ok(());
        }
        let Some(sender) = policy::null_sender(catalog, &client, authors) else {
            return Ok(());
        };
        let (mut room, no_dsn) = (RecipientBudget::default(), RecipientDsn::default());
        let mut admissions: Vec<Admission> = Vec::new();
        let first = envelope.recipients.iter().zip(&transaction.admissions);
        for (number, (recipient, first)) in first.enumerate() {
            let admission = policy::readmit(catalog, sender, recipient, first);
            let dsn = envelope.recipient_dsn.get(&number).unwrap_or(&no_dsn);
            if !room.try_reserve(recipient, &admission, dsn) {
                return Err(Refusal::too_many_recipients());
            }
            admissions.push(admission);
        }
        if let Some(quota) = policy::network_quota(sender, self.node.appender.queue.edges()) {
            transaction.quota_reservation = Some(QuotaReservation::new(
                self.node.clone(),
                quota,
                admissions.len(),
            )?);
        }
        // Before version 4 of the stored format, all recipients of a message have one owner.
        if incoming.supports_split_messages() || admissions.windows(2).all(|two| two[0] == two[1]) {
            incoming.set_admissions(admissions.clone());
            (transaction.admissions, transaction.recipient_budget) = (admissions, room);
        }
        Ok(())
    }
}
