//! Tests for nonconforming submissions from applications and devices.

use crate::world::{EdgeFixture, SmtpTestClient};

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
