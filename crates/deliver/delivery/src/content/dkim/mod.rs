//! Decides whether a message gets DKIM signatures (RFC 6376) at delivery, and with which keys.
//! [`auth::dkim::sign`] computes them.
//!
//! Content that some next hops cannot accept is converted before signing (`form.rs`), and the
//! signature covers the header as `header_edit` changes it for a smart host or a recipient. No
//! other byte changes after signing.
//!
//! `d=` is the From domain, provided that the message's tenant owned it when the message was
//! accepted. A message is signed once for all items that this node has leased ([`SignatureCache`]);
//! another node or a later attempt signs again. A submission that is sent unsigned is counted and
//! logged with the reason. Forwarded mail gets an ARC seal instead (`seal.rs`), unless a client of
//! its author's tenant submitted it.

mod files;
mod header;
mod keys;
pub(crate) mod preview;
mod reader;
mod seal;
mod sign;
mod unsigned;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use auth::dkim::sign::SignedFields;
pub use auth::dkim::sign::{Algorithm, SigningKey};
use lease::signature_sharing::{RewrittenFields, SignatureScope};
use message::{Mailbox, Ulid};
use parking_lot::{Mutex, MutexGuard};
use proto::v1;
use resource::{Catalog, FALLBACK_SENDER_FIELD, MessageAcceptance};
use rpc::QueueClient;
use tokio::sync::watch;

pub use self::keys::{MissingKeyPolicy, SigningKeys};
use crate::attempt::DeliveryItem;
use crate::content::body::BodyReadError;
use crate::content::form::MessageConversion;
use crate::content::header_edit::HeaderEdit;
use crate::content::signature::{MessageSignatures, SigningResult};
use crate::live_config::LiveConfig;
pub use files::{read_keys, watch_keys};
use header::Header;
use reader::MessageReader;
use unsigned::Reason;

/// Minimum number of entries in the DKIM signature cache before entries that no leased item refers
/// to are removed.
const SIGNATURE_CACHE_PRUNE_MIN_ENTRIES: usize = 1024;

/// Creates and caches the DKIM signatures of leased messages.
#[derive(Debug)]
pub(crate) struct SignatureCache {
    keys: watch::Receiver<Arc<SigningKeys>>,
    table: Mutex<SignatureTable>,
}

/// Weak references to signatures. The leased items own them.
#[derive(Debug, Default)]
struct SignatureTable {
    messages: HashMap<SignatureScope, Weak<MessageSignatures>>,
    prune_at_len: usize,
}

impl SignatureCache {
    pub(crate) fn new(keys: watch::Receiver<Arc<SigningKeys>>) -> SignatureCache {
        SignatureCache {
            keys,
            table: Mutex::default(),
        }
    }

    /// Returns the lazily computed DKIM signatures of `message`. All leased items of the message
    /// share them if they have the same tenant and the same kind of sender (authenticated or not).
    pub(crate) fn signatures_for_message(
        &self,
        message: Ulid,
        handout: &v1::Handout,
    ) -> Arc<MessageSignatures> {
        let scope = SignatureScope::for_handout(message, handout);
        let mut held = self.table();
        if let Some(found) = held.messages.get(&scope).and_then(Weak::upgrade) {
            return found;
        }
        if held.messages.len() >= held.prune_at_len.max(SIGNATURE_CACHE_PRUNE_MIN_ENTRIES) {
            held.messages.retain(|_, weak| weak.strong_count() > 0);
            held.prune_at_len = 2 * held.messages.len();
        }
        let fresh = Arc::new(MessageSignatures::default());
        held.messages.insert(scope, Arc::downgrade(&fresh));
        fresh
    }

