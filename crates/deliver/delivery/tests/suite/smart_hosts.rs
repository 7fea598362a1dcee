//! Tests smart host selection by author domain and daily quota.

use proto::v1::Verdict::{Deferred, Delivered};

use crate::support::remote::{Action, say};
use crate::support::{TestEnv, verdicts};

const BODY: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";

const OWN_PROVIDER: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: default}
spec: {domain: shop.example, outbound: {networks: [10.0.0.0/8], smartHosts: [{host: one.test, port: PORT, tls: Opportunistic}]}}
";

const TWO_A_DAY: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec:
  egress:
    smartHosts:
      - {host: one.test, port: PORT, tls: Opportunistic, limits: {recipientsPerDay: 2}}
      - {host: two.test, port: PORT, tls: Opportunistic}
";

fn good(_: &str, _: usize) -> Action {
    Action::Normal
}

#[tokio::test]
async fn mail_whose_author_cannot_be_read_waits_and_takes_no_other_route() {
    let mut world = TestEnv::new().await;
    world.declare(OWN_PROVIDER);
    let provider = world.remote("one.test", good).await;
    let mx = world.domain("d.test", good).await;
    let node = world.node(world.long_timeout_config()).await;
    world.queue.state.lock().failing_fetches = 1;
    let large = format!("{BODY}{}", "a line of a large message\r\n".repeat(40_000));
    let id = world.queue.append("d.test", &["a"], large);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred], "{results:?}");
    assert_eq!(results[0].enhanced, "4.3.0");
    world.queue.requeue(id);
    let results = world.queue.results(id, 1).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    assert_eq!((provider.taken().len(), mx.taken().len()), (1, 0));
    node.shut_down().await;
}

#[tokio::test]
async fn recipients_beyond_the_daily_limit_go_to_the_second_host() {
    let mut world = TestEnv::new().await;
    world.declare(TWO_A_DAY);
    let first = world.remote("one.test", good).await;
    let second = world.remote("two.test", good).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &["a", "b", "c"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered, Delivered, Deferred]);
    assert_eq!(results[2].enhanced, "4.4.5");
    world.queue.retry_deferred(id, &results);
    let results = world.queue.results(id, 1).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    let next = world.queue.append("d.test", &["d"], BODY);
    let results = world.queue.results(next, 0).await;
    assert_eq!(verdicts(&results), [Delivered], "{results:?}");
    let (first, second) = (first.taken(), second.taken());
    assert_eq!((first.len(), second.len()), (1, 2));
    assert_eq!(first[0].to, ["a@d.test", "b@d.test"]);
    assert_eq!(second[0].to, ["c@d.test"]);
    assert_eq!(second[1].to, ["d@d.test"]);
    node.shut_down().await;
}

/// The pool and the tenant `default` name the same server, each with its own `limits`.
fn shared_host(of_pool: &str, of_tenant: &str) -> String {
    let own = format!("tls: Opportunistic, limits: {{{of_tenant}}}");
    format!(
        "{}---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHosts: [{{host: one.test, port: PORT, tls: Opportunistic, \
         limits: {{{of_pool}}}}}]}}}}\n",
        OWN_PROVIDER.replace("tls: Opportunistic", &own)
    )
}

async fn assert_another_tenant_is_delivered(world: &TestEnv) {
    for _ in 0..3 {
        let id = world.queue.append_with("d.test", &["x"], BODY, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
        assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    }
}

#[tokio::test]
async fn a_tenants_rate_for_a_shared_smart_host_limits_only_its_own_mail() {
    let mut world = TestEnv::new().await;
    world.declare(&shared_host("messagesPerSecond: 100", "messagesPerHour: 1"));
    let host = world.remote("one.test", good).await;
    let node = world.node(world.long_timeout_config()).await;
    let first = world.queue.append("d.test", &["first"], BODY);
    assert_eq!(verdicts(&world.queue.results(first, 0).await), [Delivered]);
    world.queue.append("d.test", &["second"], BODY);
    assert_another_tenant_is_delivered(&world).await;
    assert_eq!(host.taken().len(), 4);
    node.shut_down().await;
}

#[tokio::test]
async fn a_pause_at_a_tenants_own_smart_host_stops_nobody_else() {
    let mut world = TestEnv::new().await;
    let rule = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: relay}\n\
                spec: {access: {networks: [10.0.0.0/8]}, \
                pacing: {replies: [{name: busy, text: [busy], action: PauseProvider}]}}\n";
    world.declare(&format!("{}---\n{rule}", shared_host("", "")));
    let refuses_first = |verb: &str, seen| match (verb, seen) {
        ("MAIL", 0) => say("451 4.7.0 busy"),
        _ => Action::Normal,
    };
    let _host = world.remote("one.test", refuses_first).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &["first"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Deferred]);
    assert_another_tenant_is_delivered(&world).await;
    node.shut_down().await;
}
