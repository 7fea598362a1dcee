//! DMARC tests: alignment, policy discovery and DNS failures.

use std::time::{Duration, Instant};

use auth::Outcome::{self, Fail, Pass, PermError, TempError};
use auth::dmarc::{Policy, Record};
use auth::{Results, Verifier};
use dns::Resolver;
use message::Mailbox;

use crate::support::{
    Fixture, LIST_IP, MESSAGE, SHOP_IP, SHOP_SIGNER, TestSigner, ip, verify_in_chunks,
};

const DMARC_RECORD_NAME: &str = "_dmarc.shop.example";
const PASSED: (Outcome, Policy) = (Pass, Policy::None);
const REFUSED: (Outcome, Policy) = (Fail, Policy::Reject);
const UNDECIDED: (Outcome, Policy) = (TempError, Policy::None);

fn verdict(results: Results) -> (Outcome, Policy) {
    assert_eq!(
        results.rejection_text().is_some(),
        results.disposition() == Policy::Reject
    );
    (results.dmarc().outcome, results.disposition())
}

#[tokio::test]
async fn one_aligned_pass_is_enough() {
    let world = Fixture::new();
    let by = |domain| {
        TestSigner {
            domain,
            ..SHOP_SIGNER
        }
        .sign(MESSAGE)
    };
    let list = "owner@list.example";
    for (tags, client, sender, message, expected) in [
        ("", SHOP_IP, "a@shop.example", MESSAGE.into(), PASSED),
        ("", SHOP_IP, "", MESSAGE.into(), PASSED),
        ("aspf=s", SHOP_IP, "", MESSAGE.into(), REFUSED),
        ("", SHOP_IP, list, MESSAGE.into(), REFUSED),
        ("", LIST_IP, "a@shop.example", MESSAGE.into(), REFUSED),
        ("adkim=s", LIST_IP, list, by("shop.example"), PASSED),
        ("", LIST_IP, list, by("mail.shop.example"), PASSED),
        ("adkim=s", LIST_IP, list, by("mail.shop.example"), REFUSED),
        ("", LIST_IP, list, by("list.example"), REFUSED),
        (
            "pct=0",
            LIST_IP,
            list,
            MESSAGE.into(),
            (Fail, Policy::Quarantine),
        ),
    ] {
        world.publish_txt(DMARC_RECORD_NAME, &[&format!("v=DMARC1; p=reject; {tags}")]);
        let results = world.verify(client, sender, &message).await;
        assert_eq!(
            verdict(results),
            expected,
            "{tags} {client} {sender} {message}"
        );
    }
}

#[tokio::test]
async fn author_record_overrides_organizational_record() {
    let world = Fixture::new();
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
        ("SHOP.example", REFUSED),
        ("b\u{fc}cher.example", REFUSED),
        ("a.own.shop.example", (Fail, Policy::Quarantine)),
        ("own.shop.example", (Fail, Policy::None)),
        ("two.shop.example", (Fail, Policy::Quarantine)),
        ("two.example", (PermError, Policy::None)),
        ("bad.shop.example", (PermError, Policy::None)),
        ("other.example", (Outcome::None, Policy::None)),
    ] {
        let results = world
            .verify_forwarded(&MESSAGE.replace("shop.example", domain))
            .await;
        assert_eq!(verdict(results), expected, "{domain}");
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
    let world = Fixture::new();
    world.publish_txt("_dmarc.list.example", &["v=DMARC1; p=reject"]);
    let many: String = (0..8)
        .map(|number| format!("a@{number}.example, "))
        .collect();
    let many = format!("From: {many}a@shop.example");
    for (header, expected) in [
        ("From: \"a@shop.example\" <a@list.example>", PASSED),
        ("From: a@list.example, a@shop.example", REFUSED),
        ("From: a@shop.example\r\nFrom: a@list.example", REFUSED),
        (
            "From: a@list.example\r\nno field\r\nFROM : a@shop.example",
            REFUSED,
        ),
        ("From: <a@shop.example> <a@list.example>", REFUSED),
        ("From: Shop\r\n <a..b@shop.example.>", REFUSED),
        ("From: Group: a@shop.example;", REFUSED),
        ("From: a@shop . example", REFUSED),
        ("From: a@shop(a (b)).\r\n example", REFUSED),
        ("From: <a@list.example .shop.example>", REFUSED),
        ("From: a@shop.example..", REFUSED),
        ("From: <a@shop.example\u{1}>", REFUSED),
        ("From: a@\"shop.example\"", REFUSED),
        ("From: \"a@shop.example\"", REFUSED),
        ("From: <a..b@shop.example!> <a@list.example>", REFUSED),
        ("From\r\n : <a@shop.example> <a@list.example>", REFUSED),
        (
            "From: <=?utf-8?q?a=40shop.example=00?=@list.example>",
            (PermError, Policy::None),
        ),
        ("From: \"a@shop.example\" <a..b@list.example>", PASSED),
        ("From: =?utf-8?q?A?= <a..b@list.example>", PASSED),
        ("From: A. Smith (a@shop.example) <a@list.example>", PASSED),
        (many.as_str(), (PermError, Policy::Reject)),
        (
            "From: a@list.example\r\nFrom: Shop",
            (PermError, Policy::None),
        ),
        ("From: Shop", (PermError, Policy::None)),
        ("To: a@shop.example", (PermError, Policy::None)),
    ] {
        let results = world.verify_forwarded(&format!("{header}\r\n\r\n")).await;
        let reports_pass = results.field("mx.example").contains("dmarc=pass");
        assert_eq!(verdict(results), expected, "{header}");
        assert_eq!(reports_pass, expected == PASSED, "{header}");
    }
    let refusal = world
        .verify_forwarded(MESSAGE)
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
    .sign(MESSAGE);
    for (failing, sender, message, expected) in [
        (
            DMARC_RECORD_NAME,
            "a@list.example",
            MESSAGE.into(),
            UNDECIDED,
        ),
        ("shop.example", "a@shop.example", MESSAGE.into(), UNDECIDED),
        (
            "shop.example",
            "a@shop.example",
            SHOP_SIGNER.sign(MESSAGE),
            PASSED,
        ),
        (
            "ed._domainkey.shop.example",
            "a@list.example",
            SHOP_SIGNER.sign(MESSAGE),
            UNDECIDED,
        ),
        ("list.example", "a@list.example", MESSAGE.into(), REFUSED),
        (
            "ed._domainkey.list.example",
            "a@list.example",
            by_list,
            REFUSED,
        ),
    ] {
        let world = Fixture::new();
        world.fail_txt_lookup(failing);
        let results = world.verify(LIST_IP, sender, &message).await;
        assert!(!results.field("mx.example").contains("192.0.2.53"));
        assert_eq!(verdict(results), expected, "{failing}");
    }
}