    /// Returns the DKIM signatures or the ARC seal for an item's message, computing them if needed.
    /// They cover the header after `edit` is applied, except the fields that the next hop rewrites
    /// (`rewritten`).
    ///
    /// # Errors
    /// The body is currently unreadable.
    pub(crate) async fn sign(
        &self,
        queue: &QueueClient,
        configured: &LiveConfig,
        work: &DeliveryItem,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Result<SigningResult, BodyReadError> {
        let keys = self.keys.borrow().clone();
        (work.signature).keep_only_signed_by(Arc::<SigningKeys>::downgrade(&keys));
        if !work.has_trusted_sender()
            && let Some(catalog) = { configured.catalog.borrow().clone() }
            && let Some((domain, wants_seal)) = seal::forwarding_domain(&catalog, work)
        {
            let sealer = seal::Sealer {
                queue,
                catalog: &catalog,
                keys: &keys,
                work,
                domain: &domain,
            };
            let seals = work.signature.seals_of(&domain);
            let seal = seals.result_cell_for(edit, rewritten);
            let sign_or_seal = || async {
                // Do not sign for the author's domain if a smart host's fixed `sender` replaces the
                // author.
                if edit.sender.is_none()
                    && let Some(tenant) = seal::authorizing_tenant(queue, &catalog, work).await?
                {
                    let tenant = Some(tenant);
                    sign_message(queue, configured, work, &keys, edit, rewritten, tenant).await
                } else if wants_seal {
                    sealer.seal(edit, rewritten).await
                } else {
                    Ok(SigningResult::default())
                }
            };
            // Box the future, so that it does not increase the size of every connection task.
            let made = seal.get_or_try_init(|| Box::pin(sign_or_seal()));
            return made.await.cloned();
        }
        if keys.is_empty() {
            return Ok(SigningResult::default());
        }
        let signature = work.signature.result_cell_for(edit, rewritten);
        let made = signature.get_or_try_init(|| {
            sign_message(queue, configured, work, &keys, edit, rewritten, None)
        });
        made.await.cloned()
    }

    fn table(&self) -> MutexGuard<'_, SignatureTable> {
        self.table.lock()
    }
}

/// Reads a message's original header. Returns `None` if it is malformed.
///
/// # Errors
/// The body is currently unreadable.
pub(crate) async fn read_original_header(
    queue: &QueueClient,
    work: &DeliveryItem,
) -> Result<Option<Header>, BodyReadError> {
    let message =
        MessageReader::open_and_read_header(queue, work, &MessageConversion::Whole).await?;
    Ok(message.map(|message| message.header))
}

/// Reads the message once and signs it. If the item's tenant only forwards the message,
/// `author_tenant` is the tenant whose client submitted it.
async fn sign_message(
    queue: &QueueClient,
    configured: &LiveConfig,
    work: &DeliveryItem,
    keys: &SigningKeys,
    edit: &HeaderEdit,
    rewritten: &RewrittenFields,
    author_tenant: Option<&str>,
) -> Result<SigningResult, BodyReadError> {
    let metadata = work.handout.message.as_ref();
    // Sign only authorized submissions and the queue's own DSNs. Anyone can put the tenant's domain
    // in From of an inbound message.
    let Some(metadata) = metadata.filter(|_| work.has_trusted_sender() || author_tenant.is_some())
    else {
        return Ok(SigningResult::default());
    };
    let unsigned = |reason, domain: &str| {
        unsigned::count_and_log_unsigned(work, reason, domain);
        Ok(SigningResult::default())
    };
    // A malformed header is sent unchanged and unsigned, since no signature over it would verify.
    let Some(message) =
        MessageReader::open_and_read_header(queue, work, &MessageConversion::Whole).await?
    else {
        return unsigned(Reason::Header, "");
    };
    let author = match message.header.with_edit(edit) {
        Some(header) if edit.single_signature && header.has_field("DKIM-Signature") => {
            return Ok(SigningResult::default());
        }
        Some(header) => header.author_domain(),
        None => Err(Reason::Header),
    };
    let author = match author {
        Ok(author) => author,
        Err(reason) => return unsigned(reason, ""),
    };
    let catalog = configured.catalog.borrow().clone().unwrap_or_default();
    let sender = Mailbox::parse(&metadata.return_path, true).ok();
    let sender = sender.map(|sender| sender.destination());
    let accepted = MessageAcceptance {
        tenant: author_tenant.unwrap_or(&metadata.tenant),
        at_ms: metadata.arrived_ms,
        sender_domain: sender.as_ref().map_or("", |domain| domain.as_str()),
    };
    let found = if metadata.is_report {
        // Another tenant's keys sign only for the relay's own name: not for a smart host's fixed
        // `sender`, nor for a domain that the DSN's tenant has given up since.
        let is_relay_name =
            edit.sender.is_none() && !message.header.has_field(FALLBACK_SENDER_FIELD);
        let is_foreign = catalog
            .tenant_owning_domain(&author)
            .is_some_and(|owner| *owner != *metadata.tenant);
        keys_for_dsn(&catalog, &author, accepted, keys).filter(|_| is_relay_name || !is_foreign)
    } else {
        keys_for_author(&catalog, &author, accepted, keys).or_else(|| {
            let test_keys = keys.for_domain(accepted.tenant, configured.config.test_domain?)?;
            Some((author.clone(), test_keys))
        })
    };
    let Some((domain, keys)) = found else {
        return unsigned(Reason::OtherDomain, &author);
    };
    if keys.signing.is_empty() {
        return Ok(handle_missing_key(work, &domain, keys));
    }
    let whole = message.read_and_hash_for_signing(queue, work).await?;
    let signed = whole.and_then(|whole| {
        let header = whole.header.with_edit(edit)?;
        let fields =
            SignedFields::select_from_header(header.fields(), &keys.sign_headers, rewritten)
                .ok()?;
        Some((fields, whole))
    });
    let Some((fields, whole)) = signed else {
        return unsigned(Reason::Header, &author);
    };
    // If only one signature is allowed, use the first key. RSA keys are sorted first.
    let count = if edit.single_signature {
        1
    } else {
        keys.signing.len()
    };
    let signed = sign::sign_with_each_key(
        &domain,
        &keys.signing[..count],
        &fields,
        &whole.hash,
        util::clock::unix_seconds(),
    );
    Ok(if signed.selectors.is_empty() {
        handle_missing_key(work, &domain, keys)
    } else {
        SigningResult {
            form: whole.form,
            ..signed
        }
    })
}

