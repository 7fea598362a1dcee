//! Checks DKIM signatures offline, without their keys.

use super::VERIFIED_SIGNATURES_MAX;
use super::body_hash::BodyHashers;
use super::signature::{self, Signature, SignatureError};
use crate::header;

/// The result of checking one signature without DNS or a clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureInspection {
    /// The signing domain (`d=`), as lower-case A-labels.
    pub domain: Option<String>,
    /// The selector (`s=`).
    pub selector: Option<String>,
    /// The reason why the signature cannot pass with any key, or `None` if the offline checks found
    /// no problem.
    pub fault: Option<SignatureError>,
    /// The signed header field names (`h=`), in lower case.
    pub fields: Vec<String>,
    /// Whether `l=` allows text to be appended to the body.
    pub has_length_limit: bool,
}

/// Inspects the first [`VERIFIED_SIGNATURES_MAX`] signatures of a message with CRLF line ends.
pub fn inspect_signatures(block: &[u8], body: &[u8]) -> Vec<SignatureInspection> {
    let inspect_one = |field: header::Field<'_>| {
        // Pass 0 as the current time, so that the expiry check never fails.
        let (named, signature) = signature::parse_signature_field(field.value, 0);
        let mut inspection = SignatureInspection {
            domain: named.domain,
            selector: named.selector,
            fault: None,
            fields: Vec::new(),
            has_length_limit: false,
        };
        match signature {
            Err(error) => inspection.fault = Some(error),
            Ok(signature) => {
                let names = signature.fields.split(':');
                inspection.fields = names.map(|name| name.trim_ascii().to_owned()).collect();
                inspection.has_length_limit = signature.length.is_some();
                if !body_hash_matches(&signature, body) {
                    inspection.fault = Some(SignatureError::BodyHashMismatch);
                }
            }
        }
        inspection
    };
    let fields = header::parse_fields(block).into_iter();
    let signatures = fields.filter(|field| field.has_name(b"dkim-signature"));
    signatures
        .take(VERIFIED_SIGNATURES_MAX)
        .map(inspect_one)
        .collect()
}

fn body_hash_matches(signature: &Signature, body: &[u8]) -> bool {
    let (form, length) = (signature.body_canonicalization, signature.length);
    let mut hashers = BodyHashers::default();
    hashers.request_hash(form, length);
    hashers.push(body);
    let coverage = hashers
        .finish()
        .compare_hash(form, length, &signature.body_hash);
    coverage.is_some()
}
