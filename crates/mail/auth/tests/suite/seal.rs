//! ARC sealing, checked with the chain validation of `mail-auth`.

use auth::arc::seal::{ArcSet, Unsealable};
use auth::arc::{ArcFailure, ArcResult};
use auth::dkim::sign::{BodyHasher, SigningKey};

use crate::arc::add_list_arc_set;
use crate::support::{
    NOW_UNIX_SECONDS, RSA_KEY_PKCS8, SAMPLE_MESSAGE, SHOP_SIGNER, VerifierFixture, dkim_outcomes,
};

/// Verifies `received`, and seals `sent` with the results.
async fn seal_as(
    world: &VerifierFixture,
    received: &str,
    sent: &str,
) -> Result<String, Unsealable> {
    let field = world.verify_forwarded(received).await;
    let field = field.to_header_field("mx.example");
    let results = field.split_once(':').unwrap().1;
    let (header, body) = sent.split_at(sent.find("\r\n\r\n").unwrap() + 2);
    let set = ArcSet::prepare(header.as_bytes(), results.as_bytes(), &[])?;
    let pem = keys::encode_private_key_pem(&RSA_KEY_PKCS8);
    let key = SigningKey::from_pem("rsa", pem.as_bytes()).unwrap();
    let mut hasher = BodyHasher::default();
    hasher.update(&body.as_bytes()[2..]);
    let fields = set.sign(
        "mail.shop.example",
        &key,
        &hasher.finish(),
        NOW_UNIX_SECONDS,
    );
    Ok(String::from_utf8(fields.unwrap()).unwrap() + &field + sent)
}

async fn seal(world: &VerifierFixture, message: &str) -> Result<String, Unsealable> {
    seal_as(world, message, message).await
}

#[tokio::test]
async fn a_chain_of_own_and_foreign_sets_passes_until_it_is_full() {
    let world = VerifierFixture::new();
    let mut message = SHOP_SIGNER.sign(SAMPLE_MESSAGE);
    for sets in 1..=50 {
        // Verifying costs time in proportion to the chain's length.
        if ![1, 3, 4, 11, 50].contains(&sets) {
            message = add_list_arc_set(&message);
            continue;
        }
        message = seal(&world, &message).await.unwrap();
        if sets == 50 {
            break;
        }
        let results = world.verify_forwarded(&message).await;
        let sealer = "mail.shop.example".into();
        assert_eq!(results.arc, ArcResult::Pass { sets, sealer }, "{message}");
        assert_eq!(dkim_outcomes(&results), [auth::Outcome::Pass]);
    }
    assert!(message.starts_with("ARC-Seal: i=50;"));
    assert_eq!(seal(&world, &message).await, Err(Unsealable::ChainFull));
}

#[tokio::test]
async fn the_set_records_the_results_and_protects_the_message() {
    let world = VerifierFixture::new();
    let forged = "Authentication-Results: mx.example; arc=pass (i=0 d=x); dmarc=pass\r\n";
    let message = format!("{forged}{SAMPLE_MESSAGE}");
    let sealed = seal(&world, &message).await.unwrap();
    let (set, _) = sealed.split_once("\nAuthentication-Results:").unwrap();
    let results = "ARC-Authentication-Results: i=1; mx.example;";
    for text in ["cv=none;", results, "dmarc=fail"] {
        assert!(set.contains(text), "{set}");
    }
    assert!(set.lines().all(|line| line.len() <= 78), "{set}");
    for (from, to, failure) in [
        ("dmarc=fail", "dmarc=pass", ArcFailure::BadSignature),
        ("Your order", "Your bill", ArcFailure::BadSignature),
        ("Dear Ann", "Dear Bob", ArcFailure::BodyHashMismatch),
    ] {
        let results = world.verify_forwarded(&sealed.replacen(from, to, 1)).await;
        assert_eq!(results.arc, ArcResult::Fail(failure));
    }
}

#[tokio::test]
async fn a_failed_chain_is_sealed_once_as_failed() {
    let world = VerifierFixture::new();
    for (broken, instance) in [
        (add_list_arc_set(SAMPLE_MESSAGE) + "footer\r\n", 2),
        (format!("ARC-Seal: x\r\n{SAMPLE_MESSAGE}"), 1),
    ] {
        let sealed = seal(&world, &broken).await.unwrap();
        let (own, _) = sealed.split_once("ARC-Message-Signature").unwrap();
        assert!(
            own.starts_with(&format!("ARC-Seal: i={instance};")),
            "{own}"
        );
        assert!(own.contains("cv=fail;"), "{own}");
        assert_eq!(seal(&world, &sealed).await, Err(Unsealable::ChainEnded));
    }
}

#[tokio::test]
async fn a_chain_that_changed_after_verification_is_not_sealed() {
    let world = VerifierFixture::new();
    let one = add_list_arc_set(SAMPLE_MESSAGE);
    let two = add_list_arc_set(&one);
    for (received, sent) in [
        (SAMPLE_MESSAGE, &*one),
        (&one, &two),
        (&one, SAMPLE_MESSAGE),
    ] {
        let sealed = seal_as(&world, received, sent).await;
        assert_eq!(sealed, Err(Unsealable::ChainChanged));
    }
}
