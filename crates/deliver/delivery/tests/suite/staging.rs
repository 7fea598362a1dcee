//! Tests LMTP targets and the delivery restrictions of test relays.

use proto::v1::Verdict;

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, verdicts};

const SAMPLE_MESSAGE: &str = "Subject: x\r\n\r\nbody\r\n";

#[tokio::test]
async fn lmtp_target_gives_one_result_per_recipient() {
    let mut env = TestEnv::new().await;
    let declared = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: d}
spec: {domain: d.test, inbound: {targets: [{host: next.test, port: PORT, protocol: LMTP}]}}
";
    env.load_manifests(declared);
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => reply_with("552 5.2.2 mailbox full"),
        ("DOT", 2) => reply_with("451 4.3.0 later"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("next.test", script).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a", "b", "c"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    let expected = [Verdict::Delivered, Verdict::Failed, Verdict::Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(remote.accepted_messages()[0].to, ["a@d.test"]);
    assert_eq!(remote.step_count("EHLO"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn only_to_blocks_or_redirects_other_recipients() {
    let cluster = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: relay}
spec: {delivery: {onlyTo: [ok.test, ann@d.test]REDIRECT}}
";
    for redirects in [false, true] {
        let mut env = TestEnv::new().await;
        let redirect = if redirects {
            ", redirectTo: qa@ok.test"
        } else {
            ""
        };
        env.load_manifests(&cluster.replace("REDIRECT", redirect));
        let good = |_: &str, _: usize| ServerAction::Normal;
        let ok = env.start_mx_host("ok.test", good).await;
        let other = env.start_mx_host("d.test", good).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("ok.test", &["a"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let id = env.queue.append("d.test", &["bob"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        let mixed = env.queue.append("d.test", &["ann", "bob"], SAMPLE_MESSAGE);
        let both = env.queue.wait_for_results(mixed, 0).await;
        assert_eq!(both[0].verdict(), Verdict::Delivered, "{both:?}");
        assert_eq!(other.accepted_messages().len(), 1);
        assert_eq!(other.accepted_messages()[0].to, ["ann@d.test"]);
        if redirects {
            assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
            assert_eq!(ok.accepted_messages()[1].to, ["qa@ok.test"]);
            assert_eq!(both[1].verdict(), Verdict::Deferred, "{both:?}");
            env.queue.retry_deferred(mixed, &both);
            let rest = env.queue.wait_for_results(mixed, 1).await;
            assert_eq!(verdicts(&rest), [Verdict::Delivered], "{rest:?}");
            assert_eq!(ok.accepted_messages()[2].to, ["qa@ok.test"]);
        } else {
            for result in [&results[0], &both[1]] {
                assert_eq!(result.verdict(), Verdict::Failed, "{result:?}");
                assert!(result.text.contains("onlyTo"), "{result:?}");
            }
        }
        node.shut_down().await;
    }
}

const REDIRECT_TO_CLUSTER_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: relay}
spec: {delivery: {onlyTo: [ann@d.test], redirectTo: qa@ok.test}}
";

fn defer_all_recipients(verb: &str, _: usize) -> ServerAction {
    match verb {
        "RCPT" => reply_with("450 4.2.0 later"),
        _ => ServerAction::Normal,
    }
}

#[tokio::test]
async fn redirected_recipients_get_one_copy_while_an_allowed_one_is_deferred() {
    let mut env = TestEnv::new().await;
    env.load_manifests(REDIRECT_TO_CLUSTER_YAML);
    let ok = env
        .start_mx_host("ok.test", |_, _| ServerAction::Normal)
        .await;
    let other = env.start_mx_host("d.test", defer_all_recipients).await;
    let node = env.start_node(env.node_config()).await;
    let id = env
        .queue
        .append("d.test", &["ann", "bob", "cy"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Deferred; 3], "{results:?}");
    env.queue.retry_deferred(id, &results);
    let results = env.queue.wait_for_results(id, 1).await;
    let expected = [Verdict::Deferred, Verdict::Delivered, Verdict::Delivered];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(ok.accepted_messages()[0].to, ["qa@ok.test"]);
    let is_noted = |n: usize| results[n].text.contains("redirected to qa@ok.test");
    assert_eq!([0, 1, 2].map(is_noted), [false, true, true], "{results:?}");
    assert_eq!((ok.step_count("RCPT"), other.step_count("RCPT")), (1, 1));
    node.shut_down().await;
}

#[tokio::test]
async fn excluded_recipient_keeps_result_after_failover() {
    let mut env = TestEnv::new().await;
    env.load_manifests(REDIRECT_TO_CLUSTER_YAML);
    env.set_mx("d.test", &[(10, "one.test"), (20, "two.test")]);
    let _first = env.start_host("one.test", defer_all_recipients).await;
    let _second = env
        .start_host("two.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["ann", "bob"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered, Verdict::Deferred]);
    node.shut_down().await;
}

#[tokio::test]
async fn caught_recipients_go_only_to_the_inbox_and_wait_while_it_defers() {
    let mut env = TestEnv::new().await;
    env.load_manifests(&REDIRECT_TO_CLUSTER_YAML.replace(
        "redirectTo: qa@ok.test",
        "catch: {host: inbox.test, port: PORT}",
    ));
    let inbox = env.start_host("inbox.test", defer_all_recipients).await;
    let other = env
        .start_mx_host("d.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["ann", "bob"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered, Verdict::Deferred]);
    env.queue.retry_deferred(id, &results);
    let results = env.queue.wait_for_results(id, 1).await;
    assert_eq!(verdicts(&results), [Verdict::Deferred], "{results:?}");
    assert_eq!(other.accepted_messages()[0].to, ["ann@d.test"]);
    assert_eq!((inbox.step_count("RCPT"), other.step_count("RCPT")), (1, 1));
    node.shut_down().await;
}
