//! Tests for next hops that advertise CHUNKING, whether or not it works.

use proto::v1::Verdict;

use crate::support::TestEnv;
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};

const MESSAGE_WITH_LEADING_DOTS: &str = "Subject: x\r\n\r\n.\r\n..body\r\n";

/// Starts `a.test`, which advertises CHUNKING and performs `at_bdat` on each BDAT.
async fn start_chunking_host(env: &mut TestEnv, at_bdat: ServerAction) -> ScriptedHost {
    let script = move |verb: &str, _| match verb {
        "EHLO" => reply_with("250-remote.test\r\n250-PIPELINING\r\n250-CHUNKING\r\n250 8BITMIME"),
        "BDAT" => at_bdat.clone(),
        _ => ServerAction::Normal,
    };
    env.start_mx_host("a.test", script).await
}

#[tokio::test]
async fn bdat_is_used_when_chunking_is_advertised() {
    let mut env = TestEnv::new().await;
    let remote = start_chunking_host(&mut env, ServerAction::Normal).await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().messages_per_connection = 1;
    let node = env.start_node(config).await;
    let large = format!(
        "{MESSAGE_WITH_LEADING_DOTS}{}",
        ".123456789\r\n".repeat(200_000)
    );
    for body in [MESSAGE_WITH_LEADING_DOTS.to_owned(), large] {
        let id = env.queue.append("a.test", &["a"], body.clone());
        assert_eq!(
            env.queue.wait_for_results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
        assert!(remote.accepted_messages().last().unwrap().body == body.as_bytes());
    }
    assert_eq!(remote.step_count("DATA"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn rejected_bdat_falls_back_to_data_in_same_attempt() {
    let mut env = TestEnv::new().await;
    let remote = start_chunking_host(&mut env, reply_with("502 5.5.1 unknown command")).await;
    let node = env.start_node(env.node_config()).await;
    for _ in 0..2 {
        let id = env
            .queue
            .append("a.test", &["a"], MESSAGE_WITH_LEADING_DOTS);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    assert_eq!(
        (
            remote.step_count("BDAT"),
            remote.step_count("DATA"),
            remote.accepted_messages().len()
        ),
        (1, 2, 2)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn bdat_timeout_falls_back_to_data_on_next_attempt() {
    let mut env = TestEnv::new().await;
    let remote = start_chunking_host(&mut env, ServerAction::Hang).await;
    let node = env.start_node(env.config_with_reply_timeouts()).await;
    let id = env
        .queue
        .append("a.test", &["a"], MESSAGE_WITH_LEADING_DOTS);
    let results = env.queue.wait_for_results(id, 0).await;
    assert!(results[0].ambiguous, "{results:?}");
    env.queue.retry_deferred(id, &results);
    assert_eq!(
        env.queue.wait_for_results(id, 1).await[0].verdict(),
        Verdict::Delivered
    );
    assert_eq!(
        (remote.step_count("BDAT"), remote.step_count("DATA")),
        (1, 1)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn permanent_rejection_after_bdat_is_final() {
    let mut env = TestEnv::new().await;
    let remote = start_chunking_host(&mut env, reply_with("554 5.6.0 malformed content")).await;
    let node = env.start_node(env.node_config()).await;
    let id = env
        .queue
        .append("a.test", &["a"], MESSAGE_WITH_LEADING_DOTS);
    assert_eq!(
        env.queue.wait_for_results(id, 0).await[0].verdict(),
        Verdict::Failed
    );
    assert_eq!(remote.step_count("DATA"), 0);
    node.shut_down().await;
}
