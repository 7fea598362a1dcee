//! Runs the public SPF test suite (RFC 7208) against a running edge and reads the results from
//! `Authentication-Results`.

use std::io::Write;
use std::process::{Command, Stdio};

use dns::Resolver;

use crate::logins::config_with_account;
use crate::world::border::{BANK_MESSAGE, InboundFixture, STATE_MACHINE_VERSIONS};
use crate::world::{SmtpTestClient, catalog};
use test_support::skip;
use test_support::spf_cases::{SpfTestCase, parse_scenarios};

/// Python script that parses NUL-separated `Authentication-Results` fields with the `authres`
/// package and prints the first SPF result of each.
const AUTHRES_PYTHON_SCRIPT: &str = "
import sys, authres
for field in sys.stdin.read().split('\\0'):
    parsed = authres.AuthenticationResultsHeader.parse(field)
    assert parsed.authserv_id == 'mx.test'
    print(next(one.result for one in parsed.results if one.method == 'spf'))
";

/// Connects to a submission port, the only kind that accepts the two cases with no hostname in
/// HELO. The client does not log in, so its mail is verified.
async fn connect_to_submission_port(
    fixture: &InboundFixture,
    case: &SpfTestCase,
) -> SmtpTestClient {
    let port = fixture.world.address.port();
    let pool = format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
         spec: {{listeners: [{{name: devices, protocol: Submission, port: {port}}}]}}\n"
    );
    let declared = &fixture.world.catalog;
    let before = declared.send_replace(catalog(&(config_with_account("") + &pool)));
    let client = fixture.connect(&case.client.to_string()).await;
    declared.send_replace(before);
    client
}

/// Returns our `Authentication-Results` field, or `None` if MAIL rejects the case's sender.
async fn auth_results_field_for_case(
    fixture: &InboundFixture,
    case: &SpfTestCase,
) -> Option<String> {
    let mut client = fixture.connect(&case.client.to_string()).await;
    let hello = format!("EHLO {}", case.helo);
    if !client.send_command(&hello).await.starts_with("250 ") {
        client = connect_to_submission_port(fixture, case).await;
        assert!(client.send_command(&hello).await.starts_with("250 "));
    }
    let reply = client
        .send_command(&format!("MAIL FROM:<{}>", case.mail_from))
        .await;
    if !reply.starts_with("250 ") {
        return None;
    }
    client.send_command("RCPT TO:<a@inbound.example>").await;
    client.send_command("DATA").await;
    let stored = fixture.stored_message(&client.send_command(&format!("{BANK_MESSAGE}.")).await);
    Some(stored.text.split_once("\r\nReceived: ").unwrap().0.into())
}

/// Parses the fields with Python's `authres`. Returns `None` if it is not installed.
fn parse_with_authres(fields: &[String]) -> Option<Vec<String>> {
    let has_it = |python: &&str| {
        let tried = Command::new(python).args(["-c", "import authres"]).output();
        tried.is_ok_and(|tried| tried.status.success())
    };
    let python = ["python3", "/usr/bin/python3"].into_iter().find(has_it)?;
    let mut reader = Command::new(python);
    reader
        .args(["-c", AUTHRES_PYTHON_SCRIPT])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut reader = reader.spawn().unwrap();
    reader
        .stdin
        .take()
        .unwrap()
        .write_all(fields.join("\0").as_bytes())
        .unwrap();
    let read = reader.wait_with_output().unwrap();
    assert!(read.status.success(), "authres cannot read a field");
    let read = String::from_utf8(read.stdout).unwrap();
    Some(read.lines().map(String::from).collect())
}

#[tokio::test]
async fn public_spf_suite_results_appear_in_header() {
    if let Some(suite) = public_suites::read("rfc7208-tests.yml") {
        assert_spf_suite_results(&suite, 199, 4).await;
    }
}

#[tokio::test]
async fn local_spf_case_results_appear_in_header() {
    let suite = include_str!("../../../../mail/auth/tests/suite/spf-cases.yaml");
    assert_spf_suite_results(suite, 12, 0).await;
}

/// Runs the SPF cases in `suite`. Expects `valid` cases to produce an SPF result, and `invalid`
/// cases to be rejected because SMTP does not allow their sender or HELO name.
async fn assert_spf_suite_results(suite: &str, valid: usize, invalid: usize) {
    let (mut fields, mut results, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    for scenario in parse_scenarios(suite) {
        let adjust =
            |config: &mut edge::Config| config.resolver = Resolver::scripted(scenario.zone);
        let fixture = InboundFixture::with_config(STATE_MACHINE_VERSIONS[0], "", adjust).await;
        for case in scenario.cases {
            let Some(field) = auth_results_field_for_case(&fixture, &case).await else {
                refused.push(case.name);
                continue;
            };
            let (_, result) = field.split_once("\tspf=").unwrap();
            let result: String = result
                .chars()
                .take_while(char::is_ascii_lowercase)
                .collect();
            assert!(case.results.contains(&result), "{}: {field}", case.name);
            fields.push(field);
            results.push(result);
        }
    }
    assert_eq!(
        (results.len(), refused.len()),
        (valid, invalid),
        "{refused:?}"
    );
    match parse_with_authres(&fields) {
        Some(read) => assert_eq!(read, results),
        None => skip("reading the fields with Python's authres; install python3-authres"),
    }
}
