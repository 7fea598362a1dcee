//! Decides whether forwarded mail gets an ARC seal (RFC 8617), and with which key.
//! [`auth::arc::seal`] computes it.
//!
//! The seal repeats the results that the edge node recorded. It does not make the forwarding domain
//! the author, so unlike a DKIM signature it can be added to mail from an untrusted sender.

use auth::arc::seal::{ArcSet, Unsealable};
use auth::dkim::sign::SignError;
use lease::signature_sharing::RewrittenFields;
use message::header::split_fields;
use resource::{
    AUTHORIZED_AUTHOR_FIELD, AUTHORIZED_OWNER_FIELD, Catalog, MessageAcceptance, tenant_digest,
};
use rpc::QueueClient;

use super::reader::MessageReader;
use super::{Algorithm, SigningKey, SigningKeys, keys_for_author};
use crate::attempt::DeliveryItem;
use crate::content::body::BodyReadError;
use crate::content::form::MessageConversion;
use crate::content::header_edit::HeaderEdit;
use crate::content::signature::SigningResult;

/// Why forwarded mail is sent without a seal.
#[derive(Debug, thiserror::Error)]
enum NotSealed {
    #[error("the domain has no usable RSA DKIM key")]
    NoKey,
    #[error("the message was not verified when it arrived, or a milter changed the results")]
    NotVerified,
    #[error("the header section has a malformed line")]
    Header,
    #[error(transparent)]
    Chain(#[from] Unsealable),
    #[error("signing failed: {0}")]
    Sign(#[from] SignError),
    /// The attempt is deferred instead.
    #[error(transparent)]
    Body(#[from] BodyReadError),
}

/// Seals one item's message for the domain that forwards it.
pub(super) struct Sealer<'a> {
    pub(super) queue: &'a QueueClient,
    pub(super) catalog: &'a Catalog,
    pub(super) keys: &'a SigningKeys,
    pub(super) work: &'a DeliveryItem,
    pub(super) domain: &'a str,
}

/// Returns the domain that forwards the item, and whether it asks for a seal.
pub(super) fn forwarding_domain(catalog: &Catalog, work: &DeliveryItem) -> Option<(String, bool)> {
    let addressed = work.addressed_domain();
    let destination = work.destination();
    let addressed = addressed.as_ref().map_or(destination, |it| it.as_str());
    let (domain, settings) = catalog.forwarding_domain(work.tenant(), addressed, destination)?;
    Some((domain.to_owned(), settings.seal))
}

/// Returns the tenant that owns the From domain, if the edge node found that its client submitted
/// the message.
///
/// # Errors
/// The body is currently unreadable.
pub(super) async fn authorizing_tenant<'a>(
    queue: &QueueClient,
    catalog: &'a Catalog,
    work: &DeliveryItem,
) -> Result<Option<&'a str>, BodyReadError> {
    let header = super::read_original_header(queue, work).await?;
    Ok(header.and_then(|header| {
        let authorized = own_field(header.block(), work, AUTHORIZED_AUTHOR_FIELD)?;
        // A milter may have changed the From field after the edge node authorized the author.
        let author = header.author_domain().ok();
        let author = author.filter(|author| author.as_bytes() == authorized.trim_ascii())?;
        let owner = catalog.tenant_owning_domain(&author)?;
        // The domain may have passed to another tenant since. Older edge nodes name no owner.
        let second = split_fields(header.block()).nth(1);
        let named = second.filter(|field| field.has_name(AUTHORIZED_OWNER_FIELD.as_bytes()));
        named
            .is_none_or(|field| field.value.trim_ascii() == tenant_digest(owner).as_bytes())
            .then_some(owner)
    }))
}

/// Returns the signing domain and key with which `domain` seals mail that arrived at `at_ms`.
pub(super) fn sealing_key<'k>(
    catalog: &Catalog,
    keys: &'k SigningKeys,
    domain: &str,
    tenant: &str,
    at_ms: u64,
) -> Option<(String, &'k SigningKey)> {
    let accepted = MessageAcceptance {
        tenant,
        at_ms,
        sender_domain: domain,
    };
    let (domain, keys) = keys_for_author(catalog, domain, accepted, keys)?;
    // Few verifiers accept Ed25519 in ARC, and a set has only one signature.
    let mut keys = keys.signing.iter();
    Some((domain, keys.find(|key| key.algorithm() == Algorithm::Rsa)?))
}

impl Sealer<'_> {
    /// Returns the ARC set, or no fields if the message cannot be sealed. The outcome is counted on
    /// the first attempt only.
    ///
    /// # Errors
    /// The body is currently unreadable.
    pub(super) async fn seal(
        &self,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Result<SigningResult, BodyReadError> {
        let sealed = match self.try_seal(edit, rewritten).await {
            Err(NotSealed::Body(error)) => return Err(error),
            sealed => sealed,
        };
        if self.work.handout.attempts == 0 {
            let outcome = match &sealed {
                Ok(_) => "sealed",
                Err(NotSealed::NoKey | NotSealed::Sign(_)) => "no_key",
                Err(NotSealed::NotVerified) => "not_verified",
                Err(NotSealed::Header | NotSealed::Chain(Unsealable::Header(_))) => "header",
                Err(_) => "chain",
            };
            metrics::counter!("postroad_arc_seals_total", "outcome" => outcome).increment(1);
            if let Err(reason) = &sealed {
                tracing::info!(
                    id = %self.work.item.message,
                    tenant = self.work.tenant(),
                    domain = self.domain,
                    %reason,
                    "forwarding the message without an ARC seal"
                );
            }
        }
        Ok(sealed.unwrap_or_default())
    }

    async fn try_seal(
        &self,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Result<SigningResult, NotSealed> {
        let Sealer { queue, work, .. } = *self;
        let (tenant, at_ms) = (work.tenant(), work.arrived_ms());
        let found = sealing_key(self.catalog, self.keys, self.domain, tenant, at_ms);
        let (domain, key) = found.ok_or(NotSealed::NoKey)?;
        let form = &MessageConversion::Whole;
        let message = MessageReader::open_and_read_header(queue, work, form).await?;
        let message = message.ok_or(NotSealed::Header)?;
        let results = own_field(message.header.block(), work, "Authentication-Results");
        let results = results.ok_or(NotSealed::NotVerified)?.to_vec();
        let whole = message.read_and_hash_for_signing(queue, work).await?;
        let whole = whole.ok_or(NotSealed::Header)?;
        let header = whole.header.with_edit(edit).ok_or(NotSealed::Header)?;
        let set = ArcSet::prepare(header.block(), &results, rewritten)?;
        let fields = set.sign(&domain, key, &whole.hash, util::clock::unix_seconds())?;
        Ok(SigningResult {
            fields: fields.into(),
            form: whole.form,
            ..SigningResult::default()
        })
    }
}

/// Returns the value of the field `name` if the edge node wrote it. Such a field comes first in the
/// message's `head`, which the queue stores separately from anything that the client sent.
fn own_field<'a>(block: &'a [u8], work: &DeliveryItem, name: &str) -> Option<&'a [u8]> {
    let head = work.handout.message.as_ref()?.head.as_ref()?;
    let first = split_fields(block).next()?;
    let is_in_head = first.whole.len() <= head.size as usize;
    (is_in_head && first.has_name(name.as_bytes())).then_some(first.value)
}
