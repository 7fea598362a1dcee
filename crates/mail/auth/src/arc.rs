//! ARC chain validation (RFC 8617 section 5.2), through `mail-auth`.
//!
//! The library expects the whole message and its own resolver. It gets neither: it sees only the
//! signed header fields, and a cache that holds the keys from [`dns::Resolver`]. The body hash is
//! compared here, so that the body can stream and is hashed once for both DKIM and ARC.

pub mod seal;

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use dns::{Answer, Resolver};
use futures::FutureExt;
use mail_auth::arc::{self, ArcError};
use mail_auth::common::crypto::{Algorithm, HashAlgorithm};
use mail_auth::common::headers::Header;
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::resolver::ToFqdn;
use mail_auth::common::verify::{DomainKey, VerifySignature};
use mail_auth::dkim::Canonicalization;
use mail_auth::hickory_resolver::TokioResolver;
use mail_auth::hickory_resolver::config::{ResolveHosts, ResolverConfig};
use mail_auth::{
    AuthenticatedMessage, DkimResult, DnsError, Error, MessageAuthenticator, Parameters,
    ResolverCache, Txt,
};
use tokio_util::task::AbortOnDropHandle;

use crate::dkim::body_hash::{BodyHashers, BodyHashes};
use crate::dkim::signature::normalize_selector;
use crate::dkim::tags::TagList;
use crate::dkim::{self, DkimPublicKey, KEYS_PER_SELECTOR_MAX};
use crate::header::{self, Field};
use crate::{Outcome, text};

/// Maximum number of distinct keys in an ARC chain. Each costs a DNS lookup, and an intermediary
/// normally uses one.
pub const KEY_LOOKUPS_MAX: usize = 10;
/// Maximum total bytes of the ARC fields and the fields that the newest set signs. They stay in
/// memory until the keys arrive.
const SIGNED_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of field names in a signature's `h=` tag. `mail-auth` searches the header once
/// for each name.
const SIGNED_NAMES_MAX: usize = 256;

/// The highest instance number of an ARC set (RFC 8617 section 4.2.1).
const INSTANCE_MAX: u8 = 50;

const SEAL_FIELD_NAME: &[u8] = b"arc-seal";
const SIGNATURE_FIELD_NAME: &[u8] = b"arc-message-signature";
const RESULTS_FIELD_NAME: &[u8] = b"arc-authentication-results";

/// The validation status of a message's ARC chain (RFC 8617 section 4.4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArcResult {
    /// The message has no ARC fields.
    None,
    /// All seals and the newest message signature are valid. This does not mean that the sealers
    /// are trustworthy.
    Pass {
        /// The number of ARC sets.
        sets: usize,
        /// The domain of the newest seal, as lower-case A-labels.
        sealer: String,
    },
    /// The chain is invalid. ARC has no temporary errors (RFC 8617 section 5.2.1).
    Fail(ArcFailure),
}

impl ArcResult {
    /// Returns the result for `Authentication-Results`.
    pub fn outcome(&self) -> Outcome {
        match self {
            ArcResult::None => Outcome::None,
            ArcResult::Pass { .. } => Outcome::Pass,
            ArcResult::Fail(_) => Outcome::Fail,
        }
    }
}

/// Why an ARC chain is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArcFailure {
    /// A field cannot be parsed, or the sets are incomplete or misnumbered.
    #[error("malformed ARC chain")]
    Malformed,
    /// The chain needs too many keys, or signs too much of the header.
    #[error("the ARC chain needs too many keys or signs too much header data to be verified")]
    TooLarge,
    /// A seal has the wrong `cv=`, usually because its sealer found the chain broken.
    #[error("an earlier hop marked the ARC chain as failed, or its seal has the wrong cv= value")]
    FailedEarlier,
    /// A signature uses `rsa-sha1`, which RFC 8301 section 3.1 forbids.
    #[error("SHA-1 signatures are not accepted")]
    Sha1,
    /// The newest message signature has `l=`, so anyone could append to the body.
    #[error("the end of the body is not signed (l= tag)")]
    BodyLengthLimit,
    /// The newest message signature does not cover every From field (RFC 6376 section 6.1.1).
    #[error("a From header is not signed")]
    UnsignedFrom,
    /// The newest message signature has an `x=` in the past.
    #[error("the message signature has expired")]
    Expired,
    /// The body does not match the newest message signature.
    #[error("body hash did not verify")]
    BodyHashMismatch,
    /// A seal or the newest message signature does not verify.
    #[error("an ARC seal or message signature did not verify")]
    BadSignature,
    /// A key is not published, or is revoked or unusable.
    #[error("an ARC public key is missing or unusable")]
    NoKey,
    /// A key lookup failed or timed out.
    #[error("DNS lookup failed")]
    Dns,
    /// The validation task ended early.
    #[error("ARC validation was aborted")]
    Aborted,
}

