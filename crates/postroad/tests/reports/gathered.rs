//! Tests of the DSNs sent for messages with several recipients.

use std::time::Duration;

use super::hop::{MockNextHop, MockNextHopConfig};
use super::{ACCEPTS_7BIT_ONLY, domain};
use crate::world::TestEnv;

const REJECTS_UNKNOWN_USER: MockNextHopConfig = MockNextHopConfig {
    offers_8bitmime: true,
    reject_with: Some("550 5.1.1 no such user"),
};

/// Submits one message and asserts that every SMTP command is accepted.
fn submit_message(env: &TestEnv, mail: &str, recipients: &[String]) {
    let rcpt = recipients.iter().map(|to| format!("RCPT TO:{to}"));
    let mut commands = vec![
        "EHLO client.example".to_owned(),
        format!("MAIL FROM:{mail}"),
    ];
    commands.extend(rcpt);
    commands.push("DATA".into());
    commands.push("Subject: to many\r\n\r\nx\r\n.".into());
    let reply = env.smtp_session().send_until_refused(&commands).unwrap();
    assert!(reply.starts_with("250"), "{reply}");
}

/// One message must cause one bounce, rather than one for each domain that rejects it.
#[test]
fn failures_at_many_domains_cause_one_bounce() {
    let (rejecting_hop, sender) = (
        MockNextHop::start(REJECTS_UNKNOWN_USER),
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(rejecting_hop.port);
    let mut declared = domain("shop.example", &sender);
    for n in 0..12 {
        declared += &domain(&format!("d{n}.example"), &rejecting_hop);
    }
    env.write_resource_file("domains", &declared);
    let _up = env.start(&[]).unwrap();
    let to: Vec<String> = (0..12).map(|n| format!("<bob@d{n}.example>")).collect();
    submit_message(&env, "<alice@shop.example>", &to);
    let report = sender.next_attempt().content;
    for n in 0..12 {
        let named = format!("\r\nFinal-Recipient: rfc822; bob@d{n}.example\r\n");
        assert!(report.contains(&named), "{report}");
    }
    assert!(sender.is_silent_for(Duration::from_secs(2)));
}

/// The second tenant's recipient must not be deferred with a 452 reply, because clients do not
/// retry such a recipient.
#[test]
fn recipients_of_two_tenants_are_accepted_in_one_transaction() {
    let (ours, theirs) = (
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
    );
    let env = TestEnv::new(ours.port);
    let declared = domain("theirs.example", &theirs).replace(
        "metadata: {name: theirs-example}",
        "metadata: {name: theirs, namespace: team-b}",
    );
    env.write_resource_file("theirs", &declared);
    let _up = env.start(&[]).unwrap();
    let to = ["<bob@example.com>", "<carol@theirs.example>"].map(String::from);
    submit_message(&env, "<alice@else.example>", &to);
    assert!(ours.next_attempt().content.contains("Subject: to many"));
    assert!(theirs.next_attempt().content.contains("Subject: to many"));
}

#[test]
fn dsn_follows_the_notify_parameter() {
    let (accepting_hop, rejecting_hop) = (
        MockNextHop::start(ACCEPTS_7BIT_ONLY),
        MockNextHop::start(REJECTS_UNKNOWN_USER),
    );
    let sender = MockNextHop::start(ACCEPTS_7BIT_ONLY);
    let env = TestEnv::new(accepting_hop.port);
    let declared = domain("shop.example", &sender) + &domain("dead.example", &rejecting_hop);
    env.write_resource_file("domains", &declared);
    let _up = env.start(&[]).unwrap();
    let to = [
        "<bob@example.com> NOTIFY=SUCCESS ORCPT=rfc822;bob@old.example",
        "<eve@dead.example> NOTIFY=NEVER",
    ];
    let mail = "<alice@shop.example> RET=HDRS ENVID=order+2B7";
    submit_message(&env, mail, &to.map(String::from));
    // The next hop does not offer DSN, so the relay sends the notification (RFC 3461 section
    // 5.2.2).
    let report = sender.next_attempt().content;
    for line_text in [
        "\r\nOriginal-Envelope-Id: order+7\r\n",
        "\r\nOriginal-Recipient: rfc822;bob@old.example\r\n",
        "\r\nAction: relayed\r\n",
    ] {
        assert!(report.contains(line_text), "{line_text}: {report}");
    }
    assert!(!report.contains("eve@dead.example"), "{report}");
    rejecting_hop.next_attempt();
    assert!(sender.is_silent_for(Duration::from_secs(2)));
}
