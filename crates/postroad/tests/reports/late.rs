//! Late bounces and complaints, from the signed return path to events and suppressions.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use events::{Filter, Kind};
use rpc::client::ClientConfig;
use rpc::{NodeTls, QueueClient};

use super::hop::{MockHop, MockHopConfig, line};
use super::{ACCEPTS_7BIT_ONLY, REJECTS_RECIPIENTS, submit};
use crate::world::{TestEnv, UpProcess};

const SENDER: &str = "ann@shop.example";
const BOB: &str = "bob@example.com";
const FEEDBACK_LOOP_ADDRESS: &str = "feedback-loop@bounces.shop.example";
const ORIGINAL_MESSAGE: &str = "From: ann@shop.example\r\nSubject: order\r\n\r\nHello";
const AUTO_REPLY: &str = "Auto-Submitted: auto-replied\r\n\r\nI am away.";

struct Relay {
    env: TestEnv,
    /// The mock mail server of the recipient's domain, example.com.
    recipient_server: MockHop,
    /// The mock mail server of the sender's domain, shop.example.
    sender_server: MockHop,
}

impl Relay {
    /// Starts the relay. Also returns the signed return path of a message to Bob.
    fn start(home: MockHopConfig) -> (Relay, UpProcess, String) {
        let (remote, home) = (MockHop::start(ACCEPTS_7BIT_ONLY), MockHop::start(home));
        let env = TestEnv::new(remote.port);
        let outbound = "{networks: [127.0.0.0/8], returnPath: {domain: bounces.shop.example}}";
        let shop = super::domain("shop.example", &home);
        env.write_resource_file(
            "shop",
            &shop.replace("inbound:", &format!("outbound: {outbound}, inbound:")),
        );
        // The smart host prevents external DNS lookups, even if the test goes wrong.
        let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}";
        env.write_resource_file(
            "pool",
            &format!(
                "{pool}\nspec: {{egress: {{smartHosts: [{{host: 127.0.0.1, port: {}}}]}}}}\n",
                remote.port
            ),
        );
        let up = env.up(&[]);
        let relay = Relay {
            env,
            recipient_server: remote,
            sender_server: home,
        };
        // Retry until return paths are signed, because a new cluster must first upgrade its storage
        // format.
        let mut path = String::new();
        eventually("a signed return path", || {
            path = relay.send(SENDER);
            path != SENDER && relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250"
        });
        (relay, up, path)
    }

    /// Sends a message to Bob and returns the return path that his server sees.
    fn send(&self, from: &str) -> String {
        submit(&self.env, from, BOB, ORIGINAL_MESSAGE);
        let attempt = self.recipient_server.next_attempt();
        attempt.mail.split(['<', '>']).nth(1).unwrap().to_owned()
    }

    /// Submits a message from an example.com sender that may not relay. A bounce for it would reach
    /// the mock server of example.com.
    fn submit_external(&self, to: &str, content: &str) {
        submit(&self.env, "victim@example.com", to, content);
    }

    /// Returns the RCPT reply codes that a sender that may not relay gets for these recipients.
    fn rcpt_reply_codes(&self, recipients: &[&str]) -> String {
        let mut socket = TcpStream::connect(self.env.smtp_address()).unwrap();
        let mut lines = BufReader::new(socket.try_clone().unwrap());
        line(&mut lines).unwrap();
        let mut ask = |command: &str| {
            socket
                .write_all(format!("{command}\r\n").as_bytes())
                .unwrap();
            line(&mut lines).unwrap()[..3].to_owned()
        };
        ask("HELO client.example");
        ask("MAIL FROM:<victim@example.com>");
        let codes = recipients.iter().map(|to| ask(&format!("RCPT TO:<{to}>")));
        codes.collect::<Vec<_>>().join(" ")
    }

    fn expect_forwarded(&self, to: &str, content: &str) {
        self.submit_external(to, content);
        let attempt = self.sender_server.next_attempt();
        assert!(attempt.mail.starts_with("MAIL FROM:<>"), "{attempt:?}");
        assert_eq!(attempt.rcpt, format!("RCPT TO:<{SENDER}>"));
        assert!(
            attempt
                .content
                .contains(content.split_once("\r\n\r\n").unwrap().1),
            "{attempt:?}"
        );
    }

    fn expect_feedback_count(&self, outcome: &str, count: u32) {
        let wanted = format!("postroad_feedback_messages_total{{outcome=\"{outcome}\"}} {count}\n");
        eventually(&wanted, || self.env.http_get("/metrics").contains(&wanted));
    }

    /// Returns the kind and recipient of each event of the given kinds.
    fn events(&self, kinds: &[Kind]) -> Vec<String> {
        let data = self.env.data_dir();
        let up: serde_json::Value =
            serde_json::from_slice(&std::fs::read(data.join("up.json")).unwrap()).unwrap();
        let config = ClientConfig {
            endpoints: vec![format!("127.0.0.1:{}", up["nodes"][0]["client_port"])],
            tls: Arc::new(NodeTls::load(&data.join("pki/admin")).unwrap()),
            name: "test".into(),
        };
        let filter = Filter {
            kinds: kinds.into(),
            ..Filter::default()
        };
        let find = async { QueueClient::new(config).history().find(&filter, 100).await };
        let mut found = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(find)
            .unwrap();
        found.retain(|event| event.kind != Kind::Gap);
        found
            .iter()
            .map(|event| format!("{} {}", event.kind, event.recipient))
            .collect()
    }

    fn is_bob_suppressed(&self) -> bool {
        let out = self.env.run(&["suppress", "list", "-o", "json"]);
        assert!(out.status.success(), "{out:?}");
        String::from_utf8_lossy(&out.stdout).contains(BOB)
    }
}

fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < until, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn multipart_report(subtype: &str, fields: &str) -> String {
    format!(
        "Content-Type: multipart/report; boundary=b\r\n\r\n--b\r\nContent-Type: message/{subtype}\r\n\r\n{fields}\r\n\
         --b\r\nContent-Type: message/rfc822\r\n\r\n{ORIGINAL_MESSAGE}\r\n--b--"
    )
}

fn bounce(recipient: &str) -> String {
    multipart_report(
        "delivery-status",
        &format!("Final-Recipient: rfc822; {recipient}\r\nAction: failed\r\nStatus: 5.1.1"),
    )
}

fn complaint(path: &str) -> String {
    multipart_report(
        "feedback-report",
        &format!(
            "Feedback-Type: abuse\r\nOriginal-Mail-From: <{path}>\r\nOriginal-Rcpt-To: xxx@example.com"
        ),
    )
}

#[test]
fn feedback_is_recorded_once_and_bounces_are_forwarded() {
    let (relay, _up, path) = Relay::start(ACCEPTS_7BIT_ONLY);
    assert_eq!(relay.send("other@example.com"), "other@example.com");
    relay.expect_forwarded(&path.to_uppercase(), &bounce(BOB));
    relay.expect_forwarded(&path, &bounce(BOB));
    relay.expect_forwarded(&path, &bounce("stranger@example.com"));
    relay.expect_forwarded(&path, AUTO_REPLY);
    relay.expect_forwarded(
        FEEDBACK_LOOP_ADDRESS,
        &complaint(&path).replace("xxx@", "stranger@"),
    );
    assert!(!relay.is_bob_suppressed());

    relay.submit_external(FEEDBACK_LOOP_ADDRESS, &complaint(&path));
    relay.expect_feedback_count("recorded", 2);
    assert!(relay.is_bob_suppressed());
    assert!(relay.env.run(&["suppress", "remove", BOB]).status.success());
    relay.submit_external(&path, &complaint(&path));
    relay.expect_feedback_count("repeated", 2);
    assert!(!relay.is_bob_suppressed());

    eventually("the complaint", || {
        !relay.events(&[Kind::Complained]).is_empty()
    });
    assert_eq!(
        relay.events(&[Kind::LateBounce, Kind::Complained]),
        [format!("late_bounce {BOB}"), format!("complained {BOB}")]
    );
    assert!(relay.sender_server.is_silent_for(Duration::ZERO));
}

