//! Tests what becomes of queued mail when its domain passes to another tenant.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::wait::wait_until;
use test_support::smtp_server::{ServerAction, SmtpServer, reply_with};

use crate::world::TestEnv;

#[test]
fn the_new_owner_gets_neither_queued_mail_nor_bounces_of_the_former_one() {
    let has_moved = Arc::new(AtomicBool::new(false));
    let defer_until_moved = |then: ServerAction| {
        let has_moved = has_moved.clone();
        let server = SmtpServer::builder().script(move |step| match step.name {
            "RCPT" if has_moved.load(Ordering::SeqCst) => then.clone(),
            "RCPT" => reply_with("451 4.2.0 try later"),
            _ => ServerAction::Normal,
        });
        server.start()
    };
    let far = defer_until_moved(reply_with("550 5.1.1 no such user"));
    let (old, new) = (defer_until_moved(ServerAction::Normal), SmtpServer::start());
    let env = TestEnv::new(far.port());
    let declare = |tenant: &str, server: &SmtpServer| {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
             metadata: {{name: shop, namespace: {tenant}}}\n\
             spec: {{domain: shop.example, outbound: {{networks: [127.0.0.1/32]}},\n  \
             inbound: {{targets: [{{host: 127.0.0.1, port: {}}}]}}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\n\
             spec: {{access: {{networks: [127.0.0.0/8],\n  \
             allowedNamespaces: {{from: All}}, domainOwnership: Trust}}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
             spec: {{hostname: {tenant}.relay.example}}\n",
            server.port()
        );
        env.write_resource_file("shop", &text);
    };
    declare("old", &old);
    let up = env.start(&[]).unwrap();
    env.send(
        "a@elsewhere.example",
        "ann@shop.example",
        b"Subject: in\n\nHello\n",
    );
    env.send(
        "ann@shop.example",
        "b@example.com",
        b"Subject: out\n\nHello\n",
    );
    let history = || env.run(&["log", "-o", "json"]).unwrap_or_default();
    wait_until(|| history().matches("try later").count() >= 2);

    declare("new", &new);
    wait_until(|| env.smtp_session().greeting.contains("new.relay.example"));
    has_moved.store(true, Ordering::SeqCst);
    wait_until(|| {
        env.run_postroad(&["queue", "retry", "--all", "--yes"]);
        history().contains("has passed to another tenant") && !old.accepted_messages().is_empty()
    });
    assert!(old.next_message().text().contains("Subject: in"));
    assert_eq!(new.step_count("MAIL"), 0);
    up.stop().unwrap();
}
