//! Chooses the envelope sender of forwarded mail, and accepts bounces to its SRS addresses.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use auth::dmarc::{DmarcResult, Policy};
use auth::{Outcome, common_suffix_label_count};
use futures::FutureExt;
use message::{Mailbox, Reply, ReversePath};
use policy::{Expansion, PolicyResult, QueuedRecipient, Refusal, SrsError, SrsKey};
use resource::{AUTHORIZED_AUTHOR_FIELD, AUTHORIZED_OWNER_FIELD, Catalog, tenant_digest};
use rpc::client::{ClusterKeyKind, SRS_KEY_RECORD_NAME};
use util::clock::unix_seconds;

use super::rewrite::upgrade_needed;
use super::{MailClient, MailTransaction};

/// The cluster's SRS key, as loaded from the queue.
pub struct StoredSrsKey(pub SrsKey);

impl ClusterKeyKind for StoredSrsKey {
    const RECORD_NAME: &'static str = SRS_KEY_RECORD_NAME;
    const DESCRIPTION: &'static str = "SRS key";
    const CONSEQUENCE: &'static str = "deferring forwarded mail and its bounces";
    const RETRY_DELAY: Duration = Duration::from_secs(5);

    fn from_secret(secret: &[u8]) -> StoredSrsKey {
        StoredSrsKey(SrsKey::new(secret))
    }
}

/// The DMARC results of a message's From domains that may be forged. Such a message must not leave
/// with an envelope sender that makes it pass DMARC at the next hop.
#[derive(Default)]
pub(super) struct UnprovenAuthors(Vec<DmarcResult>);

impl UnprovenAuthors {
    pub(super) fn new(mut results: Vec<DmarcResult>) -> UnprovenAuthors {
        // If the From field has too many domains to check, only the result's disposition shows that
        // the message should be rejected.
        results.retain(|result| {
            matches!(result.outcome, Outcome::Fail | Outcome::TempError)
                || result.disposition == Policy::Reject
        });
        UnprovenAuthors(results)
    }

    /// Returns a result whose domain a receiver may consider aligned with `domain`. Receivers
    /// disagree on where an organization's domain begins, so two common labels are enough.
    fn aligned_with(&self, domain: &str) -> Option<&DmarcResult> {
        let is_aligned = |author: &str| common_suffix_label_count(author, domain) >= 2;
        let mut results = self.0.iter();
        results.find(|result| result.domain.as_deref().is_none_or(is_aligned))
    }

    /// Refuses to forward the message if the SPF record of `domain` would vouch for its author.
    fn check_spf_domain(&self, domain: &str) -> PolicyResult {
        let Some(result) = self.aligned_with(domain) else {
            return Ok(());
        };
        let author = result.domain.as_deref().unwrap_or("every From domain");
        let reply = match result.outcome {
            Outcome::TempError => Reply::try_again(),
            _ => Reply::dmarc_rejected(),
        };
        let reason = format!("cannot forward the message unless it passes DMARC for {author}");
        Err(Refusal::with_visible_reason(reply, reason))
    }
}

impl MailClient {
    /// Sets the return path of each recipient that an inbound domain forwards to.
    pub(super) async fn rewrite_forwarded_senders(
        &self,
        transaction: &mut MailTransaction,
    ) -> PolicyResult {
        let catalog = self.require_catalog()?;
        let plan_for = |path: &ReversePath, recipient: &QueuedRecipient| {
            policy::plan_forwarding(&catalog, path, recipient)
        };
        let (path, mut recipients) = (transaction.queued_sender(), transaction.recipients.iter());
        if !recipients.any(|one| plan_for(path, one).is_some()) {
            return Ok(());
        }
        let (path, unproven) = (path.clone(), &transaction.unproven_authors);
        let mut by_domain = HashMap::new();
        for recipient in transaction.recipients.iter_mut() {
            let Some(plan) = plan_for(&path, recipient) else {
                continue;
            };
            let is_forged_here = unproven.aligned_with(&plan.domain).is_some();
            if plan.uses_srs && is_forged_here {
                count_address("withheld");
            } else if let Some(sender) = path.mailbox().filter(|_| plan.uses_srs) {
                let (key, tenant) = (self.srs_key().boxed().await?, &recipient.admission.tenant);
                let address = by_domain.entry(plan.domain);
                let address = address.or_insert_with_key(|domain| {
                    key.encode(tenant, domain, sender, unix_seconds())
                });
                // If the SRS address would be too long, the sender is not rewritten to it. SPF may
                // then fail, but a bounce can still reach the original sender.
                count_address(address.as_ref().map_or("too_long", |_| "rewritten"));
                if let Some(address) = address {
                    recipient.return_path = Some(ReversePath::Mailbox(address.clone()));
                    continue;
                }
            }
            let kept = path.mailbox().filter(|_| plan.may_keep_sender);
            if kept.is_none() && path.mailbox().is_some() {
                recipient.return_path = Some(ReversePath::Null);
            }
            match kept.map(Mailbox::destination) {
                // An archive must receive all mail, including mail that may be forged.
                _ if recipient.is_archive => {}
                // RFC 7208 section 2.4: for the null sender, SPF checks the relay's name.
                None => unproven.check_spf_domain(&self.hostname)?,
                Some(domain) => {
                    let owner = policy::tenant_sending_from(&catalog, domain.as_str());
                    if is_forged_here || owner.is_some() {
                        unproven.check_spf_domain(domain.as_str())?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the fields that let delivery nodes sign the message for its author's domain, if it
    /// is forwarded. The caller has checked that the client may send as the author.
    pub(super) fn author_fields_if_forwarded(
        catalog: &Catalog,
        transaction: &MailTransaction,
        author: &Mailbox,
    ) -> Option<String> {
        let is_forwarded =
            |one| policy::plan_forwarding(catalog, &ReversePath::Null, one).is_some();
        let is_needed = transaction.recipients.iter().any(is_forwarded);
        is_needed.then(|| {
            let domain = author.destination();
            let domain = domain.as_str();
            let owner = tenant_digest(catalog.tenant_owning_domain(domain).unwrap_or_default());
            format!("{AUTHORIZED_AUTHOR_FIELD}: {domain}\r\n{AUTHORIZED_OWNER_FIELD}: {owner}\r\n")
        })
    }

    /// Decodes an SRS (Sender Rewriting Scheme) address to the original sender of the forwarded
    /// mail, and returns the addresses to queue for that sender.
    pub(super) async fn expand_srs_recipient(
        &self,
        catalog: &Catalog,
        recipient: &QueuedRecipient,
    ) -> PolicyResult<Expansion> {
        let key = self.srs_key().await?;
        let sender =
            policy::resolve_srs_recipient(catalog, key, &recipient.mailbox, unix_seconds());
        let sender = sender.map_err(|error| {
            count_address(match error {
                SrsError::Forged => "forged",
                SrsError::Expired => "expired",
            });
            Refusal::new(Reply::unknown_recipient(), error.to_string())
        })?;
        let edges = self.node.appender.queue.edge_node_count();
        (self.node.returned_mail.lock())
            .charge(&sender, &recipient.admission, edges, Instant::now())
            .inspect_err(|_| count_address("limited"))?;
        count_address("returned");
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
