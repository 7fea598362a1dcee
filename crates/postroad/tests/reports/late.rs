//! Late bounces and complaints, from the signed return path to events and suppressions.

use std::time::Duration;

use events::{EventFilter, EventKind};
use harness::child::Process;
use harness::wait::wait_until;

use super::hop::{MockNextHop, MockNextHopConfig};
use super::{ACCEPTS_7BIT_ONLY, RECIPIENT_REJECTING_CONFIG, submit_over_smtp};
use crate::world::TestEnv;

const SENDER_ADDRESS: &str = "ann@shop.example";
const RECIPIENT_ADDRESS: &str = "bob@example.com";
const FEEDBACK_LOOP_ADDRESS: &str = "feedback-loop@bounces.shop.example";
const ORIGINAL_MESSAGE: &str = "From: ann@shop.example\r\nSubject: order\r\n\r\nHello";
const AUTO_REPLY_MESSAGE: &str = "Auto-Submitted: auto-replied\r\n\r\nI am away.";

struct FeedbackTestRelay {
    env: TestEnv,
    /// The mock mail server of the recipient's domain, example.com.
    recipient_server: MockNextHop,
    /// The mock mail server of the sender's domain, shop.example.
    sender_server: MockNextHop,
}

impl FeedbackTestRelay {
    /// Starts the relay and sends one test message. Returns the fixture, the `up` process and that
    /// message's signed return path.
    fn start(sender_server_config: MockNextHopConfig) -> (FeedbackTestRelay, Process, String) {
        let (remote, sender_server_config) = (
            MockNextHop::start(ACCEPTS_7BIT_ONLY),
            MockNextHop::start(sender_server_config),
        );
        let env = TestEnv::new(remote.port);
        let outbound = "{networks: [127.0.0.0/8], returnPath: {domain: bounces.shop.example}}";
        let shop = super::domain("shop.example", &sender_server_config);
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
        let up = env.start(&[]).unwrap();
        let relay = FeedbackTestRelay {
            env,
            recipient_server: remote,
            sender_server: sender_server_config,
        };
        // Retry until return paths are signed, because a new cluster must first upgrade its storage
        // format.
        let mut path = String::new();
        wait_until(|| {
            path = relay.send_and_get_return_path(SENDER_ADDRESS);
            path != SENDER_ADDRESS && relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250"
        });
        (relay, up, path)
    }

    /// Sends a test message to bob@example.com, and returns the return path (MAIL FROM) that the
    /// recipient's server receives.
    fn send_and_get_return_path(&self, from: &str) -> String {
        submit_over_smtp(&self.env, from, RECIPIENT_ADDRESS, ORIGINAL_MESSAGE);
        let attempt = self.recipient_server.next_attempt();
        attempt.mail.split(['<', '>']).nth(1).unwrap().to_owned()
    }

    /// Submits a message from an example.com sender that may not relay. A bounce for it would reach
    /// the mock server of example.com.
    fn submit_as_external_sender(&self, to: &str, content: &str) {
        submit_over_smtp(&self.env, "victim@example.com", to, content);
    }

    /// Returns the RCPT reply codes that a sender that may not relay gets for these recipients.
    fn rcpt_reply_codes(&self, recipients: &[&str]) -> String {
        let mut session = self.env.smtp_session();
        let mut ask = |command: &str| session.send_command(command).unwrap()[..3].to_owned();
        ask("HELO client.example");
        ask("MAIL FROM:<victim@example.com>");
        let codes = recipients.iter().map(|to| ask(&format!("RCPT TO:<{to}>")));
        codes.collect::<Vec<_>>().join(" ")
    }

    fn assert_forwarded_to_sender(&self, to: &str, content: &str) {
        self.submit_as_external_sender(to, content);
        let attempt = self.sender_server.next_attempt();
        assert!(attempt.mail.starts_with("MAIL FROM:<>"), "{attempt:?}");
        assert_eq!(attempt.rcpt, format!("RCPT TO:<{SENDER_ADDRESS}>"));
        assert!(
            attempt
                .content
                .contains(content.split_once("\r\n\r\n").unwrap().1),
            "{attempt:?}"
        );
    }

    fn wait_for_feedback_count(&self, outcome: &str, count: u32) {
        let wanted = format!("postroad_feedback_messages_total{{outcome=\"{outcome}\"}} {count}\n");
        wait_until(|| self.env.metrics().contains(&wanted));
    }

    /// Returns `KIND RECIPIENT` for each event in the message history whose kind is in `kinds`.
    fn list_history_events(&self, kinds: &[EventKind]) -> Vec<String> {
        let filter = EventFilter {
            kinds: kinds.into(),
            ..EventFilter::default()
        };
        let find = async {
            self.env
                .admin_client()
                .unwrap()
                .history()
                .find_events(&filter, 100)
                .await
        };
        let mut found = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(find)
            .unwrap();
        found.retain(|event| event.kind != EventKind::Gap);
        found
            .iter()
            .map(|event| format!("{} {}", event.kind, event.recipient))
            .collect()
    }

