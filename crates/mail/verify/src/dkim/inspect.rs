//! Checks DKIM signatures offline, without their keys.

use super::SIGNATURES_MAX;
use super::body_hash::BodyHasher;
use super::signature::{self, Signature};
use crate::header;

/// The result of checking one signature without DNS or a clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The signing domain (`d=`), as lower-case A-labels.
    pub domain: Option<String>,
    /// The selector (`s=`).
    pub selector: Option<String>,
    /// Why the signature cannot pass with any key, if so.
    pub fault: Option<&'static str>,
    /// The names in `h=`, in lower case.
    pub fields: Vec<String>,
    /// Whether `l=` allows text to be appended to the body.
    pub has_length_limit: bool,
}

/// Inspects the first [`SIGNATURES_MAX`] signatures of a message with CRLF line ends.
pub fn inspect(block: &[u8], body: &[u8]) -> Vec<Inspection> {
    let inspect_one = |field: header::Field<'_>| {
        // No signature has expired at time zero.
        let (named, signature) = signature::read(field.value, 0);
        let mut inspection = Inspection {
            domain: named.domain,
            selector: named.selector,
            fault: None,
            fields: Vec::new(),
            has_length_limit: false,
        };
        match signature {
            Err((_, reason)) => inspection.fault = Some(reason),
            Ok(signature) => {
                let names = signature.fields.split(':');
                inspection.fields = names.map(|name| name.trim_ascii().to_owned()).collect();
                inspection.has_length_limit = signature.length.is_some();
                if !body_matches(&signature, body) {
                    inspection.fault = Some("the body was changed");
                }
            }
        }
        inspection
    };
    let fields = header::fields(block).into_iter();
    let signatures = fields.filter(|field| field.is("dkim-signature"));
    signatures.take(SIGNATURES_MAX).map(inspect_one).collect()
}

fn body_matches(signature: &Signature, body: &[u8]) -> bool {
    let mut hash = BodyHasher::new(signature.body_form, signature.length.into_iter().collect());
    hash.push(body);
    // The first hash is that of the first `l=` bytes, or of the whole body if it is shorter.
    let (hashes, _) = hash.finish();
    let first = hashes.first();
    first.is_some_and(|(_, hash)| hash.as_ref() == signature.body_hash.as_slice())
}
