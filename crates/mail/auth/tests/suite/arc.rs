//! ARC validation of chains that are sealed in the test.

use auth::Outcome;
use auth::arc::{ArcFailure, ArcResult, KEY_LOOKUPS_MAX};
use dns::Answer;
use mail_auth::arc::{ArcSealer, Set};
use mail_auth::common::crypto::{Sha256, SigningKey};
use mail_auth::common::headers::{Header, HeaderWriter};
use mail_auth::dkim::Canonicalization::{self, Relaxed, Simple};
use mail_auth::{ArcOutput, AuthenticatedMessage, AuthenticationResults, DkimResult};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::bounds::randomly_corrupted;
use crate::field::assert_well_formed;
use crate::support::{
    MAILING_LIST_IP, SAMPLE_MESSAGE, SHOP_SIGNER, VerifierFixture, dkim_outcomes,
    ed25519_dkim_record, ed25519_signing_key, parse_ip, rsa_signing_key, verify_in_chunks,
};

/// Adds an ARC set to `message`, given the sealer's verdict on the sets that it already has.
fn add_arc_set(
    key: impl SigningKey<Hasher = Sha256>,
    (selector, domain): (&str, &str),
    form: Canonicalization,
    verdict: DkimResult,
    message: &str,
) -> String {
    fn borrow_header<'a, T>(field: &'a Header<'a, T>) -> Header<'a, &'a T> {
        Header {
            name: field.name,
            value: field.value,
            header: &field.header,
        }
    }

    let parsed = AuthenticatedMessage::parse(message.as_bytes()).unwrap();
    let mut chain = ArcOutput::default().with_result(verdict);
    for (index, seal) in parsed.as_headers.iter().enumerate() {
        chain = chain.with_set(Set {
            seal: borrow_header(seal),
            signature: borrow_header(&parsed.ams_headers[index]),
            results: borrow_header(&parsed.aar_headers[index]),
        });
    }
    let sealer = ArcSealer::from_key(key)
        .domain(domain)
        .selector(selector)
        .headers(["From", "To", "Subject", "DKIM-Signature"])
        .body_canonicalization(form);
    let results = AuthenticationResults::new(domain);
    sealer.seal(&parsed, &results, &chain).unwrap().to_header() + message
}

/// Adds an ARC set by `list.example`.
pub fn add_list_arc_set(message: &str) -> String {
    add_arc_set(
        rsa_signing_key(),
        ("rsa", "list.example"),
        Relaxed,
        DkimResult::Pass,
        message,
    )
}

/// Returns a message with two ARC sets: the author's domain sealed it, and then a mailing list
/// changed it and sealed it again.
fn message_with_two_arc_sets() -> String {
    let first = add_arc_set(
        ed25519_signing_key(),
        ("ed", "shop.example"),
        Simple,
        DkimResult::None,
        &SHOP_SIGNER.sign(SAMPLE_MESSAGE),
    );
    add_list_arc_set(&(first.replace("Subject: ", "Subject: [list] ") + "-- \r\nThe list\r\n"))
}

fn arc_pass_result(sets: usize, sealer: &str) -> ArcResult {
    ArcResult::Pass {
        sets,
        sealer: sealer.into(),
    }
}

#[tokio::test]
async fn message_without_arc_fields_gets_no_arc_result() {
    let results = VerifierFixture::new()
        .verify_forwarded(&SHOP_SIGNER.sign(SAMPLE_MESSAGE))
        .await;
    assert_eq!(results.arc, ArcResult::None);
    assert!(!results.to_header_field("mx.example").contains("\tarc="));
}

#[tokio::test]
async fn intact_chain_passes_at_any_chunk_size() {
    let world = VerifierFixture::new();
    let simple = add_arc_set(
        ed25519_signing_key(),
        ("ed", "shop.example"),
        Simple,
        DkimResult::None,
        &SHOP_SIGNER.sign(SAMPLE_MESSAGE),
    );
    for (message, expected) in [
        (simple, arc_pass_result(1, "shop.example")),
        // Relaxed canonicalization drops trailing whitespace-only lines.
        (
            add_list_arc_set(SAMPLE_MESSAGE) + " \r\n",
            arc_pass_result(1, "list.example"),
        ),
        (
            format!("Received: x\r\n{}", message_with_two_arc_sets()),
            arc_pass_result(2, "list.example"),
        ),
    ] {
        for chunk_size in [1, 7, usize::MAX] {
            let begun = world.verifier.begin(parse_ip(MAILING_LIST_IP), "h", None);
            assert_eq!(
                verify_in_chunks(begun, message.as_bytes(), chunk_size)
                    .await
                    .arc,
                expected
            );
        }
    }
}

#[tokio::test]
async fn arc_is_reported_but_does_not_change_the_disposition() {
    let world = VerifierFixture::new();
    let results = world.verify_forwarded(&message_with_two_arc_sets()).await;
    assert_well_formed(&results);
    let field = results.to_header_field("mx.example");
    let line = "\tarc=pass (i=2 d=list.example) smtp.remote-ip=198.51.100.7;\r\n";
    assert!(field.contains(line), "{field}");
    assert_eq!(dkim_outcomes(&results), [Outcome::Fail]);
    assert!(results.rejection_text().is_some());

    let results = world
        .verify_forwarded(&format!(
            "ARC-Seal: x\r\n{}",
            SHOP_SIGNER.sign(SAMPLE_MESSAGE)
        ))
        .await;
    assert_well_formed(&results);
    let field = results.to_header_field("mx.example");
    assert!(
        field.contains("\tarc=fail reason=\"malformed ARC chain\""),
        "{field}"
    );
    assert_eq!(results.dmarc().outcome, Outcome::Pass);
}

