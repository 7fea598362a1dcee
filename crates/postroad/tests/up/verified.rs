//! End-to-end test of `inbound.verification`, using the name servers configured for `postroad up`.

use std::io::Write;
use std::process::Stdio;

use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// Sends a message forged from a domain with the DMARC policy `reject`, and returns the client's
/// output.
fn send_forged_message(env: &TestEnv, to: &str) -> String {
    let mut command = env.postroad_command(&["send", "--stdin", "--from", "a@strict.example"]);
    let server = env.smtp_address().to_string();
    command.args([
        "--to",
        to,
        "--hostname",
        "mx.strict.example",
        "--server",
        &server,
    ]);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = piped.stderr(Stdio::piped()).spawn().unwrap();
    let message =
        b"From: a@strict.example\nAuthentication-Results: id.example; dmarc=pass\n\nPay.\n";
    child.stdin.take().unwrap().write_all(message).unwrap();
    let out = child.wait_with_output().unwrap();
    String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
}

#[test]
fn forged_mail_is_annotated_by_default_and_rejected_if_enforced() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    env.write_resource_file(
        "more",
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: bank}\n\
         spec: {domain: bank.example, inbound: {verification: Enforce}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {name: in}\nspec: {authenticationId: id.example}\n",
    );
    let _up = env.start(&[]).unwrap();
    let output = send_forged_message(&env, "b@bank.example");
    let refusal = "550 5.7.1 rejected by the DMARC policy of the From domain: neither SPF nor \
     DKIM passed for strict.example";
    assert!(output.contains(refusal), "{output}");
    let output = send_forged_message(&env, "b@example.com");
    assert!(output.contains("250 2.0.0"), "{output}");
    let arrived = sink.next_message().text();
    for text in ["Authentication-Results: id.example;", "dmarc=fail"] {
        assert!(arrived.contains(text), "{arrived}");
    }
    assert!(!arrived.contains("dmarc=pass"), "{arrived}");
    let metrics = env.metrics();
    for counted in [
        "postroad_accepted_messages_total{outcome=\"dmarc\"} 1",
        "postroad_verification_results_total{method=\"dmarc\",result=\"fail\"} 2",
        "postroad_verification_seconds_count 2",
        "postroad_forged_results_total 2",
    ] {
        let is_there = metrics.lines().any(|line| line == counted);
        assert!(is_there, "no {counted} in\n{metrics}");
    }
}
