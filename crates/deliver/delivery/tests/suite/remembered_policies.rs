//! Tests MTA-STS policy caching: domains that share a host, policies that appear and change, and
//! the copy stored in the queue.

use std::time::{SystemTime, UNIX_EPOCH};

use dns::{AddressAnswer, Answer};
use proto::v1::Verdict;

use crate::support::eventually;
use crate::support::policies::ExpectedDelivery::{Clear, DeliveredOverTls, Waits};
use crate::support::policies::{
    SAMPLE_MESSAGE, TlsPolicyEnv, http_ok_response, mta_sts_policy_text,
};
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};

const HOUR_MS: u64 = 3_600_000;

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    since.as_millis() as u64
}

/// Stores a policy as if another node had fetched it `hours` ago, with ID 1 and a lifetime of one
/// day.
fn put_policy_in_queue(env: &TlsPolicyEnv, domain: &str, hours: u64) {
    let at = now_ms() - hours * HOUR_MS;
    let value = format!(
        "1 {at}\n{}",
        mta_sts_policy_text("enforce", &format!("mx.{domain}"))
    );
    let records = &mut env.base.queue.state.lock().records;
    records.insert(format!("mta-sts/{domain}").into(), (value.into(), 0));
}

/// Returns the domain's MTA-STS policy as stored in the queue, with its expiry time in Unix
/// milliseconds.
fn policy_stored_in_queue(env: &TlsPolicyEnv, domain: &str) -> Option<(String, u64)> {
    let records = &env.base.queue.state.lock().records;
    let (value, expires_ms) = records.get(format!("mta-sts/{domain}").as_bytes())?;
    Some((String::from_utf8(value.to_vec()).unwrap(), *expires_ms))
}

