//! DMARC tests: alignment, policy discovery and DNS failures.

use std::time::{Duration, Instant};

use auth::Outcome::{self, Fail, Pass, PermError, TempError};
use auth::dmarc::{Policy, Record};
use auth::{AuthResults, Verifier};
use dns::Resolver;
use message::Mailbox;
use test_support::benchmark;

use crate::support::{
    MAILING_LIST_IP, SAMPLE_MESSAGE, SHOP_SERVER_IP, SHOP_SIGNER, TestSigner, VerifierFixture,
    parse_ip, verify_in_chunks,
};

const DMARC_RECORD_NAME: &str = "_dmarc.shop.example";
const DMARC_PASS: (Outcome, Policy) = (Pass, Policy::None);
const DMARC_FAIL_REJECT: (Outcome, Policy) = (Fail, Policy::Reject);
const DMARC_TEMPERROR: (Outcome, Policy) = (TempError, Policy::None);

fn outcome_and_disposition(results: AuthResults) -> (Outcome, Policy) {
    assert_eq!(
        results.rejection_text().is_some(),
        results.disposition() == Policy::Reject
    );
    (results.dmarc().outcome, results.disposition())
}

#[tokio::test]
async fn dmarc_passes_with_aligned_spf_or_dkim() {
    let world = VerifierFixture::new();
    let by = |domain| {
        TestSigner {
            domain,
            ..SHOP_SIGNER
        }
        .sign(SAMPLE_MESSAGE)
    };
    let list = "owner@list.example";
    for (tags, client, sender, message, expected) in [
        (
            "",
            SHOP_SERVER_IP,
            "a@shop.example",
            SAMPLE_MESSAGE.into(),
            DMARC_PASS,
        ),
        ("", SHOP_SERVER_IP, "", SAMPLE_MESSAGE.into(), DMARC_PASS),
        (
            "aspf=s",
            SHOP_SERVER_IP,
            "",
            SAMPLE_MESSAGE.into(),
            DMARC_FAIL_REJECT,
        ),
        (
            "",
            SHOP_SERVER_IP,
            list,
            SAMPLE_MESSAGE.into(),
            DMARC_FAIL_REJECT,
        ),
        (
            "",
            MAILING_LIST_IP,
            "a@shop.example",
            SAMPLE_MESSAGE.into(),
            DMARC_FAIL_REJECT,
        ),
        (
            "adkim=s",
            MAILING_LIST_IP,
            list,
            by("shop.example"),
            DMARC_PASS,
        ),
        (
            "",
            MAILING_LIST_IP,
            list,
            by("mail.shop.example"),
            DMARC_PASS,
        ),
        (
            "adkim=s",
            MAILING_LIST_IP,
            list,
            by("mail.shop.example"),
            DMARC_FAIL_REJECT,
        ),
        (
            "",
            MAILING_LIST_IP,
            list,
            by("list.example"),
            DMARC_FAIL_REJECT,
        ),
        (
            "pct=0",
            MAILING_LIST_IP,
            list,
            SAMPLE_MESSAGE.into(),
            (Fail, Policy::Quarantine),
        ),
    ] {
        world.publish_txt(DMARC_RECORD_NAME, &[&format!("v=DMARC1; p=reject; {tags}")]);
        let results = world.verify(client, sender, &message).await;
        assert_eq!(
            outcome_and_disposition(results),
            expected,
            "{tags} {client} {sender} {message}"
        );
    }
}

