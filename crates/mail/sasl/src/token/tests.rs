//! Token verification tests with locally generated issuer keys.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKeyPair, KeySize};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256,
};
use serde_json::{Value, json};

use super::*;

const ISSUER: &str = "https://kubernetes.default.svc";
const SUBJECT: &str = "system:serviceaccount:shop:web";
const NOW: u64 = 1_800_000_000;
const DAY: u64 = 86_400;

enum Signer {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
}

impl Signer {
    fn rsa() -> Signer {
        Signer::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).expect("a key"))
    }

    fn p256() -> Signer {
        Signer::P256(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key"))
    }

    /// Returns the public key as a JWK.
    fn public_jwk(&self, id: &str) -> Value {
        let text = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        match self {
            Signer::Rsa(pair) => {
                let public = pair.public_key();
                let n = public.modulus().big_endian_without_leading_zero();
                let e = public.exponent().big_endian_without_leading_zero();
                json!({"kty": "RSA", "use": "sig", "alg": "RS256", "kid": id, "n": text(n), "e": text(e)})
            }
            Signer::P256(pair) => {
                let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
                json!({"kty": "EC", "use": "sig", "crv": "P-256", "kid": id, "x": text(x), "y": text(y)})
            }
        }
    }

    fn token(&self, header: &Value, claims: &Value) -> String {
        let text = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", text(header), text(claims));
        let random = SystemRandom::new();
        let signature = match self {
            Signer::Rsa(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                let signing = pair.sign(
                    &RSA_PKCS1_SHA256,
                    &random,
                    signed.as_bytes(),
                    &mut signature,
                );
                signing.expect("it signs");
                signature
            }
            Signer::P256(pair) => {
                let signature = pair.sign(&random, signed.as_bytes());
                signature.expect("it signs").as_ref().to_vec()
            }
        };
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }
}

/// Returns claims as Kubernetes issues them.
fn claims() -> Value {
    json!({
        "aud": ["postroad"], "exp": NOW + 3600, "iat": NOW, "nbf": NOW, "iss": ISSUER, "jti": "1", "sub": SUBJECT,
        "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web", "uid": "2"}},
    })
}

fn verify_test_token(keys: &Keys, token: &str) -> Result<String, TokenError> {
    let wanted = Requirements {
        issuer: ISSUER,
        audience: "postroad",
        now: NOW,
        lifetime_max: DAY,
    };
    verify(token, keys, wanted)
}

#[test]
fn accepts_rsa_and_p256_tokens() {
    for (signer, algorithm) in [(Signer::rsa(), "RS256"), (Signer::p256(), "ES256")] {
        let set =
            json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AA"}, signer.public_jwk("a")]});
        let keys = Keys::parse(&set.to_string()).expect("a set");
        for header in [
            json!({"alg": algorithm, "kid": "a"}),
            json!({"alg": algorithm}),
        ] {
            let token = signer.token(&header, &claims());
            assert_eq!(verify_test_token(&keys, &token), Ok(SUBJECT.into()));
        }
        let other = signer.token(&json!({"alg": algorithm, "kid": "b"}), &claims());
        assert_eq!(
            verify_test_token(&keys, &other),
            Err(TokenError::UnknownKey)
        );
        for lie in ["none", "HS256", "RS512"] {
            let token = signer.token(&json!({"alg": lie, "kid": "a"}), &claims());
            assert_eq!(
                verify_test_token(&keys, &token),
                Err(TokenError::Signature),
                "{lie}"
            );
        }
    }
}

#[test]
fn rejects_wrong_issuer_audience_or_time() {
    let signer = Signer::p256();
    let set = json!({"keys": [signer.public_jwk("a")]}).to_string();
    let keys = Keys::parse(&set).expect("a set");
    let header = json!({"alg": "ES256", "kid": "a"});
    for (field, value, fault) in [
        (
            "iss",
            json!("https://elsewhere.test"),
            Some(TokenError::Issuer),
        ),
        (
            "aud",
            json!(["https://kubernetes.default.svc"]),
            Some(TokenError::Audience),
        ),
        ("aud", json!("postroad"), None),
        ("exp", json!(NOW - 61), Some(TokenError::Expired)),
        ("exp", json!(NOW - 59), None),
        ("nbf", json!(NOW + 61), Some(TokenError::NotYetValid)),
        ("exp", json!("soon"), Some(TokenError::Malformed)),
        ("nbf", json!("soon"), Some(TokenError::Malformed)),
        ("iss", json!([ISSUER]), Some(TokenError::Malformed)),
        ("aud", json!([]), Some(TokenError::Audience)),
        ("aud", json!(["postroad", 1]), Some(TokenError::Malformed)),
    ] {
        let mut claims = claims();
        claims[field] = value;
        let checked = verify_test_token(&keys, &signer.token(&header, &claims));
        assert_eq!(checked.err(), fault, "{field}: {}", claims[field]);
    }
}

