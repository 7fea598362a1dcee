//! Tests the lease protocol over real streams: stopping when the queue is unreachable, reconnecting
//! broken streams, and replaying the journal after a restart.

use std::time::Duration;

use message::Ulid;
use proto::v1::Verdict;

use crate::support::remote::ServerAction;
use crate::support::{TestEnv, eventually};

/// Asserts that both recipients of a message were settled as ambiguous deferrals.
async fn assert_ambiguous_deferrals(env: &TestEnv, message: Ulid) {
    let results = env.queue.wait_for_results(message, 0).await;
    let got: Vec<_> = results
        .iter()
        .map(|result| (result.recipient, result.verdict(), result.ambiguous))
        .collect();
    assert_eq!(
        got,
        [(0, Verdict::Deferred, true), (1, Verdict::Deferred, true)]
    );
}

#[tokio::test]
async fn node_that_lost_its_leases_sends_no_final_dot() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |verb, _| match verb {
            "DATA" => ServerAction::Wait,
            _ => ServerAction::Normal,
        })
        .await;
    let node = env.start_node(env.config_with_short_leases()).await;
    let id = env.queue.append("d.test", &["a"], "x\r\n");
    eventually("DATA", || (remote.step_count("DATA") == 1).then_some(())).await;
    env.queue.state.lock().ignores_sessions = true;
    node.wait_until_fenced().await;
    remote.proceed();
    eventually("handed back", || {
        env.queue.state.lock().released.contains(&id).then_some(())
    })
    .await;
    assert_eq!(remote.step_count("DOT"), 0);
    assert!(
        !*node.ready.borrow(),
        "a node without lease sessions is not ready"
    );
    assert!(env.queue.state.lock().settled.is_empty());
    node.shut_down().await;
    assert!(remote.accepted_messages().is_empty());
}

#[tokio::test]
async fn broken_stream_reattaches_with_leased_items() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |verb, nth| match (verb, nth) {
            ("DOT", 0) => ServerAction::Wait,
            _ => ServerAction::Normal,
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a"], "x\r\n");
    eventually("past the dot", || {
        (remote.step_count("DOT") == 1).then_some(())
    })
    .await;
    env.queue.break_lease_stream();
    let again = eventually("reattached", || {
        env.queue.state.lock().reattached.first().cloned()
    })
    .await;
    remote.proceed();
    let held: Vec<_> = again
        .holding
        .iter()
        .map(|held| (held.item.clone().unwrap().message, held.past_dot))
        .collect();
    assert_eq!(
        held,
        [(bytes::Bytes::copy_from_slice(&id.to_bytes()), true)]
    );
    assert_eq!(
        env.queue.wait_for_results(id, 0).await[0].verdict(),
        Verdict::Delivered
    );
    // A further message is delivered, which shows that the new stream has its own flow-control
    // credit.
    let id = env.queue.append("d.test", &["a"], "x\r\n");
    assert_eq!(
        env.queue.wait_for_results(id, 0).await[0].verdict(),
        Verdict::Delivered
    );
    assert_eq!(
        env.queue.state.lock().opens.len(),
        1,
        "the lease session is the same"
    );
    node.shut_down().await;
}

#[tokio::test]
async fn restarted_node_reports_journaled_results_without_resending() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |_, _| ServerAction::Normal)
        .await;
    let silent = env
        .start_mx_host("silent.test", |verb, _| {
            if verb == "DOT" {
                ServerAction::Hang
            } else {
                ServerAction::Normal
            }
        })
        .await;
    let config = env.node_config();
    let node = env.start_node(config.clone()).await;
    env.queue.state.lock().ignored_settles = Some(0);
    let delivered = env.queue.append("d.test", &["a"], "x\r\n");
    let unknown = env.queue.append("silent.test", &["a", "b"], "x\r\n");
    eventually("sent", || {
        (remote.accepted_messages().len() == 1 && silent.step_count("DOT") == 1).then_some(())
    })
    .await;
    // The node writes a result to its journal before it reports it.
    let is_reported = || (env.queue.state.lock().ignored_settles > Some(0)).then_some(());
    eventually("reported", is_reported).await;
    // Simulate a crash: only the node's files survive.
    let data = env.dir.path().join("data-after");
    std::fs::create_dir(&data).unwrap();
    std::fs::copy(config.data_dir.join("journal"), data.join("journal")).unwrap();
    node.task.abort();
    env.queue.state.lock().ignored_settles = None;

    let again = env
        .start_node(delivery::DeliveryNodeConfig {
            data_dir: data,
            ..config
        })
        .await;
    assert_eq!(
        env.queue.wait_for_results(delivered, 0).await[0].verdict(),
        Verdict::Delivered
    );
    assert_ambiguous_deferrals(&env, unknown).await;
    {
        let state = env.queue.state.lock();
        let open = state.opens.last().unwrap();
        let held: Vec<_> = open
            .holding
            .iter()
            .map(|held| held.item.clone().unwrap().message)
            .collect();
        assert_eq!(
            held,
            [bytes::Bytes::copy_from_slice(&unknown.to_bytes())],
            "what is settled is not claimed"
        );
    }
    assert_eq!(remote.accepted_messages().len(), 1, "nothing is sent twice");
    again.shut_down().await;
}

