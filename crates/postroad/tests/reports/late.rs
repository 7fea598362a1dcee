//! Late bounces and complaints, from the signed return path to events and suppressions.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use events::{Filter, Kind};
use rpc::client::ClientConfig;
use rpc::{NodeTls, QueueClient};

use super::hop::{Behaviour, MockHop, line};
use super::{PLAIN, REFUSES, submit};
use crate::world::{TestEnv, Up};

const SENDER: &str = "ann@shop.example";
const BOB: &str = "bob@example.com";
const LOOP: &str = "feedback-loop@bounces.shop.example";
const ORIGINAL: &str = "From: ann@shop.example\r\nSubject: order\r\n\r\nHello";
const AWAY: &str = "Auto-Submitted: auto-replied\r\n\r\nI am away.";

struct Relay {
    place: TestEnv,
    /// The server of example.com.
    remote: MockHop,
    /// The server of shop.example.
    home: MockHop,
}

impl Relay {
    /// Starts the relay. Also returns the signed return path of a message to Bob.
    fn start(home: Behaviour) -> (Relay, Up, String) {
        let (remote, home) = (MockHop::start(PLAIN), MockHop::start(home));
        let place = TestEnv::new(remote.port);
        let outbound = "{networks: [127.0.0.0/8], returnPath: {domain: bounces.shop.example}}";
        let shop = super::domain("shop.example", &home);
        place.declare(
            "shop",
            &shop.replace("inbound:", &format!("outbound: {outbound}, inbound:")),
        );
        // The smart host prevents external DNS lookups, even if the test goes wrong.
        let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}";
        place.declare(
            "pool",
            &format!(
                "{pool}\nspec: {{egress: {{smartHosts: [{{host: 127.0.0.1, port: {}}}]}}}}\n",
                remote.port
            ),
        );
        let up = place.up(&[]);
        let relay = Relay {
            place,
            remote,
            home,
        };
        // A new cluster must first upgrade its storage format.
        let mut path = String::new();
        eventually("a signed return path", || {
            path = relay.send(SENDER);
            path != SENDER && relay.codes(&[LOOP]) == "250"
        });
        (relay, up, path)
    }

    /// Sends a message to Bob and returns the return path that his server sees.
    fn send(&self, from: &str) -> String {
        submit(&self.place, from, BOB, ORIGINAL);
        let attempt = self.remote.next();
        attempt.mail.split(['<', '>']).nth(1).unwrap().to_owned()
    }

    /// Submits a message from a sender that may not relay. A bounce for it would reach `remote`.
    fn submit_external(&self, to: &str, content: &str) {
        submit(&self.place, "victim@example.com", to, content);
    }

    /// Returns the RCPT reply codes that a sender that may not relay gets for these recipients.
    fn codes(&self, recipients: &[&str]) -> String {
        let mut socket = TcpStream::connect(self.place.server()).unwrap();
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
        let attempt = self.home.next();
        assert!(attempt.mail.starts_with("MAIL FROM:<>"), "{attempt:?}");
        assert_eq!(attempt.rcpt, format!("RCPT TO:<{SENDER}>"));
        assert!(
            attempt
                .content
                .contains(content.split_once("\r\n\r\n").unwrap().1),
            "{attempt:?}"
        );
    }

    fn expect_count(&self, outcome: &str, count: u32) {
        let wanted = format!("postroad_feedback_messages_total{{outcome=\"{outcome}\"}} {count}\n");
        eventually(&wanted, || self.place.get("/metrics").contains(&wanted));
    }

    /// Returns the kind and recipient of each event of the given kinds.
    fn events(&self, kinds: &[Kind]) -> Vec<String> {
        let data = self.place.data();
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
        let out = self.place.run(&["suppress", "list", "-o", "json"]);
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

fn report(subtype: &str, fields: &str) -> String {
    format!(
        "Content-Type: multipart/report; boundary=b\r\n\r\n--b\r\nContent-Type: message/{subtype}\r\n\r\n{fields}\r\n\
         --b\r\nContent-Type: message/rfc822\r\n\r\n{ORIGINAL}\r\n--b--"
    )
}

fn bounce(recipient: &str) -> String {
    report(
        "delivery-status",
        &format!("Final-Recipient: rfc822; {recipient}\r\nAction: failed\r\nStatus: 5.1.1"),
    )
}

fn complaint(path: &str) -> String {
    report(
        "feedback-report",
        &format!(
            "Feedback-Type: abuse\r\nOriginal-Mail-From: <{path}>\r\nOriginal-Rcpt-To: xxx@example.com"
        ),
    )
}

#[test]
fn feedback_is_recorded_once_and_bounces_are_forwarded() {
    let (relay, _up, path) = Relay::start(PLAIN);
    assert_eq!(relay.send("other@example.com"), "other@example.com");
    relay.expect_forwarded(&path.to_uppercase(), &bounce(BOB));
    relay.expect_forwarded(&path, &bounce(BOB));
    relay.expect_forwarded(&path, &bounce("stranger@example.com"));
    relay.expect_forwarded(&path, AWAY);
    relay.expect_forwarded(LOOP, &complaint(&path).replace("xxx@", "stranger@"));
    assert!(!relay.is_bob_suppressed());

    relay.submit_external(LOOP, &complaint(&path));
    relay.expect_count("recorded", 2);
    assert!(relay.is_bob_suppressed());
    assert!(
        relay
            .place
            .run(&["suppress", "remove", BOB])
            .status
            .success()
    );
    relay.submit_external(&path, &complaint(&path));
    relay.expect_count("repeated", 2);
    assert!(!relay.is_bob_suppressed());

    eventually("the complaint", || {
        !relay.events(&[Kind::Complained]).is_empty()
    });
    assert_eq!(
        relay.events(&[Kind::LateBounce, Kind::Complained]),
        [format!("late_bounce {BOB}"), format!("complained {BOB}")]
    );
    assert!(relay.home.is_silent_for(Duration::ZERO));
}

#[test]
fn free_text_and_a_complaint_with_redacted_addresses_become_events() {
    let (relay, _up, _) = Relay::start(PLAIN);
    submit(&relay.place, SENDER, BOB, ORIGINAL);
    let attempt = relay.remote.next();
    let path = attempt.mail.split(['<', '>']).nth(1).unwrap();
    let text = format!("From: MAILER-DAEMON@example.com\r\n\r\n<{BOB}>: 552 Mailbox full");
    relay.expect_forwarded(path, &text);

    let header = attempt.content.split("\r\n\r\n").next().unwrap();
    let redacted = header.replace('@', "(at)");
    relay.submit_external(LOOP, &complaint("redacted").replace(ORIGINAL, &redacted));
    relay.expect_count("recorded", 2);
    assert!(relay.is_bob_suppressed());
}

#[test]
fn a_complaint_does_not_suppress_a_redirected_recipient() {
    let (relay, up, path) = Relay::start(PLAIN);
    assert!(up.stop().success());
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {access: {networks: [127.0.0.0/8]},\n  \
                   delivery: {onlyTo: [bounces.shop.example], redirectTo: qa@example.com}}\n";
    relay.place.declare("cluster", cluster);
    let _up = relay.place.up(&[]);
    eventually("the edge", || relay.codes(&[LOOP]) == "250");
    // The delivery node may start with the previous configuration.
    eventually("the redirect", || {
        submit(&relay.place, SENDER, BOB, ORIGINAL);
        relay.remote.next().rcpt.contains("<qa@example.com>")
    });
    relay.submit_external(LOOP, &complaint(&path));
    relay.expect_count("recorded", 1);
    assert!(!relay.is_bob_suppressed());
}

#[test]
fn a_return_path_domain_makes_no_open_relay_and_no_backscatter() {
    let (relay, _up, path) = Relay::start(REFUSES);
    let elsewhere = path.replace("bounces.shop", "else");
    assert_eq!(
        relay.codes(&["ann@bounces.shop.example", &elsewhere]),
        "550 550"
    );
    assert_eq!(relay.codes(&[&path, BOB]), "250 452");
    assert_eq!(relay.codes(&[BOB, &path]), "250 452");

    let forged = format!("pr1-{}@bounces.shop.example", "a".repeat(56));
    relay.submit_external(&forged, &bounce(BOB));
    relay.submit_external(LOOP, &complaint(&forged));
    relay.submit_external(LOOP, AWAY);
    relay.expect_count("forged", 2);
    relay.expect_count("no_complaint", 1);
    assert!(relay.home.is_silent_for(Duration::ZERO));

    relay.submit_external(&path, AWAY);
    eventually("the refusal", || !relay.events(&[Kind::Bounced]).is_empty());
    assert!(relay.remote.is_silent_for(Duration::from_secs(1)));
}

#[test]
fn a_bounce_reaches_the_sender_after_a_restart_without_history() {
    let (relay, up, path) = Relay::start(PLAIN);
    assert!(up.stop().success());
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {events: {days: 0}, access: {networks: [127.0.0.0/8]}}\n";
    relay.place.declare("cluster", cluster);
    let _up = relay.place.up(&[]);
    eventually("the edge", || relay.codes(&[LOOP]) == "250");
    relay.expect_forwarded(&path, &bounce(BOB));
    relay.submit_external(&path, &bounce(BOB).replace(SENDER, "eve@shop.example"));
    relay.expect_count("sender_unknown", 1);
    assert_eq!(relay.send(SENDER), SENDER);
}
