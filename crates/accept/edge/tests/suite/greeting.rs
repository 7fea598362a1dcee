//! Tests for the greeting delay and the postmaster mailbox.

use std::time::Duration;

use test_support::NEVER;

use crate::world::{EdgeFixture, SmtpTestClient};

const LONG_APPEND_DEADLINE: Duration = Duration::from_secs(120);

#[tokio::test]
async fn early_talker_is_rejected_and_waiting_client_is_greeted() {
    let start = |pause| {
        let adjust = move |config: &mut edge::Config| config.settings.greeting_pause = pause;
        EdgeFixture::with_config(adjust, LONG_APPEND_DEADLINE)
    };
    let world = start(NEVER).await;
    let mut early = SmtpTestClient::connect(world.address).await;
    early.send(b"EHLO spam.example\r\n").await;
    let reply = early.read_reply().await;
    assert!(reply.starts_with("554 5.5.0"), "{reply}");
    assert_eq!(early.read_reply().await, "", "and the connection ends");

    let pause = Duration::from_millis(700);
    let world = start(pause).await;
    let began = std::time::Instant::now();
    let mut patient = SmtpTestClient::connect(world.address).await;
    assert!(patient.read_reply().await.starts_with("220 "));
    assert!(began.elapsed() >= pause);
    let reply = patient.send_command("EHLO [127.0.0.1]").await;
    assert!(reply.starts_with("250"), "{reply}");
}

#[tokio::test]
async fn early_talker_is_accepted_without_greeting_pause() {
    let world = EdgeFixture::new().await;
    let mut early = SmtpTestClient::connect(world.address).await;
    early.send(b"EHLO [127.0.0.1]\r\n").await;
    assert!(early.read_reply().await.starts_with("220 "));
    assert!(early.read_reply().await.starts_with("250"));
}

#[tokio::test]
async fn configured_postmaster_accepts_mail_from_anyone() {
    let declare = |config: &mut edge::Config| {
        config.settings.postmaster = Some("ops@else.example".into());
    };
    let world = EdgeFixture::with_config(declare, LONG_APPEND_DEADLINE).await;
    let mut client = world.connect_and_ehlo().await;
    for to in ["Postmaster", "postMASTER@mx.test"] {
        let reply = client
            .send_mail("x@spam.example", &[to], b"a: b\r\n\r\n")
            .await;
        assert!(reply.starts_with("250 "), "{to}: {reply}");
    }
    for (facts, _) in world.store.messages() {
        assert_eq!(facts.items[0].destination, "else.example");
        assert_eq!(facts.items[0].recipients[0].address, "ops@else.example");
        assert_eq!(facts.tenant, "default");
    }
    // Check that the postmaster exception does not extend to other addresses, including the mailbox
    // that postmaster mail goes to.
    assert!(
        client
            .send_command("MAIL FROM:<x@spam.example>")
            .await
            .starts_with("250 ")
    );
    let reply = client.send_command("RCPT TO:<ops@else.example>").await;
    assert!(reply.starts_with("550 5.7.1"), "{reply}");
    let reply = client.send_command("RCPT TO:<hostmaster@mx.test>").await;
    assert!(reply.starts_with("550 5.7.1"), "{reply}");
}

#[tokio::test]
async fn postmaster_mail_is_rejected_if_not_configured() {
    let world = EdgeFixture::new().await;
    let mut client = world.connect_and_ehlo().await;
    assert!(
        client
            .send_command("MAIL FROM:<x@spam.example>")
            .await
            .starts_with("250 ")
    );
    let reply = client.send_command("RCPT TO:<Postmaster>").await;
    assert!(reply.starts_with("550 5.7.1"), "{reply}");
}