#[tokio::test]
async fn author_record_overrides_organizational_record() {
    let world = VerifierFixture::new();
    world.publish_txt(
        DMARC_RECORD_NAME,
        &["v=spf1 -all", "v=DMARC1; p=reject; sp=quarantine"],
    );
    world.publish_txt("_dmarc.own.shop.example", &["v=DMARC1; p=none; sp=reject"]);
    world.publish_txt("_dmarc.two.shop.example", &["v=DMARC1; p=reject"; 2]);
    world.publish_txt("_dmarc.two.example", &["v=DMARC1; p=reject"; 2]);
    world.publish_txt("_dmarc.bad.shop.example", &["v=DMARC1; p=refuse"]);
    world.publish_txt("_dmarc.xn--bcher-kva.example", &["v=DMARC1; p=reject"]);
    for (domain, expected) in [
        ("SHOP.example", DMARC_FAIL_REJECT),
        ("b\u{fc}cher.example", DMARC_FAIL_REJECT),
        ("a.own.shop.example", (Fail, Policy::Quarantine)),
        ("own.shop.example", (Fail, Policy::None)),
        ("two.shop.example", (Fail, Policy::Quarantine)),
        ("two.example", (PermError, Policy::None)),
        ("bad.shop.example", (PermError, Policy::None)),
        ("other.example", (Outcome::None, Policy::None)),
    ] {
        let results = world
            .verify_forwarded(&SAMPLE_MESSAGE.replace("shop.example", domain))
            .await;
        assert_eq!(outcome_and_disposition(results), expected, "{domain}");
    }
}

#[test]
fn invalid_record_tags_fall_back_to_defaults() {
    let read = |text: &str| {
        let record = Record::parse(text.as_bytes()).ok()?;
        Some((record.policy, record.percent, record.warning.is_some()))
    };
    for (text, expected) in [
        (
            "v = DMARC1 ; P=Reject;pct=20; new=1;",
            Some((Policy::Reject, 20, false)),
        ),
        (
            "v=DMARC1; p=reject; pct=200",
            Some((Policy::Reject, 100, true)),
        ),
        (
            "v=DMARC1; rua=mailto:a@shop.example",
            Some((Policy::None, 100, true)),
        ),
        (
            "v=DMARC1; p=reject; sp=x; rua=mailto:a@b",
            Some((Policy::None, 100, true)),
        ),
        ("v=DMARC1; p=reject; sp=x", None),
        ("v=DMARC1; p=reject; np=x", None),
        (
            "v=DMARC1; p=reject; t=yes",
            Some((Policy::Reject, 100, true)),
        ),
        (
            "v=DMARC1; p=reject; psd=1",
            Some((Policy::Reject, 100, true)),
        ),
        ("p=reject; v=DMARC1", None),
        ("v=DMARC10; p=reject", None),
    ] {
        assert_eq!(read(text), expected, "{text}");
    }
}

