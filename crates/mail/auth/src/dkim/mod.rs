//! DKIM (RFC 6376): streaming verification here, and signing in [`sign`].
//!
//! `mail-auth` holds the private keys, computes signatures and formats their fields. The rest is
//! implemented here, because version 0.13.3:
//!
//! - verifies only a message that is entirely in memory, and hashes the body once per signing key;
//! - keeps trailing whitespace-only lines in a relaxed body, and applies `l=` to the raw body;
//! - removes form feeds from relaxed header fields;
//! - accepts malformed signatures and key records.
//!
//! `tests/suite/mail_auth_gaps.rs` demonstrates the last three, and fails when one is fixed.

pub(crate) mod body_hash;
pub(crate) mod header_hash;
mod inspect;
mod key;
pub mod sign;
pub(crate) mod signature;
pub(crate) mod tags;

use std::cmp::Reverse;
use std::time::Duration;

use aws_lc_rs::digest::Digest;
use dns::{Answer, Resolver};
use tokio_util::task::AbortOnDropHandle;

use crate::header::Field;
use crate::text::common_suffix_label_count;
use crate::{LOOKUP_ABORTED_REASON, Outcome, timeout_reason};
use body_hash::{BodyCoverage, BodyHashers, BodyHashes};
use header_hash::{HeaderFieldIndex, UnsignedFields};
pub use inspect::{SignatureInspection, inspect_signatures};
pub use key::{DkimPublicKey, KeyRecordError, KeyType};
use signature::Signature;
pub use signature::SignatureError;
pub use tags::TagListError;

/// Maximum signatures verified per message; each costs a lookup and a pass over the header. Mail
/// signed with two algorithms by a provider, a list and a forwarder has six. Signatures relevant to
/// DMARC take priority.
pub const VERIFIED_SIGNATURES_MAX: usize = 10;
/// Maximum key records tried per selector. There should be only one (RFC 6376 section 3.6.2.2), but
/// a key rotation may leave two.
pub(crate) const KEYS_PER_SELECTOR_MAX: usize = 3;

/// The verification result of one DKIM signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DkimResult {
    /// The result (RFC 8601 section 2.7.1).
    pub outcome: Outcome,
    /// The signing domain (`d=`), as lower-case A-labels.
    pub domain: Option<String>,
    /// The selector (`s=`).
    pub selector: Option<String>,
    /// The algorithm (`a=`).
    pub algorithm: Option<String>,
    /// The first characters of the signature itself (`b=`).
    pub signature: Option<String>,
    /// Why the signature did not pass, or what a passing signature leaves unsigned.
    pub reason: Option<String>,
}

impl DkimResult {
    fn without_signature_tags() -> DkimResult {
        DkimResult {
            outcome: Outcome::Neutral,
            domain: None,
            selector: None,
            algorithm: None,
            signature: None,
            reason: None,
        }
    }

    fn with_outcome(mut self, outcome: Outcome, reason: impl Into<String>) -> DkimResult {
        (self.outcome, self.reason) = (outcome, Some(reason.into()));
        self
    }

    fn with_error(self, error: SignatureError) -> DkimResult {
        self.with_outcome(error.outcome(), error.to_string())
    }
}

/// Verifies a message's DKIM signatures while its body streams in.
#[derive(Default)]
pub(crate) struct DkimVerifier {
    /// Each signature's result so far, and its pending verification if any, in header order.
    signatures: Vec<(DkimResult, Option<SignatureAwaitingKey>)>,
}

struct SignatureAwaitingKey {
    signature: Signature,
    header_hash: Digest,
    unsigned: UnsignedFields,
    records: AbortOnDropHandle<Answer<Vec<u8>>>,
}

