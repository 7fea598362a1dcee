//! Token verification tests with locally generated issuer keys.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKeyPair, KeySize};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256,
};
use serde_json::{Value, json};

use super::*;

const TOKEN_ISSUER: &str = "https://kubernetes.default.svc";
const TOKEN_SUBJECT: &str = "system:serviceaccount:shop:web";
const NOW_UNIX_SECONDS: u64 = 1_800_000_000;
const SECONDS_PER_DAY: u64 = 86_400;

enum TestTokenSigner {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
}

impl TestTokenSigner {
    fn generate_rsa() -> TestTokenSigner {
        TestTokenSigner::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).expect("a key"))
    }

    fn generate_p256() -> TestTokenSigner {
        TestTokenSigner::P256(
            EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key"),
        )
    }

    /// Returns the public key as a JWK.
    fn public_jwk(&self, id: &str) -> Value {
        let text = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        match self {
            TestTokenSigner::Rsa(pair) => {
                let public = pair.public_key();
                let n = public.modulus().big_endian_without_leading_zero();
                let e = public.exponent().big_endian_without_leading_zero();
                json!({"kty": "RSA", "use": "sig", "alg": "RS256", "kid": id, "n": text(n), "e": text(e)})
            }
            TestTokenSigner::P256(pair) => {
                let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
                json!({"kty": "EC", "use": "sig", "crv": "P-256", "kid": id, "x": text(x), "y": text(y)})
            }
        }
    }

    fn sign_token(&self, header: &Value, claims: &Value) -> String {
        let text = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", text(header), text(claims));
        let random = SystemRandom::new();
        let signature = match self {
            TestTokenSigner::Rsa(pair) => {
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
            TestTokenSigner::P256(pair) => {
                let signature = pair.sign(&random, signed.as_bytes());
                signature.expect("it signs").as_ref().to_vec()
            }
        };
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }
}

/// Returns claims as Kubernetes issues them.
fn sample_claims() -> Value {
    json!({
        "aud": ["postroad"], "exp": NOW_UNIX_SECONDS + 3600, "iat": NOW_UNIX_SECONDS, "nbf": NOW_UNIX_SECONDS, "iss": TOKEN_ISSUER, "jti": "1", "sub": TOKEN_SUBJECT,
        "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web", "uid": "2"}},
    })
}

fn verify_test_token(keys: &IssuerKeySet, token: &str) -> Result<String, TokenError> {
    let wanted = TokenRequirements {
        issuer: TOKEN_ISSUER,
        audience: "postroad",
        now: NOW_UNIX_SECONDS,
        lifetime_max: SECONDS_PER_DAY,
    };
    verify(token, keys, wanted)
}