#[tokio::test]
async fn only_dkim_decides_when_client_address_is_unknown() {
    let world = Fixture::new();
    for (sender, message, expected) in [
        ("a@shop.example", SHOP_SIGNER.sign(MESSAGE), PASSED),
        ("a@shop.example", MESSAGE.into(), UNDECIDED),
        ("a@list.example", MESSAGE.into(), REFUSED),
    ] {
        let sender = Mailbox::parse(sender, false).unwrap();
        let begun = world.verifier.begin_without_address("h", Some(&sender));
        let results = verify_in_chunks(begun, message.as_bytes(), usize::MAX).await;
        let field = results.field("mx.example");
        assert!(
            field.contains("iprev=temperror reason=\"client address not known\";"),
            "{field}"
        );
        assert_eq!(verdict(results), expected);
    }
}

#[tokio::test]
async fn lookups_to_unresponsive_server_time_out_concurrently() {
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[silent.local_addr().unwrap()]).unwrap();
    let deadline = Duration::from_millis(400);
    let verifier = Verifier::new(resolver).with_deadline(deadline);
    let message = SHOP_SIGNER.field(MESSAGE).repeat(10) + MESSAGE;
    let start = Instant::now();
    let begun = verifier.begin(ip(SHOP_IP), "mx.shop.example", None);
    let results = verify_in_chunks(begun, message.as_bytes(), usize::MAX).await;
    // Check that the lookups run concurrently. Run sequentially, the thirteen lookups would take
    // thirteen times the timeout.
    assert!((deadline..8 * deadline).contains(&start.elapsed()));
    let others = [
        results.iprev.outcome,
        results.spf().outcome,
        results.dkim_outcome(),
    ];
    assert_eq!((others, verdict(results)), ([TempError; 3], UNDECIDED));
}

#[tokio::test]
async fn length_tag_cannot_be_used_to_replace_content() {
    let world = Fixture::new();
    let signing = TestSigner {
        with_length: true,
        ..SHOP_SIGNER
    };
    let signed = signing.sign("From: a@shop.example\r\n\r\nHello\r\n");
    let part = "--x\r\n\r\nPay me\r\n--x--\r\n";
    for (kind, appended, expected) in [
        ("multipart/mixed; boundary=x", part, REFUSED),
        ("text/html", "<p>Pay me</p>\r\n", REFUSED),
        ("text/html", "", PASSED),
        ("Text/Plain; charset=utf-8", "a footer\r\n", PASSED),
    ] {
        let message = format!("Content-Type: {kind}\r\n{signed}{appended}");
        assert_eq!(
            verdict(world.verify_forwarded(&message).await),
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
    let verifier = Verifier::new(resolver).with_deadline(Duration::from_secs(3));
    let sender = Mailbox::parse("a@shop.example", false).unwrap();
    let begun = verifier.begin(ip(LIST_IP), "h", Some(&sender));
    let results = verify_in_chunks(begun, MESSAGE.as_bytes(), usize::MAX).await;
    assert_eq!(verdict(results), REFUSED);
}
