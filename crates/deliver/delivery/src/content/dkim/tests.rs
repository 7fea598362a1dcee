//! Unit tests for DKIM signing.

use bytes::Bytes;
use rcgen::{KeyPair, PKCS_ED25519, PKCS_RSA_SHA256};

use super::header::HeaderScanner;
use super::*;

fn generate_signing_key(
    selector: &str,
    algorithm: &'static rcgen::SignatureAlgorithm,
) -> SigningKey {
    let made = KeyPair::generate_for(algorithm).unwrap();
    SigningKey::from_pem(selector, made.serialize_pem().as_bytes()).unwrap()
}

fn empty_key_receiver() -> watch::Receiver<Arc<SigningKeys>> {
    watch::channel(Arc::default()).1
}

#[test]
fn items_of_a_message_share_a_signature_while_referenced() {
    let signatures = SignatureCache::new(empty_key_receiver());
    let id = |n| Ulid::from_parts(1, n);
    let handout_for = |tenant: &str, has_principal| v1::Handout {
        message: Some(v1::HandoutMessage {
            tenant: tenant.into(),
            has_principal,
            ..Default::default()
        }),
        ..Default::default()
    };
    let ours = handout_for("a", true);
    let first = signatures.signatures_for_message(id(0), &ours);
    assert!(Arc::ptr_eq(
        &first,
        &signatures.signatures_for_message(id(0), &ours)
    ));
    assert!(!Arc::ptr_eq(
        &first,
        &signatures.signatures_for_message(id(1), &ours)
    ));
    // Items of the same message with another tenant, or without an authenticated sender, must not
    // share the signature.
    assert!(!Arc::ptr_eq(
        &first,
        &signatures.signatures_for_message(id(0), &handout_for("b", true))
    ));
    assert!(!Arc::ptr_eq(
        &first,
        &signatures.signatures_for_message(id(0), &handout_for("a", false))
    ));
    let old = Arc::downgrade(&first);
    drop(first);
    assert_eq!(old.strong_count(), 0);
    // Unreferenced signatures are eventually removed.
    for n in 0..10 * SIGNATURE_CACHE_PRUNE_MIN_ENTRIES as u128 {
        drop(signatures.signatures_for_message(id(n), &ours));
    }
    assert!(signatures.table().messages.len() <= 2 * SIGNATURE_CACHE_PRUNE_MIN_ENTRIES);
}

#[test]
fn key_algorithm_is_detected_and_bad_keys_give_advice() {
    assert_eq!(
        generate_signing_key("a", &PKCS_RSA_SHA256).algorithm(),
        Algorithm::Rsa
    );
    assert_eq!(
        generate_signing_key("b", &PKCS_ED25519).algorithm(),
        Algorithm::Ed25519
    );
    let elliptic = KeyPair::generate().unwrap().serialize_pem();
    let error = SigningKey::from_pem("c", elliptic.as_bytes()).unwrap_err();
    assert!(error.to_string().contains("openssl genpkey"), "{error}");
    assert!(SigningKey::from_pem("c", b"no key").is_err());
    assert_eq!(
        format!("{:?}", generate_signing_key("d", &PKCS_ED25519)),
        "d (ed25519)"
    );
}

#[test]
fn signature_has_domain_selector_and_signed_fields() {
    let message = b"From: a@shop.example\r\nSubject: x\r\n\r\nbody\r\n";
    let mut scan = HeaderScanner::default();
    let (header, body) = scan.push(Bytes::from_static(message)).unwrap().unwrap();
    let mut hash = auth::dkim::sign::BodyHasher::default();
    hash.update(&body);
    let keys = [
        generate_signing_key("r", &PKCS_RSA_SHA256),
        generate_signing_key("e", &PKCS_ED25519),
    ];
    let domain = header.author_domain().unwrap();
    let signed = sign::sign_with_each_key(
        &domain,
        &keys,
        &SignedFields::select_from_header(header.fields(), &[], &[]).unwrap(),
        &hash.finish(),
        1_700_000_000,
    );
    assert_eq!(signed.selectors, ["r", "e"]);

    let text = std::str::from_utf8(&signed.fields).unwrap();
    let fields: Vec<_> = text.split("DKIM-Signature:").collect();
    assert_eq!((fields.len(), fields[0]), (3, ""), "{text}");
    for (value, algorithm) in fields[1..].iter().zip(["rsa-sha256", "ed25519-sha256"]) {
        let parsed = mail_auth::dkim::Signature::parse(value.as_bytes()).unwrap();
        assert_eq!(
            (parsed.d.as_str(), parsed.t),
            ("shop.example", 1_700_000_000)
        );
        let covered = |name: &str| {
            parsed
                .h
                .iter()
                .filter(|h| h.eq_ignore_ascii_case(name))
                .count()
        };
        assert_eq!(
            (covered("From"), covered("To"), covered("Sender")),
            (2, 1, 0)
        );
        assert!(value.contains(&format!("a={algorithm};")), "{value}");
        assert!(value.contains("c=relaxed/relaxed;"), "{value}");
        assert!(value.lines().all(|line| line.len() <= 80), "{value}");
    }
}