#[tokio::test]
async fn two_domains_that_share_a_host_each_have_their_own_policy() {
    for has_certificate in [true, false] {
        let mut env = TlsPolicyEnv::new().await;
        let name = if has_certificate {
            "mx.shared.test"
        } else {
            "else.test"
        };
        let remote = env
            .start_host("mx.shared.test", Some(&env.ca.issue(name)))
            .await;
        for domain in ["open.test", "strict.test", "strict-too.test"] {
            env.base.set_mx(domain, &[(10, "mx.shared.test")]);
        }
        env.publish_policy("strict.test", "enforce", "mx.shared.test")
            .await;
        env.publish_policy("strict-too.test", "enforce", "*.shared.test")
            .await;
        let node = env.base.start_node(env.node_config()).await;
        for domain in ["open.test", "strict.test", "open.test"] {
            let result = env.send_and_get_result(domain).await;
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
            env.send_and_get_result("strict-too.test").await;
        }
        // Connections are reused, and shared by domains with the same TLS requirements.
        let connections: Vec<usize> = remote
            .accepted_messages()
            .iter()
            .map(|one| one.connection)
            .collect();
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
    let mut env = TlsPolicyEnv::new().await;
    // One deferral makes the node look the domain up again; then slow mail of another domain keeps
    // the only connection busy.
    let script = |verb: &str, nth| match (verb, nth) {
        ("RCPT", 0) => reply_with("550 5.1.1 no such user"),
        ("RCPT", 1) | ("DOT", 1) => ServerAction::Wait,
        ("DOT", 0) => reply_with("451 4.3.0 later"),
        _ => ServerAction::Normal,
    };
    let remote = env.base.start_mx_host("a.test", script).await;
    env.base.set_mx("b.test", &[(10, "mx.a.test")]);
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().connections_per_site = 1;
    let node = env.base.start_node(config).await;
    // After this rejected message, the node routes mail for b.test without a lookup.
    env.send_and_get_result("b.test").await;
    let first = env.base.queue.append("a.test", &["first"], SAMPLE_MESSAGE);
    eventually("the first message", || {
        (remote.step_count("RCPT") == 2).then_some(())
    })
    .await;
    let arriving = |domain, at| {
        env.base
            .queue
            .append_customized(domain, &["a"], SAMPLE_MESSAGE, |handout| {
                handout.message.as_mut().unwrap().arrived_ms = at;
            })
    };
    let others: Vec<_> = (1..=12).map(|at| arriving("b.test", at)).collect();
    let waiting = arriving("a.test", 100);
    // This message follows the others on the lease stream, so the node has then routed them.
    env.send_and_get_result("nowhere.test").await;
    remote.proceed();
    env.base.queue.wait_for_results(first, 0).await;

    env.publish_policy("a.test", "enforce", "mx.a.test").await;
    assert_eq!(env.send_and_get_result("a.test").await.enhanced, "4.7.4");
    remote.proceed();
    for id in others {
        assert_eq!(
            env.base.queue.wait_for_results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
    }
    // The waiting item must not be sent in plaintext. It is either deferred or, if the hosts with
    // the new policy are in backoff, returned to the queue.
    eventually("the message that waited", || {
        let state = env.base.queue.state.lock();
        (state.released.contains(&waiting) || state.settled.len() == 17).then_some(())
    })
    .await;
    assert!(
        remote
            .accepted_messages()
            .iter()
            .all(|taken| taken.to == ["a@b.test"])
    );
    node.shut_down().await;
}

#[tokio::test]
async fn second_node_uses_stored_policy_when_fetch_is_blocked() {
    let mut env = TlsPolicyEnv::new().await;
    env.base.set_mx("a.test", &[(10, "mx.a.test")]);
    let host = env.publish_policy("a.test", "enforce", "mx.a.test").await;
    let real = env
        .start_host("mx.a.test", Some(&env.ca.issue("mx.a.test")))
        .await;
    let node = env.base.start_node(env.node_config()).await;
    DeliveredOverTls("MTA-STS enforce").assert_matches(
        "first",
        &env.send_and_get_result("a.test").await,
        &real,
    );
    let (_, expires_ms) = eventually("the copy", || policy_stored_in_queue(&env, "a.test")).await;
    assert!(expires_ms.abs_diff(now_ms() + 24 * HOUR_MS) < 60_000);
    node.shut_down().await;

    env.base.dns.set_txt("_mta-sts.a.test", Answer::NoDomain);
    env.base
        .dns
        .set_addresses("mta-sts.a.test", AddressAnswer::NoDomain);
    let forged = env.start_host("mx.a.test", None).await;
    let mut config = env.node_config();
    config.data_dir = env.base.dir.path().join("second");
    let node = env.base.start_node(config).await;
    Waits("4.7.4", &["MTA-STS"]).assert_matches(
        "second",
        &env.send_and_get_result("a.test").await,
        &forged,
    );
    assert_eq!(host.fetch_count(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn stored_policy_applies_until_expiry_and_is_refreshed() {
    let mut env = TlsPolicyEnv::new().await;
    let node = env.base.start_node(env.node_config()).await;
    let waits = Waits("4.7.4", &["MTA-STS"]);

    let remote = env
        .base
        .start_mx_host("expired.test", accept_all_commands)
        .await;
    put_policy_in_queue(&env, "expired.test", 25);
    Clear("taken").assert_matches(
        "expired",
        &env.send_and_get_result("expired.test").await,
        &remote,
    );

    let remote = env
        .base
        .start_mx_host("unfetched.test", accept_all_commands)
        .await;
    put_policy_in_queue(&env, "unfetched.test", 1);
    let host = env
        .publish_policy("unfetched.test", "none", "else.test")
        .await;
    host.set_response("HTTP/1.1 500 Broken\r\nContent-Length: 0\r\n\r\n");
    env.set_sts_txt_record("unfetched.test", "2");
    waits.assert_matches(
        "unfetched",
        &env.send_and_get_result("unfetched.test").await,
        &remote,
    );
    assert_eq!(host.fetch_count(), 1);

    let remote = env
        .base
        .start_mx_host("old.test", accept_all_commands)
        .await;
    put_policy_in_queue(&env, "old.test", 13);
    env.publish_policy("old.test", "enforce", "mx.old.test")
        .await;
    env.base.dns.set_txt("_mta-sts.old.test", Answer::NoDomain);
    waits.assert_matches("old", &env.send_and_get_result("old.test").await, &remote);
    let is_renewed = |(_, expires_ms): &(String, u64)| *expires_ms > now_ms() + 23 * HOUR_MS;
    eventually("renewed", || {
        policy_stored_in_queue(&env, "old.test").filter(is_renewed)
    })
    .await;
    node.shut_down().await;
}

#[tokio::test]
async fn changed_policy_id_triggers_refetch() {
    let mut env = TlsPolicyEnv::new().await;
    let remote = env.base.start_mx_host("a.test", accept_all_commands).await;
    let host = env.publish_policy("a.test", "enforce", "mx.a.test").await;
    let node = env.base.start_node(env.node_config()).await;
    Waits("4.7.4", &["MTA-STS"]).assert_matches(
        "before",
        &env.send_and_get_result("a.test").await,
        &remote,
    );
    host.set_response(&http_ok_response(&mta_sts_policy_text("none", "mx.a.test")));
    env.set_sts_txt_record("a.test", "2");
    Clear("taken").assert_matches("after", &env.send_and_get_result("a.test").await, &remote);
    let is_new = |(value, _): &(String, u64)| value.contains("mode: none");
    eventually("the new copy", || {
        policy_stored_in_queue(&env, "a.test").filter(is_new)
    })
    .await;
    node.shut_down().await;
}

#[tokio::test]
async fn many_messages_cost_one_read_for_each_domain_and_one_fetch() {
    let mut env = TlsPolicyEnv::new().await;
    env.base
        .start_mx_host("open.test", accept_all_commands)
        .await;
    env.base.set_mx("strict.test", &[(10, "mx.strict.test")]);
    env.start_host("mx.strict.test", Some(&env.ca.issue("mx.strict.test")))
        .await;
    let host = env
        .publish_policy("strict.test", "enforce", "mx.strict.test")
        .await;
    let node = env.base.start_node(env.node_config()).await;
    let domains = ["open.test", "strict.test"].repeat(50);
    let ids: Vec<_> = domains
        .iter()
        .map(|to| env.base.queue.append(to, &["a"], SAMPLE_MESSAGE))
        .collect();
    for id in ids {
        assert_eq!(
            env.base.queue.wait_for_results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
    }
    assert_eq!(
        (host.fetch_count(), env.base.queue.state.lock().record_reads),
        (1, 2)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_when_queue_cannot_store_it() {
    let mut env = TlsPolicyEnv::new().await;
    env.base.queue.state.lock().refuses_records = true;
    let remote = env.base.start_mx_host("a.test", accept_all_commands).await;
    env.publish_policy("a.test", "enforce", "mx.a.test").await;
    let node = env.base.start_node(env.node_config()).await;
    Waits("4.7.4", &["MTA-STS"]).assert_matches(
        "a.test",
        &env.send_and_get_result("a.test").await,
        &remote,
    );
    node.shut_down().await;
}

#[tokio::test]
async fn starttls_downgrade_is_noted_in_result() {
    let mut env = TlsPolicyEnv::new().await;
    let chain = env.ca.issue("mx.a.test");
    let script = |verb: &str, nth| match (verb, nth) {
        ("EHLO", 2) => reply_with("250 remote.test"),
        _ => ServerAction::Normal,
    };
    env.base.set_mx("a.test", &[(10, "mx.a.test")]);
    let address = env.base.allocate_address("mx.a.test");
    ScriptedHost::start_with_tls(address, Some(chain.tls_acceptor()), script).await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().messages_per_connection = 1;
    let node = env.base.start_node(config).await;
    assert_eq!(env.send_and_get_result("a.test").await.text, "2.0.0 taken");
    let text =
        "2.0.0 taken (sent in plaintext: the host offered STARTTLS before and no longer does)";
    assert_eq!(env.send_and_get_result("a.test").await.text, text);
    node.shut_down().await;
}