#[tokio::test]
async fn tampering_fails_with_a_reason() {
    use ArcFailure::*;

    let (world, message) = (VerifierFixture::new(), message_with_two_arc_sets());
    let (signature, results) = (
        "ARC-Message-Signature: i=2;",
        "ARC-Authentication-Results: i=1;",
    );
    for (from, to, expected) in [
        ("Dear Ann", "Dear Bob", BodyHashMismatch),
        ("Your order", "Your bill", BadSignature),
        ("Your order", "Your or\x0cder", Malformed),
        // The ARC-Authentication-Results field is signed only by the seals, so changing it must
        // break a seal.
        (results, &format!("{results} spf=pass;"), BadSignature),
        ("ARC-Seal: i=2;", "ARC-Seal: i=2; t=1;", BadSignature),
        ("ARC-Seal: i=2;", "ARC-Seal: i=2; i=2;", Malformed),
        ("ARC-Seal: i=2;", "ARC-Seal: i=3;", Malformed),
        ("ARC-Seal: i=1;", "X-Seal: i=1;", Malformed),
        ("a=rsa-sha256", "a=rsa-sha1", Sha1),
        ("s=rsa", "s=a..b", Malformed),
        (signature, &format!("{signature} l=5;"), BodyLengthLimit),
        (signature, &format!("{signature} x=5;"), Expired),
        (signature, &format!("{signature} x=soon;"), Malformed),
        (signature, "ARC-Message-Signature: i=4294967298;", Malformed),
        ("a=rsa-sha256;", "", Malformed),
        (
            "ARC-Seal:",
            "From: ceo@shop.example\r\nARC-Seal:",
            UnsignedFrom,
        ),
        (
            signature,
            &format!("{signature} z={};", "a|".repeat(40_000)),
            TooLarge,
        ),
    ] {
        assert!(message.contains(from), "{from} in {message}");
        let results = world.verify_forwarded(&message.replacen(from, to, 1)).await;
        assert_eq!(results.arc, ArcResult::Fail(expected), "{to}");
    }
    let broken = add_arc_set(
        rsa_signing_key(),
        ("rsa", "list.example"),
        Relaxed,
        DkimResult::None,
        &message,
    );
    assert_eq!(
        world.verify_forwarded(&broken).await.arc,
        ArcResult::Fail(FailedEarlier)
    );
}

#[tokio::test]
async fn chain_fails_without_the_key_of_an_older_seal() {
    let (world, message) = (VerifierFixture::new(), message_with_two_arc_sets());
    let record = |text: String| Answer::Found(vec![text.into_bytes()]);
    for (answer, expected) in [
        (Answer::NoDomain, ArcFailure::NoKey),
        (record("v=DKIM1; p=".into()), ArcFailure::NoKey),
        (
            record(ed25519_dkim_record() + "; s=tlsrpt"),
            ArcFailure::NoKey,
        ),
        (Answer::TempFail("SERVFAIL".into()), ArcFailure::Dns),
    ] {
        world.zone.set_txt("ed._domainkey.shop.example", answer);
        assert_eq!(
            world.verify_forwarded(&message).await.arc,
            ArcResult::Fail(expected)
        );
    }
}

#[tokio::test]
async fn lookups_and_retained_bytes_are_bounded() {
    let world = VerifierFixture::new();
    world.verify_forwarded(SAMPLE_MESSAGE).await;
    let baseline = world.zone.query_count();
    let mut message = SAMPLE_MESSAGE.to_owned();
    for sets in 1..=KEY_LOOKUPS_MAX + 1 {
        let selector = format!("s{sets}");
        world.publish_txt(
            &format!("{selector}._domainkey.list.example"),
            &[&ed25519_dkim_record()],
        );
        message = add_arc_set(
            ed25519_signing_key(),
            (&selector, "list.example"),
            Relaxed,
            DkimResult::Pass,
            &message,
        );
        let before = world.zone.query_count();
        let result = world.verify_forwarded(&message).await.arc;
        let expected = if sets <= KEY_LOOKUPS_MAX {
            (arc_pass_result(sets, "list.example"), sets)
        } else {
            (ArcResult::Fail(ArcFailure::TooLarge), 0)
        };
        assert_eq!(
            (result, world.zone.query_count() - before - baseline),
            expected
        );
    }
    let long = "x".repeat(70_000);
    let unsigned = add_list_arc_set(&format!("X-Long: {long}\r\n{SAMPLE_MESSAGE}"));
    assert_eq!(
        world.verify_forwarded(&unsigned).await.arc,
        arc_pass_result(1, "list.example")
    );
    let signed = add_list_arc_set(&SAMPLE_MESSAGE.replace("Your order", &long));
    assert_eq!(
        world.verify_forwarded(&signed).await.arc,
        ArcResult::Fail(ArcFailure::TooLarge)
    );
}

#[tokio::test]
async fn randomly_corrupted_chains_do_not_panic() {
    let (world, message) = (VerifierFixture::new(), message_with_two_arc_sets());
    let mut random = SmallRng::seed_from_u64(8617);
    for _ in 0..1_000 {
        let message = randomly_corrupted(&message, &mut random);
        let begun = world.verifier.begin(parse_ip(MAILING_LIST_IP), "h", None);
        let results = verify_in_chunks(begun, &message, random.random_range(1..40)).await;
        assert_well_formed(&results);
        // The result must not be `Aborted`, which would mean that `mail-auth` panicked in the
        // validation task.
        assert_ne!(results.arc, ArcResult::Fail(ArcFailure::Aborted));
    }
}
