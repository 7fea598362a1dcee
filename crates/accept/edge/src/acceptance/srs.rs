//! Gives forwarded mail an SRS address as its sender, and accepts bounces to such addresses.

use std::collections::HashMap;
use std::time::Duration;

use futures::FutureExt;
use message::{Reply, ReversePath};
use policy::{Expansion, PolicyResult, QueuedRecipient, Refusal, SrsError, SrsKey};
use resource::Catalog;
use rpc::client::{ClusterKeyKind, SRS_KEY_RECORD_NAME};
use util::clock::unix_seconds;

use super::rewrite::upgrade_needed;
use super::{MailClient, MailTransaction};

/// The cluster's SRS key, as loaded from the queue.
pub(crate) struct StoredSrsKey(SrsKey);

impl ClusterKeyKind for StoredSrsKey {
    const RECORD_NAME: &'static str = SRS_KEY_RECORD_NAME;
    const DESCRIPTION: &'static str = "SRS key";
    const CONSEQUENCE: &'static str = "deferring forwarded mail and its bounces";
    const RETRY_DELAY: Duration = Duration::from_secs(5);

    fn from_secret(secret: &[u8]) -> StoredSrsKey {
        StoredSrsKey(SrsKey::new(secret))
    }
}

impl MailClient {
    /// Sets the return path of each recipient that an inbound domain forwards to.
    pub(super) async fn rewrite_forwarded_senders(
        &self,
        transaction: &mut MailTransaction,
    ) -> PolicyResult {
        let catalog = self.require_catalog()?;
        let path = transaction.queued_sender().clone();
        let domain_for = |one: &QueuedRecipient| policy::srs_domain(&catalog, &path, one);
        let is_needed = transaction
            .recipients
            .iter()
            .any(|one| domain_for(one).is_some());
        let Some(sender) = path.mailbox().filter(|_| is_needed) else {
            return Ok(());
        };
        let key = self.srs_key().boxed().await?;
        let mut by_domain = HashMap::new();
        for recipient in transaction.recipients.iter_mut() {
            let Some(domain) = domain_for(recipient) else {
                continue;
            };
            let address = by_domain.entry(domain).or_insert_with_key(|domain| {
                key.encode(&recipient.admission.tenant, domain, sender, unix_seconds())
            });
            // If the address is too long, the sender stays: SPF may fail, but a bounce gets back.
            count_address(address.as_ref().map_or("too_long", |_| "rewritten"));
            recipient.return_path = address.clone().map(ReversePath::Mailbox);
        }
        Ok(())
    }

    /// Returns the addresses to queue for an SRS address: the original sender's.
    pub(super) async fn expand_srs_recipient(
        &self,
        catalog: &Catalog,
        recipient: &QueuedRecipient,
    ) -> PolicyResult<Expansion> {
        let key = self.srs_key().await?;
        let sender =
            policy::resolve_srs_recipient(catalog, key, &recipient.mailbox, unix_seconds());
        count_address(match sender {
            Ok(_) => "returned",
            Err(SrsError::Forged) => "forged",
            Err(SrsError::Expired) => "expired",
        });
        let sender =
            sender.map_err(|error| Refusal::new(Reply::unknown_recipient(), error.to_string()))?;
        // A stranger chose that address, and the servers of an inbound domain trust this relay.
        let domain = sender.destination();
        if catalog.inbound_settings_for(domain.as_str()).is_some() {
            policy::check_source_routing(&sender, &recipient.admission)?;
        }
        policy::expand_to_target(catalog, recipient, sender)
    }

    async fn srs_key(&self) -> PolicyResult<&SrsKey> {
        if !self.wait_for_rewrite_support().await? {
            return Err(upgrade_needed());
        }
        match self.node.srs_key.get(&self.node.appender.queue).await {
            Ok(key) => Ok(&key.0),
            Err(error) => Err(Refusal::new(Reply::try_again(), error.to_string())),
        }
    }
}

fn count_address(outcome: &'static str) {
    metrics::counter!("postroad_srs_addresses_total", "outcome" => outcome).increment(1);
}
