//! Tests with messages and records crafted to be expensive or to break a parser.

use auth::Outcome;
use auth::dkim::VERIFIED_SIGNATURES_MAX;
use dns::Answer;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use test_support::assert_linear_time;

use crate::field::assert_well_formed;
use crate::support::{
    SAMPLE_MESSAGE, SHOP_SERVER_IP, SHOP_SIGNER, TestSigner, VerifierFixture, dkim_outcomes,
    parse_ip, rsa_dkim_record, verify_in_chunks,
};

#[tokio::test]
async fn signature_limit_keeps_the_aligned_signature() {
    let world = VerifierFixture::new();
    let foreign = TestSigner {
        domain: "list.example",
        ..SHOP_SIGNER
    }
    .signature_field(SAMPLE_MESSAGE);
    world.verify_forwarded(SAMPLE_MESSAGE).await;
    let unsigned = world.zone.query_count();
    let message = foreign.repeat(50)
        + &SHOP_SIGNER.signature_field(SAMPLE_MESSAGE)
        + &foreign.repeat(49)
        + SAMPLE_MESSAGE;
    let results = world.verify_forwarded(&message).await;
    assert_eq!(
        world.zone.query_count(),
        2 * unsigned + VERIFIED_SIGNATURES_MAX
    );
    let mut expected = vec![Outcome::Pass; VERIFIED_SIGNATURES_MAX];
    expected.push(Outcome::Policy);
    assert_eq!(dkim_outcomes(&results), expected);
    assert_eq!(results.dmarc().outcome, Outcome::Pass);
}

#[test]
fn many_fields_and_deep_nesting_are_fast() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let world = VerifierFixture::new();
    let verify = |message: &str| runtime.block_on(world.verify_forwarded(message));
    let assert_passes =
        |message: String| assert_eq!(verify(&message).dmarc().outcome, Outcome::Pass);
    let fields = |count| -> String {
        (0..count)
            .map(|number| format!("X-{number}: a\r\n"))
            .collect()
    };
    let signed = SHOP_SIGNER.sign(SAMPLE_MESSAGE);
    assert_linear_time("fields", 10_000, |count| {
        assert_passes(fields(count) + &signed)
    });
    assert_linear_time("signed fields", 10_000, |count| {
        let names: String = (0..count).map(|number| format!(":x-{number}:to")).collect();
        let greedy = format!(
            "DKIM-Signature: v=1; a=rsa-sha256; d=shop.example; s=rsa; bh=; b=; h=from{names}\r\n"
        );
        assert_passes(greedy.repeat(9) + &fields(count) + &"To: a\r\n".repeat(count) + &signed);
    });
    assert_linear_time("nesting", 500, |depth| {
        let part = |depth| {
            format!(
                "--{depth}\r\nContent-Type: multipart/mixed; boundary={}\r\n\r\n",
                depth + 1
            )
        };
        let nested: String = (0..depth).map(part).collect();
        assert_passes(SHOP_SIGNER.sign(&format!(
            "Content-Type: multipart/mixed; boundary=0\r\n{SAMPLE_MESSAGE}{nested}"
        )));
    });
    for unit in [
        "(",
        "\"",
        "<",
        "<a@b.example>",
        "a@",
        "\u{fc}",
        "a@b.example\r\nFrom:",
    ] {
        assert_linear_time(unit, 250_000, |size| {
            let message = format!("From: a@{}\r\n\r\n", unit.repeat(size / unit.len()));
            assert_well_formed(&verify(&message));
            assert!(!auth::claims_authserv_id(
                &message.as_bytes()[8..],
                "mx.example"
            ));
        });
    }
}

#[tokio::test]
async fn the_longest_field_is_within_its_limit() {
    let world = VerifierFixture::new();
    let name = |number: usize| {
        format!(
            "{}{number}.example",
            format!("{}.", "a".repeat(58)).repeat(4)
        )
    };
    let mut message = String::new();
    for number in 0..9 {
        world.publish_txt(&name(number), &[&format!("v=spf1 {}", "x".repeat(999))]);
        world.publish_txt(&format!("_dmarc.{}", name(number)), &["v=DMARC1; p=x"]);
        let (name, long) = (name(number), "/".repeat(999));
        message +=
            &format!("DKIM-Signature: v=1; d={name}; s={name}; a={long}; b={long}\r\n").repeat(2);
        message += &format!("From: a@{name}\r\n");
    }
    let sender = message::Mailbox::parse(&format!("a@{}", name(0)), false).unwrap();
    let begun = world
        .verifier
        .begin(parse_ip(SHOP_SERVER_IP), &name(1), Some(&sender));
    let results = verify_in_chunks(begun, message.as_bytes(), usize::MAX).await;
    assert!(results.to_header_field("mx.example").len() > auth::FIELD_BYTES_MAX / 2);
    assert_well_formed(&results);
}

/// Returns `text` with a few bytes randomly replaced, removed or inserted.
pub fn randomly_corrupted(text: &str, random: &mut SmallRng) -> Vec<u8> {
    const CORRUPTION_BYTES: &[u8] = b" \t\r\n;=:/%{}()\"\\<>@.,-019r\0\xc3\xbc\xff";
    let mut bytes = text.as_bytes().to_vec();
    for _ in 0..random.random_range(0..4) {
        let at = random.random_range(0..bytes.len());
        let sign = CORRUPTION_BYTES[random.random_range(0..CORRUPTION_BYTES.len())];
        match random.random_range(0..3) {
            0 => bytes[at] = sign,
            1 => bytes.insert(at, sign),
            _ => drop(bytes.remove(at)),
        }
    }
    bytes
}

#[tokio::test]
async fn corrupted_messages_and_records_do_not_panic() {
    let world = VerifierFixture::new();
    let mut random = SmallRng::seed_from_u64(7208);
    let signed = TestSigner {
        selector: "rsa",
        with_length: true,
        ..SHOP_SIGNER
    }
    .sign(SAMPLE_MESSAGE);
    let key = rsa_dkim_record();
    let records = [
        (
            "mx.shop.example",
            "v=spf1 ip6:2001:db8::/32 -exists:%{l1r+-}.%{P}.%{d2} ?mx:%{h}/24//64 ptr x=%{c} exp=a.b redirect=%{o}",
        ),
        (
            "_dmarc.shop.example",
            "v=DMARC1; p=reject; sp=none; pct=100; adkim=s; rua=mailto:a@b",
        ),
        ("rsa._domainkey.shop.example", key.as_str()),
    ];
    let mut seen = std::collections::HashSet::new();
    for _ in 0..5_000 {
        for (name, record) in records {
            world.zone.set_txt(
                name,
                Answer::Found(vec![randomly_corrupted(record, &mut random)]),
            );
        }
        let message = randomly_corrupted(&signed, &mut random);
        let begun = world
            .verifier
            .begin(parse_ip(SHOP_SERVER_IP), "mx.shop.example", None);
        let results = verify_in_chunks(begun, &message, random.random_range(1..40)).await;
        assert_well_formed(&results);
        seen.extend([
            ("spf", results.spf().outcome),
            ("dkim", results.best_dkim_outcome()),
        ]);
        let id = randomly_corrupted(" (a (b)) \"mx.example\"; none", &mut random);
        assert!(
            !auth::claims_authserv_id(&id, "other.example")
                || id.windows(2).any(|two| two == b"=?")
        );
    }
    // Check that the mutations produced varied outcomes, so that not all inputs failed at the first
    // syntax check.
    assert!(seen.len() >= 8, "{seen:?}");
}
