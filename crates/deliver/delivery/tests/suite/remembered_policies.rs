//! MTA-STS policies over time: domains that share a host, policies that appear and change, and the
//! copy in the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dns::{AddressAnswer, Answer};
use proto::v1::Verdict;

use crate::support::eventually;
use crate::support::policies::Expected::{Clear, Secured, Waits};
use crate::support::policies::{BODY, TlsPolicyEnv, ok_response, policy};
use crate::support::remote::{Action, Remote, say};

const HOUR_MS: u64 = 3_600_000;

fn good(_: &str, _: usize) -> Action {
    Action::Normal
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    since.as_millis() as u64
}

/// Stores a policy as if another node had fetched it `hours` ago, with ID 1 and a lifetime of one
/// day.
fn store(all: &TlsPolicyEnv, domain: &str, hours: u64) {
    let at = now_ms() - hours * HOUR_MS;
    let value = format!("1 {at}\n{}", policy("enforce", &format!("mx.{domain}")));
    let records = &mut all.world.queue.state.lock().records;
    records.insert(format!("mta-sts/{domain}").into(), (value.into(), 0));
}

/// The queue's copy, and when it expires.
fn stored(all: &TlsPolicyEnv, domain: &str) -> Option<(String, u64)> {
    let records = &all.world.queue.state.lock().records;
    let (value, expires_ms) = records.get(format!("mta-sts/{domain}").as_bytes())?;
    Some((String::from_utf8(value.to_vec()).unwrap(), *expires_ms))
}

#[tokio::test]
async fn two_domains_that_share_a_host_each_have_their_own_policy() {
    for has_certificate in [true, false] {
        let mut all = TlsPolicyEnv::new().await;
        let name = if has_certificate {
            "mx.shared.test"
        } else {
            "else.test"
        };
        let remote = all.host("mx.shared.test", Some(&all.ca.issue(name))).await;
        for domain in ["open.test", "strict.test", "strict-too.test"] {
            all.world.mx(domain, &[(10, "mx.shared.test")]);
        }
        all.publish("strict.test", "enforce", "mx.shared.test")
            .await;
        all.publish("strict-too.test", "enforce", "*.shared.test")
            .await;
        let node = all.world.node(all.config()).await;
        for domain in ["open.test", "strict.test", "open.test"] {
            let result = all.send(domain).await;
            let (verdict, tls) = match (domain, has_certificate) {
                ("open.test", _) => (Verdict::Delivered, "certificate not checked"),
                (_, true) => (Verdict::Delivered, "MTA-STS enforce"),
                (_, false) => (Verdict::Deferred, ""),
            };
            assert!(
                result.verdict() == verdict && result.tls.ends_with(tls),
                "{domain}: {result:?}"
            );
        }
        if has_certificate {
            all.send("strict-too.test").await;
        }
        // Connections are reused, and shared by domains with the same TLS requirements.
        let connections: Vec<usize> = remote.taken().iter().map(|one| one.connection).collect();
        assert_eq!(
            connections,
            if has_certificate {
                vec![0, 1, 0, 1]
            } else {
                vec![0, 0]
            }
        );
        node.shut_down().await;
    }
}