/// Validates a message's ARC chain while its body streams in.
#[derive(Default)]
pub(crate) enum ArcVerifier {
    /// The message has no ARC fields.
    #[default]
    NoChain,
    Failed(ArcFailure),
    Pending {
        /// The newest message signature, whose body hash remains to be compared.
        signature: Box<arc::Signature>,
        /// The task that looks up the keys and verifies the header.
        header: AbortOnDropHandle<Result<ArcResult, ArcFailure>>,
    },
}

impl ArcVerifier {
    /// Starts validating the header, and requests the body hash from `body`.
    pub(crate) fn begin(
        resolver: &Resolver,
        timeout: Duration,
        fields: &[Field<'_>],
        body: &mut BodyHashers,
    ) -> ArcVerifier {
        if !fields.iter().any(is_arc_field) {
            return ArcVerifier::NoChain;
        }
        let chain = match ArcChain::new(fields) {
            Ok(chain) => chain,
            Err(failure) => return ArcVerifier::Failed(failure),
        };
        body.request_hash(chain.signature.cb, None);
        let signature = Box::new(chain.signature.clone());
        let resolver = resolver.clone();
        let header = AbortOnDropHandle::new(tokio::spawn(async move {
            let keys = KeyCache::fetch(&resolver, timeout, &chain.key_names).await?;
            chain.verify_header(&keys)
        }));
        ArcVerifier::Pending { signature, header }
    }

    pub(crate) async fn finish(self, body: &BodyHashes) -> ArcResult {
        match self {
            ArcVerifier::NoChain => ArcResult::None,
            ArcVerifier::Failed(failure) => ArcResult::Fail(failure),
            ArcVerifier::Pending { signature, header } => {
                if body
                    .compare_hash(signature.cb, None, &signature.bh)
                    .is_none()
                {
                    return ArcResult::Fail(ArcFailure::BodyHashMismatch);
                }
                let result = header.await.unwrap_or(Err(ArcFailure::Aborted));
                result.unwrap_or_else(ArcResult::Fail)
            }
        }
    }
}

fn is_arc_field(field: &Field<'_>) -> bool {
    field.has_name(SEAL_FIELD_NAME)
        || field.has_name(SIGNATURE_FIELD_NAME)
        || field.has_name(RESULTS_FIELD_NAME)
}

/// A parsed ARC chain that is within the limits on size and key lookups.
struct ArcChain {
    /// The ARC fields and the fields that `signature` names, in their original order.
    header: Vec<u8>,
    /// The newest message signature. Older ones need not be valid any more.
    signature: arc::Signature,
    /// Maps the name under which `mail-auth` requests each key to the key's DNS name.
    key_names: HashMap<Box<str>, String>,
}

impl ArcChain {
    fn new(fields: &[Field<'_>]) -> Result<ArcChain, ArcFailure> {
        // Check the size of the ARC fields before parsing, which allocates a string for each list
        // item.
        let arc_fields = fields.iter().filter(|field| is_arc_field(field));
        if arc_fields.map(|field| field.whole.len()).sum::<usize>() > SIGNED_BYTES_MAX {
            return Err(ArcFailure::TooLarge);
        }
        let message = parse_arc_fields(fields)?;
        let newest = message.ams_headers.last().ok_or(ArcFailure::Malformed)?;
        let mut signature = newest.header.clone();
        // Drop the `z=` tag (copied header fields). It is only for debugging, and uses many times
        // its text size in memory.
        signature.z = Vec::new();
        if signature.l != 0 {
            return Err(ArcFailure::BodyLengthLimit);
        }
        let mut key_names = HashMap::from([cache_key_and_dns_name(&signature)?]);
        for seal in &message.as_headers {
            key_names.extend([cache_key_and_dns_name(&seal.header)?]);
        }
        if key_names.len() > KEY_LOOKUPS_MAX || signature.h.len() > SIGNED_NAMES_MAX {
            return Err(ArcFailure::TooLarge);
        }
        // Require every From field to be signed. Otherwise a second From field could be added above
        // the signed one.
        let signed_names = signature.h.iter();
        let signed_froms = signed_names.filter(|name| name.eq_ignore_ascii_case("from"));
        let froms = fields
            .iter()
            .filter(|field| field.has_name(b"from"))
            .count();
        if signed_froms.count() < froms.max(1) {
            return Err(ArcFailure::UnsignedFrom);
        }
        let mut header = Vec::new();
        for field in fields {
            if is_arc_field(field)
                || signature
                    .h
                    .iter()
                    .any(|name| field.has_name(name.as_bytes()))
            {
                // `mail-auth` hashes the trimmed field name, so it would not detect whitespace
                // inserted before the colon.
                let is_padded = field.whole.get(field.name.len()) != Some(&b':');
                if is_padded && signature.ch == Canonicalization::Simple {
                    return Err(ArcFailure::Malformed);
                }
                if header.len() + field.whole.len() > SIGNED_BYTES_MAX {
                    return Err(ArcFailure::TooLarge);
                }
                header.extend_from_slice(field.whole);
            }
        }
        // `mail-auth` ignores form feeds, so inserting one would not break the signature. Reject
        // them here.
        if header.contains(&b'\x0c') {
            return Err(ArcFailure::Malformed);
        }
        Ok(ArcChain {
            header,
            signature,
            key_names,
        })
    }

    /// Validates everything except the body hash.
    fn verify_header(&self, keys: &KeyCache) -> Result<ArcResult, ArcFailure> {
        let fields = header::parse_fields(&self.header);
        let mut message = parse_arc_fields(&fields)?;
        message.headers = fields
            .iter()
            .map(|field| (field.name, field.value))
            .collect();
        // Give `mail-auth` the body hash that the signature claims. `ArcVerifier::finish` compares
        // the real body hash.
        let arc::Signature { cb, a, l, bh, .. } = &self.signature;
        message.body_hashes = vec![(*cb, HashAlgorithm::from(*a), *l, bh.clone())];

        let authenticator = AUTHENTICATOR.as_ref().ok_or(ArcFailure::Aborted)?;
        let parameters = Parameters::new(&message).with_txt_cache(keys);
        // The cache answers every lookup, so the future is ready at once.
        let output = authenticator.verify_arc(parameters).now_or_never();
        match output.ok_or(ArcFailure::Aborted)?.result() {
            DkimResult::Pass => {
                let newest = message.as_headers.last();
                let sealer = newest.and_then(|seal| text::normalize_domain(&seal.header.d));
                Ok(ArcResult::Pass {
                    sets: message.as_headers.len(),
                    sealer: sealer.ok_or(ArcFailure::Malformed)?,
                })
            }
            DkimResult::Fail(Error::Crypto(_)) => Err(ArcFailure::BadSignature),
            DkimResult::Fail(Error::Arc(ArcError::InvalidCV)) => Err(ArcFailure::FailedEarlier),
            DkimResult::Neutral(Error::Arc(ArcError::SignatureExpired)) => Err(ArcFailure::Expired),
            _ => Err(ArcFailure::Malformed),
        }
    }
}

/// Parses the ARC fields and sorts them by instance.
fn parse_arc_fields<'a>(fields: &[Field<'a>]) -> Result<AuthenticatedMessage<'a>, ArcFailure> {
    fn parse_arc_field<'a, T>(
        field: &Field<'a>,
        parse: fn(&[u8]) -> mail_auth::Result<T>,
    ) -> Result<Header<'a, T>, ArcFailure> {
        // The results field is not a tag list.
        if !field.has_name(RESULTS_FIELD_NAME)
            && !has_valid_tags(&String::from_utf8_lossy(field.value))
        {
            return Err(ArcFailure::Malformed);
        }
        Ok(Header {
            name: field.name,
            value: field.value,
            header: parse(field.value).map_err(|_| ArcFailure::Malformed)?,
        })
    }

    let mut message = AuthenticatedMessage::default();
    for field in fields {
        if field.has_name(SEAL_FIELD_NAME) {
            message
                .as_headers
                .push(parse_arc_field(field, arc::Seal::parse)?);
        } else if field.has_name(SIGNATURE_FIELD_NAME) {
            message
                .ams_headers
                .push(parse_arc_field(field, arc::Signature::parse)?);
        } else if field.has_name(RESULTS_FIELD_NAME) {
            message
                .aar_headers
                .push(parse_arc_field(field, arc::Results::parse)?);
        }
    }
    message.as_headers.sort_by_key(|field| field.header.i);
    message.ams_headers.sort_by_key(|field| field.header.i);
    message.aar_headers.sort_by_key(|field| field.header.i);
    Ok(message)
}

