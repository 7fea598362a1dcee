//! Tests LMTP targets and the delivery restrictions of test relays.

use proto::v1::Verdict;

use crate::support::remote::{Action, say};
use crate::support::{TestEnv, verdicts};

const BODY: &str = "Subject: x\r\n\r\nbody\r\n";

#[tokio::test]
async fn a_target_that_speaks_lmtp_answers_for_each_recipient() {
    let mut world = TestEnv::new().await;
    let declared = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: d}
spec: {domain: d.test, inbound: {targets: [{host: next.test, port: PORT, protocol: LMTP}]}}
";
    world.declare(declared);
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => say("552 5.2.2 mailbox full"),
        ("DOT", 2) => say("451 4.3.0 later"),
        _ => Action::Normal,
    };
    let remote = world.remote("next.test", script).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["a", "b", "c"], BODY);
    let results = world.queue.results(id, 0).await;
    let expected = [Verdict::Delivered, Verdict::Failed, Verdict::Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(remote.taken()[0].to, ["a@d.test"]);
    assert_eq!(remote.count("EHLO"), 0);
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
        let mut world = TestEnv::new().await;
        let redirect = match redirects {
            true => ", redirectTo: qa@ok.test",
            false => "",
        };
        world.declare(&cluster.replace("REDIRECT", redirect));
        let good = |_: &str, _: usize| Action::Normal;
        let ok = world.domain("ok.test", good).await;
        let other = world.domain("d.test", good).await;
        let node = world.node(world.config()).await;
        let id = world.queue.append("ok.test", &["a"], BODY);
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let id = world.queue.append("d.test", &["bob"], BODY);
        let results = world.queue.results(id, 0).await;
        let mixed = world.queue.append("d.test", &["ann", "bob"], BODY);
        let both = world.queue.results(mixed, 0).await;
        assert_eq!(both[0].verdict(), Verdict::Delivered, "{both:?}");
        assert_eq!(other.taken().len(), 1);
        assert_eq!(other.taken()[0].to, ["ann@d.test"]);
        if redirects {
            assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
            assert_eq!(ok.taken()[1].to, ["qa@ok.test"]);
            assert_eq!(both[1].verdict(), Verdict::Deferred, "{both:?}");
            world.queue.retry_deferred(mixed, &both);
            let rest = world.queue.results(mixed, 1).await;
            assert_eq!(verdicts(&rest), [Verdict::Delivered], "{rest:?}");
            assert_eq!(ok.taken()[2].to, ["qa@ok.test"]);
        } else {
            for result in [&results[0], &both[1]] {
                assert_eq!(result.verdict(), Verdict::Failed, "{result:?}");
                assert!(result.text.contains("onlyTo"), "{result:?}");
            }
        }
        node.shut_down().await;
    }
}

const REDIRECTING: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: relay}
spec: {delivery: {onlyTo: [ann@d.test], redirectTo: qa@ok.test}}
";

fn greylist(verb: &str, _: usize) -> Action {
    match verb {
        "RCPT" => say("450 4.2.0 later"),
        _ => Action::Normal,
    }
}

#[tokio::test]
async fn redirected_recipients_get_one_copy_while_an_allowed_one_is_deferred() {
    let mut world = TestEnv::new().await;
    world.declare(REDIRECTING);
    let ok = world.domain("ok.test", |_, _| Action::Normal).await;
    let other = world.domain("d.test", greylist).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["ann", "bob", "cy"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Deferred; 3], "{results:?}");
    world.queue.retry_deferred(id, &results);
    let results = world.queue.results(id, 1).await;
    let expected = [Verdict::Deferred, Verdict::Delivered, Verdict::Delivered];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(ok.taken()[0].to, ["qa@ok.test"]);
    let is_noted = |n: usize| results[n].text.contains("redirected to qa@ok.test");
    assert_eq!([0, 1, 2].map(is_noted), [false, true, true], "{results:?}");
    assert_eq!((ok.count("RCPT"), other.count("RCPT")), (1, 1));
    node.shut_down().await;
}

#[tokio::test]
async fn excluded_recipient_keeps_result_after_failover() {
    let mut world = TestEnv::new().await;
    world.declare(REDIRECTING);
    world.mx("d.test", &[(10, "one.test"), (20, "two.test")]);
    let _first = world.remote("one.test", greylist).await;
    let _second = world.remote("two.test", |_, _| Action::Normal).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["ann", "bob"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered, Verdict::Deferred]);
    node.shut_down().await;
}

#[tokio::test]
async fn caught_recipients_go_only_to_the_inbox_and_wait_while_it_defers() {
    let mut world = TestEnv::new().await;
    world.declare(&REDIRECTING.replace(
        "redirectTo: qa@ok.test",
        "catch: {host: inbox.test, port: PORT}",
    ));
    let inbox = world.remote("inbox.test", greylist).await;
    let other = world.domain("d.test", |_, _| Action::Normal).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["ann", "bob"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Verdict::Delivered, Verdict::Deferred]);
    world.queue.retry_deferred(id, &results);
    let results = world.queue.results(id, 1).await;
    assert_eq!(verdicts(&results), [Verdict::Deferred], "{results:?}");
    assert_eq!(other.taken()[0].to, ["ann@d.test"]);
    assert_eq!((inbox.count("RCPT"), other.count("RCPT")), (1, 1));
    node.shut_down().await;
}
