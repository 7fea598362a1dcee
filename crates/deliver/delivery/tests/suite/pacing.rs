//! Tests shared MX hosts, provider limits and reply rules on one node. The fake queue does not
//! allocate cluster-wide limits, so the node enforces them locally.

use std::time::Duration;

use proto::v1::Verdict::{Deferred, Delivered, Failed};

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const SAMPLE_MESSAGE: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";

pub fn load_pacing_config(env: &mut TestEnv, pacing: &str) {
    env.load_manifests(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\nspec:\n  pacing: {pacing}\n"
    ));
}

fn script_replying_to_verb(
    verb: &'static str,
    reply: &'static str,
) -> impl Fn(&str, usize) -> ServerAction {
    move |command, _| {
        if command == verb {
            reply_with(reply)
        } else {
            ServerAction::Normal
        }
    }
}

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

#[tokio::test]
async fn domains_with_the_same_hosts_share_a_connection() {
    let mut env = TestEnv::new().await;
    let host = env.start_host("mx.host.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    for (preference, domain) in [(10, "a.test"), (20, "b.test"), (5, "c.test")] {
        env.set_mx(domain, &[(preference, "mx.host.test")]);
        let id = env.queue.append(domain, &["x"], SAMPLE_MESSAGE);
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [Delivered]
        );
    }
    assert_eq!(host.connection_count(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn shared_site_error_names_each_domain() {
    let env = TestEnv::new().await;
    let node = env.start_node(env.node_config()).await;
    let ids = ["a.test", "b.test"].map(|domain| {
        env.set_mx(domain, &[(10, "gone.test")]);
        (domain, env.queue.append(domain, &["x"], SAMPLE_MESSAGE))
    });
    for (domain, id) in ids {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            results[0].text,
            format!("no MX host of {domain} resolves to an IP address")
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn provider_connection_limit_is_shared_by_its_hosts() {
    let mut env = TestEnv::new().await;
    load_pacing_config(
        &mut env,
        "{providers: [{name: p, mx: [p.test], limits: {connections: 1}}]}",
    );
    let one = env.start_mx_host("one.p.test", accept_all_commands).await;
    let two = env.start_mx_host("two.p.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    for (domain, other) in [
        ("one.p.test", &two),
        ("two.p.test", &one),
        ("one.p.test", &two),
    ] {
        let id = env.queue.append(domain, &["x"], SAMPLE_MESSAGE);
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [Delivered]
        );
        assert_eq!(other.record().open, 0);
    }
    assert_eq!((one.step_count("QUIT"), two.step_count("QUIT")), (1, 1));
    node.shut_down().await;
}

#[tokio::test]
async fn throttling_reply_pauses_all_sites_of_provider() {
    let mut env = TestEnv::new().await;
    let rules =
        "[{name: busy, provider: p, text: [busy], action: PauseProvider, pauseSeconds: 600}]";
    load_pacing_config(
        &mut env,
        &format!("{{providers: [{{name: p, mx: [p.test]}}], replies: {rules}}}"),
    );
    env.set_mx("a.test", &[(1, "one.p.test"), (2, "two.p.test")]);
    env.set_mx("b.test", &[(1, "two.p.test")]);
    let _one = env
        .start_host(
            "one.p.test",
            script_replying_to_verb("MAIL", "451 4.7.0 busy"),
        )
        .await;
    let two = env.start_host("two.p.test", accept_all_commands).await;
    let _other = env.start_mx_host("other.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("a.test", &["x"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!((results[0].verdict(), results[0].code), (Deferred, 451));
    let paused = env.queue.append("b.test", &["x"], SAMPLE_MESSAGE);
    let parked = eventually("the lane is parked", || {
        let state = env.queue.state.lock();
        let busy = state.busy.iter().find(|busy| busy.destination == "b.test");
        busy.filter(|_| state.released.contains(&paused)).cloned()
    });
    let parked = parked.await;
    assert_eq!(
        parked.reason,
        "p asked this relay to pause mail: 451 4.7.0 busy"
    );
    assert_eq!(parked.lane.expect("a lane").tenant, "default");
    let id = env.queue.append("other.test", &["x"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Delivered]
    );
    assert_eq!(two.connection_count(), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn a_paused_sender_holds_up_no_other_tenant() {
    let mut env = TestEnv::new().await;
    load_pacing_config(
        &mut env,
        "{replies: [{name: yours, text: [your domain], action: PauseSender}]}",
    );
    let refuses_first = |verb: &str, seen| match (verb, seen) {
        ("MAIL", 0) => reply_with("451 4.7.0 too much from your domain"),
        _ => ServerAction::Normal,
    };
    let host = env.start_mx_host("d.test", refuses_first).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["first"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Deferred]
    );
    env.queue.append("d.test", &["same"], SAMPLE_MESSAGE);
    let other = env
        .queue
        .append_customized("d.test", &["other"], SAMPLE_MESSAGE, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
    assert_eq!(
        verdicts(&env.queue.wait_for_results(other, 0).await),
        [Delivered]
    );
    let taken: Vec<_> = host
        .accepted_messages()
        .into_iter()
        .flat_map(|one| one.to)
        .collect();
    assert_eq!(taken, ["other@d.test"]);
    node.shut_down().await;
}

#[tokio::test]
async fn foreign_mx_host_cannot_throttle_provider() {
    let mut env = TestEnv::new().await;
    load_pacing_config(&mut env, "{providers: [{name: p, mx: [p.test]}]}");
    env.set_mx("odd.test", &[(1, "gone.p.test"), (2, "own.test")]);
    let _own = env
        .start_host(
            "own.test",
            script_replying_to_verb("MAIL", "421 4.7.0 slow down"),
        )
        .await;
    let good = env.start_mx_host("d.p.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("odd.test", &["x"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Deferred]
    );
    // Send 20 messages to the real provider. If it had been throttled, the node would keep only
    // four of them leased.
    (0..20).for_each(|_| {
        env.queue.append("d.p.test", &["x"], SAMPLE_MESSAGE);
    });
    eventually("all are taken", || {
        (good.accepted_messages().len() == 20).then_some(())
    })
    .await;
    node.shut_down().await;
}

#[tokio::test]
async fn reply_rules_override_bounce_decision() {
    let mut env = TestEnv::new().await;
    let rules = "[{name: wait, text: [migrating], action: RetryLater}, {name: never, text: [closed], action: Return}]";
    load_pacing_config(&mut env, &format!("{{replies: {rules}}}"));
    let _a = env
        .start_mx_host(
            "a.test",
            script_replying_to_verb("RCPT", "550 5.1.1 migrating"),
        )
        .await;
    let _b = env
        .start_mx_host(
            "b.test",
            script_replying_to_verb("RCPT", "450 4.2.1 account closed"),
        )
        .await;
    let node = env.start_node(env.node_config()).await;
    for (domain, expected) in [
        ("a.test", (Deferred, "4.1.1")),
        ("b.test", (Failed, "5.2.1")),
    ] {
        let id = env.queue.append(domain, &["x"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!((results[0].verdict(), &*results[0].enhanced), expected);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn echoed_local_part_does_not_match_reply_rules() {
    let mut env = TestEnv::new().await;
    let rules = "[{name: never, text: [closed], action: Return}]";
    load_pacing_config(&mut env, &format!("{{replies: {rules}}}"));
    let refuses = script_replying_to_verb("RCPT", "450 4.3.0 mailbox closed is locked");
    let _host = env.start_mx_host("d.test", refuses).await;
    let node = env.start_node(env.node_config()).await;
    for (recipient, expected) in [("closed", Deferred), ("ann", Failed)] {
        let id = env.queue.append("d.test", &[recipient], SAMPLE_MESSAGE);
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [expected]
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn deferral_tries_two_hosts_then_all_on_later_attempts() {
    let mut env = TestEnv::new().await;
    env.set_mx(
        "d.test",
        &[(1, "one.test"), (2, "two.test"), (3, "three.test")],
    );
    let _one = env
        .start_host(
            "one.test",
            script_replying_to_verb("RCPT", "451 4.3.0 later"),
        )
        .await;
    let two = env
        .start_host(
            "two.test",
            script_replying_to_verb("RCPT", "451 4.3.0 later"),
        )
        .await;
    let three = env.start_host("three.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["x"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Deferred]
    );
    assert_eq!((two.step_count("RCPT"), three.step_count("RCPT")), (1, 0));
    let id = env
        .queue
        .append_customized("d.test", &["x"], SAMPLE_MESSAGE, |handout| {
            handout.attempts = 2
        });
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Delivered]
    );
    node.shut_down().await;
}

#[tokio::test]
async fn a_tenants_rate_holds_back_its_own_mail_only() {
    let mut env = TestEnv::new().await;
    load_pacing_config(
        &mut env,
        "{tenants: [{name: default, limits: {messagesPerHour: 1}}]}",
    );
    let host = env.start_mx_host("d.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["first"], SAMPLE_MESSAGE);
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Delivered]
    );
    env.queue.append("d.test", &["second"], SAMPLE_MESSAGE);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let other = env
        .queue
        .append_customized("d.test", &["other"], SAMPLE_MESSAGE, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
    assert_eq!(
        verdicts(&env.queue.wait_for_results(other, 0).await),
        [Delivered]
    );
    assert_eq!(host.accepted_messages().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn idle_connections_close_at_node_limit() {
    let mut env = TestEnv::new().await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().connections = 2;
    let node = env.start_node(config).await;
    for domain in ["a.test", "b.test", "c.test", "d.test"] {
        env.start_mx_host(domain, accept_all_commands).await;
        let id = env.queue.append(domain, &["x"], SAMPLE_MESSAGE);
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [Delivered]
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn new_node_delivers_nothing_until_it_knows_the_pauses() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |_, _| ServerAction::Normal)
        .await;
    let (_silent, address) = fake_queue::bind_loopback().await;
    env.queue.set_control_leader(&address);
    let id = env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let node = env.spawn_node(env.node_config());
    // Longer than the delay after which the node logs a warning.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(remote.step_count("CONNECT"), 0);
    env.queue.set_control_leader(&env.queue.address);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered]);
    node.shut_down().await;
}