#[test]
fn free_text_and_a_complaint_with_redacted_addresses_become_events() {
    let (relay, _up, _) = Relay::start(ACCEPTS_7BIT_ONLY);
    submit(&relay.env, SENDER, BOB, ORIGINAL_MESSAGE);
    let attempt = relay.recipient_server.next_attempt();
    let path = attempt.mail.split(['<', '>']).nth(1).unwrap();
    let text = format!("From: MAILER-DAEMON@example.com\r\n\r\n<{BOB}>: 552 Mailbox full");
    relay.expect_forwarded(path, &text);

    let header = attempt.content.split("\r\n\r\n").next().unwrap();
    let redacted = header.replace('@', "(at)");
    relay.submit_external(
        FEEDBACK_LOOP_ADDRESS,
        &complaint("redacted").replace(ORIGINAL_MESSAGE, &redacted),
    );
    relay.expect_feedback_count("recorded", 2);
    assert!(relay.is_bob_suppressed());
}

#[test]
fn a_complaint_does_not_suppress_a_redirected_recipient() {
    let (relay, up, path) = Relay::start(ACCEPTS_7BIT_ONLY);
    assert!(up.stop().success());
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {access: {networks: [127.0.0.0/8]},\n  \
                   delivery: {onlyTo: [bounces.shop.example], redirectTo: qa@example.com}}\n";
    relay.env.write_resource_file("cluster", cluster);
    let _up = relay.env.up(&[]);
    eventually("the edge", || {
        relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250"
    });
    // Retry, because the delivery node may start with the previous configuration.
    eventually("the redirect", || {
        submit(&relay.env, SENDER, BOB, ORIGINAL_MESSAGE);
        relay
            .recipient_server
            .next_attempt()
            .rcpt
            .contains("<qa@example.com>")
    });
    relay.submit_external(FEEDBACK_LOOP_ADDRESS, &complaint(&path));
    relay.expect_feedback_count("recorded", 1);
    assert!(!relay.is_bob_suppressed());
}

#[test]
fn a_return_path_domain_makes_no_open_relay_and_no_backscatter() {
    let (relay, _up, path) = Relay::start(REJECTS_RECIPIENTS);
    let elsewhere = path.replace("bounces.shop", "else");
    assert_eq!(
        relay.rcpt_reply_codes(&["ann@bounces.shop.example", &elsewhere]),
        "550 550"
    );
    assert_eq!(relay.rcpt_reply_codes(&[&path, BOB]), "250 452");
    assert_eq!(relay.rcpt_reply_codes(&[BOB, &path]), "250 452");

    let forged = format!("pr1-{}@bounces.shop.example", "a".repeat(56));
    relay.submit_external(&forged, &bounce(BOB));
    relay.submit_external(FEEDBACK_LOOP_ADDRESS, &complaint(&forged));
    relay.submit_external(FEEDBACK_LOOP_ADDRESS, AUTO_REPLY);
    relay.expect_feedback_count("forged", 2);
    relay.expect_feedback_count("no_complaint", 1);
    assert!(relay.sender_server.is_silent_for(Duration::ZERO));

    relay.submit_external(&path, AUTO_REPLY);
    eventually("the refusal", || !relay.events(&[Kind::Bounced]).is_empty());
    assert!(relay.recipient_server.is_silent_for(Duration::from_secs(1)));
}

#[test]
fn a_bounce_reaches_the_sender_after_a_restart_without_history() {
    let (relay, up, path) = Relay::start(ACCEPTS_7BIT_ONLY);
    assert!(up.stop().success());
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {events: {days: 0}, access: {networks: [127.0.0.0/8]}}\n";
    relay.env.write_resource_file("cluster", cluster);
    let _up = relay.env.up(&[]);
    eventually("the edge", || {
        relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250"
    });
    relay.expect_forwarded(&path, &bounce(BOB));
    relay.submit_external(&path, &bounce(BOB).replace(SENDER, "eve@shop.example"));
    relay.expect_feedback_count("sender_unknown", 1);
    assert_eq!(relay.send(SENDER), SENDER);
}