#[tokio::test]
async fn new_policy_applies_to_mail_queued_for_plaintext() {
    let mut all = TlsPolicyEnv::new().await;
    let is_busy = Arc::new(AtomicBool::new(true));
    let busy = is_busy.clone();
    // One deferral makes the node look the domain up again; then slow mail of another domain keeps
    // the only connection busy.
    let script = move |verb: &str, nth| match (verb, nth) {
        ("RCPT", 0) => Action::Late(Duration::from_millis(300)),
        ("DOT", 0) => say("451 4.3.0 later"),
        ("DOT", _) if busy.load(Ordering::Relaxed) => Action::Late(Duration::from_millis(100)),
        _ => Action::Normal,
    };
    let remote = all.world.domain("a.test", script).await;
    all.world.mx("b.test", &[(10, "mx.a.test")]);
    let mut config = all.config();
    let settings = config.settings.as_mut().unwrap();
    (settings.connections_per_site, settings.reply_timeout) = (1, Duration::from_secs(5));
    let node = all.world.node(config).await;
    let first = all.world.queue.append("a.test", &["first"], BODY);
    eventually("the first message", || {
        (remote.count("RCPT") == 1).then_some(())
    })
    .await;
    let arriving = |domain, at| {
        all.world
            .queue
            .append_with(domain, &["a"], BODY, |handout| {
                handout.message.as_mut().unwrap().arrived_ms = at;
            })
    };
    let others: Vec<_> = (1..=12).map(|at| arriving("b.test", at)).collect();
    let waiting = arriving("a.test", 100);
    all.world.queue.results(first, 0).await;

    all.publish("a.test", "enforce", "mx.a.test").await;
    assert_eq!(all.send("a.test").await.enhanced, "4.7.4");
    is_busy.store(false, Ordering::Relaxed);
    for id in others {
        assert_eq!(
            all.world.queue.results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
    }
    // The item is deferred, or released because the site with the policy is in backoff.
    eventually("the message that waited", || {
        let state = all.world.queue.state.lock();
        (state.released.contains(&waiting) || state.settled.len() == 15).then_some(())
    })
    .await;
    assert!(remote.taken().iter().all(|taken| taken.to == ["a@b.test"]));
    node.shut_down().await;
}

#[tokio::test]
async fn second_node_uses_stored_policy_when_fetch_is_blocked() {
    let mut all = TlsPolicyEnv::new().await;
    all.world.mx("a.test", &[(10, "mx.a.test")]);
    let host = all.publish("a.test", "enforce", "mx.a.test").await;
    let real = all
        .host("mx.a.test", Some(&all.ca.issue("mx.a.test")))
        .await;
    let node = all.world.node(all.config()).await;
    Secured("MTA-STS enforce").check("first", &all.send("a.test").await, &real);
    let (_, expires_ms) = eventually("the copy", || stored(&all, "a.test")).await;
    assert!(expires_ms.abs_diff(now_ms() + 24 * HOUR_MS) < 60_000);
    node.shut_down().await;

    all.world.dns.set_txt("_mta-sts.a.test", Answer::NoDomain);
    all.world
        .dns
        .set_addresses("mta-sts.a.test", AddressAnswer::NoDomain);
    let forged = all.host("mx.a.test", None).await;
    let mut config = all.config();
    config.data_dir = all.world.dir.path().join("second");
    let node = all.world.node(config).await;
    Waits("4.7.4", &["MTA-STS"]).check("second", &all.send("a.test").await, &forged);
    assert_eq!(host.fetches(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn a_stored_policy_holds_until_it_expires_and_is_renewed_before() {
    let mut all = TlsPolicyEnv::new().await;
    let node = all.world.node(all.config()).await;
    let waits = Waits("4.7.4", &["MTA-STS"]);

    let remote = all.world.domain("expired.test", good).await;
    store(&all, "expired.test", 25);
    Clear("taken").check("expired", &all.send("expired.test").await, &remote);

    let remote = all.world.domain("unfetched.test", good).await;
    store(&all, "unfetched.test", 1);
    let host = all.publish("unfetched.test", "none", "else.test").await;
    host.set_response("HTTP/1.1 500 Broken\r\nContent-Length: 0\r\n\r\n");
    all.announce("unfetched.test", "2");
    waits.check("unfetched", &all.send("unfetched.test").await, &remote);
    assert_eq!(host.fetches(), 1);

    let remote = all.world.domain("old.test", good).await;
    store(&all, "old.test", 13);
    all.publish("old.test", "enforce", "mx.old.test").await;
    all.world.dns.set_txt("_mta-sts.old.test", Answer::NoDomain);
    waits.check("old", &all.send("old.test").await, &remote);
    let is_renewed = |(_, expires_ms): &(String, u64)| *expires_ms > now_ms() + 23 * HOUR_MS;
    eventually("renewed", || stored(&all, "old.test").filter(is_renewed)).await;
    node.shut_down().await;
}

#[tokio::test]
async fn a_new_id_brings_the_new_policy_at_the_next_attempt() {
    let mut all = TlsPolicyEnv::new().await;
    let remote = all.world.domain("a.test", good).await;
    let host = all.publish("a.test", "enforce", "mx.a.test").await;
    let node = all.world.node(all.config()).await;
    Waits("4.7.4", &["MTA-STS"]).check("before", &all.send("a.test").await, &remote);
    host.set_response(&ok_response(&policy("none", "mx.a.test")));
    all.announce("a.test", "2");
    Clear("taken").check("after", &all.send("a.test").await, &remote);
    let is_new = |(value, _): &(String, u64)| value.contains("mode: none");
    eventually("the new copy", || stored(&all, "a.test").filter(is_new)).await;
    node.shut_down().await;
}

#[tokio::test]
async fn many_messages_cost_one_read_for_each_domain_and_one_fetch() {
    let mut all = TlsPolicyEnv::new().await;
    all.world.domain("open.test", good).await;
    all.world.mx("strict.test", &[(10, "mx.strict.test")]);
    all.host("mx.strict.test", Some(&all.ca.issue("mx.strict.test")))
        .await;
    let host = all
        .publish("strict.test", "enforce", "mx.strict.test")
        .await;
    let node = all.world.node(all.config()).await;
    let domains = ["open.test", "strict.test"].repeat(50);
    let ids: Vec<_> = domains
        .iter()
        .map(|to| all.world.queue.append(to, &["a"], BODY))
        .collect();
    for id in ids {
        assert_eq!(
            all.world.queue.results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
    }
    assert_eq!(
        (host.fetches(), all.world.queue.state.lock().record_reads),
        (1, 2)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_when_queue_cannot_store_it() {
    let mut all = TlsPolicyEnv::new().await;
    all.world.queue.state.lock().refuses_records = true;
    let remote = all.world.domain("a.test", good).await;
    all.publish("a.test", "enforce", "mx.a.test").await;
    let node = all.world.node(all.config()).await;
    Waits("4.7.4", &["MTA-STS"]).check("a.test", &all.send("a.test").await, &remote);
    node.shut_down().await;
}

#[tokio::test]
async fn starttls_downgrade_is_noted_in_result() {
    let mut all = TlsPolicyEnv::new().await;
    let chain = all.ca.issue("mx.a.test");
    let script = |verb: &str, nth| match (verb, nth) {
        ("EHLO", 2) => say("250 remote.test"),
        _ => Action::Normal,
    };
    all.world.mx("a.test", &[(10, "mx.a.test")]);
    let address = all.world.address("mx.a.test");
    Remote::with(address, Some(chain.acceptor()), script).await;
    let mut config = all.config();
    config.settings.as_mut().unwrap().messages_per_connection = 1;
    let node = all.world.node(config).await;
    assert_eq!(all.send("a.test").await.text, "2.0.0 taken");
    let text = "2.0.0 taken (sent in clear: the host offered STARTTLS before and no longer does)";
    assert_eq!(all.send("a.test").await.text, text);
    node.shut_down().await;
}
