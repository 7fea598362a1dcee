//! Smart hosts with `limits.recipientsPerMessage`.

use std::time::Duration;

use proto::v1::Verdict::{Deferred, Delivered, Failed};

use crate::support::remote::{ScriptedHost, ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const SAMPLE_MESSAGE: &str = "Subject: x\r\n\r\nx\r\n";
const FIVE_RECIPIENTS: [&str; 5] = ["a", "b", "c", "d", "e"];
const TWO_RECIPIENT_SMART_HOST: &str =
    "{host: one.test, port: PORT, tls: Opportunistic, limits: {recipientsPerMessage: 2}}";

async fn env_with_smart_hosts(smart_hosts: &str) -> TestEnv {
    let mut env = TestEnv::new().await;
    env.load_manifests(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHosts: [{smart_hosts}]}}}}\n"
    ));
    env
}

/// Returns the concatenated recipient local parts of each transaction that `remote` accepted.
fn recipients_per_transaction(remote: &ScriptedHost) -> Vec<String> {
    let taken = remote.accepted_messages();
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
        let mut env = env_with_smart_hosts(TWO_RECIPIENT_SMART_HOST).await;
        let script = move |at: &str, nth: usize| {
            if at == verb && nth < times {
                reply_with(reply)
            } else {
                ServerAction::Normal
            }
        };
        let remote = env.start_host("one.test", script).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        let expected = [first, first, Delivered, Delivered, Delivered];
        assert_eq!(verdicts(&results), expected, "{reply}: {results:?}");
        assert_eq!(
            recipients_per_transaction(&remote),
            ["ab", "cd", "e"][times.min(1)..]
        );
        assert_eq!(remote.step_count("EHLO"), 1, "{reply}");
        node.shut_down().await;
    }
}

#[tokio::test]
async fn account_rejection_applies_to_all_batches() {
    let mut env = env_with_smart_hosts(TWO_RECIPIENT_SMART_HOST).await;
    let script = |verb: &str, _: usize| match verb {
        "DOT" => reply_with("550 5.4.5 Daily user sending limit exceeded"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("one.test", script).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred; 5]);
    assert!(results.iter().all(|one| one.code == 550), "{results:?}");
    assert_eq!(remote.step_count("MAIL"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn the_second_host_gets_every_deferred_batch() {
    let second = "{host: two.test, port: PORT, tls: Opportunistic}";
    let mut env = env_with_smart_hosts(&format!("{TWO_RECIPIENT_SMART_HOST}, {second}")).await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => reply_with("554 5.6.0 refused"),
        ("DOT", _) => reply_with("451 4.3.0 try later"),
        _ => ServerAction::Normal,
    };
    env.start_host("one.test", script).await;
    let second = env
        .start_host("two.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    let expected = [Delivered, Delivered, Failed, Failed, Delivered];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(recipients_per_transaction(&second), ["abe"]);
    node.shut_down().await;
}

#[tokio::test]
async fn each_recipient_counts_once_against_the_daily_limit() {
    let mut env =
        env_with_smart_hosts(&TWO_RECIPIENT_SMART_HOST.replace("2}", "2, recipientsPerDay: 3}"))
            .await;
    let remote = env
        .start_host("one.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    let expected = [Delivered, Delivered, Delivered, Deferred, Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    assert_eq!(recipients_per_transaction(&remote), ["ab", "c"]);
    node.shut_down().await;
}

#[tokio::test]
async fn journal_marks_only_in_flight_batch_ambiguous() {
    let mut env = env_with_smart_hosts(TWO_RECIPIENT_SMART_HOST).await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("DOT", 1) => ServerAction::Hang,
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("one.test", script).await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().drain_timeout = Duration::from_millis(300);
    let node = env.start_node(config).await;
    let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
    eventually("the second dot", || {
        (remote.step_count("DOT") == 2).then_some(())
    })
    .await;
    // Shut down while the second batch awaits its reply. The node then reports the results stored
    // in its crash journal.
    node.shut_down().await;
    let results = env.queue.wait_for_results(id, 0).await;
    let expected = [Delivered, Delivered, Deferred, Deferred, Deferred];
    assert_eq!(verdicts(&results), expected, "{results:?}");
    let in_doubt: Vec<bool> = results.iter().map(|one| one.ambiguous).collect();
    assert_eq!(in_doubt, [false, false, true, true, false]);
}

#[tokio::test]
async fn ambiguous_batch_ends_the_attempt() {
    let mut env = env_with_smart_hosts(TWO_RECIPIENT_SMART_HOST).await;
    let script = |verb: &str, _: usize| match verb {
        "DOT" => reply_with("354 go on"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("one.test", script).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &FIVE_RECIPIENTS, SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    let in_doubt: Vec<bool> = results.iter().map(|one| one.ambiguous).collect();
    assert_eq!(in_doubt, [true, true, false, false, false], "{results:?}");
    assert_eq!(remote.step_count("MAIL"), 1);
    node.shut_down().await;
}
