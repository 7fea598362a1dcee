//! What a stranger or one tenant's client cannot do to another tenant.

use std::time::Duration;

use crate::world::border::{Border, CONTENT, STRANGER, SUBMITTER, VERSIONS, declared};
use crate::world::catalog;

/// Declares further RelayDomains, each as its namespace and its spec.
fn declare(border: &Border, domains: &[(&str, &str)]) {
    let mut text = declared("");
    for (n, (namespace, spec)) in domains.iter().enumerate() {
        text += &format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
             metadata: {{name: more{n}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
        );
    }
    border.world.catalog.send_replace(catalog(&text));
}

#[tokio::test]
async fn only_the_tenants_own_clients_may_route_through_its_domain() {
    const OWN: &str = "10.1.1.1";
    let border = Border::new("").await;
    let own = "domain: own.example, outbound: {networks: [10.0.0.0/8]}";
    declare(&border, &[("other", own)]);
    for (address, sender, routed_reply) in [
        (STRANGER, "a@far.example", "550 5.7.1 "),
        (STRANGER, "", "550 5.7.1 "),
        (SUBMITTER, "a@client.example", "550 5.7.1 "),
        (OWN, "a@far.example", "550 5.7.1 "),
        (OWN, "a@own.example", "250 "),
    ] {
        let mut client = border.client(address).await;
        client.ask(&format!("MAIL FROM:<{sender}>")).await;
        for local in ["b%x.example", "x.example!b", "\"b@x.example\"", "\"b\\%x\""] {
            let reply = client.ask(&format!("RCPT TO:<{local}@off.example>")).await;
            assert!(
                reply.starts_with(routed_reply),
                "{address} {local}: {reply}"
            );
        }
        let plain = client.ask("RCPT TO:<b+news=x@off.example>").await;
        assert!(plain.starts_with("250 "), "{plain}");
    }
}

#[tokio::test]
async fn unfinished_submitted_headers_count_against_the_nodes_memory() {
    // The smallest memory, of which 1 MiB may be held: four of these headers, and one beyond it.
    let adjust = |config: &mut edge::Config| {
        config.body_bytes = 0;
        config.chunk_after = Duration::from_millis(200);
    };
    let border = Border::with(VERSIONS[0], "", adjust).await;
    let header = format!("From: a@client.example\r\n{}", "X: y\r\n".repeat(42_000));
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut client = border.client(SUBMITTER).await;
        client.begin("a@client.example", &["b@else.example"]).await;
        client.send(header.as_bytes()).await;
        stalled.push(client);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let ends = stalled.iter_mut().map(|client| client.ask("\r\nx\r\n."));
    let replies = futures::future::join_all(ends).await;
    let count = |code| replies.iter().filter(|one| one.starts_with(code)).count();
    assert!(count("452 4.3.1") > 0, "{replies:?}");
    assert_eq!(count("452 4.3.1") + count("250 "), 8, "{replies:?}");
}
