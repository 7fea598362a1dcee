//! Tests a mail loop in which a tenant's smart host is the relay itself.

use harness::wait::wait_for_text;
use test_support::smtp_server::SmtpServer;

use crate::queue_list_json;
use crate::world::TestEnv;

#[test]
fn looped_mail_does_not_gain_relay_rights() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let domain = |tenant: &str, smart_host: String| {
        format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d, namespace: {tenant}}}\n\
             spec: {{domain: {tenant}.example, outbound: {{networks: [127.0.0.0/8], smartHosts: [{{host: 127.0.0.1, {smart_host}}}]}}}}\n"
        )
    };
    let back = format!("port: {}", env.smtp_address().port());
    let tenants = domain("a", format!("port: {}", sink.port())) + &domain("b", back);
    env.write_resource_file("tenants", &tenants);
    let _up = env.start(&[]).unwrap();
    let server = env.smtp_address().to_string();
    for from in ["x@b.example", "x@a.example"] {
        let to = "y@else.example";
        let sent = env.run_postroad(&["send", "--from", from, "--to", to, "--server", &server]);
        assert!(sent.status.success(), "{sent:?}");
    }
    // A regular client at the same IP address can still relay.
    assert!(sink.next_message().text().contains("x@a.example"));
    let list = || queue_list_json(&env, &[]).to_string();
    wait_for_text(list, |list| list.contains("mail loops back to this relay"));
    let accepted = "postroad_accepted_messages_total{outcome=\"queued\"} 2\n";
    assert!(env.metrics().contains(accepted));
}