#[test]
fn accepts_rsa_and_p256_tokens() {
    for (signer, algorithm) in [
        (TestTokenSigner::generate_rsa(), "RS256"),
        (TestTokenSigner::generate_p256(), "ES256"),
    ] {
        let set =
            json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AA"}, signer.public_jwk("a")]});
        let keys = IssuerKeySet::parse(&set.to_string()).expect("a set");
        for header in [
            json!({"alg": algorithm, "kid": "a"}),
            json!({"alg": algorithm}),
        ] {
            let token = signer.sign_token(&header, &sample_claims());
            assert_eq!(verify_test_token(&keys, &token), Ok(TOKEN_SUBJECT.into()));
        }
        let other = signer.sign_token(&json!({"alg": algorithm, "kid": "b"}), &sample_claims());
        assert_eq!(
            verify_test_token(&keys, &other),
            Err(TokenError::UnknownKey)
        );
        for lie in ["none", "HS256", "RS512"] {
            let token = signer.sign_token(&json!({"alg": lie, "kid": "a"}), &sample_claims());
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
    let signer = TestTokenSigner::generate_p256();
    let set = json!({"keys": [signer.public_jwk("a")]}).to_string();
    let keys = IssuerKeySet::parse(&set).expect("a set");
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
        (
            "exp",
            json!(NOW_UNIX_SECONDS - 61),
            Some(TokenError::Expired),
        ),
        ("exp", json!(NOW_UNIX_SECONDS - 59), None),
        (
            "nbf",
            json!(NOW_UNIX_SECONDS + 61),
            Some(TokenError::NotYetValid),
        ),
        ("exp", json!("soon"), Some(TokenError::Malformed)),
        ("nbf", json!("soon"), Some(TokenError::Malformed)),
        ("iss", json!([TOKEN_ISSUER]), Some(TokenError::Malformed)),
        ("aud", json!([]), Some(TokenError::Audience)),
        ("aud", json!(["postroad", 1]), Some(TokenError::Malformed)),
    ] {
        let mut claims = sample_claims();
        claims[field] = value;
        let checked = verify_test_token(&keys, &signer.sign_token(&header, &claims));
        assert_eq!(checked.err(), fault, "{field}: {}", claims[field]);
    }
}

#[test]
fn rejects_missing_claims_and_unknown_critical_headers() {
    let signer = TestTokenSigner::generate_p256();
    let keys = IssuerKeySet::parse(&json!({"keys": [signer.public_jwk("a")]}).to_string()).unwrap();
    for name in ["iss", "sub", "aud", "exp"] {
        let mut claims = sample_claims();
        claims.as_object_mut().unwrap().remove(name);
        let token = signer.sign_token(&json!({"alg": "ES256"}), &claims);
        assert_eq!(
            verify_test_token(&keys, &token),
            Err(TokenError::Malformed),
            "{name}"
        );
    }
    let token = signer.sign_token(
        &json!({"alg": "ES256", "crit": ["x"], "x": 1}),
        &sample_claims(),
    );
    assert_eq!(verify_test_token(&keys, &token), Err(TokenError::Malformed));
}

#[test]
fn tries_every_key_and_ignores_the_system_clock() {
    let signer = TestTokenSigner::generate_p256();
    let set =
        json!({"keys": [TestTokenSigner::generate_p256().public_jwk("a"), signer.public_jwk("b")]});
    let keys = IssuerKeySet::parse(&set.to_string()).unwrap();
    // Use one time in the far past and one in the far future, so that verification would fail if it
    // read the system clock.
    for now in [1_000, 100_000_000_000] {
        let mut claims = sample_claims();
        (claims["iat"], claims["nbf"], claims["exp"]) = (json!(now), json!(now), json!(now + 600));
        let required = TokenRequirements {
            issuer: TOKEN_ISSUER,
            audience: "postroad",
            now,
            lifetime_max: SECONDS_PER_DAY,
        };
        let token = signer.sign_token(&json!({"alg": "ES256"}), &claims);
        assert_eq!(verify(&token, &keys, required), Ok(TOKEN_SUBJECT.into()));
    }
}

#[test]
fn ignores_unsupported_keys_and_rejects_malformed_ones() {
    let parse = |key: &Value| IssuerKeySet::parse(&json!({"keys": [key]}).to_string());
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
    let signer = TestTokenSigner::generate_p256();
    let set = json!({"keys": [signer.public_jwk("a")]}).to_string();
    let keys = IssuerKeySet::parse(&set).expect("a set");
    let header = json!({"alg": "ES256", "kid": "a"});
    let token = signer.sign_token(&header, &sample_claims());
    let mut other = sample_claims();
    other["sub"] = json!("system:serviceaccount:shop:boss");
    let other = signer.sign_token(&header, &other);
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
    let found = ServiceAccount::from_subject(TOKEN_SUBJECT).expect("it is one");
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
    let signer = TestTokenSigner::generate_p256();
    let keys = IssuerKeySet::parse(&json!({"keys": [signer.public_jwk("k")]}).to_string()).unwrap();
    let too_long = Err(TokenError::TooLongLived(SECONDS_PER_DAY));
    for (issued, expires, expected) in [
        (
            Some(NOW_UNIX_SECONDS),
            NOW_UNIX_SECONDS + SECONDS_PER_DAY,
            Ok(TOKEN_SUBJECT.to_owned()),
        ),
        (
            Some(NOW_UNIX_SECONDS),
            NOW_UNIX_SECONDS + 2 * SECONDS_PER_DAY,
            too_long.clone(),
        ),
        (
            Some(NOW_UNIX_SECONDS - 365 * SECONDS_PER_DAY),
            NOW_UNIX_SECONDS + 600,
            too_long.clone(),
        ),
        (
            Some(NOW_UNIX_SECONDS + 365 * SECONDS_PER_DAY),
            NOW_UNIX_SECONDS + 366 * SECONDS_PER_DAY,
            too_long.clone(),
        ),
        (None, NOW_UNIX_SECONDS + 2 * SECONDS_PER_DAY, too_long),
    ] {
        let mut claims = sample_claims();
        (claims["iat"], claims["exp"]) = (json!(issued), json!(expires));
        let token = signer.sign_token(&json!({"alg": "ES256", "kid": "k"}), &claims);
        assert_eq!(verify_test_token(&keys, &token), expected, "{claims}");
    }
}
