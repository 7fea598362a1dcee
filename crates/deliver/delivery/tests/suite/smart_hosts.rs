//! Tests smart host selection by author domain and daily quota.

use proto::v1::Verdict::{Deferred, Delivered};

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, verdicts};

const SAMPLE_MESSAGE: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";

const TENANT_SMART_HOST_MANIFEST: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: default}
spec: {domain: shop.example, outbound: {networks: [10.0.0.0/8], smartHosts: [{host: one.test, port: PORT, tls: Opportunistic}]}}
";

const DAILY_QUOTA_MANIFEST: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec:
  egress:
    smartHosts:
      - {host: one.test, port: PORT, tls: Opportunistic, limits: {recipientsPerDay: 2}}
      - {host: two.test, port: PORT, tls: Opportunistic}
";

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

#[tokio::test]
async fn unreadable_header_defers_instead_of_using_another_route() {
    let mut env = TestEnv::new().await;
    env.load_manifests(TENANT_SMART_HOST_MANIFEST);
    let provider = env.start_host("one.test", accept_all_commands).await;
    let mx = env.start_mx_host("d.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    env.queue.state.lock().failing_fetches = 1;
    let large = format!(
        "{SAMPLE_MESSAGE}{}",
        "a line of a large message\r\n".repeat(40_000)
    );
    let id = env.queue.append("d.test", &["a"], large);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred], "{results:?}");
    assert_eq!(results[0].enhanced, "4.3.0");
    env.queue.lease_again(id);
    let results = env.queue.wait_for_results(id, 1).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    assert_eq!(
        (
            provider.accepted_messages().len(),
            mx.accepted_messages().len()
        ),
        (1, 0)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn recipients_beyond_the_daily_limit_go_to_the_second_host() {
    let mut env = TestEnv::new().await;
    env.load_manifests(DAILY_QUOTA_MANIFEST);
    let first = env.start_host("one.test", accept_all_commands).await;
    let second = env.start_host("two.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a", "b", "c"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered, Delivered, Deferred]);
    assert_eq!(results[2].enhanced, "4.4.5");
    env.queue.retry_deferred(id, &results);
    let results = env.queue.wait_for_results(id, 1).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    let next = env.queue.append("d.test", &["d"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(next, 0).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    let (first, second) = (first.accepted_messages(), second.accepted_messages());
    assert_eq!((first.len(), second.len()), (1, 2));
    assert_eq!(first[0].to, ["a@d.test", "b@d.test"]);
    assert_eq!(second[0].to, ["c@d.test"]);
    assert_eq!(second[1].to, ["d@d.test"]);
    node.shut_down().await;
}

/// Returns manifests in which the pool and the tenant `default` use the same smart host, each with
/// its own `limits`.
fn shared_host_manifests(pool_limits: &str, tenant_limits: &str) -> String {
    let own = format!("tls: Opportunistic, limits: {{{tenant_limits}}}");
    format!(
        "{}---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHosts: [{{host: one.test, port: PORT, tls: Opportunistic, \
         limits: {{{pool_limits}}}}}]}}}}\n",
        TENANT_SMART_HOST_MANIFEST.replace("tls: Opportunistic", &own)
    )
}

async fn assert_another_tenant_is_delivered(env: &TestEnv) {
    for _ in 0..3 {
        let id = env
            .queue
            .append_customized("d.test", &["x"], SAMPLE_MESSAGE, |handout| {
                handout.message.as_mut().unwrap().tenant = "other".into();
            });
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [Delivered]
        );
    }
}

#[tokio::test]
async fn a_tenants_rate_for_a_shared_smart_host_limits_only_its_own_mail() {
    let mut env = TestEnv::new().await;
    env.load_manifests(&shared_host_manifests(
        "messagesPerSecond: 100",
        "messagesPerHour: 1",
    ));
    let host = env.start_host("one.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let first = env.queue.append("d.test", &["first"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(first, 0).await),
        [Delivered]
    );
    env.queue.append("d.test", &["second"], SAMPLE_MESSAGE);
    assert_another_tenant_is_delivered(&env).await;
    assert_eq!(host.accepted_messages().len(), 4);
    node.shut_down().await;
}

#[tokio::test]
async fn tenant_smart_host_pause_does_not_affect_other_tenants() {
    let mut env = TestEnv::new().await;
    let rule = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: relay}\n\
                spec: {access: {networks: [10.0.0.0/8]}, \
                pacing: {replies: [{name: busy, text: [busy], action: PauseProvider}]}}\n";
    env.load_manifests(&format!("{}---\n{rule}", shared_host_manifests("", "")));
    let refuses_first = |verb: &str, seen| match (verb, seen) {
        ("MAIL", 0) => reply_with("451 4.7.0 busy"),
        _ => ServerAction::Normal,
    };
    let _host = env.start_host("one.test", refuses_first).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["first"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Deferred]
    );
    assert_another_tenant_is_delivered(&env).await;
    node.shut_down().await;
}