/// An item awaiting the final reply must be settled at shutdown. If its lease expired instead,
/// another node would resend it immediately.
#[tokio::test]
async fn drain_timeout_settles_items_past_dot_as_ambiguous() {
    let mut env = TestEnv::new().await;
    let silent = env
        .start_mx_host("silent.test", |verb, _| match verb {
            "DOT" => ServerAction::Hang,
            _ => ServerAction::Normal,
        })
        .await;
    let before_dot = env
        .start_mx_host("slow.test", |verb, _| match verb {
            "DATA" => ServerAction::Hang,
            _ => ServerAction::Normal,
        })
        .await;
    let mut config = env.node_config();
    if let Some(settings) = &mut config.settings {
        settings.drain_timeout = Duration::from_millis(300);
    }
    let node = env.start_node(config).await;
    let unknown = env.queue.append("silent.test", &["a", "b"], "x\r\n");
    let unsent = env.queue.append("slow.test", &["a"], "x\r\n");
    eventually("begun", || {
        (silent.step_count("DOT") == 1 && before_dot.step_count("DATA") == 1).then_some(())
    })
    .await;
    node.shut_down().await;
    assert_ambiguous_deferrals(&env, unknown).await;
    let state = env.queue.state.lock();
    assert_eq!(state.settled.len(), 1);
    assert_eq!(state.released, [unsent]);
}

/// Flow-control hints for thousands of destinations must not overflow a new lease stream. Otherwise
/// the stream would be reopened forever and no keepalive would get through.
#[tokio::test]
async fn reconnect_succeeds_with_thousands_of_backoffs() {
    const DESTINATION_COUNT: usize = 2_000;
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("shop.test", |_, _| ServerAction::Normal)
        .await;
    let declared = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: t}
spec: {domain: shop.test, inbound: {}}
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out, namespace: t}
spec:
  egress:
    smartHost: {host: full.test, port: PORT, tls: Opportunistic, limits: {recipientsPerDay: 1}}
";
    env.load_manifests(declared);
    env.start_host("full.test", |_, _| ServerAction::Normal)
        .await;
    let mut config = env.node_config();
    config.keepalive_interval = Duration::from_millis(200);
    let node = env.start_node(config).await;
    let backoff_hints = || env.queue.state.lock().busy.len();
    // Send mail until the smart host's quota is used up, which starts a backoff of an hour. After
    // that, the node reports a backoff to the queue for every new destination.
    while backoff_hints() == 0 {
        let settled = env.queue.settle_count();
        env.queue.append("first.test", &["a"], "x\r\n");
        let is_over = || env.queue.settle_count() > settled || backoff_hints() > 0;
        eventually("a result or a backoff", || is_over().then_some(())).await;
    }
    for number in 0..DESTINATION_COUNT {
        let domain = format!("d{number}.test");
        env.queue.append(&domain, &["a"], "x\r\n");
    }
    eventually("told", || {
        (backoff_hints() >= DESTINATION_COUNT).then_some(())
    })
    .await;
    let before = backoff_hints();
    env.queue.break_lease_stream();
    eventually("told again", || {
        (backoff_hints() >= before + DESTINATION_COUNT).then_some(())
    })
    .await;
    let keepalives = || env.queue.state.lock().keepalives;
    let before = keepalives();
    eventually("keepalives", || (keepalives() >= before + 5).then_some(())).await;
    assert!(*node.ready.borrow());
    {
        let state = env.queue.state.lock();
        assert_eq!((state.opens.len(), state.reattached.len()), (1, 1));
    }
    let id = env.queue.append("shop.test", &["a"], "x\r\n");
    assert_eq!(
        env.queue.wait_for_results(id, 0).await[0].verdict(),
        Verdict::Delivered
    );
    assert_eq!(remote.accepted_messages().len(), 1);
    node.shut_down().await;
}
