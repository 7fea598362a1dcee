//! Tests for tenant isolation at the edge.

use std::time::Duration;

use crate::world::border::{
    BANK_MESSAGE, InboundFixture, STATE_MACHINE_VERSIONS, SUBMITTER_IP, UNAUTHORIZED_CLIENT_IP,
    inbound_config_yaml,
};
use crate::world::catalog;

/// Replaces the catalog with the default config plus a RelayDomain for each (namespace, spec) pair.
fn set_extra_relay_domains(fixture: &InboundFixture, domains: &[(&str, &str)]) {
    let mut text = inbound_config_yaml("");
    for (n, (namespace, spec)) in domains.iter().enumerate() {
        text += &format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
             metadata: {{name: more{n}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
        );
    }
    fixture.world.catalog.send_replace(catalog(&text));
}

#[tokio::test]
async fn source_routing_is_allowed_only_for_tenants_own_clients() {
    const TENANT_CLIENT_IP: &str = "10.1.1.1";
    let fixture = InboundFixture::new("").await;
    let own = "domain: own.example, outbound: {networks: [10.0.0.0/8]}";
    set_extra_relay_domains(&fixture, &[("other", own)]);
    for (address, sender, routed_reply) in [
        (UNAUTHORIZED_CLIENT_IP, "a@far.example", "550 5.7.1 "),
        (UNAUTHORIZED_CLIENT_IP, "", "550 5.7.1 "),
        (SUBMITTER_IP, "a@client.example", "550 5.7.1 "),
        (TENANT_CLIENT_IP, "a@far.example", "550 5.7.1 "),
        (TENANT_CLIENT_IP, "a@own.example", "250 "),
    ] {
        let mut client = fixture.connect_and_ehlo(address).await;
        client.send_command(&format!("MAIL FROM:<{sender}>")).await;
        for local in ["b%x.example", "x.example!b", "\"b@x.example\"", "\"b\\%x\""] {
            let reply = client
                .send_command(&format!("RCPT TO:<{local}@off.example>"))
                .await;
            assert!(
                reply.starts_with(routed_reply),
                "{address} {local}: {reply}"
            );
        }
        let plain = client.send_command("RCPT TO:<b+news=x@off.example>").await;
        assert!(plain.starts_with("250 "), "{plain}");
    }
}

#[tokio::test]
async fn cross_tenant_mail_is_verified_unless_client_owns_from_domain() {
    let fixture = InboundFixture::new("").await;
    let to = ["b@else.example", "b@enforce.example"];
    let forged = fixture.send_message(SUBMITTER_IP, &to, BANK_MESSAGE).await;
    assert!(
        forged.starts_with("550 5.7.1 rejected by the DMARC"),
        "{forged}"
    );
    let reported = fixture
        .send_and_assert_accepted(SUBMITTER_IP, &["b@inbound.example"], BANK_MESSAGE)
        .await;
    reported.assert_results_contain(&["dmarc=fail"]);
    assert_eq!(
        reported.facts.items[0].recipients[0].dsn, None,
        "its sender is proven"
    );

    let inbound = "domain: own.example, inbound: {verification: Enforce}";
    set_extra_relay_domains(&fixture, &[("default", inbound)]);
    let within = fixture
        .send_and_assert_accepted(SUBMITTER_IP, &["b@own.example"], BANK_MESSAGE)
        .await;
    assert!(within.text.starts_with("Received: "), "{}", within.text);

    // Permit the client's network to send for bank.example. Its mail is then accepted without
    // verification, although its address would fail SPF.
    let bank = "domain: bank.example, outbound: {networks: [127.0.0.0/8]}";
    set_extra_relay_domains(&fixture, &[("default", bank)]);
    let own = fixture
        .send_and_assert_accepted(SUBMITTER_IP, &to, BANK_MESSAGE)
        .await;
    assert!(own.text.starts_with("Received: "), "{}", own.text);

    let bounce = b"From: MAILER-DAEMON@host.bank.example\r\n\r\nx\r\n";
    let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    let reply = client.send_mail("", &["b@enforce.example"], bounce).await;
    assert!(reply.starts_with("250 "), "{reply}");

    let anybody = "domain: '*', outbound: {networks: [127.0.0.0/8]}";
    set_extra_relay_domains(&fixture, &[("default", anybody)]);
    let forged = fixture.send_message(SUBMITTER_IP, &to, BANK_MESSAGE).await;
    assert!(forged.starts_with("550 5.7.1 "), "{forged}");
}

#[tokio::test]
async fn from_header_selects_tenant_for_null_sender() {
    let fixture = InboundFixture::new("").await;
    let limited =
        "domain: a.example, outbound: {networks: [10.0.0.0/8], limits: {messagesPerHour: 2}}";
    let shared = "domain: b.example, inbound: {}, outbound: {networks: [10.0.0.0/8], class: bulk}";
    let elsewhere = "domain: c.example, outbound: {networks: [172.16.0.0/12]}";
    set_extra_relay_domains(&fixture, &[("a", limited), ("b", shared), ("c", elsewhere)]);
    let mut client = fixture.connect_and_ehlo("10.1.1.1").await;
    let mut send = async |author: &str, to: &str| {
        let content = format!("From: {author}\r\n\r\nx\r\n");
        client.send_mail("", &[to], content.as_bytes()).await
    };
    for (author, to, owner) in [
        ("x@a.example", "x@else.example", "a/default of a.example"),
        // The tenant of c.example does not permit the client's network, so the mail is assigned to
        // the first tenant that does.
        ("x@c.example", "x@else.example", "a/default of a.example"),
        // Tenant `a` has used up its hourly limit by now, which must not affect tenant `b`.
        ("x@b.example", "x@else.example", "b/bulk of b.example"),
        (
            "MAILER-DAEMON@mx.b.example",
            "x@else.example",
            "b/bulk of b.example",
        ),
        ("x@b.example", "x@b.example", "b/default of b.example"),
    ] {
        let facts = fixture.stored_message(&send(author, to).await).facts;
        let principal = facts.origin.unwrap().principal;
        let principal = principal.replace("network 10.0.0.0/8 ", "");
        assert_eq!(
            format!("{}/{} {principal}", facts.tenant, facts.class),
            owner
        );
    }
    let over = send("x@a.example", "x@else.example").await;
    assert!(over.starts_with("451 4.7.1 "), "{over}");
}

#[tokio::test]
async fn unfinished_submitted_headers_count_against_the_nodes_memory() {
    // With the minimum memory budget, 1 MiB may be buffered. That fits four of these headers, and
    // one more message may exceed the budget.
    let adjust = |config: &mut edge::Config| {
        config.body_memory_bytes = 0;
        config.chunk_flush_delay = Duration::from_millis(200);
    };
    let fixture = InboundFixture::with_config(STATE_MACHINE_VERSIONS[0], "", adjust).await;
    let header = format!("From: a@client.example\r\n{}", "X: y\r\n".repeat(42_000));
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut client = fixture.connect_and_ehlo(SUBMITTER_IP).await;
        client
            .begin_data("a@client.example", &["b@else.example"])
            .await;
        client.send(header.as_bytes()).await;
        stalled.push(client);
    }
    // This message waits for memory, so its reply comes after a stalled one has lost its own.
    let mut waiting = fixture.connect_and_ehlo(SUBMITTER_IP).await;
    waiting
        .send_mail("a@client.example", &["b@else.example"], header.as_bytes())
        .await;
    let ends = stalled
        .iter_mut()
        .map(|client| client.send_command("\r\nx\r\n."));
    let replies = futures::future::join_all(ends).await;
    let count = |code| replies.iter().filter(|one| one.starts_with(code)).count();
    assert!(count("452 4.3.1") > 0, "{replies:?}");
    assert_eq!(count("452 4.3.1") + count("250 "), 8, "{replies:?}");
}

#[tokio::test]
async fn a_tenants_sessions_leave_one_for_inbound_mail() {
    let adjust = |config: &mut edge::Config| config.settings.connections = 4;
    let world = crate::world::EdgeFixture::with_config(adjust, test_support::DEADLINE).await;
    let (mut sessions, mut codes) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let mut client = world.connect_and_ehlo().await;
        codes.push(client.send_command("MAIL FROM:<a@client.example>").await[..3].to_owned());
        sessions.push(client);
    }
    assert_eq!(codes, ["250", "250", "421"]);
    // The same address is a stranger when it sends from a domain that is not the tenant's.
    let mut stranger = world.connect_and_ehlo().await;
    let reply = stranger.send_mail("x@else.example", &["b@inbound.example"], b"A: b\r\n\r\n");
    assert!(reply.await.starts_with("250 "));
}
