//! Tests of the relay's hostname and of the DSNs that it sends.

use crate::world::TestEnv;

mod forwarding;
mod gathered;
pub mod hop;
mod late;
mod own_mail;

use harness::wait::wait_until;
use hop::{MockNextHop, MockNextHopConfig};

const ACCEPTS_7BIT_ONLY: MockNextHopConfig = MockNextHopConfig {
    offers_8bitmime: false,
    reject_with: None,
};
pub const RECIPIENT_REJECTING_CONFIG: MockNextHopConfig = MockNextHopConfig {
    offers_8bitmime: true,
    reject_with: Some("550 5.1.1 kein Postfach für diesen Namen"),
};

/// Returns a `RelayDomain` resource that routes mail for `relay_domain_yaml` to `hop`.
fn domain(relay_domain_yaml: &str, hop: &MockNextHop) -> String {
    let (name, port) = (relay_domain_yaml.replace('.', "-"), hop.port);
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
         spec: {{domain: {relay_domain_yaml}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n---\n"
    )
}

/// Submits a message and returns the server's greeting and the queue id.
fn submit_over_smtp(env: &TestEnv, from: &str, to: &str, content: &str) -> (String, String) {
    let mut session = env.smtp_session();
    let reply = session
        .send_until_refused(&[
            "EHLO client.example",
            &format!("MAIL FROM:<{from}> BODY=8BITMIME"),
            &format!("RCPT TO:<{to}>"),
            "DATA",
            &format!("{content}\r\n."),
        ])
        .unwrap();
    assert!(reply.starts_with("250"), "{reply}");
    let id = reply.split(' ').find(|word| word.len() == 26);
    (session.greeting, id.unwrap_or_default().to_owned())
}

const POOLS_YAML: &str = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
                     spec: {egress: {hostname: Mail.Shop.example.}}\n---\n\
                     apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {name: edge}\n\
                     spec: {hostname: smtp.shop.example}\n---\n";

/// The hostnames of the EdgePool and DeliveryPool must override `--hostname`, which may be a
/// container's name that next hops permanently reject.
#[test]
fn pool_hostnames_from_files_are_used() {
    let hop = MockNextHop::start(ACCEPTS_7BIT_ONLY);
    let env = TestEnv::new(hop.port);
    env.write_resource_file("pools", POOLS_YAML);
    for flag in ["15b0717dc4c2", "relay.example"] {
        let up = env.start(&["--hostname", flag]).unwrap();
        let (greeting, _) =
            submit_over_smtp(&env, "a@else.example", "b@example.com", "Subject: x\r\n");
        assert!(greeting.starts_with("220 smtp.shop.example "), "{greeting}");
        let attempt = hop.next_attempt();
        assert_eq!(attempt.ehlo_name, "mail.shop.example");
        let by = "\tby smtp.shop.example with ESMTP";
        assert!(attempt.content.contains(by), "{}", attempt.content);
        up.stop().unwrap();
    }
}

#[test]
fn cluster_hostname_is_used_in_greeting_ehlo_and_bounces() {
    let (rejecting_hop, sender) = (
        MockNextHop::start(RECIPIENT_REJECTING_CONFIG),
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {hostname: ' Post.Bücher.example. '}\n";
    env.write_resource_file("cluster", cluster);
    let _up = env.start(&["--hostname", "localhost"]).unwrap();
    let name = "post.xn--bcher-kva.example";
    let (greeting, _) = submit_over_smtp(&env, "a@shop.example", "b@example.com", "Subject: x\r\n");
    assert!(greeting.starts_with(&format!("220 {name} ")), "{greeting}");
    assert_eq!(rejecting_hop.next_attempt().ehlo_name, name);
    let report = sender.next_attempt();
    assert_eq!(report.ehlo_name, name);
    for text in [
        format!("<postmaster@{name}>\r\n"),
        format!("Reporting-MTA: dns; {name}\r\n"),
    ] {
        assert!(report.content.contains(&text), "{}", report.content);
    }
}

/// A bounce that quotes non-ASCII text must not require 8BITMIME, or the sender would never learn
/// of the failure.
#[test]
fn bounce_never_requires_8bitmime() {
    let (rejecting_hop, sender) = (
        MockNextHop::start(RECIPIENT_REJECTING_CONFIG),
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let _up = env.start(&["--hostname", "15b0717dc4c2"]).unwrap();
    let content = format!("Subject: Grüße {}\r\nX: \u{1F4EC}\r\n", "ü".repeat(400));
    submit_over_smtp(&env, "a@shop.example", "b@example.com", &content);
    // Without a usable hostname, the relay uses its IP address and a domain of the tenant.
    assert_eq!(rejecting_hop.next_attempt().ehlo_name, "[127.0.0.1]");
    let report = sender.next_attempt();
    assert!(!report.mail.contains("BODY=8BITMIME"), "{}", report.mail);
    assert!(report.content.is_ascii());
    assert!(
        report
            .content
            .contains("From: Mail Delivery System <postmaster@shop.example>\r\n")
    );
    assert!(
        report.content.contains("Subject: Gr=C3=BC=C3=9Fe"),
        "{}",
        report.content
    );
}

#[test]
fn undeliverable_bounce_logs_warning_with_both_ids() {
    let (rejecting_hop, sender) = (
        MockNextHop::start(RECIPIENT_REJECTING_CONFIG),
        MockNextHop::start(RECIPIENT_REJECTING_CONFIG),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let _up = env.start(&[]).unwrap();
    let (_, id) = submit_over_smtp(&env, "a@shop.example", "b@example.com", "Subject: x\r\n");
    assert_eq!(id.len(), 26);
    // Wait for the rejected attempts to deliver the message and then its bounce.
    rejecting_hop.next_attempt();
    sender.next_attempt();
    let lost = || {
        let log = env.read_log();
        let lines = log.lines().map(str::to_owned);
        let mut warnings = lines.filter(|line| line.contains("WARN") && line.contains(&id));
        warnings.next()
    };
    wait_until(|| lost().is_some());
    let line = lost().unwrap();
    assert!(
        line.contains("a delivery report could not be delivered"),
        "{line}"
    );
    assert!(line.contains("report=") && line.contains("5.1.1"), "{line}");
    let metrics = env.metrics();
    assert!(
        metrics.contains("postroad_reports_undelivered_total 1"),
        "{metrics}"
    );
}

/// Accepting mail for a recipient that the target server rejects would send bounces to forged
/// senders.
#[test]
fn call_forward_rejects_unknown_recipient() {
    let hop = MockNextHop::start(RECIPIENT_REJECTING_CONFIG);
    let env = TestEnv::new(hop.port);
    let asks = "inbound: {recipients: {mode: CallForward}, ";
    let declared = domain("shop.example", &hop).replace("inbound: {", asks);
    env.write_resource_file("asks", &declared);
    let _up = env.start(&[]).unwrap();
    let server = env.smtp_address().to_string();
    let (from, to) = ("forged@else.example", "eve@shop.example");
    let sent = env.run_postroad(&["send", "--server", &server, "--from", from, "--to", to]);
    let text = [sent.stdout, sent.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let refused = "550 5.1.1 <eve@shop.example>: kein Postfach f r diesen Namen";
    assert!(!sent.status.success() && text.contains(refused), "{text}");
    assert_eq!(hop.next_attempt().mail, "MAIL FROM:<>");
}