#[test]
fn rejects_missing_claims_and_unknown_critical_headers() {
    let signer = Signer::p256();
    let keys = Keys::parse(&json!({"keys": [signer.public_jwk("a")]}).to_string()).unwrap();
    for name in ["iss", "sub", "aud", "exp"] {
        let mut claims = claims();
        claims.as_object_mut().unwrap().remove(name);
        let token = signer.token(&json!({"alg": "ES256"}), &claims);
        assert_eq!(
            verify_test_token(&keys, &token),
            Err(TokenError::Malformed),
            "{name}"
        );
    }
    let token = signer.token(&json!({"alg": "ES256", "crit": ["x"], "x": 1}), &claims());
    assert_eq!(verify_test_token(&keys, &token), Err(TokenError::Malformed));
}

#[test]
fn tries_every_key_and_ignores_the_system_clock() {
    let signer = Signer::p256();
    let set = json!({"keys": [Signer::p256().public_jwk("a"), signer.public_jwk("b")]});
    let keys = Keys::parse(&set.to_string()).unwrap();
    // Use one time in the far past and one in the far future, so that verification would fail if it
    // read the system clock.
    for now in [1_000, 100_000_000_000] {
        let mut claims = claims();
        (claims["iat"], claims["nbf"], claims["exp"]) = (json!(now), json!(now), json!(now + 600));
        let required = Requirements {
            issuer: ISSUER,
            audience: "postroad",
            now,
            lifetime_max: DAY,
        };
        let token = signer.token(&json!({"alg": "ES256"}), &claims);
        assert_eq!(verify(&token, &keys, required), Ok(SUBJECT.into()));
    }
}

#[test]
fn ignores_unsupported_keys_and_rejects_malformed_ones() {
    let parse = |key: &Value| Keys::parse(&json!({"keys": [key]}).to_string());
    for key in [
        json!({"kty": "oct", "k": "c2VjcmV0"}),
        json!({"kty": "EC", "crv": "P-384", "x": "AA", "y": "AA"}),
        json!({"kty": "EC", "crv": "secp256k1", "alg": "ES256K", "x": "AA", "y": "AA"}),
        json!({"kty": "RSA", "use": "enc", "n": "AQAB", "e": "AQAB"}),
        json!({"kty": "RSA", "n": "!", "e": "AQAB"}),
        json!({"kty": "RSA"}),
    ] {
        assert!(parse(&key).unwrap().is_empty(), "{key}");
    }
    for key in [
        json!({}),
        json!({"kty": 1}),
        json!({"kty": "RSA", "n": 1, "e": "AQAB"}),
    ] {
        assert!(parse(&key).is_err(), "{key}");
    }
}

#[test]
fn a_changed_token_and_a_password_are_refused() {
    let signer = Signer::p256();
    let set = json!({"keys": [signer.public_jwk("a")]}).to_string();
    let keys = Keys::parse(&set).expect("a set");
    let header = json!({"alg": "ES256", "kid": "a"});
    let token = signer.token(&header, &claims());
    let mut other = claims();
    other["sub"] = json!("system:serviceaccount:shop:boss");
    let other = signer.token(&header, &other);
    let (signed, _) = other.rsplit_once('.').expect("a token");
    let (_, signature) = token.rsplit_once('.').expect("a token");
    let forged = format!("{signed}.{signature}");
    assert_eq!(
        verify_test_token(&keys, &forged),
        Err(TokenError::Signature)
    );
    for text in ["", "hunter2", "a.b.c", "..", &"x.".repeat(TOKEN_BYTES_MAX)] {
        assert_eq!(verify_test_token(&keys, text), Err(TokenError::Malformed));
    }
}

#[test]
fn parses_only_complete_service_account_subjects() {
    let found = ServiceAccount::from_subject(SUBJECT).expect("it is one");
    assert_eq!((found.namespace, found.name), ("shop", "web"));
    for other in [
        "ann",
        "system:node:a",
        "system:serviceaccount:shop",
        "system:serviceaccount::web",
        "system:serviceaccount:a:b:c",
    ] {
        assert_eq!(ServiceAccount::from_subject(other), None, "{other}");
    }
}

#[test]
fn rejects_excessive_token_lifetime() {
    let signer = Signer::p256();
    let keys = Keys::parse(&json!({"keys": [signer.public_jwk("k")]}).to_string()).unwrap();
    let too_long = Err(TokenError::TooLongLived(DAY));
    for (issued, expires, expected) in [
        (Some(NOW), NOW + DAY, Ok(SUBJECT.to_owned())),
        (Some(NOW), NOW + 2 * DAY, too_long.clone()),
        (Some(NOW - 365 * DAY), NOW + 600, too_long.clone()),
        (Some(NOW + 365 * DAY), NOW + 366 * DAY, too_long.clone()),
        (None, NOW + 2 * DAY, too_long),
    ] {
        let mut claims = claims();
        (claims["iat"], claims["exp"]) = (json!(issued), json!(expires));
        let token = signer.token(&json!({"alg": "ES256", "kid": "k"}), &claims);
        assert_eq!(verify_test_token(&keys, &token), expected, "{claims}");
    }
}