/// Rejects tag lists that the library would accept: repeated tags, no `a=`, an instance outside 1
/// to 50 (RFC 8617 section 4.2.1), and an `l=` or `x=` that is not a number.
fn has_valid_tags(value: &str) -> bool {
    let Ok(tags) = TagList::parse(value) else {
        return false;
    };
    let is_number = |name| {
        tags.get(name)
            .is_none_or(|text| text.parse::<u64>().is_ok())
    };
    let instance = tags.get("i").and_then(|text| text.parse::<u8>().ok());
    matches!(instance, Some(1..=INSTANCE_MAX))
        && tags.get("a").is_some()
        && is_number("l")
        && is_number("x")
}

/// Returns the name under which the library asks for a signature's key, and the validated DNS name.
/// Fails for SHA-1, which the library would accept.
fn cache_key_and_dns_name(
    signature: &impl VerifySignature,
) -> Result<(Box<str>, String), ArcFailure> {
    if signature.algorithm() == Algorithm::RsaSha1 {
        return Err(ArcFailure::Sha1);
    }
    let parts =
        normalize_selector(signature.selector()).zip(text::normalize_domain(signature.domain()));
    let (selector, domain) = parts.ok_or(ArcFailure::Malformed)?;
    let cache_key = Box::from(signature.domain_key().to_fqdn());
    Ok((cache_key, format!("{selector}._domainkey.{domain}")))
}

