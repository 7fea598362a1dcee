//! Tests that addresses in next hops' replies are redacted from the log.

use message::AddressDetail;
use test_support::log::LogCapture;

use crate::support::TestEnv;
use crate::support::remote::{ServerAction, reply_with};

/// Addresses in a host's reply must be redacted both in the warning about the rejection and in the
/// per-recipient result line.
#[tokio::test]
async fn addresses_are_redacted_from_all_log_lines() {
    let mut env = TestEnv::new().await;
    let lines = LogCapture::start();
    let refuse = |verb: &str, _: usize| match verb {
        "RCPT" => reply_with("554 5.7.1 <bob@d.test>: your IP is blocked, write to bob yourself"),
        _ => ServerAction::Normal,
    };
    env.start_mx_host("d.test", refuse).await;
    let mut config = env.node_config();
    config.log_addresses = Some(AddressDetail::None);
    let node = env.start_node(config).await;
    let id = env.queue.append("d.test", &["bob"], "x\r\n");
    env.queue.wait_for_results(id, 0).await;
    node.shut_down().await;
    let log = lines.text();
    let redacted = "<*>: your IP is blocked, write to * yourself";
    assert_eq!(log.matches(redacted).count(), 2, "{log}");
    assert!(!log.contains("bob"), "{log}");
}
