//! Adds an ARC set to a forwarded message (RFC 8617 section 5.1).
//!
//! `mail-auth` only computes the signatures. Its sealer needs the whole message in memory and the
//! verifier's own result objects, which a delivery node does not have, and it signs the earlier
//! sets of a failed chain, which section 5.1.2 forbids.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{
    INSTANCE_MAX, RESULTS_FIELD_NAME, SEAL_FIELD_NAME, SIGNATURE_FIELD_NAME, is_arc_field,
};
use crate::dkim::header_hash::append_relaxed_field;
use crate::dkim::sign::{BodyHash, SignError, SignedFields, SigningKey, TooManyFieldOccurrences};
use crate::header::{self, Field};

/// Bytes of a tag list after which its line is folded (RFC 5322 section 2.1.1).
const FOLD_BYTES: usize = 72;

/// Why a message cannot get another ARC set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsealable {
    /// The newest seal has `cv=fail`, which ends a chain (RFC 8617 section 5.1).
    #[error("an earlier hop marked the ARC chain as failed")]
    ChainEnded,
    /// The chain has the highest instance number (RFC 8617 section 4.2.1).
    #[error("the ARC chain already has {INSTANCE_MAX} sets")]
    ChainFull,
    /// The chain is not the one that was verified.
    #[error("ARC fields were added or removed after verification, probably by a milter")]
    ChainChanged,
    /// The header cannot be signed.
    #[error(transparent)]
    Header(#[from] TooManyFieldOccurrences),
}

/// The next ARC set of a message, ready to be signed.
#[derive(Debug)]
pub struct ArcSet {
    instance: u64,
    /// The value of `cv=`.
    chain_status: &'static str,
    /// The value of ARC-Authentication-Results, with its final CRLF.
    results: Vec<u8>,
    signed: SignedFields,
    /// The earlier sets that the seal covers, in relaxed form.
    earlier_sets: Vec<u8>,
}

impl ArcSet {
    /// Prepares the set for a message that is sent with the header `block`. `results` is the value
    /// of the field that [`crate::AuthResults::to_header_field`] wrote when the message arrived; it
    /// is trusted. `excluded` names fields to leave unsigned.
    ///
    /// # Errors
    /// The message must be sent without a new set.
    pub fn prepare(
        block: &[u8],
        results: &[u8],
        excluded: &[Arc<str>],
    ) -> Result<ArcSet, Unsealable> {
        let fields = header::parse_fields(block);
        let mut chain: Vec<_> = fields.iter().filter(|field| is_arc_field(field)).collect();
        chain.sort_by_cached_key(|field| (instance_of(field), position_in_set(field)));
        let newest = chain.last().map_or(0, |field| instance_of(field));
        if newest >= INSTANCE_MAX.into() {
            return Err(Unsealable::ChainFull);
        }
        let newest_seal = chain.iter().rfind(|field| field.has_name(SEAL_FIELD_NAME));
        let status = newest_seal.and_then(|seal| tag_value(seal.value, b"cv"));
        if status.is_some_and(|status| status.eq_ignore_ascii_case(b"fail")) {
            return Err(Unsealable::ChainEnded);
        }
        let has_verified_sets = |verdict: &[u8]| {
            chain.len() as u64 == 3 * newest
                && verdict.starts_with(format!("pass (i={newest} ").as_bytes())
        };
        let mut earlier_sets = Vec::new();
        // Searching for a tag is safe, because our results quote no semicolon or equals sign.
        let chain_status = match tag_value(results, b"arc") {
            None if chain.is_empty() => "none",
            Some(verdict) if verdict.starts_with(b"fail") && !chain.is_empty() => "fail",
            Some(verdict) if has_verified_sets(&unfold(verdict)) => {
                for field in &chain {
                    append_relaxed_field(field.name, field.value, &mut earlier_sets);
                }
                "pass"
            }
            _ => return Err(Unsealable::ChainChanged),
        };
        let instance = newest + 1;
        let named = fields.iter().map(|field| (field.name, field.value));
        // RFC 8617 section 4.1.2: the message signature should cover DKIM signatures.
        let extra = ["DKIM-Signature".into()];
        Ok(ArcSet {
            instance,
            chain_status,
            results: [format!(" i={instance};").as_bytes(), results].concat(),
            signed: SignedFields::select_from_header(named, &extra, excluded)?,
            earlier_sets,
        })
    }

