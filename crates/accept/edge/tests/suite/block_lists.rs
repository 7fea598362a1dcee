//! Clients on DNS block lists.

use dns::{AddressAnswer, Answer};
use resource::AuthUse;
use sasl::Mechanism;

use crate::logins;
use crate::world::border::*;
use crate::world::catalog;

const TO: &str = "a@off.example";

fn answer(dns: &dns::Scripted, zone: &str, client: &str, answer: &str) {
    let name = format!("{}.{zone}", dns::reversed(client.parse().unwrap()));
    dns.set_addresses(&name, AddressAnswer::Found(vec![answer.parse().unwrap()]));
}

/// Starts an edge with a working block list that lists `STRANGER` and `SUBMITTER`.
async fn listing(version: u32, zone: &str, more: &str) -> InboundFixture {
    let pool = format!("postmaster: root@else.example, blockLists: [{{zone: {zone}{more}}}]");
    let border = InboundFixture::with(version, &pool, |_| {}).await;
    for client in ["127.0.0.2", STRANGER, SUBMITTER] {
        answer(&border.dns, zone, client, "127.0.0.2");
    }
    border
}

async fn recipient(border: &InboundFixture, address: &str) -> String {
    let mut client = border.client(address).await;
    assert!(
        client
            .command(&format!("MAIL FROM:<{FROM}>"))
            .await
            .starts_with("250 ")
    );
    client.command(&format!("RCPT TO:<{TO}>")).await
}

#[tokio::test]
async fn a_listed_client_is_refused_at_rcpt_and_reaches_the_postmaster() {
    let border = listing(VERSIONS[0], "secret.bl.lists.example", "").await;
    let text = Answer::Found(vec![b"see the list's page".to_vec()]);
    border
        .dns
        .set_txt("7.100.51.198.secret.bl.lists.example", text);
    assert_eq!(
        recipient(&border, STRANGER).await,
        "554 5.7.1 <a@off.example>: 198.51.100.7 is on the block list bl.lists.example: see the list's page"
    );
    for to in ["Postmaster", "postmaster@off.example"] {
        let stored = border.send_accepted(STRANGER, &[to], CONTENT).await;
        assert!(
            stored
                .text
                .contains("X-Postroad-Block-List: bl.lists.example;")
        );
    }
    assert!(
        border
            .send_accepted(BANK, &[TO], CONTENT)
            .await
            .text
            .starts_with("Received: ")
    );
    let before = border.dns.questions();
    assert!(
        border
            .send_accepted(SUBMITTER, &[TO], CONTENT)
            .await
            .text
            .starts_with("Received: ")
    );
    assert_eq!(border.dns.questions(), before);
}

#[tokio::test]
async fn mark_adds_a_field_in_each_version() {
    for version in VERSIONS {
        let border = listing(version, "bl.example", ", action: Mark").await;
        let content = large(2 << 20);
        let stored = border.send_accepted(STRANGER, &[TO], &content).await;
        let mark = "X-Postroad-Block-List: bl.example; client=198.51.100.7; answer=127.0.0.2\r\nReceived: ";
        assert!(stored.text.starts_with(mark) && stored.content() == content);
        stored.assert_header_size();
    }
}

#[tokio::test]
async fn only_the_declared_answers_count() {
    let border = listing(VERSIONS[0], "bl.example", ", answers: [127.0.0.4]").await;
    assert!(recipient(&border, STRANGER).await.starts_with("250 "));
    answer(&border.dns, "bl.example", STRANGER, "127.0.0.4");
    assert!(recipient(&border, STRANGER).await.starts_with("554 "));
}

#[tokio::test]
async fn broken_or_unresponsive_list_rejects_nobody() {
    let everybody = AddressAnswer::Found(vec!["127.0.0.2".parse().unwrap()]);
    for (name, answer) in [
        ("2.0.0.127.bl.example", AddressAnswer::NoDomain),
        ("1.0.0.127.bl.example", everybody),
        (
            "7.100.51.198.bl.example",
            AddressAnswer::TempFail("SERVFAIL".into()),
        ),
    ] {
        let border = listing(VERSIONS[0], "bl.example", "").await;
        assert!(recipient(&border, STRANGER).await.starts_with("554 "));
        border.dns.set_addresses(name, answer);
        let stored = border.send_accepted(STRANGER, &[TO], CONTENT).await;
        assert!(stored.text.starts_with("Received: "), "{name}");
    }
}

#[tokio::test]
async fn a_listed_client_may_log_in_and_is_not_marked_then() {
    let adjust = |config: &mut edge::Config| {
        let made = edge::Certificates::self_signed(&["mx.test".into()], None);
        config.certificates = Some(made.unwrap().into());
        config.auth = AuthUse::Optional;
    };
    let border = InboundFixture::with(VERSIONS[0], "", adjust).await;
    let pool = "---\napiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {name: edge}\n\
                spec: {blockLists: [{zone: bl.example}]}\n";
    border
        .world
        .catalog
        .send_replace(catalog(&(logins::with_account("") + pool)));
    for client in ["127.0.0.2", STRANGER] {
        answer(&border.dns, "bl.example", client, "127.0.0.2");
    }
    let mut plain = border.client(STRANGER).await;
    plain.command("STARTTLS").await;
    let mut client = crate::tls::secure(plain.0.into_inner(), "mx.test").await;
    client.command("EHLO laptop.example").await;
    client.command("MAIL FROM:<a@client.example>").await;
    assert!(
        client
            .command("RCPT TO:<a@inbound.example>")
            .await
            .starts_with("554 ")
    );
    client.command("RSET").await;
    let reply = logins::log_in(&mut client, Mechanism::Plain, "ann", "right").await;
    assert!(reply.starts_with("235 "), "{reply}");
    let content = b"From: a@client.example\r\n\r\n";
    let reply = client
        .mail("a@client.example", &["a@inbound.example"], content)
        .await;
    assert!(border.stored(&reply).text.starts_with("Received: "));
}
