//! Forwarding while the queue cannot support it. The fake queue has no Records service.

use std::time::Duration;

use proto::version::SEND_OPTIONS;
use test_support::DEADLINE;
use tokio::runtime::Handle;

use crate::world::{EdgeFixture, catalog};

const FORWARDING_DOMAIN_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, inbound: {}, aliases: {catchAll: [ann@else.example]}}
";

#[tokio::test]
async fn without_the_srs_key_forwarded_mail_and_its_bounces_are_deferred() {
    for version in [SEND_OPTIONS - 1, SEND_OPTIONS] {
        let no_wait = |config: &mut edge::Config| config.storage_format_wait = Duration::ZERO;
        let deadline = DEADLINE;
        let world = EdgeFixture::start(Handle::current(), version, no_wait, deadline).await;
        world.catalog.send_replace(catalog(FORWARDING_DOMAIN_YAML));
        let mut client = world.connect_and_ehlo().await;
        for (command, expected) in [
            ("MAIL FROM:<bob@bank.example>", "250"),
            ("RCPT TO:<SRS0=AAAAAAAA=AA=a.example=a@shop.example>", "451"),
            ("RCPT TO:<info@shop.example>", "250"),
            ("DATA", "354"),
            ("From: bob@bank.example\r\n\r\nHello\r\n.", "451"),
        ] {
            let reply = client.send_command(command).await;
            assert!(reply.starts_with(expected), "{version} {command}: {reply}");
        }
        assert!(world.store.messages().is_empty());
    }
}
