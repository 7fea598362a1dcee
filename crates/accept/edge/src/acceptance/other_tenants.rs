//! Applies the filters for inbound mail to what a client that may relay sends to another tenant.
//! That tenant has no more reason to trust the client than a stranger.

use std::pin::Pin;

use message::{Destination, Mailbox};
use policy::Expansion;

use super::{MailClient, MailTransaction, MessageRefusal};

impl MailClient {
    /// Checks the block lists and starts the inbound milters, if a submitter's `recipient` leads to
    /// another tenant.
    pub(super) async fn filter_for_other_tenants(
        &self,
        transaction: &mut MailTransaction,
        (recipient, expansion): (&Mailbox, &Expansion),
        helo: &str,
        mut before_lookup: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), MessageRefusal> {
        let Some(catalog) = self.node.catalog().filter(|it| it.has_several_tenants()) else {
            return Ok(());
        };
        let is_foreign = |to: &Mailbox| self.is_for_another_tenant(transaction, &catalog, to);
        let is_direct = is_foreign(&expansion.address);
        let is_reached = is_direct || expansion.inbound_targets.iter().any(is_foreign);
        // The archive of mail with the null sender is known only after the content.
        let may_be_archived = expansion.foreign_archives.iter().any(is_foreign)
            || transaction.given_sender().is_none() && catalog.has_foreign_archives();
        if !is_reached && !may_be_archived {
            return Ok(());
        }
        self.look_up_block_lists(before_lookup.as_mut()).await;
        // An alias of the client's own tenant must not borrow the postmaster's exemption.
        let refusal = self.block_list_refusal(is_direct.then_some(recipient));
        if let Some(refusal) = refusal.filter(|_| is_reached) {
            return Err(self.refuse_recipient(transaction, recipient, &refusal));
        }
        if !transaction.reaches_other_tenant {
            Box::pin(self.add_inbound_milters(transaction, helo, before_lookup)).await?;
            transaction.reaches_other_tenant = true;
        }
        Ok(())
    }

    /// Fails the archive copies for other tenants if a block list rejects the client. An archive
    /// must not decide the fate of the message itself.
    pub(super) fn fail_archive_copies_if_listed(&self, transaction: &mut MailTransaction) {
        let refusal = || self.block_list_refusal(None).zip(self.node.catalog());
        let Some((refusal, catalog)) = transaction.reaches_other_tenant.then(refusal).flatten()
        else {
            return;
        };
        let copies = transaction.recipients.iter().filter(|it| it.is_archive);
        let foreign = copies
            .map(|it| it.accepted_address())
            .filter(|to| self.is_for_another_tenant(transaction, &catalog, to));
        let mut domains: Vec<Destination> = foreign.map(Mailbox::destination).collect();
        domains.dedup();
        for domain in domains {
            (transaction.recipients).fail_archive_copies_to(&domain, &refusal.reply);
        }
    }
}
