//! Tests of the relay's hostname and of the DSNs that it sends.

use std::io::{BufReader, Write};
use std::net::TcpStream;

use crate::world::TestEnv;

mod gathered;
mod hop;
mod late;

use hop::{MockHop, MockHopConfig, line};

const ACCEPTS_7BIT_ONLY: MockHopConfig = MockHopConfig {
    offers_8bitmime: false,
    reject_with: None,
};
const REJECTS_RECIPIENTS: MockHopConfig = MockHopConfig {
    offers_8bitmime: true,
    reject_with: Some("550 5.1.1 kein Postfach für diesen Namen"),
};

/// Returns a `RelayDomain` resource that routes mail for `domain` to `hop`.
fn domain(domain: &str, hop: &MockHop) -> String {
    let (name, port) = (domain.replace('.', "-"), hop.port);
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
         spec: {{domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n---\n"
    )
}

/// Submits a message and returns the server's greeting and the queue id.
fn submit(env: &TestEnv, from: &str, to: &str, content: &str) -> (String, String) {
    let mut socket = TcpStream::connect(env.smtp_address()).unwrap();
    let mut lines = BufReader::new(socket.try_clone().unwrap());
    let mut reply = || loop {
        let line = line(&mut lines).unwrap();
        if line.as_bytes().get(3) != Some(&b'-') {
            break line;
        }
    };
    let greeting = reply();
    let mut last = String::new();
    let content = format!("{content}\r\n.");
    for command in [
        "EHLO client.example",
        &format!("MAIL FROM:<{from}> BODY=8BITMIME"),
        &format!("RCPT TO:<{to}>"),
        "DATA",
        &content,
    ] {
        socket
            .write_all(format!("{command}\r\n").as_bytes())
            .unwrap();
        last = reply();
        assert!(last.starts_with(['2', '3']), "{command}: {last}");
    }
    let id = last.split(' ').find(|word| word.len() == 26);
    (greeting, id.unwrap_or_default().to_owned())
}

const POOLS_YAML: &str = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
                     spec: {egress: {hostname: Mail.Shop.example.}}\n---\n\
                     apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {name: edge}\n\
                     spec: {hostname: smtp.shop.example}\n---\n";

/// Pool hostnames must be used, because next hops permanently reject a container's name.
#[test]
fn pool_hostnames_from_files_are_used() {
    let hop = MockHop::start(ACCEPTS_7BIT_ONLY);
    let env = TestEnv::new(hop.port);
    env.write_resource_file("pools", POOLS_YAML);
    for flag in ["15b0717dc4c2", "relay.example"] {
        let up = env.up(&["--hostname", flag]);
        let (greeting, _) = submit(&env, "a@else.example", "b@example.com", "Subject: x\r\n");
        assert!(greeting.starts_with("220 smtp.shop.example "), "{greeting}");
        let attempt = hop.next_attempt();
        assert_eq!(attempt.ehlo_name, "mail.shop.example");
        let by = "\tby smtp.shop.example with ESMTP";
        assert!(attempt.content.contains(by), "{}", attempt.content);
        up.stop();
    }
}

#[test]
fn cluster_hostname_is_used_in_greeting_ehlo_and_bounces() {
    let (rejecting_hop, sender) = (
        MockHop::start(REJECTS_RECIPIENTS),
        MockHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let cluster = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad}\n\
                   spec: {hostname: ' Post.Bücher.example. '}\n";
    env.write_resource_file("cluster", cluster);
    let _up = env.up(&["--hostname", "localhost"]);
    let name = "post.xn--bcher-kva.example";
    let (greeting, _) = submit(&env, "a@shop.example", "b@example.com", "Subject: x\r\n");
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
        MockHop::start(REJECTS_RECIPIENTS),
        MockHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let _up = env.up(&["--hostname", "15b0717dc4c2"]);
    let content = format!("Subject: Grüße {}\r\nX: \u{1F4EC}\r\n", "ü".repeat(400));
    submit(&env, "a@shop.example", "b@example.com", &content);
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
        MockHop::start(REJECTS_RECIPIENTS),
        MockHop::start(REJECTS_RECIPIENTS),
    );
    let env = TestEnv::new(rejecting_hop.port);
    env.write_resource_file("sender", &domain("shop.example", &sender));
    let _up = env.up(&[]);
    let (_, id) = submit(&env, "a@shop.example", "b@example.com", "Subject: x\r\n");
    assert_eq!(id.len(), 26);
    // Wait for the rejected attempts to deliver the message and then its bounce.
    rejecting_hop.next_attempt();
    sender.next_attempt();
    let lost = || {
        let log = env.log();
        let lines = log.lines().map(str::to_owned);
        let mut warnings = lines.filter(|line| line.contains("WARN") && line.contains(&id));
        warnings.next()
    };
    let line = loop {
        match lost() {
            Some(line) => break line,
            None => std::thread::sleep(std::time::Duration::from_millis(50)),
        }
    };
    assert!(
        line.contains("a delivery report could not be delivered"),
        "{line}"
    );
    assert!(line.contains("report=") && line.contains("5.1.1"), "{line}");
    let metrics = env.http_get("/metrics");
    assert!(
        metrics.contains("postroad_reports_undelivered_total 1"),
        "{metrics}"
    );
}

/// Accepting mail for a recipient that the target server rejects would send bounces to forged
/// senders.
#[test]
fn call_forward_rejects_unknown_recipient() {
    let hop = MockHop::start(REJECTS_RECIPIENTS);
    let env = TestEnv::new(hop.port);
    let asks = "inbound: {recipients: {mode: CallForward}, ";
    let declared = domain("shop.example", &hop).replace("inbound: {", asks);
    env.write_resource_file("asks", &declared);
    let _up = env.up(&[]);
    let server = env.smtp_address().to_string();
    let (from, to) = ("forged@else.example", "eve@shop.example");
    let sent = env.run(&["send", "--server", &server, "--from", from, "--to", to]);
    let text = [sent.stdout, sent.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let refused = "550 5.1.1 <eve@shop.example>: kein Postfach f r diesen Namen";
    assert!(!sent.status.success() && text.contains(refused), "{text}");
    assert_eq!(hop.next_attempt().mail, "MAIL FROM:<>");
}