    /// Returns the three fields of the set, each with its final CRLF.
    ///
    /// # Errors
    /// The cryptographic library failed.
    pub fn sign(
        self,
        domain: &str,
        key: &SigningKey,
        body: &BodyHash,
        unix_seconds: u64,
    ) -> Result<Vec<u8>, SignError> {
        let (instance, algorithm, selector) = (self.instance, key.algorithm(), &key.selector);
        let common = format!(
            " i={instance}; a={algorithm}-sha256; t={unix_seconds};\r\n\t\
             d={domain}; s={selector};\r\n\t"
        );
        let tags = format!(
            "{common}c=relaxed/relaxed; bh={};\r\n\th={};\r\n\tb=",
            STANDARD.encode(body),
            fold_names(self.signed.names())
        );
        let covered = self.signed.canonical_bytes().to_vec();
        let signature = sign_field(key, covered, SIGNATURE_FIELD_NAME, tags)?;

        let mut covered = self.earlier_sets;
        append_relaxed_field(RESULTS_FIELD_NAME, &self.results, &mut covered);
        append_relaxed_field(SIGNATURE_FIELD_NAME, &signature, &mut covered);
        let tags = format!("{common}cv={};\r\n\tb=", self.chain_status);
        let seal = sign_field(key, covered, SEAL_FIELD_NAME, tags)?;
        let parts: [&[u8]; 6] = [
            b"ARC-Seal:",
            &seal,
            b"ARC-Message-Signature:",
            &signature,
            b"ARC-Authentication-Results:",
            &self.results,
        ];
        Ok(parts.concat())
    }
}

/// Signs `covered` and the field whose value is `tags`, which ends in `b=` (RFC 6376 section 3.7).
/// Returns the complete value.
fn sign_field(
    key: &SigningKey,
    mut covered: Vec<u8>,
    name: &[u8],
    tags: String,
) -> Result<Vec<u8>, SignError> {
    append_relaxed_field(name, tags.as_bytes(), &mut covered);
    covered.truncate(covered.len() - b"\r\n".len());
    let signature = STANDARD.encode(key.sign_bytes(&covered)?);
    let lines: Vec<&[u8]> = signature.as_bytes().chunks(FOLD_BYTES).collect();
    Ok([tags.as_bytes(), &lines.join(&b"\r\n\t"[..]), b"\r\n"].concat())
}

/// Formats the value of `h=`.
fn fold_names(names: &[String]) -> String {
    let (mut text, mut line_start) = (String::new(), 0);
    for name in names {
        if !text.is_empty() {
            text.push(':');
        }
        if text.len() - line_start + name.len() > FOLD_BYTES {
            text.push_str("\r\n\t");
            line_start = text.len();
        }
        text.push_str(name);
    }
    text
}

/// Returns the first tag with this name. Unlike the parser of tag lists, it also reads results
/// fields and the malformed fields of a failed chain.
fn tag_value<'a>(value: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    value.split(|byte| *byte == b';').find_map(|tag| {
        let rest = tag.trim_ascii().strip_prefix(name)?.trim_ascii();
        Some(rest.strip_prefix(b"=")?.trim_ascii())
    })
}

fn unfold(value: &[u8]) -> Vec<u8> {
    let words = value.split(u8::is_ascii_whitespace);
    let words: Vec<&[u8]> = words.filter(|word| !word.is_empty()).collect();
    words.join(&b' ')
}

/// Returns a field's `i=`, or 0 if it has no valid one.
fn instance_of(field: &Field<'_>) -> u64 {
    let text = tag_value(field.value, b"i").and_then(|text| str::from_utf8(text).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the order in which a seal covers the fields of a set (RFC 8617 section 5.1.1).
fn position_in_set(field: &Field<'_>) -> Option<usize> {
    let order = [RESULTS_FIELD_NAME, SIGNATURE_FIELD_NAME, SEAL_FIELD_NAME];
    order.iter().position(|name| field.has_name(name))
}
