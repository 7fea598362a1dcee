//! Tests that misbehaving next hops neither exhaust this node's memory nor delay mail.

use std::collections::HashSet;
use std::time::Duration;

use proto::v1::Verdict;
use test_support::smtp_server::{Builder, SmtpServer, Step};
use tokio::net::TcpListener;

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{RunningNode, TestEnv, eventually};

/// Starts a server as the only MX host of `d.test`.
async fn start_only_host(env: &mut TestEnv, server: Builder) -> SmtpServer {
    env.set_mx("d.test", &[(10, "mx.d.test")]);
    server.spawn(
        TcpListener::bind(env.allocate_address("mx.d.test"))
            .await
            .unwrap(),
    )
}

/// A flooding host must not be read and buffered until the write timeout.
#[tokio::test]
async fn flooding_host_is_disconnected_quickly() {
    // Size of the test message, chosen to exceed the socket buffers at both ends combined.
    const BODY_BYTES: usize = 16 << 20;
    let mut env = TestEnv::new().await;
    let flood = |verb: &str, _| match verb {
        "CONTENT" => ServerAction::Flood,
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("d.test", flood).await;
    let node = env.start_node(env.node_config()).await;
    let line = format!("{}\r\n", "x".repeat(70));
    let body = line.repeat(BODY_BYTES / line.len());
    let id = env.queue.append("d.test", &["a"], body);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
    assert!(
        results[0].text.contains("reply line is too long"),
        "{results:?}"
    );
    assert_eq!(remote.step_count("CONTENT"), 1);
    node.shut_down().await;
}

/// Starts a node with one connection for each site, and a host that never answers QUIT. The host
/// rejects a connection that the node opens only after it has given up on the previous one.
async fn start_with_unanswered_quit(
    env: &mut TestEnv,
    idle_timeout: Duration,
) -> (RunningNode, SmtpServer) {
    let mut closed = HashSet::new();
    let script = move |step: &Step| match (step.name, step.message.connection) {
        ("QUIT", _) => ServerAction::Ignore,
        ("CLOSED", connection) => {
            closed.insert(connection);
            ServerAction::Normal
        }
        ("CONNECT", connection @ 1..) if closed.contains(&(connection - 1)) => {
            reply_with("554 the node waited for the reply to QUIT")
        }
        _ => ServerAction::Normal,
    };
    let remote = start_only_host(env, SmtpServer::builder().script(script)).await;
    let mut config = env.node_config();
    config.idle_timeout = idle_timeout;
    config.settings.as_mut().unwrap().connections_per_site = 1;
    (env.start_node(config).await, remote)
}

#[tokio::test]
async fn delivery_does_not_wait_for_quit_reply() {
    let mut env = TestEnv::new().await;
    let (node, remote) = start_with_unanswered_quit(&mut env, Duration::from_millis(50)).await;
    for number in 0..2 {
        let id = env.queue.append("d.test", &["a"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        eventually("QUIT", || {
            (remote.step_count("QUIT") > number).then_some(())
        })
        .await;
    }
    node.shut_down().await;
}

/// Each item arrives at about the time that the previous item's connection reaches its idle
/// timeout.
#[tokio::test]
async fn item_arriving_at_idle_timeout_is_not_delayed() {
    const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_millis(20);
    let mut env = TestEnv::new().await;
    let (node, _remote) = start_with_unanswered_quit(&mut env, CONNECTION_IDLE_TIMEOUT).await;
    for number in 0..40 {
        let id = env.queue.append("d.test", &["a"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        tokio::time::sleep(CONNECTION_IDLE_TIMEOUT - Duration::from_millis(number % 10)).await;
    }
    node.shut_down().await;
}

#[tokio::test]
async fn broken_pipelining_falls_back_to_single_commands() {
    let mut env = TestEnv::new().await;
    let remote = start_only_host(&mut env, SmtpServer::builder().drop_pipelined_commands()).await;
    let node = env.start_node(env.config_with_reply_timeouts()).await;
    for name in ["a", "b"] {
        let id = env.queue.append("d.test", &[name], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    // Expect two connections: the first detects the broken PIPELINING, and the second delivers both
    // messages.
    assert_eq!(remote.step_count("CONNECT"), 2);
    assert_eq!(remote.accepted_messages().len(), 2);
    node.shut_down().await;
}

/// The reply "503 nested MAIL command" must not bounce the second message.
#[tokio::test]
async fn one_message_per_connection_host_gets_all_mail() {
    assert_delivery_one_message_per_connection(1, 4, |_, _| ServerAction::Normal).await;
}

/// A message rejected by two used connections in a row must still be retried instead of bounced.
#[tokio::test]
async fn message_rejected_on_two_used_connections_is_retried() {
    let full = |verb: &str, nth: usize| match (verb, nth) {
        // Delay the first two final replies, so that two connections each deliver one message
        // concurrently.
        ("DOT", 0 | 1) => ServerAction::Late(Duration::from_millis(100)),
        // Reject the next two connections, so that the worker whose message is rejected cannot
        // reconnect.
        ("CONNECT", 2 | 3) => reply_with("421 4.7.0 too many connections"),
        _ => ServerAction::Normal,
    };
    assert_delivery_one_message_per_connection(2, 3, full).await;
}

async fn assert_delivery_one_message_per_connection(
    connections: usize,
    messages: usize,
    script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
) {
    let mut env = TestEnv::new().await;
    let remote = env.start_mx_host("d.test", script).await;
    remote.state.lock().one_message_per_connection = true;
    let mut config = env.node_config();
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = connections;
    }
    let append = |_| env.queue.append("d.test", &["a"], "x\r\n");
    let ids: Vec<_> = (0..messages).map(append).collect();
    let node = env.start_node(config).await;
    for id in ids {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    assert_eq!(remote.accepted_messages().len(), messages);
    node.shut_down().await;
}