    fn is_recipient_suppressed(&self) -> bool {
        let out = self.env.run_postroad(&["suppress", "list", "-o", "json"]);
        assert!(out.status.success(), "{out:?}");
        String::from_utf8_lossy(&out.stdout).contains(RECIPIENT_ADDRESS)
    }
}

fn multipart_report(subtype: &str, fields: &str) -> String {
    format!(
        "Content-Type: multipart/report; boundary=b\r\n\r\n--b\r\nContent-Type: message/{subtype}\r\n\r\n{fields}\r\n\
         --b\r\nContent-Type: message/rfc822\r\n\r\n{ORIGINAL_MESSAGE}\r\n--b--"
    )
}

pub(super) fn build_bounce_message(recipient: &str) -> String {
    multipart_report(
        "delivery-status",
        &format!("Final-Recipient: rfc822; {recipient}\r\nAction: failed\r\nStatus: 5.1.1"),
    )
}

fn build_complaint_message(path: &str) -> String {
    multipart_report(
        "feedback-report",
        &format!(
            "Feedback-Type: abuse\r\nOriginal-Mail-From: <{path}>\r\nOriginal-Rcpt-To: xxx@example.com"
        ),
    )
}

#[test]
fn feedback_is_recorded_once_and_bounces_are_forwarded() {
    let (relay, _up, path) = FeedbackTestRelay::start(ACCEPTS_7BIT_ONLY);
    assert_eq!(
        relay.send_and_get_return_path("other@example.com"),
        "other@example.com"
    );
    relay.assert_forwarded_to_sender(
        &path.to_uppercase(),
        &build_bounce_message(RECIPIENT_ADDRESS),
    );
    relay.assert_forwarded_to_sender(&path, &build_bounce_message(RECIPIENT_ADDRESS));
    relay.assert_forwarded_to_sender(&path, &build_bounce_message("stranger@example.com"));
    relay.assert_forwarded_to_sender(&path, AUTO_REPLY_MESSAGE);
    relay.assert_forwarded_to_sender(
        FEEDBACK_LOOP_ADDRESS,
        &build_complaint_message(&path).replace("xxx@", "stranger@"),
    );
    assert!(!relay.is_recipient_suppressed());

    relay.submit_as_external_sender(FEEDBACK_LOOP_ADDRESS, &build_complaint_message(&path));
    relay.wait_for_feedback_count("recorded", 2);
    assert!(relay.is_recipient_suppressed());
    assert!(
        relay
            .env
            .run_postroad(&["suppress", "remove", RECIPIENT_ADDRESS])
            .status
            .success()
    );
    relay.submit_as_external_sender(&path, &build_complaint_message(&path));
    relay.wait_for_feedback_count("repeated", 2);
    assert!(!relay.is_recipient_suppressed());

    wait_until(|| {
        !relay
            .list_history_events(&[EventKind::Complained])
            .is_empty()
    });
    assert_eq!(
        relay.list_history_events(&[EventKind::LateBounce, EventKind::Complained]),
        [
            format!("late_bounce {RECIPIENT_ADDRESS}"),
            format!("complained {RECIPIENT_ADDRESS}")
        ]
    );
    assert!(relay.sender_server.is_silent_for(Duration::ZERO));
}

#[test]
fn free_text_and_a_complaint_with_redacted_addresses_become_events() {
    let (relay, _up, _) = FeedbackTestRelay::start(ACCEPTS_7BIT_ONLY);
    submit_over_smtp(
        &relay.env,
        SENDER_ADDRESS,
        RECIPIENT_ADDRESS,
        ORIGINAL_MESSAGE,
    );
    let attempt = relay.recipient_server.next_attempt();
    let path = attempt.mail.split(['<', '>']).nth(1).unwrap();
    let text =
        format!("From: MAILER-DAEMON@example.com\r\n\r\n<{RECIPIENT_ADDRESS}>: 552 Mailbox full");
    relay.assert_forwarded_to_sender(path, &text);

    let header = attempt.content.split("\r\n\r\n").next().unwrap();
    let redacted = header.replace('@', "(at)");
    relay.submit_as_external_sender(
        FEEDBACK_LOOP_ADDRESS,
        &build_complaint_message("redacted").replace(ORIGINAL_MESSAGE, &redacted),
    );
    relay.wait_for_feedback_count("recorded", 2);
    assert!(relay.is_recipient_suppressed());
}

