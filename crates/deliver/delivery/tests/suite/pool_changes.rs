//! Tests that leased mail never leaves in a way that the node's configuration no longer declares.

use std::sync::Arc;

use proto::v1::Verdict::Delivered;

use crate::support::remote::ServerAction;
use crate::support::{TestEnv, eventually, verdicts};

const MESSAGE: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";
const OWN: &str = "serves: {tenants: [default]}, egress: {sources: [{address: 127.0.1.1}]}";
const OTHER: &str = "serves: {tenants: [bank]}, egress: {sources: [{address: 127.0.1.2}]}";

fn pool(name: &str, fields: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: {name}}}\n\
         spec: {{{fields}}}\n"
    )
}

/// Changes the pools while one message is in its transaction and another waits for the connection.
/// Returns whether the node gives the second one back.
async fn is_given_back(before: &str, after: &str) -> bool {
    let mut env = TestEnv::new().await;
    env.load_manifests(before);
    let hold_first = |step: &str, nth| match (step, nth) {
        ("RCPT", 0) => ServerAction::Wait,
        _ => ServerAction::Normal,
    };
    let host = env.start_mx_host("far.test", hold_first).await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().connections_per_site = 1;
    let node = env.start_node(config).await;
    let ids = [(); 2].map(|()| env.queue.append("far.test", &["x"], MESSAGE));
    let has_begun = || (!host.state.lock().rcpt_commands.is_empty()).then_some(());
    eventually("the first transaction begins", has_begun).await;
    env.load_manifests(after);
    (node.catalog).send_replace(Some(Arc::new(env.catalog.clone())));
    host.proceed();
    let first = env.queue.wait_for_results(ids[0], 0).await;
    assert_eq!(verdicts(&first), [Delivered]);
    let is_released = env.queue.wait_until_released_or_settled(ids[1]).await;
    node.shut_down().await;
    is_released
}

#[tokio::test]
async fn waiting_mail_is_given_back_if_its_pool_addresses_or_route_change() {
    let news = pool("news", OWN);
    let smart_host = "egress: {smartHost: {host: mx.far.test, port: PORT, tls: Opportunistic}}";
    for (before, after) in [
        // A node without `--delivery-pool` joins the first pool by name.
        (news.clone(), news.clone() + &pool("bank", OTHER)),
        (news.clone(), news.replace("[default]", "[bank]")),
        (news.clone(), news.replace("127.0.1.1", "127.0.1.3")),
        (pool("all", ""), pool("all", "") + &news),
        (pool("all", ""), pool("all", smart_host)),
        (pool("all", smart_host), pool("all", "")),
    ] {
        assert!(is_given_back(&before, &after).await, "{after}");
    }
    assert!(!is_given_back(&news, &(news.clone() + &pool("other", OTHER))).await);
}

#[tokio::test]
async fn a_node_sends_only_the_mail_and_the_overflow_that_its_own_catalog_gives_it() {
    let mut env = TestEnv::new().await;
    let news = pool("news", &format!("{OWN}, overflowPool: bank"));
    env.load_manifests(&(pool("bank", OTHER) + &news));
    let host = env
        .start_mx_host("far.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    for (tenant, is_sent) in [("shop", false), ("bank", true), ("default", true)] {
        let id = env
            .queue
            .append_customized("far.test", &[tenant], MESSAGE, |it| {
                it.message.as_mut().unwrap().tenant = tenant.into();
            });
        let is_released = env.queue.wait_until_released_or_settled(id).await;
        assert_eq!(is_released, !is_sent, "{tenant}");
    }
    assert_eq!(host.state.lock().rcpt_commands.len(), 2);
    node.shut_down().await;
}
