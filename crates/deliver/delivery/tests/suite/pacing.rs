//! Tests sites, providers and reply rules on one node. The fake queue has no allocator, so the node
//! enforces limits locally.

use std::time::Duration;

use proto::v1::Verdict::{Deferred, Delivered, Failed};

use crate::support::remote::{Action, Remote, say};
use crate::support::{TestEnv, eventually, verdicts};

const BODY: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";

fn declare(world: &mut TestEnv, pacing: &str) {
    world.declare(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\nspec:\n  pacing: {pacing}\n"
    ));
}

fn at(verb: &'static str, reply: &'static str) -> impl Fn(&str, usize) -> Action {
    move |command, _| {
        if command == verb {
            say(reply)
        } else {
            Action::Normal
        }
    }
}

fn good(_: &str, _: usize) -> Action {
    Action::Normal
}

fn count(remote: &Remote, verb: &str) -> usize {
    let seen = remote.seen.lock();
    seen.verbs.iter().filter(|command| *command == verb).count()
}

#[tokio::test]
async fn domains_with_the_same_hosts_share_a_connection() {
    let mut world = TestEnv::new().await;
    let host = world.remote("mx.host.test", good).await;
    let node = world.node(world.config()).await;
    for (preference, domain) in [(10, "a.test"), (20, "b.test"), (5, "c.test")] {
        world.mx(domain, &[(preference, "mx.host.test")]);
        let id = world.queue.append(domain, &["x"], BODY);
        assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    }
    assert_eq!(host.seen.lock().connections, 1);
    node.shut_down().await;
}