/// The complaint arrives before `reputation` is turned on, and must still count.
#[test]
fn a_complaint_puts_the_sender_domain_on_hold() {
    let (relay, up, _) = FeedbackTestRelay::start(ACCEPTS_7BIT_ONLY);
    // Mail to example.com would not count, because that is one of the relay's inbound domains.
    let to = "zoe@else.example";
    submit_over_smtp(&relay.env, SENDER_ADDRESS, to, ORIGINAL_MESSAGE);
    let attempt = relay.recipient_server.next_attempt();
    let path = attempt.mail.split(['<', '>']).nth(1).unwrap();
    let complaint = build_complaint_message(path).replace("xxx@example.com", to);
    relay.submit_as_external_sender(FEEDBACK_LOOP_ADDRESS, &complaint);
    relay.wait_for_feedback_count("recorded", 1);
    up.stop().unwrap();

    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\n\
                   metadata: {name: postroad}\n\
                   spec: {reputation: {minRecipients: 1, minComplaints: 1, holdDomains: true}}\n";
    relay.env.write_resource_file("cluster", cluster);
    let _up = relay.env.start(&[]).unwrap();
    wait_until(|| {
        let list = relay.env.run_postroad(&["reputation", "list"]).stdout;
        let words = ["domain shop.example", " held ", "1 complaints for 1 "];
        let list = String::from_utf8_lossy(&list);
        words.iter().all(|word| list.contains(word))
    });
}

#[test]
fn a_complaint_does_not_suppress_a_redirected_recipient() {
    let (relay, up, path) = FeedbackTestRelay::start(ACCEPTS_7BIT_ONLY);
    up.stop().unwrap();
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {access: {networks: [127.0.0.0/8]},\n  \
                   delivery: {onlyTo: [bounces.shop.example], redirectTo: qa@example.com}}\n";
    relay.env.write_resource_file("cluster", cluster);
    let _up = relay.env.start(&[]).unwrap();
    wait_until(|| relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250");
    // Retry, because the delivery node may start with the previous configuration.
    wait_until(|| {
        submit_over_smtp(
            &relay.env,
            SENDER_ADDRESS,
            RECIPIENT_ADDRESS,
            ORIGINAL_MESSAGE,
        );
        relay
            .recipient_server
            .next_attempt()
            .rcpt
            .contains("<qa@example.com>")
    });
    relay.submit_as_external_sender(FEEDBACK_LOOP_ADDRESS, &build_complaint_message(&path));
    relay.wait_for_feedback_count("recorded", 1);
    assert!(!relay.is_recipient_suppressed());
}

#[test]
fn a_return_path_domain_makes_no_open_relay_and_no_backscatter() {
    let (relay, _up, path) = FeedbackTestRelay::start(RECIPIENT_REJECTING_CONFIG);
    let elsewhere = path.replace("bounces.shop", "else");
    assert_eq!(
        relay.rcpt_reply_codes(&["ann@bounces.shop.example", &elsewhere]),
        "550 550"
    );
    assert_eq!(
        relay.rcpt_reply_codes(&[&path, RECIPIENT_ADDRESS]),
        "250 452"
    );
    assert_eq!(
        relay.rcpt_reply_codes(&[RECIPIENT_ADDRESS, &path]),
        "250 452"
    );

    let forged = format!("pr1-{}@bounces.shop.example", "a".repeat(56));
    relay.submit_as_external_sender(&forged, &build_bounce_message(RECIPIENT_ADDRESS));
    relay.submit_as_external_sender(FEEDBACK_LOOP_ADDRESS, &build_complaint_message(&forged));
    relay.submit_as_external_sender(FEEDBACK_LOOP_ADDRESS, AUTO_REPLY_MESSAGE);
    relay.wait_for_feedback_count("forged", 2);
    relay.wait_for_feedback_count("no_complaint", 1);
    assert!(relay.sender_server.is_silent_for(Duration::ZERO));

    relay.submit_as_external_sender(&path, AUTO_REPLY_MESSAGE);
    wait_until(|| !relay.list_history_events(&[EventKind::Bounced]).is_empty());
    assert!(relay.recipient_server.is_silent_for(Duration::from_secs(1)));
}

#[test]
fn a_bounce_reaches_the_sender_after_a_restart_without_history() {
    let (relay, up, path) = FeedbackTestRelay::start(ACCEPTS_7BIT_ONLY);
    up.stop().unwrap();
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {events: {days: 0}, access: {networks: [127.0.0.0/8]}}\n";
    relay.env.write_resource_file("cluster", cluster);
    let _up = relay.env.start(&[]).unwrap();
    wait_until(|| relay.rcpt_reply_codes(&[FEEDBACK_LOOP_ADDRESS]) == "250");
    relay.assert_forwarded_to_sender(&path, &build_bounce_message(RECIPIENT_ADDRESS));
    relay.submit_as_external_sender(
        &path,
        &build_bounce_message(RECIPIENT_ADDRESS).replace(SENDER_ADDRESS, "eve@shop.example"),
    );
    relay.wait_for_feedback_count("sender_unknown", 1);
    assert_eq!(
        relay.send_and_get_return_path(SENDER_ADDRESS),
        SENDER_ADDRESS
    );
}
