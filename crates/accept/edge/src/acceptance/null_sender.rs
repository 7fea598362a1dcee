//! Assigns a tenant to mail that a permitted network sends with the null sender. The tenant is
//! derived from the From field, so it is known only after the content has arrived.

use message::RecipientDsnParams;
use message::author::AuthorAddresses;
use policy::{PolicyResult, RecipientAdmission, Refusal};
use resource::Catalog;

use super::{MailClient, MailTransaction};
use crate::append::IncomingMessage;
use crate::quota::QuotaReservation;

impl MailClient {
    /// Assigns a null-sender message to its tenant and counts it against that tenant's limits. Does
    /// nothing for other mail.
    pub(super) fn assign_null_sender(
        &self,
        catalog: &Catalog,
        authors: Option<&AuthorAddresses>,
        transaction: &mut MailTransaction,
        incoming: &mut IncomingMessage,
    ) -> PolicyResult {
        let client = self.policy_context();
        let envelope = incoming.envelope();
        let has_sender = envelope.return_path.mailbox().is_some();
        if has_sender || client.account.is_some() || transaction.is_feedback {
            return Ok(());
        }
        let Some(sender) = policy::null_sender_principal(catalog, &client, authors) else {
            return Ok(());
        };
        let (mut budget, no_dsn) = (transaction.recipient_budget, RecipientDsnParams::default());
        budget.release_recipients();
        let mut admissions: Vec<RecipientAdmission> = Vec::new();
        let first = envelope.recipients.iter().zip(&transaction.admissions);
        for (number, (recipient, first)) in first.enumerate() {
            let admission = policy::reassign_to_principal(catalog, sender, recipient, first);
            let dsn = envelope.recipient_dsn.get(&number).unwrap_or(&no_dsn);
            if !budget.try_reserve(recipient, &admission, dsn) {
                return Err(Refusal::too_many_recipients());
            }
            admissions.push(admission);
        }
        if let Some(quota) =
            policy::network_quota(sender, self.node.appender.queue.edge_node_count())
        {
            transaction.quota_reservation = Some(QuotaReservation::new(
                self.node.clone(),
                quota,
                admissions.len(),
            )?);
        }
        // Before version 4 of the queue's format, a message can have only one owner (tenant, class
        // and principal). In that case, reassign it only if all recipients agree.
        if incoming.supports_split_messages() || admissions.windows(2).all(|two| two[0] == two[1]) {
            incoming.set_admissions(admissions.clone());
            (transaction.admissions, transaction.recipient_budget) = (admissions, budget);
        }
        Ok(())
    }
}