#[tokio::test]
async fn shared_site_error_names_each_domain() {
    let world = TestEnv::new().await;
    let node = world.node(world.config()).await;
    let ids = ["a.test", "b.test"].map(|domain| {
        world.mx(domain, &[(10, "gone.test")]);
        (domain, world.queue.append(domain, &["x"], BODY))
    });
    for (domain, id) in ids {
        let results = world.queue.results(id, 0).await;
        assert_eq!(
            results[0].text,
            format!("no mail host of {domain} has an address")
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn one_slot_serves_two_sites_of_a_provider_in_turn() {
    let mut world = TestEnv::new().await;
    declare(
        &mut world,
        "{providers: [{name: p, mx: [p.test], limits: {connections: 1}}]}",
    );
    let one = world.domain("one.p.test", good).await;
    let two = world.domain("two.p.test", good).await;
    let node = world.node(world.config()).await;
    for (domain, other) in [
        ("one.p.test", &two),
        ("two.p.test", &one),
        ("one.p.test", &two),
    ] {
        let id = world.queue.append(domain, &["x"], BODY);
        assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
        assert_eq!(other.seen.lock().open, 0);
    }
    assert_eq!((count(&one, "QUIT"), count(&two, "QUIT")), (1, 1));
    node.shut_down().await;
}

#[tokio::test]
async fn throttling_reply_pauses_all_sites_of_provider() {
    let mut world = TestEnv::new().await;
    let rules =
        "[{name: busy, provider: p, text: [busy], action: PauseProvider, pauseSeconds: 600}]";
    declare(
        &mut world,
        &format!("{{providers: [{{name: p, mx: [p.test]}}], replies: {rules}}}"),
    );
    world.mx("a.test", &[(1, "one.p.test"), (2, "two.p.test")]);
    world.mx("b.test", &[(1, "two.p.test")]);
    let _one = world
        .remote("one.p.test", at("MAIL", "451 4.7.0 busy"))
        .await;
    let two = world.remote("two.p.test", good).await;
    let _other = world.domain("other.test", good).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("a.test", &["x"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!((results[0].verdict(), results[0].code), (Deferred, 451));
    let paused = world.queue.append("b.test", &["x"], BODY);
    let parked = eventually("the lane is parked", || {
        let state = world.queue.state.lock();
        let busy = state.busy.iter().find(|busy| busy.destination == "b.test");
        busy.filter(|_| state.released.contains(&paused)).cloned()
    });
    let parked = parked.await;
    assert_eq!(
        parked.reason,
        "p asked for a pause in the mail: 451 4.7.0 busy"
    );
    assert_eq!(parked.lane.expect("a lane").tenant, "default");
    let id = world.queue.append("other.test", &["x"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    assert_eq!(two.seen.lock().connections, 0);
    node.shut_down().await;
}

#[tokio::test]
async fn a_paused_sender_holds_up_no_other_tenant() {
    let mut world = TestEnv::new().await;
    declare(
        &mut world,
        "{replies: [{name: yours, text: [your domain], action: PauseSender}]}",
    );
    let refuses_first = |verb: &str, seen| match (verb, seen) {
        ("MAIL", 0) => say("451 4.7.0 too much from your domain"),
        _ => Action::Normal,
    };
    let host = world.domain("d.test", refuses_first).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["first"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Deferred]);
    world.queue.append("d.test", &["same"], BODY);
    let other = world
        .queue
        .append_with("d.test", &["other"], BODY, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
    assert_eq!(verdicts(&world.queue.results(other, 0).await), [Delivered]);
    let taken: Vec<_> = host.taken().into_iter().flat_map(|one| one.to).collect();
    assert_eq!(taken, ["other@d.test"]);
    node.shut_down().await;
}

#[tokio::test]
async fn foreign_mx_host_cannot_throttle_provider() {
    let mut world = TestEnv::new().await;
    declare(&mut world, "{providers: [{name: p, mx: [p.test]}]}");
    world.mx("odd.test", &[(1, "gone.p.test"), (2, "own.test")]);
    let _own = world
        .remote("own.test", at("MAIL", "421 4.7.0 slow down"))
        .await;
    let good = world.domain("d.p.test", good).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("odd.test", &["x"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Deferred]);
    // A throttled provider would be limited to four leased items.
    (0..20).for_each(|_| {
        world.queue.append("d.p.test", &["x"], BODY);
    });
    eventually("all are taken", || (good.taken().len() == 20).then_some(())).await;
    node.shut_down().await;
}

#[tokio::test]
async fn reply_rules_override_bounce_decision() {
    let mut world = TestEnv::new().await;
    let rules = "[{name: wait, text: [migrating], action: RetryLater}, {name: never, text: [closed], action: Return}]";
    declare(&mut world, &format!("{{replies: {rules}}}"));
    let _a = world
        .domain("a.test", at("RCPT", "550 5.1.1 migrating"))
        .await;
    let _b = world
        .domain("b.test", at("RCPT", "450 4.2.1 account closed"))
        .await;
    let node = world.node(world.config()).await;
    for (domain, expected) in [
        ("a.test", (Deferred, "4.1.1")),
        ("b.test", (Failed, "5.2.1")),
    ] {
        let id = world.queue.append(domain, &["x"], BODY);
        let results = world.queue.results(id, 0).await;
        assert_eq!((results[0].verdict(), &*results[0].enhanced), expected);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn a_local_part_that_a_reply_repeats_matches_no_rule() {
    let mut world = TestEnv::new().await;
    let rules = "[{name: never, text: [closed], action: Return}]";
    declare(&mut world, &format!("{{replies: {rules}}}"));
    let refuses = at("RCPT", "450 4.3.0 mailbox closed is locked");
    let _host = world.domain("d.test", refuses).await;
    let node = world.node(world.long_timeout_config()).await;
    for (recipient, expected) in [("closed", Deferred), ("ann", Failed)] {
        let id = world.queue.append("d.test", &[recipient], BODY);
        assert_eq!(verdicts(&world.queue.results(id, 0).await), [expected]);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn deferral_tries_two_hosts_then_all_on_later_attempts() {
    let mut world = TestEnv::new().await;
    world.mx(
        "d.test",
        &[(1, "one.test"), (2, "two.test"), (3, "three.test")],
    );
    let _one = world
        .remote("one.test", at("RCPT", "451 4.3.0 later"))
        .await;
    let two = world
        .remote("two.test", at("RCPT", "451 4.3.0 later"))
        .await;
    let three = world.remote("three.test", good).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["x"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Deferred]);
    assert_eq!((count(&two, "RCPT"), count(&three, "RCPT")), (1, 0));
    let id = world
        .queue
        .append_with("d.test", &["x"], BODY, |handout| handout.attempts = 2);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    node.shut_down().await;
}

#[tokio::test]
async fn a_tenants_rate_holds_back_its_own_mail_only() {
    let mut world = TestEnv::new().await;
    declare(
        &mut world,
        "{tenants: [{name: default, limits: {messagesPerHour: 1}}]}",
    );
    let host = world.domain("d.test", good).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("d.test", &["first"], BODY);
    assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    world.queue.append("d.test", &["second"], BODY);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let other = world
        .queue
        .append_with("d.test", &["other"], BODY, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
    assert_eq!(verdicts(&world.queue.results(other, 0).await), [Delivered]);
    assert_eq!(host.taken().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn idle_connections_close_at_node_limit() {
    let mut world = TestEnv::new().await;
    let mut config = world.config();
    config.idle = Duration::from_secs(600);
    config.settings.as_mut().unwrap().connections = 2;
    let node = world.node(config).await;
    for domain in ["a.test", "b.test", "c.test", "d.test"] {
        world.domain(domain, good).await;
        let id = world.queue.append(domain, &["x"], BODY);
        assert_eq!(verdicts(&world.queue.results(id, 0).await), [Delivered]);
    }
    node.shut_down().await;
}