#[tokio::test]
async fn malformed_from_cannot_bypass_policy() {
    let world = VerifierFixture::new();
    world.publish_txt("_dmarc.list.example", &["v=DMARC1; p=reject"]);
    let many: String = (0..8)
        .map(|number| format!("a@{number}.example, "))
        .collect();
    let many = format!("From: {many}a@shop.example");
    for (header, expected) in [
        ("From: \"a@shop.example\" <a@list.example>", DMARC_PASS),
        ("From: a@list.example, a@shop.example", DMARC_FAIL_REJECT),
        (
            "From: a@shop.example\r\nFrom: a@list.example",
            DMARC_FAIL_REJECT,
        ),
        (
            "From: a@list.example\r\nno field\r\nFROM : a@shop.example",
            DMARC_FAIL_REJECT,
        ),
        ("From: <a@shop.example> <a@list.example>", DMARC_FAIL_REJECT),
        ("From: Shop\r\n <a..b@shop.example.>", DMARC_FAIL_REJECT),
        ("From: Group: a@shop.example;", DMARC_FAIL_REJECT),
        ("From: a@shop . example", DMARC_FAIL_REJECT),
        ("From: a@shop(a (b)).\r\n example", DMARC_FAIL_REJECT),
        ("From: <a@list.example .shop.example>", DMARC_FAIL_REJECT),
        ("From: a@shop.example..", DMARC_FAIL_REJECT),
        ("From: <a@shop.example\u{1}>", DMARC_FAIL_REJECT),
        ("From: a@\"shop.example\"", DMARC_FAIL_REJECT),
        ("From: \"a@shop.example\"", DMARC_FAIL_REJECT),
        (
            "From: <a..b@shop.example!> <a@list.example>",
            DMARC_FAIL_REJECT,
        ),
        (
            "From\r\n : <a@shop.example> <a@list.example>",
            DMARC_FAIL_REJECT,
        ),
        (
            "From: <=?utf-8?q?a=40shop.example=00?=@list.example>",
            (PermError, Policy::None),
        ),
        ("From: \"a@shop.example\" <a..b@list.example>", DMARC_PASS),
        ("From: =?utf-8?q?A?= <a..b@list.example>", DMARC_PASS),
        (
            "From: A. Smith (a@shop.example) <a@list.example>",
            DMARC_PASS,
        ),
        (many.as_str(), (PermError, Policy::Reject)),
        (
            "From: a@list.example\r\nFrom: Shop",
            (PermError, Policy::None),
        ),
        ("From: Shop", (PermError, Policy::None)),
        ("To: a@shop.example", (PermError, Policy::None)),
    ] {
        let results = world.verify_forwarded(&format!("{header}\r\n\r\n")).await;
        let reports_pass = results.to_header_field("mx.example").contains("dmarc=pass");
        assert_eq!(outcome_and_disposition(results), expected, "{header}");
        assert_eq!(reports_pass, expected == DMARC_PASS, "{header}");
    }
    let refusal = world
        .verify_forwarded(SAMPLE_MESSAGE)
        .await
        .rejection_text()
        .unwrap();
    assert!(refusal.contains("DMARC policy of shop.example (p=reject)"));
}

#[tokio::test]
async fn dns_failures_neither_reject_nor_help_forgers() {
    let by_list = TestSigner {
        domain: "list.example",
        ..SHOP_SIGNER
    }
    .sign(SAMPLE_MESSAGE);
    for (failing, sender, message, expected) in [
        (
            DMARC_RECORD_NAME,
            "a@list.example",
            SAMPLE_MESSAGE.into(),
            DMARC_TEMPERROR,
        ),
        (
            "shop.example",
            "a@shop.example",
            SAMPLE_MESSAGE.into(),
            DMARC_TEMPERROR,
        ),
        (
            "shop.example",
            "a@shop.example",
            SHOP_SIGNER.sign(SAMPLE_MESSAGE),
            DMARC_PASS,
        ),
        (
            "ed._domainkey.shop.example",
            "a@list.example",
            SHOP_SIGNER.sign(SAMPLE_MESSAGE),
            DMARC_TEMPERROR,
        ),
        (
            "list.example",
            "a@list.example",
            SAMPLE_MESSAGE.into(),
            DMARC_FAIL_REJECT,
        ),
        (
            "ed._domainkey.list.example",
            "a@list.example",
            by_list,
            DMARC_FAIL_REJECT,
        ),
    ] {
        let world = VerifierFixture::new();
        world.fail_txt_lookup(failing);
        let results = world.verify(MAILING_LIST_IP, sender, &message).await;
        assert!(!results.to_header_field("mx.example").contains("192.0.2.53"));
        assert_eq!(outcome_and_disposition(results), expected, "{failing}");
    }
}

#[tokio::test]
async fn only_dkim_decides_when_client_address_is_unknown() {
    let world = VerifierFixture::new();
    for (sender, message, expected) in [
        (
            "a@shop.example",
            SHOP_SIGNER.sign(SAMPLE_MESSAGE),
            DMARC_PASS,
        ),
        ("a@shop.example", SAMPLE_MESSAGE.into(), DMARC_TEMPERROR),
        ("a@list.example", SAMPLE_MESSAGE.into(), DMARC_FAIL_REJECT),
    ] {
        let sender = Mailbox::parse(sender, false).unwrap();
        let begun = world.verifier.begin_without_address("h", Some(&sender));
        let results = verify_in_chunks(begun, message.as_bytes(), usize::MAX).await;
        let field = results.to_header_field("mx.example");
        assert!(
            field.contains("iprev=temperror reason=\"client IP address unknown\";"),
            "{field}"
        );
        assert_eq!(outcome_and_disposition(results), expected);
    }
}