impl DkimVerifier {
    /// Hashes the header, starts the key lookups and requests the body hashes from `body`.
    /// `authors` are the From domains, and `now` is in seconds since the Unix epoch.
    pub(crate) fn begin(
        resolver: &Resolver,
        limit: Duration,
        fields: &[Field<'_>],
        authors: &[String],
        now: u64,
        body: &mut BodyHashers,
    ) -> DkimVerifier {
        let (mut read, mut skipped) = (Vec::new(), 0);
        for (place, field) in fields.iter().enumerate() {
            if !field.has_name(b"dkim-signature") {
                continue;
            }
            let (result, signature) = signature::parse_signature_field(field.value, now);
            // Rank the signatures in case there are too many. DMARC alignment is not known yet, so
            // prefer signing domains that share the most labels with a From domain.
            let signer = result.domain.as_deref().unwrap_or_default();
            let shared = authors
                .iter()
                .map(|author| common_suffix_label_count(signer, author));
            let rank = (signature.is_err(), Reverse(shared.max()));
            read.push((rank, place, result, signature));
            if read.len() > VERIFIED_SIGNATURES_MAX {
                // Too many signatures: drop the lowest-ranked one, or the last in header order if
                // several rank equally.
                let least = (0..read.len()).max_by_key(|at| read[*at].0);
                drop(read.remove(least.unwrap_or(0)));
                skipped += 1;
            }
        }
        let mut signatures = DkimVerifier::default();
        if read.is_empty() {
            return signatures;
        }
        let index = HeaderFieldIndex::new(fields);
        for (_, place, result, signature) in read {
            signatures.signatures.push(match signature {
                Err(error) => (result.with_error(error), None),
                Ok(signature) => {
                    body.request_hash(signature.body_canonicalization, signature.length);
                    let (header_hash, unsigned) = index.hash(&signature, place);
                    let pending = SignatureAwaitingKey {
                        records: spawn_key_lookup(
                            resolver.clone(),
                            signature.key_name.clone(),
                            limit,
                        ),
                        signature,
                        header_hash,
                        unsigned,
                    };
                    (result, Some(pending))
                }
            });
        }
        if skipped > 0 {
            let reason = format!("too many signatures, {skipped} not verified");
            let rest = DkimResult::without_signature_tags().with_outcome(Outcome::Policy, reason);
            signatures.signatures.push((rest, None));
        }
        signatures
    }

    pub(crate) async fn finish(self, body: &BodyHashes) -> Vec<DkimResult> {
        let mut results = Vec::with_capacity(self.signatures.len());
        for (result, pending) in self.signatures {
            results.push(match pending {
                None => result,
                Some(pending) => pending.verify(result, body).await,
            });
        }
        results
    }
}

/// Starts looking up the key records at `name`.
pub(crate) fn spawn_key_lookup(
    resolver: Resolver,
    name: String,
    limit: Duration,
) -> AbortOnDropHandle<Answer<Vec<u8>>> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let answer = tokio::time::timeout(limit, resolver.txt(&name)).await;
        answer.unwrap_or_else(|_| Answer::TempFail(timeout_reason(&name, limit)))
    }))
}

impl SignatureAwaitingKey {
    async fn verify(self, mut result: DkimResult, body: &BodyHashes) -> DkimResult {
        let signature = &self.signature;
        // Check the body first: a mismatch fails regardless of the key lookup.
        let coverage = body.compare_hash(
            signature.body_canonicalization,
            signature.length,
            &signature.body_hash,
        );
        let Some(coverage) = coverage else {
            return result.with_error(SignatureError::BodyHashMismatch);
        };
        let answer = self.records.await;
        let records =
            match answer.unwrap_or_else(|_| Answer::TempFail(LOOKUP_ABORTED_REASON.into())) {
                Answer::Found(records) => records,
                Answer::NoRecords | Answer::NoDomain => Vec::new(),
                Answer::TempFail(reason) => return result.with_outcome(Outcome::TempError, reason),
            };
        let mut failure = (Outcome::PermError, "no public key found in DNS".to_owned());
        for record in records.iter().take(KEYS_PER_SELECTOR_MAX) {
            let unfit = match DkimPublicKey::parse(record) {
                Err(fault) => fault.to_string(),
                Ok(key) if key.kind != signature.kind => {
                    "the key type does not match the signature algorithm".into()
                }
                Ok(key) if key.strict && signature.for_subdomain => {
                    "the key does not allow signing for subdomains".into()
                }
                Ok(key) if !key.verify_signature(&self.header_hash, &signature.data) => {
                    let reason = "the signed headers were changed, or were signed with another key";
                    failure = (Outcome::Fail, reason.into());
                    continue;
                }
                // RFC 6376 section 8.15: a client may display the unsigned From.
                Ok(_) if self.unsigned.from => {
                    return result
                        .with_outcome(Outcome::Policy, "the message has an unsigned From header");
                }
                // RFC 6376 section 8.2: an `l=` limit combined with an unsigned Content-Type lets
                // an attacker replace all visible content.
                Ok(_) if coverage == BodyCoverage::Prefix && self.unsigned.content_type => {
                    let reason = "neither the end of the body nor its Content-Type is signed";
                    return result.with_outcome(Outcome::Policy, reason);
                }
                Ok(_) if coverage == BodyCoverage::Prefix => {
                    return result
                        .with_outcome(Outcome::Pass, "the end of the body is not signed (l= tag)");
                }
                Ok(_) => {
                    result.outcome = Outcome::Pass;
                    return result;
                }
            };
            if failure.0 == Outcome::PermError {
                failure.1 = unfit;
            }
        }
        result.with_outcome(failure.0, failure.1)
    }
}