/// Handles a domain with no usable key: the message is sent unsigned or deferred.
fn handle_missing_key(work: &DeliveryItem, domain: &str, keys: &keys::DomainKeys) -> SigningResult {
    let must_wait = keys.on_missing_key == MissingKeyPolicy::Defer;
    metrics::counter!("postroad_signatures_missing_total").increment(1);
    if must_wait {
        tracing::warn!(item = %work.item, domain, "deferring the message because the domain has no usable DKIM key")
    } else {
        unsigned::count_and_log_unsigned(work, Reason::NoKey, domain)
    }
    SigningResult {
        must_defer: must_wait,
        ..SigningResult::default()
    }
}

/// Returns the signing domain and keys for an author domain. Under a wildcard, the signing domain
/// is the wildcard's parent, which has the DNS records. The parent's own keys are used until the
/// wildcard has some.
fn keys_for_author<'k>(
    catalog: &Catalog,
    author: &str,
    accepted: MessageAcceptance<'_>,
    keys: &'k SigningKeys,
) -> Option<(String, &'k keys::DomainKeys)> {
    let usable = |declared: &str, author: &str| {
        let found = keys.for_domain(accepted.tenant, declared);
        found.filter(|_| catalog.may_dkim_sign(declared, author, accepted))
    };
    if let Some(found) = usable(author, author) {
        return Some((author.to_owned(), found));
    }
    let wildcard = match catalog.declared_outbound_domain(author) {
        Some(declared) => declared.to_owned(),
        // The wildcard may have been removed while the message was queued.
        None => resource::wildcards_of(author).find(|one| usable(one, author).is_some())?,
    };
    let found = usable(&wildcard, author)?;
    let parent = resource::strip_wildcard_prefix(&wildcard);
    let own = usable(parent, parent).filter(|own| !own.signing.is_empty());
    let found = own.filter(|_| found.signing.is_empty()).unwrap_or(found);
    Some((parent.to_owned(), found))
}

/// Returns the signing domain and keys for a DSN: the author's domain, or the nearest ancestor with
/// keys. A wildcard's keys are published at its parent.
///
/// Only the domain owner's keys are used. The owner is another tenant only for the relay's own
/// name. Without a key the DSN is sent unsigned, because a late one is useless.
fn keys_for_dsn<'k>(
    catalog: &Catalog,
    author: &str,
    accepted: MessageAcceptance<'_>,
    keys: &'k SigningKeys,
) -> Option<(String, &'k keys::DomainKeys)> {
    let owner = catalog.tenant_owning_domain(author);
    let usable = |declared: &str| {
        keys.for_domain_all_tenants(declared)
            .find_map(|(tenant, found)| {
                let accepted = MessageAcceptance { tenant, ..accepted };
                let may_sign = owner.is_none_or(|owner| owner == tenant)
                    && catalog.may_dkim_sign(declared, author, accepted);
                (may_sign && !found.signing.is_empty()).then_some(found)
            })
    };
    let mut parent = std::iter::successors(Some(author), |domain| Some(domain.split_once('.')?.1));
    parent.find_map(|domain| {
        let found = usable(domain).or_else(|| usable(&format!("*.{domain}")))?;
        Some((domain.to_owned(), found))
    })
}

#[cfg(test)]
mod tests;
