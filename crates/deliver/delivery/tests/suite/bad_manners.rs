//! Tests that misbehaving next hops neither exhaust this node's memory nor delay mail.

use std::time::{Duration, Instant};

use proto::v1::Verdict;

use crate::support::remote::{Action, say};
use crate::support::{TestEnv, eventually};

/// A flooding host must not be read and buffered until the write timeout.
#[tokio::test]
async fn flooding_host_is_disconnected_quickly() {
    const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
    // More than both ends' socket buffers hold.
    const BODY_BYTES: usize = 16 << 20;
    let mut world = TestEnv::new().await;
    let flood = |verb: &str, _| match verb {
        "CONTENT" => Action::Flood,
        _ => Action::Normal,
    };
    let remote = world.domain("d.test", flood).await;
    let mut config = world.config();
    if let Some(settings) = &mut config.settings {
        settings.reply_timeout = REPLY_TIMEOUT;
    }
    let node = world.node(config).await;
    let line = format!("{}\r\n", "x".repeat(70));
    let body = line.repeat(BODY_BYTES / line.len());
    let begun = Instant::now();
    let id = world.queue.append("d.test", &["a"], body);
    let results = world.queue.results(id, 0).await;
    let took = begun.elapsed();
    assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
    assert!(results[0].text.contains("has no end"), "{results:?}");
    assert!(took < REPLY_TIMEOUT / 2, "{took:?}");
    assert_eq!(remote.count("CONTENT"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn nothing_waits_for_the_reply_to_quit() {
    let mut world = TestEnv::new().await;
    let silent = |verb: &str, nth| match (verb, nth) {
        ("QUIT", 0) => Action::Hang,
        _ => Action::Normal,
    };
    let remote = world.domain("d.test", silent).await;
    let mut config = world.config();
    config.idle = Duration::from_millis(50);
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = 1;
    }
    let node = world.node(config).await;
    for number in 0..2 {
        let begun = Instant::now();
        let id = world.queue.append("d.test", &["a"], "x\r\n");
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let took = begun.elapsed();
        assert!(took < smtp::limits::QUIT_TIMEOUT / 2, "{number}: {took:?}");
        eventually("QUIT", || (remote.count("QUIT") > number).then_some(())).await;
    }
    node.shut_down().await;
}

/// Each item arrives at about the time that the previous item's connection reaches its idle
/// timeout.
#[tokio::test]
async fn item_arriving_at_idle_timeout_is_not_delayed() {
    const IDLE: Duration = Duration::from_millis(20);
    let mut world = TestEnv::new().await;
    let silent = |verb: &str, _| match verb {
        "QUIT" => Action::Hang,
        _ => Action::Normal,
    };
    world.domain("d.test", silent).await;
    let mut config = world.config();
    config.idle = IDLE;
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = 1;
    }
    let node = world.node(config).await;
    for number in 0..40 {
        let begun = Instant::now();
        let id = world.queue.append("d.test", &["a"], "x\r\n");
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let took = begun.elapsed();
        assert!(took < smtp::limits::QUIT_TIMEOUT / 2, "{number}: {took:?}");
        tokio::time::sleep(IDLE - Duration::from_millis(number % 10)).await;
    }
    node.shut_down().await;
}

#[tokio::test]
async fn broken_pipelining_falls_back_to_single_commands() {
    let mut world = TestEnv::new().await;
    let remote = world.domain("d.test", |_, _| Action::Normal).await;
    remote.seen.lock().drops_pipelined = true;
    let node = world.node(world.config()).await;
    for name in ["a", "b"] {
        let id = world.queue.append("d.test", &[name], "x\r\n");
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    // The first connection detected the broken PIPELINING.
    assert_eq!(remote.count("CONNECT"), 2);
    assert_eq!(remote.taken().len(), 2);
    node.shut_down().await;
}

/// The reply "503 nested MAIL command" must not bounce the second message.
#[tokio::test]
async fn one_message_per_connection_host_gets_all_mail() {
    deliver_one_each(1, 4, |_, _| Action::Normal).await;
}

/// A message rejected by two used connections in a row must still be retried instead of bounced.
#[tokio::test]
async fn message_rejected_on_two_used_connections_is_retried() {
    let full = |verb: &str, nth: usize| match (verb, nth) {
        // Both connections deliver a message at the same time.
        ("DOT", 0 | 1) => Action::Late(Duration::from_millis(100)),
        // The worker whose third message is rejected cannot reconnect.
        ("CONNECT", 2 | 3) => say("421 4.7.0 too many connections"),
        _ => Action::Normal,
    };
    deliver_one_each(2, 3, full).await;
}

async fn deliver_one_each(
    connections: usize,
    messages: usize,
    script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
) {
    let mut world = TestEnv::new().await;
    let remote = world.domain("d.test", script).await;
    remote.seen.lock().one_message_per_connection = true;
    let mut config = world.config();
    config.idle = Duration::from_secs(10);
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = connections;
    }
    let append = |_| world.queue.append("d.test", &["a"], "x\r\n");
    let ids: Vec<_> = (0..messages).map(append).collect();
    let node = world.node(config).await;
    for id in ids {
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    assert_eq!(remote.taken().len(), messages);
    node.shut_down().await;
}
