//! Smart hosts with `limits.recipientsPerMessage`.

use std::time::Duration;

use proto::v1::Verdict::{Deferred, Delivered, Failed};

use crate::support::remote::{Action, Remote, say};
use crate::support::{TEST_TIMEOUT, TestEnv, eventually, verdicts};

const BODY: &str = "Subject: x\r\n\r\nx\r\n";
const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];
const IN_PAIRS: &str =
    "{host: one.test, port: PORT, tls: Opportunistic, limits: {recipientsPerMessage: 2}}";

async fn world_with(smart_hosts: &str) -> TestEnv {
    let mut world = TestEnv::new().await;
    world.declare(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHosts: [{smart_hosts}]}}}}\n"
    ));
    world
}

/// The local parts of each accepted transaction.
fn batches(remote: &Remote) -> Vec<String> {
    let taken = remote.taken();
    let each = taken.iter().map(|one| one.to.concat());
    each.map(|to| to.replace("@d.test", "")).collect()
}

#[tokio::test]
async fn a_refused_batch_does_not_hold_up_the_next_ones() {
    for (verb, times, reply, first) in [
        ("DOT", 0_usize, "", Delivered),
        ("RCPT", 2, "550 5.1.1 no such user", Failed),
        ("RCPT", 2, "450 4.2.0 try later", Deferred),
        ("DOT", 1, "554 5.6.0 refused", Failed),
        ("DOT", 1, "451 4.3.0 try later", Deferred),
    ] {
        let mut world = world_with(IN_PAIRS).await;
        let script = move |at: &str, nth: usize| {
            if at == verb && nth < times {
                say(reply)
            } else {
                Action::Normal
            }
        };
        let remote = world.remote("one.test", script).await;
        let node = world.node(world.long_timeout_config()).await;
        let id = world.queue.append("d.test", &FIVE, BODY);
        let results = world.queue.results(id, 0).await;
        let expected = [first, first, Delivered, Delivered, Delivered];
        assert_eq!(verdicts(&results), expected, "{reply}: {results:?}");
        assert_eq!(batches(&remote), ["ab", "cd", "e"][times.min(1)..]);
        assert_eq!(remote.count("EHLO"), 1, "{reply}");
        node.shut_down().await;
    }
}

#[tokio::test]
async fn account_rejection_applies_to_all_batches() {
    let mut world = world_with(IN_PAIRS).await;
    let script = |verb: &str, _: usize| match verb {
        "DOT" => say("550 5.4.5 Daily user sending limit exceeded"),
        _ => Action::Normal,
    };
    let remote = world.remote("one.test", script).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &FIVE, BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred; 5]);
    assert!(results.iter().all(|one| one.code == 550), "{results:?}");
    assert_eq!(remote.count("MAIL"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn the_second_host_gets_every_deferred_batch() {
    let second = "{host: two.test, port: PORT, tls: Opportunistic}";
    let mut world = world_with(&format!("{IN_PAIRS}, {second}")).await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => say("554 5.6.0 refused"),
        ("DOT", _) => say("451 4.3.0 try later"),
        _ => Action::Normal,
    };
    world.remote("one.test", script).await;
    let second = world.remote("two.test", |_, _| Action::Normal).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &FIVE, BODY);
    let results = world.queue.results(id, 0).await;
    let expected = [Delivered, Delivered, Failed, Failed, Delivered];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(batches(&second), ["abe"]);
    node.shut_down().await;
}

#[tokio::test]
async fn each_recipient_counts_once_against_the_daily_limit() {
    let mut world = world_with(&IN_PAIRS.replace("2}", "2, recipientsPerDay: 3}")).await;
    let remote = world.remote("one.test", |_, _| Action::Normal).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &FIVE, BODY);
    let results = world.queue.results(id, 0).await;
    let expected = [Delivered, Delivered, Delivered, Deferred, Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(batches(&remote), ["ab", "c"]);
    node.shut_down().await;
}

#[tokio::test]
async fn only_the_batch_in_flight_is_in_doubt_in_the_journal() {
    let mut world = world_with(IN_PAIRS).await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => Action::Hang,
        _ => Action::Normal,
    };
    let remote = world.remote("one.test", script).await;
    let mut config = world.long_timeout_config();
    let settings = config.settings.as_mut().unwrap();
    (settings.final_reply_timeout, settings.drain) = (2 * TEST_TIMEOUT, Duration::from_millis(300));
    let node = world.node(config).await;
    let id = world.queue.append("d.test", &FIVE, BODY);
    eventually("the second dot", || {
        (remote.count("DOT") == 2).then_some(())
    })
    .await;
    // Shutdown settles the journaled results.
    node.shut_down().await;
    let results = world.queue.results(id, 0).await;
    let expected = [Delivered, Delivered, Deferred, Deferred, Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    let in_doubt: Vec<bool> = results.iter().map(|one| one.ambiguous).collect();
    assert_eq!(in_doubt, [false, false, true, true, false]);
}

#[tokio::test]
async fn a_batch_in_doubt_ends_the_attempt() {
    let mut world = world_with(IN_PAIRS).await;
    let script = |verb: &str, _: usize| match verb {
        "DOT" => say("354 go on"),
        _ => Action::Normal,
    };
    let remote = world.remote("one.test", script).await;
    let node = world.node(world.long_timeout_config()).await;
    let id = world.queue.append("d.test", &FIVE, BODY);
    let results = world.queue.results(id, 0).await;
    let in_doubt: Vec<bool> = results.iter().map(|one| one.ambiguous).collect();
    assert_eq!(in_doubt, [true, true, false, false, false], "{results:?}");
    assert_eq!(remote.count("MAIL"), 1);
    node.shut_down().await;
}
