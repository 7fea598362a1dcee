//! Tests messages that have more recipients than a warm-up allowance admits.

use proto::v1::Verdict::{Deferred, Delivered, Failed};

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const MESSAGE: &str = "Received: x\r\nFrom: news@shop.example\r\n\r\nbody\r\n";
/// With unsubscribe links, each recipient gets a transaction of its own.
const DOMAIN_WITH_LINKS: &str = "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
    metadata: {name: d}\nspec: {domain: shop.example, outbound: \
    {unsubscribe: {url: 'https://u.shop.example', classes: [default]}}}\n";

/// Returns a DeliveryPool whose only source address may send to this many recipients.
pub fn pool_with_allowance(recipients: u32) -> String {
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\nspec:\n  \
         egress: {{sources: [{{address: 127.0.1.1, warmUp: {{schedule: [{recipients}]}}}}]}}\n"
    )
}

#[tokio::test]
async fn recipients_beyond_the_allowance_are_deferred_once_and_then_wait() {
    let mut env = TestEnv::new().await;
    env.load_manifests(&pool_with_allowance(2));
    let remote = env
        .start_mx_host("a.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("a.test", &["a", "b", "c"], MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered, Delivered, Deferred]);
    let reason = "the warm-up allowance of 2 recipient(s) a day for other providers is used up \
        (step 1 of 1); more is expected within 26 hour(s)";
    assert_eq!(results[2].text, reason);
    assert_eq!(remote.accepted_messages()[0].to, ["a@a.test", "b@a.test"]);

    env.queue.retry_deferred(id, &results);
    let is_released = || env.queue.state.lock().released.contains(&id).then_some(());
    eventually("released without an attempt", is_released).await;
    assert_eq!(remote.step_count("RCPT"), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn rejections_are_reported_if_the_allowance_ends_between_transactions() {
    let mut env = TestEnv::new().await;
    env.load_manifests(&(pool_with_allowance(2) + DOMAIN_WITH_LINKS));
    env.queue.enable_key_value_records();
    let rejects_all = |verb: &str, _| match verb {
        "RCPT" => reply_with("550 5.1.1 no such user"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("a.test", rejects_all).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("a.test", &["a", "b", "c"], MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Failed, Failed, Deferred]);
    assert_eq!(remote.step_count("MAIL"), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn bounces_and_archive_copies_neither_use_nor_need_the_allowance() {
    let mut env = TestEnv::new().await;
    env.load_manifests(&pool_with_allowance(1));
    let remote = env
        .start_mx_host("a.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let send = async |to: &[&str], is_report, is_archive| {
        let id = env
            .queue
            .append_customized("a.test", to, MESSAGE, |handout| {
                let message = handout.message.as_mut().unwrap();
                (message.is_report, message.is_archive) = (is_report, is_archive);
            });
        verdicts(&env.queue.wait_for_results(id, 0).await)
    };
    assert_eq!(send(&["bounce"], true, false).await, [Delivered]);
    assert_eq!(send(&["archive"], false, true).await, [Delivered]);
    assert_eq!(send(&["a", "b"], false, false).await, [Delivered, Deferred]);
    assert_eq!(send(&["bounce"], true, false).await, [Delivered]);
    assert_eq!(send(&["archive"], false, true).await, [Delivered]);
    assert_eq!(remote.accepted_messages().len(), 5);
    node.shut_down().await;
}