/// The public keys of one ARC chain, as a `mail-auth` resolver cache. Lookups never miss, because a
/// miss would make `mail-auth` query the DNS itself.
struct KeyCache(HashMap<Box<str>, Txt>);

impl KeyCache {
    /// Looks up all keys concurrently. If a name has several records, the first usable one counts.
    async fn fetch(
        resolver: &Resolver,
        timeout: Duration,
        names: &HashMap<Box<str>, String>,
    ) -> Result<KeyCache, ArcFailure> {
        let mut lookups = Vec::new();
        for (cache_key, name) in names {
            lookups.push((
                cache_key,
                dkim::spawn_key_lookup(resolver.clone(), name.clone(), timeout),
            ));
        }
        let mut keys = HashMap::new();
        for (cache_key, lookup) in lookups {
            let records = match lookup.await.map_err(|_| ArcFailure::Aborted)? {
                Answer::Found(records) => records,
                Answer::NoRecords | Answer::NoDomain => Vec::new(),
                Answer::TempFail(_) => return Err(ArcFailure::Dns),
            };
            let key = records
                .iter()
                .take(KEYS_PER_SELECTOR_MAX)
                .find_map(|record| {
                    // Validate the key with our own parser first, because `mail-auth` ignores the
                    // record's restrictions on services and hashes.
                    DkimPublicKey::parse(record).ok()?;
                    DomainKey::parse(record).ok()
                });
            let key = Arc::new(key.ok_or(ArcFailure::NoKey)?);
            keys.insert(cache_key.clone(), Txt::DomainKey(key));
        }
        Ok(KeyCache(keys))
    }
}

impl ResolverCache<Box<str>, Txt> for KeyCache {
    fn get<Q>(&self, name: &Q) -> Option<Txt>
    where
        Box<str>: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        let missing = Txt::Error(Error::Dns(DnsError::InvalidRecordType));
        Some(self.0.get(name).cloned().unwrap_or(missing))
    }

    fn remove<Q>(&self, _: &Q) -> Option<Txt>
    where
        Box<str>: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        None
    }

    fn insert(&self, _: Box<str>, _: Txt, _: Instant) {}
}

/// The shared `mail-auth` authenticator. Its resolver has no name servers and reads no files.
static AUTHENTICATOR: LazyLock<Option<MessageAuthenticator>> = LazyLock::new(|| {
    // The default TLS configuration needs the system's CA certificates, which the image lacks.
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .ok()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let no_servers = ResolverConfig::from_parts(None, Vec::new(), Vec::new());
    let mut builder = TokioResolver::builder_with_config(no_servers, Default::default());
    builder.options_mut().use_hosts_file = ResolveHosts::Never;
    let resolver = builder.with_tls_config(tls).build().ok()?;
    Some(MessageAuthenticator(resolver))
});
