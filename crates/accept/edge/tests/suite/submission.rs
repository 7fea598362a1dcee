//! Tests for nonconforming submissions from applications and devices.

use test_support::DEADLINE;
use tokio::runtime::Handle;

use crate::world::{DEFAULT_DOMAINS_YAML, EdgeFixture, SmtpTestClient, catalog};

#[tokio::test]
async fn nonconforming_device_mail_is_accepted_and_repaired() {
    let world = EdgeFixture::new().await;
    let mut client = SmtpTestClient::connect(world.address).await;
    assert!(client.read_reply().await.starts_with("220 "));
    client.send(b"HELO raid controller 1\n").await;
    assert!(client.read_reply().await.starts_with("250 "));
    assert!(
        client
            .send_command("MAIL FROM: a@client.example")
            .await
            .starts_with("250 ")
    );
    assert!(
        client
            .send_command("RCPT TO: b@else.example")
            .await
            .starts_with("250 ")
    );
    assert!(client.send_command("DATA").await.starts_with("354 "));
    client
        .send(b"Subject: disk 3\nBcc: boss@else.example\n\nfailed\r")
        .await;
    client.send(b"\n..\n\r\n.\r\n").await;
    assert!(client.read_reply().await.starts_with("250 "));

    let (facts, body) = world.store.messages().remove(0);
    let (header, text) = body.split_at(facts.header_size as usize);
    assert_eq!(text, b"failed\r\n.\r\n\r\n");
    let header = String::from_utf8(header.to_vec()).unwrap();
    let (_, own) = header.split_once("Subject: disk 3\r\n").expect(&header);
    let fields: Vec<_> = own.split("\r\n").collect();
    let ["From: <a@client.example>", date, id, "", ""] = fields[..] else {
        panic!("{own}");
    };
    assert!(
        date.starts_with("Date: ") && date.ends_with(" +0000"),
        "{date}"
    );
    let id = id.strip_prefix("Message-ID: ").expect(id);
    assert!(id.ends_with("@client.example>"), "{id}");
    assert_eq!(facts.origin.unwrap().message_id, id);
}

/// A final dot with bare LFs must be rejected at once. If it were ignored, the client would wait
/// minutes for a reply.
#[tokio::test]
async fn bare_lf_terminator_is_rejected_immediately() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    client
        .begin_data("a@client.example", &["b@else.example"])
        .await;
    client.send(b"Subject: x\n\ntext\n.\n").await;
    assert!(client.read_reply().await.starts_with("554 5.5.2 "));
    assert!(world.store.messages().is_empty());
}

#[tokio::test]
async fn missing_helo_and_display_names_in_envelope_are_accepted() {
    let world = EdgeFixture::new().await;
    let mut client = SmtpTestClient::connect(world.address).await;
    assert!(client.read_reply().await.starts_with("220 "));
    let to = ["<b@b\u{fc}cher.example>"];
    let reply = client
        .send_mail("Shop <a@client.example>", &to, b"text\r\n")
        .await;
    assert!(reply.starts_with("250 "), "{reply}");

    let (facts, body) = world.store.messages().remove(0);
    assert_eq!(facts.return_path, "a@client.example");
    assert_eq!(
        facts.items[0].recipients[0].address,
        "b@xn--bcher-kva.example"
    );
    assert!(!facts.smtputf8 && body.is_ascii());
    assert!(body.starts_with(b"Received: from unknown ("));
}

/// Returns the stored header of a message that a permitted client sends under `outbound`.
async fn stored_header(version: u32, outbound: &str, content: &str) -> String {
    let timeout = DEADLINE;
    let world = EdgeFixture::start(Handle::current(), version, |_| {}, timeout).await;
    let resources = DEFAULT_DOMAINS_YAML.replace("/8]", &format!("/8], {outbound}"));
    world.catalog.send_replace(catalog(&resources));
    let mut client = world.connect_and_ehlo().await;
    let reply = client.send_mail("a@client.example", &["b@else.example"], content.as_bytes());
    let reply = reply.await;
    assert!(reply.starts_with("250 "), "{reply}");
    let (facts, body) = world.store.messages().remove(0);
    let (header, text) = body.split_at(facts.header_size as usize);
    assert_eq!(text, content.split_once("\r\n\r\n").unwrap().1.as_bytes());
    assert_eq!(facts.origin.unwrap().client_address, "127.0.0.1");
    let id = proto::ulid(&facts.message).unwrap().to_string();
    String::from_utf8(header.to_vec())
        .unwrap()
        .replace(&id, "ID")
}

#[tokio::test]
async fn a_hidden_client_is_in_no_field_but_stays_in_the_trace() {
    let header = "Received: from laptop ([10.1.2.3])\r\n\tby office; date\r\n\
                  X-Originating-IP: [10.1.2.3]\r\nFrom: root (Cron Daemon)\r\n\r\n";
    // The oldest format stores the Received field with the content, and a large message in chunks.
    for (version, lines) in [(3, 1), (3, 1100), (proto::version::SEND_OPTIONS, 1100)] {
        let content = header.to_owned() + &format!("{}\r\n", "x".repeat(998)).repeat(lines);
        let stored = stored_header(version, "hideClient: true", &content).await;
        let ours = "Received: by mx.test with ESMTP id ID\r\n\tfor <b@else.example>;";
        assert!(stored.starts_with(ours), "{stored}");
        assert!(stored.contains("\r\nFrom: root@client.example (Cron Daemon)\r\n"));
        assert!(!stored.contains("10.1.2.3") && !stored.contains("127.0.0.1"));
    }
}
