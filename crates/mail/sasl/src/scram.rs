//! SCRAM message syntax (RFC 5802 section 7) and the computations shared by client and server.

use aws_lc_rs::constant_time;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::ScramVerifier;
use crate::verifier::{client_key, hash, hmac_sha256};

/// Splits a client-first message into its GS2 header, authorization identity and remainder. Accepts
/// the flags `n` and `y`, but not `p=`, because channel binding is not offered.
pub(crate) fn split_gs2_header(first: &str) -> Option<(&str, &str, &str)> {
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

/// Returns the value of `part` if it is the attribute `name`.
pub(crate) fn attribute_value<'a>(part: Option<&'a str>, name: &str) -> Option<&'a str> {
    part?.strip_prefix(name)?.strip_prefix('=')
}

/// Escapes a user name for a SCRAM message (RFC 5802 section 5.1).
pub(crate) fn escape_username(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

/// Unescapes a user name. Returns `None` for an invalid `=` escape.
pub(crate) fn unescape_username(name: &str) -> Option<String> {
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

/// Builds the server-first message: nonce, salt and iteration count.
pub(crate) fn server_first_message(nonce: &str, verifier: &ScramVerifier) -> String {
    let salt = BASE64_STANDARD.encode(&verifier.salt);
    format!("r={nonce},s={salt},i={}", verifier.iterations)
}

/// Computes the ClientProof from the salted password and the AuthMessage.
pub(crate) fn client_proof(salted: &[u8; 32], auth_message: &[u8]) -> [u8; 32] {
    let key = client_key(salted);
    xor(key, hmac_sha256(&hash(&key), auth_message))
}

/// Returns whether a ClientProof matches the verifier.
pub(crate) fn verify_proof(
    verifier: &ScramVerifier,
    auth_message: &[u8],
    proof: &[u8; 32],
) -> bool {
    let key = xor(*proof, hmac_sha256(&verifier.stored_key, auth_message));
    constant_time::verify_slices_are_equal(&hash(&key), &verifier.stored_key).is_ok()
}

/// Computes the ServerSignature, which proves to the client that the server knows the password.
pub(crate) fn server_signature(server_key: &[u8; 32], auth_message: &[u8]) -> String {
    BASE64_STANDARD.encode(hmac_sha256(server_key, auth_message))
}

fn xor(mut a: [u8; 32], b: [u8; 32]) -> [u8; 32] {
    a.iter_mut().zip(b).for_each(|(a, b)| *a ^= b);
    a
}
