//! The messages of SCRAM (RFC 5802 section 7) and what both sides compute of them.

use aws_lc_rs::constant_time;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::Verifier;
use crate::verifier::{client_key, hash, mac};

/// The client knows of no channel binding, or thinks that we know none: so `c` of its last message is `n,,` or `y,,` in base64.
/// What a client began with, `p=` apart, which we do not offer.
pub(crate) fn split_gs2(first: &str) -> Option<(&str, &str, &str)> {
    let (flag, rest) = first.split_once(',')?;
    let (authzid, bare) = rest.split_once(',')?;
    let header = &first[..first.len() - bare.len()];
    let known = ["n", "y"].contains(&flag);
    let authzid = match authzid {
        "" => "",
        named => named.strip_prefix("a=")?,
    };
    known.then_some((header, authzid, bare))
}

/// The value of an attribute that must stand in this place.
pub(crate) fn attribute<'a>(part: Option<&'a str>, name: &str) -> Option<&'a str> {
    part?.strip_prefix(name)?.strip_prefix('=')
}

/// A name as it stands in a message (RFC 5802 section 5.1).
pub(crate) fn escape(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

/// The name that a message has; `None`: an equals sign stands for nothing.
pub(crate) fn unescape(name: &str) -> Option<String> {
    let mut parts = name.split('=');
    let mut out = parts.next()?.to_owned();
    for part in parts {
        out.push(match part.get(..2)? {
            "2C" | "2c" => ',',
            "3D" | "3d" => '=',
            _ => return None,
        });
        out.push_str(&part[2..]);
    }
    Some(out)
}

/// What the server says of how the password was hashed.
pub(crate) fn server_first(nonce: &str, verifier: &Verifier) -> String {
    let salt = BASE64_STANDARD.encode(&verifier.salt);
    format!("r={nonce},s={salt},i={}", verifier.iterations)
}

/// The client's proof, of the hashed password and of all that was said.
pub(crate) fn proof(salted: &[u8; 32], auth_message: &[u8]) -> [u8; 32] {
    let key = client_key(salted);
    xor(key, mac(&hash(&key), auth_message))
}

/// Whether a proof is that of the password that the verifier was made of.
pub(crate) fn verify_proof(verifier: &Verifier, auth_message: &[u8], proof: &[u8; 32]) -> bool {
    let key = xor(*proof, mac(&verifier.stored_key, auth_message));
    constant_time::verify_slices_are_equal(&hash(&key), &verifier.stored_key).is_ok()
}

/// By this the client knows that the server knows the password too.
pub(crate) fn signature(server_key: &[u8; 32], auth_message: &[u8]) -> String {
    BASE64_STANDARD.encode(mac(server_key, auth_message))
}

fn xor(mut a: [u8; 32], b: [u8; 32]) -> [u8; 32] {
    a.iter_mut().zip(b).for_each(|(a, b)| *a ^= b);
    a
}
