//! Test relay for example.com, with a target for example.net and a smart host, plus a mock server
//! for all next hops.

use test_support::smtp_server::{ServerAction, SmtpServer, Step, reply_with};

use crate::world::TestEnv;

/// Creates the test environment and its mock next hops, with message history kept for `days` days.
pub fn env_with_history(days: u32) -> TestEnv {
    let (target, smart_host) = (start_mock_server(), start_mock_server());
    let inbound = format!("inbound: {{targets: [{{host: 127.0.0.1, port: {target}}}]}}");
    let outbound = "outbound: {networks: [127.0.0.0/8], dkim: {mode: Off}}";
    let env = TestEnv::new(target);
    for (kind, name, spec) in [
        (
            "RelayCluster",
            "postroad",
            format!("access: {{networks: [127.0.0.0/8]}}, events: {{days: {days}}}"),
        ),
        (
            "RelayDomain",
            "domain",
            format!("domain: example.com, {inbound}, {outbound}"),
        ),
        (
            "RelayDomain",
            "other",
            format!("domain: example.net, {inbound}"),
        ),
        (
            "DeliveryPool",
            "out",
            format!("egress: {{smartHost: {{host: 127.0.0.1, port: {smart_host}}}}}"),
        ),
    ] {
        env.write_resource_file(name, &format!("apiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"));
    }
    env
}

/// Sends a message with the Message-ID `<order-NUMBER@example.com>`, and returns its queue id.
pub fn send_numbered_message(env: &TestEnv, to: &str, number: u32) -> String {
    send_with_header(
        env,
        to,
        &format!("Message-ID: <order-{number}@example.com>\n"),
    )
}

/// Sends a message with these header lines, and returns its queue id.
pub fn send_with_header(env: &TestEnv, to: &str, lines: &str) -> String {
    let message = format!("From: app@example.com\n{lines}\nHello.\n");
    env.send("app@example.com", to, message.as_bytes())
}

pub fn split_arguments(line: &str) -> Vec<&str> {
    line.split(' ')
        .map(|word| word.trim_matches('\''))
        .collect()
}

/// Repeats a command until it succeeds and `is_wanted` accepts its output. Returns that output.
#[track_caller]
pub fn until(env: &TestEnv, command: &str, is_wanted: impl Fn(&str) -> bool) -> String {
    env.run_until(&split_arguments(command), is_wanted).unwrap()
}

fn start_mock_server() -> u16 {
    let mut greylists_bob = true;
    let script = move |step: &Step| match (step.name, step.address().split('@').next()) {
        ("RCPT", Some("bob")) if std::mem::take(&mut greylists_bob) => {
            reply_with("451 4.7.1 greylisted")
        }
        ("RCPT", Some("dave")) => reply_with("450 4.2.2 mailbox full"),
        ("RCPT", Some("erin")) => reply_with("550 5.1.1 no such user"),
        ("RCPT", Some("odd")) => reply_with("450 4.2.0 \x1b[2J\u{9b}H\u{202e}odd reply"),
        ("DOT", _) => reply_with("250 2.0.0 Ok: queued as 4XkT2p0Zq1"),
        _ => ServerAction::Normal,
    };
    SmtpServer::builder()
        .extensions(&[])
        .script(script)
        .start()
        .detach()
}
