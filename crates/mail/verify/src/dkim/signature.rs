//! Parses DKIM-Signature fields (RFC 6376 sections 3.5 and 6.1.1).

use super::tags::{Tags, base64};
use super::{DkimResult, KeyType};
use crate::{Outcome, text};

/// Grace period after a signature's expiry, in seconds, because the signer's clock may be behind.
const CLOCK_SKEW_SECONDS: u64 = 300;
/// Characters of `b=` that tell signatures apart in results (RFC 6008 section 4).
const SHOWN_CHARACTERS: usize = 8;
/// Maximum bytes of an algorithm name quoted in results.
const ALGORITHM_BYTES_MAX: usize = 32;

/// A canonicalization algorithm (RFC 6376 section 3.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Canonicalization {
    Simple,
    Relaxed,
}

/// A well-formed signature whose key can be looked up.
#[derive(Debug)]
pub(super) struct Signature {
    pub(super) kind: KeyType,
    /// The DNS name of the key record.
    pub(super) key_name: String,
    /// `i=` names a subdomain of `d=`.
    pub(super) for_subdomain: bool,
    pub(super) header_form: Canonicalization,
    pub(super) body_form: Canonicalization,
    /// `h=`, in lower case.
    pub(super) fields: String,
    /// Number of canonical body bytes covered (`l=`), or `None` for all.
    pub(super) length: Option<u64>,
    pub(super) body_hash: Vec<u8>,
    pub(super) data: Vec<u8>,
}

/// The outcome and reason for a signature that is rejected before the key lookup.
pub(super) type Unusable = (Outcome, &'static str);

/// Parses a signature field into its identifying tags, as far as they are readable, and the
/// signature. `now` is in seconds since the Unix epoch.
pub(super) fn read(value: &[u8], now: u64) -> (DkimResult, Result<Signature, Unusable>) {
    let value = String::from_utf8_lossy(value);
    let tags = match Tags::parse(&value) {
        Ok(tags) => tags,
        Err(reason) => return (DkimResult::unnamed(), Err((Outcome::Neutral, reason))),
    };
    let start = |data: &str| {
        let packed = data.chars().filter(char::is_ascii_graphic);
        packed.take(SHOWN_CHARACTERS).collect::<String>()
    };
    let algorithm = |name: &str| text::printable(name.as_bytes(), ALGORITHM_BYTES_MAX);
    let named = DkimResult {
        domain: tags.get("d").and_then(text::domain),
        selector: tags.get("s").and_then(selector),
        algorithm: tags.get("a").map(algorithm),
        signature: tags.get("b").map(start),
        ..DkimResult::unnamed()
    };
    let signature = signature(&tags, &named, now);
    (named, signature)
}

/// Normalizes a selector. Signers use characters in selectors that domains do not allow.
fn selector(written: &str) -> Option<String> {
    let plain = written
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    match plain {
        true => text::is_name(written).then(|| written.to_ascii_lowercase()),
        false => text::domain(written),
    }
}

fn signature(tags: &Tags<'_>, named: &DkimResult, now: u64) -> Result<Signature, Unusable> {
    let unreadable = |reason: &'static str| (Outcome::Neutral, reason);
    let required = |name: &str| {
        tags.get(name)
            .ok_or(unreadable("a required tag is missing"))
    };
    let number = |name: &str| {
        let read = |digits| text::number(digits).ok_or(unreadable("a number is not valid"));
        tags.get(name).map(read).transpose()
    };
    let decoded = |name: &str| base64(required(name)?).ok_or(unreadable("its base64 is not valid"));
    if required("v")? != "1" {
        return Err(unreadable("its version is unknown"));
    }
    let kind = match required("a")?.to_ascii_lowercase().as_str() {
        "rsa-sha256" => KeyType::Rsa,
        "ed25519-sha256" => KeyType::Ed25519,
        // RFC 8301 section 3.1.
        "rsa-sha1" => return Err((Outcome::PermError, "SHA-1 signatures are not accepted")),
        _ => return Err(unreadable("its algorithm is unknown")),
    };
    let (Some(domain), Some(selector)) = (&named.domain, &named.selector) else {
        return Err(unreadable("it has no valid domain and selector"));
    };
    let identity = match tags.get("i") {
        Some(identity) => identity
            .rsplit_once('@')
            .and_then(|(_, at)| text::domain(at)),
        None => Some(domain.clone()),
    };
    let identity = identity.filter(|identity| text::is_within(identity, domain));
    let identity = identity.ok_or((Outcome::PermError, "its identity is outside its domain"))?;
    let fields = required("h")?.to_ascii_lowercase();
    if tags.lists("h", "from") != Some(true) {
        return Err((Outcome::PermError, "it does not cover From"));
    }
    if tags.lists("q", "dns/txt") == Some(false) {
        return Err(unreadable("its key is not in the DNS"));
    }
    let forms = tags.get("c").unwrap_or("simple");
    let (header_form, body_form) = forms.split_once('/').unwrap_or((forms, "simple"));
    let form = |name: &str| match name.to_ascii_lowercase().as_str() {
        "simple" => Ok(Canonicalization::Simple),
        "relaxed" => Ok(Canonicalization::Relaxed),
        _ => Err(unreadable("its canonicalization is unknown")),
    };
    let signature = Signature {
        kind,
        key_name: format!("{selector}._domainkey.{domain}"),
        for_subdomain: identity != *domain,
        header_form: form(header_form)?,
        body_form: form(body_form)?,
        fields,
        length: number("l")?,
        body_hash: decoded("bh")?,
        data: decoded("b")?,
    };
    match (number("t")?, number("x")?) {
        (Some(made), Some(ends)) if ends < made => Err(unreadable("it expires before it was made")),
        (_, Some(ends)) if ends.saturating_add(CLOCK_SKEW_SECONDS) < now => {
            Err((Outcome::Fail, "it has expired"))
        }
        _ => Ok(signature),
    }
}
