//! Direction overrides and line separators in an address are escaped in the log.

use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

const ADDRESS: &str = "a\u{202e}b\u{2028}c@example.com";
const ESCAPED_ADDRESS: &str = r"a\u202eb\u2028c@example.com";

fn contains_only_escaped_address(text: &str) -> bool {
    text.contains(ESCAPED_ADDRESS) && !text.contains(['\u{202e}', '\u{2028}'])
}

fn send_from_test_address(env: &TestEnv) {
    let reply = env
        .smtp_session()
        .send_until_refused(&[
            "EHLO client.example",
            &format!("MAIL FROM:<{ADDRESS}> SMTPUTF8"),
            "RCPT TO:<bob@example.com>",
            "DATA",
            "Subject: x\r\n\r\nx\r\n.",
        ])
        .unwrap();
    assert!(reply.starts_with("250"), "{reply}");
}

#[test]
fn text_and_json_logs_escape_an_address() {
    for format in ["text", "json"] {
        let sink = SmtpServer::start();
        let mut env = TestEnv::new(sink.port());
        env.env.push(("POSTROAD_LOG", "info".into()));
        let up = env.start(&["--log-format", format]).unwrap();
        send_from_test_address(&env);
        up.stop().unwrap();
        assert!(
            contains_only_escaped_address(&env.read_log()),
            "{}",
            env.read_log()
        );
    }
}
