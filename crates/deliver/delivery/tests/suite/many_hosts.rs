//! Tests destinations with more hosts or addresses than are tried. No host may be crowded out, and
//! nothing bounces while a host is untried.

use std::net::IpAddr;

use dns::AddressAnswer;
use proto::v1::{RecipientResult, Verdict};

use crate::support::TestEnv;
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};

/// Creates MX records for `domain`, with `mx0` most preferred. Returns the host names.
fn create_mx_records(env: &TestEnv, domain: &str, hosts: usize) -> Vec<String> {
    let names: Vec<_> = (0..hosts).map(|n| format!("mx{n}.{domain}")).collect();
    let records: Vec<_> = (1..).zip(names.iter().map(String::as_str)).collect();
    env.set_mx(domain, &records);
    names
}

/// Makes all hosts but the last perform `action` at `verb`. The last one behaves normally.
async fn start_bad_hosts_and_last_good_host(
    env: &mut TestEnv,
    names: &[String],
    verb: &'static str,
    action: ServerAction,
) -> [ScriptedHost; 2] {
    let (last, names) = names.split_last().unwrap();
    let script = move |at: &str, _: usize| {
        if at == verb {
            action.clone()
        } else {
            ServerAction::Normal
        }
    };
    let bad = env.start_host(&names[0], script).await;
    for name in names {
        let at = AddressAnswer::Found(vec![bad.address.ip()]);
        env.dns.set_addresses(name, at);
    }
    let good = env.start_host(last, |_, _| ServerAction::Normal).await;
    [bad, good]
}

/// The EHLO reply of a host with a 14-byte size limit.
const EHLO_WITH_SMALL_SIZE_LIMIT: &str = "250-remote.test\r\n250 SIZE 14";

/// Sends a message of more than 14 bytes to `domain` and returns its result.
async fn send_and_get_result(env: &TestEnv, domain: &str) -> RecipientResult {
    let id = env.queue.append(domain, &["a"], "Subject: long\r\n\r\n");
    env.queue.wait_for_results(id, 0).await.remove(0)
}

#[tokio::test]
async fn second_host_is_tried_despite_many_addresses_of_first() {
    let mut env = TestEnv::new().await;
    let names = create_mx_records(&env, "d.test", 2);
    let good = env.start_host(&names[1], |_, _| ServerAction::Normal).await;
    // Give the preferred host eight addresses on which nothing listens.
    let unreachable = (1..=8).map(|last| IpAddr::from([127, 0, 1, last]));
    let unreachable = AddressAnswer::Found(unreachable.collect());
    env.dns.set_addresses(&names[0], unreachable);
    let node = env.start_node(env.node_config()).await;
    let result = send_and_get_result(&env, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let source: IpAddr = result.source_address.parse().unwrap();
    assert!(source.is_loopback(), "{result:?}");
    assert_eq!(good.accepted_messages().len(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn hosts_without_addresses_are_skipped() {
    let mut env = TestEnv::new().await;
    let names = create_mx_records(&env, "d.test", 9);
    let good = env.start_host(&names[8], |_, _| ServerAction::Normal).await;
    // Also create a domain with too many MX hosts to look up, whose mail must be deferred, and one
    // whose hosts all lack an address, whose mail must bounce.
    create_mx_records(&env, "many.test", 100);
    create_mx_records(&env, "none.test", 9);
    let node = env.start_node(env.node_config()).await;
    let result = send_and_get_result(&env, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    assert_eq!(good.accepted_messages().len(), 1);
    for (domain, verdict, enhanced) in [
        ("many.test", Verdict::Deferred, "4.4.4"),
        ("none.test", Verdict::Failed, "5.4.4"),
    ] {
        let result = send_and_get_result(&env, domain).await;
        assert_eq!(result.verdict(), verdict, "{result:?}");
        assert_eq!(result.enhanced, enhanced, "{domain}");
    }
    node.shut_down().await;
}

/// Eight MX hosts reject the message. A ninth would accept it but exceeds the limit on addresses
/// per attempt, so the message must be deferred and not bounced.
#[tokio::test]
async fn rejection_defers_while_a_host_is_untried() {
    let mut env = TestEnv::new().await;
    let mut cases = Vec::new();
    for (domain, verb, line, enhanced) in [
        ("lacks.test", "EHLO", EHLO_WITH_SMALL_SIZE_LIMIT, "4.3.4"),
        ("greets.test", "CONNECT", "554 no mail here", "4.3.2"),
    ] {
        let names = create_mx_records(&env, domain, 9);
        let remotes =
            start_bad_hosts_and_last_good_host(&mut env, &names, verb, reply_with(line)).await;
        cases.push((domain, enhanced, remotes));
    }
    let node = env.start_node(env.node_config()).await;
    for (domain, enhanced, [bad, good]) in cases {
        let result = send_and_get_result(&env, domain).await;
        assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
        assert_eq!(result.enhanced, enhanced, "{domain}");
        assert_eq!(
            (bad.step_count("CONNECT"), good.step_count("CONNECT")),
            (8, 0)
        );
    }
    node.shut_down().await;
}

/// A message does not bounce while another host's address lookup is failing.
#[tokio::test]
async fn size_limit_defers_while_another_host_lookup_fails() {
    let mut env = TestEnv::new().await;
    let names = create_mx_records(&env, "d.test", 2);
    start_bad_hosts_and_last_good_host(
        &mut env,
        &names,
        "EHLO",
        reply_with(EHLO_WITH_SMALL_SIZE_LIMIT),
    )
    .await;
    let unknown = AddressAnswer::TempFail("SERVFAIL".into());
    env.dns.set_addresses(&names[1], unknown);
    let node = env.start_node(env.node_config()).await;
    let result = send_and_get_result(&env, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert_eq!(result.enhanced, "4.3.4");
    node.shut_down().await;
}
