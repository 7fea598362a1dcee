//! Tests that `logAddresses` hides addresses wherever they enter the log.

use std::net::TcpStream;

use harness::wait::wait_until;
use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};
use test_support::smtp_server::{ServerAction, SmtpServer, reply_with};

use crate::http_api::call;
use crate::world::TestEnv;

/// Every local part in the test has this word, and the domains that matter have `DOMAIN`.
const PERSON: &str = "zelda";
const DOMAIN: &str = "hyrule";

/// Returns the log of a relay that has seen addresses in many places.
fn log_with(setting: &str, format: &str) -> String {
    let hop = SmtpServer::builder()
        .script(|step| match step.name {
            "RCPT" => reply_with("450 4.2.0 zelda... see https://x.test/?a=zelda%40hyrule.example"),
            _ => ServerAction::Normal,
        })
        .start();
    let (mut env, port) = (TestEnv::new(hop.port()), free_port::free_port().unwrap());
    env.launcher.env_remove("POSTROAD_LOG");
    let key = ApiKey::generate(AccountTag::new("default", "app"), [7; RANDOM_BYTES]);
    let listener = format!("name: api, protocol: HTTP, port: {port}, tls: {{mode: Disabled}}");
    let account = format!(
        "username: zelda@hyrule.example, senders: [hyrule.example], apiKeyHashes: ['{}']",
        key.to_hash()
    );
    let domain = "domain: hyrule.example, outbound: {dkim: {mode: Off}}";
    let resources = [
        ("RelayCluster", format!("logAddresses: {setting}")),
        ("EdgePool", format!("listeners: [{{{listener}}}]")),
        ("RelayDomain", domain.to_owned()),
        ("SubmissionAccount", account),
    ];
    let resources = resources.map(|(kind, spec)| {
        format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: app}}\n\
             spec: {{{spec}}}\n"
        )
    });
    env.write_resource_file("private", &resources.concat());
    let up = env.start(&["--log-format", format]).unwrap();
    let address = format!("127.0.0.1:{port}");
    wait_until(|| TcpStream::connect(&address).is_ok());

    let header = format!("Authorization: Bearer {}\r\n", key.expose());
    for target in [
        "GET /v3/suppression/bounces/zelda%40hyrule.example",
        "GET /v1/suppressions/zelda%40hyrule.example",
        "GET /v1/suppressions?zelda%40hyrule.example=1",
    ] {
        assert!(call(&address, target, &header, "").0 >= 400, "{target}");
    }
    let raw = "From: zelda@hyrule.example\r\nTo: zelda@example.com\r\n\
               Message-ID: <1.zelda@hyrule.example>\r\n\r\nHello\r\n";
    assert_eq!(call(&address, "POST /v1/messages/raw", &header, raw).0, 202);
    let mut smtp = env.smtp_session();
    for command in [
        "EHLO client.example",
        "MAIL FROM:<a@x.example> BAD=zelda+40hyrule.example",
        "MAIL FROM:<zelda@hyrule.example>",
        "RCPT TO:<zelda smith@hyrule.example>",
        "RCPT TO:<zelda@far.example>",
        "QUIT",
    ] {
        smtp.send_command(command).unwrap();
    }
    wait_until(|| env.read_log().contains("4.2.0"));
    up.stop().unwrap();
    env.read_log()
}

#[test]
fn no_line_has_more_of_an_address_than_the_setting_allows() {
    for (setting, format, expected) in [
        ("Full", "text", [true, true]),
        ("Domain", "text", [false, true]),
        ("None", "text", [false, false]),
        ("None", "json", [false, false]),
    ] {
        let log = log_with(setting, format);
        // A domain by itself is no address.
        let domain = format!("@{DOMAIN}");
        let found = [log.contains(PERSON), log.contains(&domain)];
        assert_eq!(found, expected, "{setting}: {log}");
        assert_eq!(log.matches("request refused").count(), 3, "{log}");
        for line in log.lines().filter(|line| line.starts_with('{')) {
            serde_json::from_str::<serde_json::Value>(line).unwrap();
        }
    }
}