#[tokio::test]
async fn lookups_to_unresponsive_server_time_out_concurrently() {
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[silent.local_addr().unwrap()]).unwrap();
    let deadline = Duration::from_millis(400);
    let verifier = Verifier::new(resolver).with_timeout(deadline);
    let message = SHOP_SIGNER.signature_field(SAMPLE_MESSAGE).repeat(10) + SAMPLE_MESSAGE;
    let start = Instant::now();
    let begun = verifier.begin(parse_ip(SHOP_SERVER_IP), "mx.shop.example", None);
    let results = verify_in_chunks(begun, message.as_bytes(), usize::MAX).await;
    // Check that the lookups run concurrently. Run sequentially, the thirteen lookups would take
    // thirteen times the timeout.
    assert!(start.elapsed() >= deadline);
    benchmark("thirteen lookups", start.elapsed(), 8 * deadline);
    let others = [
        results.iprev.outcome,
        results.spf().outcome,
        results.best_dkim_outcome(),
    ];
    assert_eq!(
        (others, outcome_and_disposition(results)),
        ([TempError; 3], DMARC_TEMPERROR)
    );
}

#[tokio::test]
async fn length_tag_cannot_be_used_to_replace_content() {
    let world = VerifierFixture::new();
    let signing = TestSigner {
        with_length: true,
        ..SHOP_SIGNER
    };
    let signed = signing.sign("From: a@shop.example\r\n\r\nHello\r\n");
    let part = "--x\r\n\r\nPay me\r\n--x--\r\n";
    for (kind, appended, expected) in [
        ("multipart/mixed; boundary=x", part, DMARC_FAIL_REJECT),
        ("text/html", "<p>Pay me</p>\r\n", DMARC_FAIL_REJECT),
        ("text/html", "", DMARC_PASS),
        ("Text/Plain; charset=utf-8", "a footer\r\n", DMARC_PASS),
    ] {
        let message = format!("Content-Type: {kind}\r\n{signed}{appended}");
        assert_eq!(
            outcome_and_disposition(world.verify_forwarded(&message).await),
            expected,
            "{kind}"
        );
    }
}

#[tokio::test]
async fn reverse_dns_timeout_does_not_bypass_policy() {
    let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[server.local_addr().unwrap()]).unwrap();
    // Start a name server that answers every TXT query with an SPF and a DMARC record, and ignores
    // all other queries.
    tokio::spawn(async move {
        let mut packet = [0; 512];
        while let Ok((length, client)) = server.recv_from(&mut packet).await {
            let mut answer = packet[..length].to_vec();
            if !answer.ends_with(&[0, 16, 0, 1]) {
                continue;
            }
            (answer[2], answer[3], answer[7]) = (0x81, 0x80, 2);
            for text in ["v=spf1 ptr -all", "v=DMARC1; p=reject"] {
                let length = u8::try_from(text.len()).unwrap();
                answer.extend([0xc0, 12, 0, 16, 0, 1, 0, 0, 0, 60, 0, length + 1, length]);
                answer.extend(text.bytes());
            }
            server.send_to(&answer, client).await.unwrap();
        }
    });
    let verifier = Verifier::new(resolver).with_timeout(Duration::from_secs(3));
    let sender = Mailbox::parse("a@shop.example", false).unwrap();
    let begun = verifier.begin(parse_ip(MAILING_LIST_IP), "h", Some(&sender));
    let results = verify_in_chunks(begun, SAMPLE_MESSAGE.as_bytes(), usize::MAX).await;
    assert_eq!(outcome_and_disposition(results), DMARC_FAIL_REJECT);
}
