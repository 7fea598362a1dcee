//! Assigns a tenant to mail that a permitted network sends with the null sender. The tenant is
//! derived from the From field, so it is known only after the content has arrived.

use message::author::AuthorAddresses;
use policy::{PolicyResult, RecipientAdmission, Refusal};
use resource::{Catalog, NetworkPrincipal};

use super::{MailClient, MailTransaction};
use crate::append::IncomingMessage;
use crate::quota::QuotaReservation;

impl MailClient {
    /// Assigns a null-sender message to its tenant, counts it against that tenant's limits and adds
    /// its archive copy. Does nothing for other mail.
    pub(super) fn assign_null_sender(
        &self,
        catalog: &Catalog,
        authors: Option<&AuthorAddresses>,
        transaction: &mut MailTransaction,
        incoming: &mut IncomingMessage,
    ) -> PolicyResult {
        if transaction.given_sender().is_some() || transaction.is_feedback {
            return Ok(());
        }
        let client = self.policy_context();
        if client.account.is_none()
            && let Some(sender) = policy::null_sender_principal(catalog, &client, authors)
        {
            self.assign_to_network(catalog, sender, transaction, incoming)?;
        }
        match authors {
            Some(authors) => self.archive_null_sender_mail(catalog, transaction, authors),
            None => Ok(()),
        }
    }

    fn assign_to_network(
        &self,
        catalog: &Catalog,
        sender: &NetworkPrincipal,
        transaction: &mut MailTransaction,
        incoming: &IncomingMessage,
    ) -> PolicyResult {
        let (mut recipients, mut budget) =
            (transaction.recipients.clone(), transaction.recipient_budget);
        recipients.reassign(|it| {
            policy::reassign_to_principal(catalog, sender, it.accepted_address(), &it.admission)
        });
        if !budget.try_replace(&recipients) {
            return Err(Refusal::too_many_recipients());
        }
        if let Some(quota) =
            policy::network_quota(sender, self.node.appender.queue.edge_node_count())
        {
            let reserved =
                QuotaReservation::new(self.node.clone(), quota, recipients.hourly_count())?;
            transaction.quota_reservation = Some(reserved);
        }
        // Before version 4 of the queue's format, a message can have only one owner (tenant, class
        // and principal). In that case, reassign it only if all recipients agree.
        let mut pairs = recipients.windows(2);
        if incoming.supports_split_messages()
            || pairs.all(|two| two[0].admission == two[1].admission)
        {
            (transaction.recipients, transaction.recipient_budget) = (recipients, budget);
            transaction.submitter = Some(RecipientAdmission::from(sender));
        }
        Ok(())
    }
}
