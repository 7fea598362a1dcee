//! Tests destinations with more hosts or addresses than are tried. No host may be crowded out, and
//! nothing bounces while a host is untried.

use std::net::IpAddr;

use dns::AddressAnswer;
use proto::v1::{RecipientResult, Verdict};

use crate::support::TestEnv;
use crate::support::remote::{Action, Remote, say};

/// Creates MX records for `domain`, with `mx0` most preferred. Returns the host names.
fn records(world: &TestEnv, domain: &str, hosts: usize) -> Vec<String> {
    let names: Vec<_> = (0..hosts).map(|n| format!("mx{n}.{domain}")).collect();
    let records: Vec<_> = (1..).zip(names.iter().map(String::as_str)).collect();
    world.mx(domain, &records);
    names
}

/// Makes all hosts but the last perform `action` at `verb`. The last one behaves normally.
async fn bad_hosts_then_good(
    world: &mut TestEnv,
    names: &[String],
    verb: &'static str,
    action: Action,
) -> [Remote; 2] {
    let (last, names) = names.split_last().unwrap();
    let script = move |at: &str, _: usize| match at == verb {
        true => action.clone(),
        false => Action::Normal,
    };
    let bad = world.remote(&names[0], script).await;
    for name in names {
        let at = AddressAnswer::Found(vec![bad.address.ip()]);
        world.dns.set_addresses(name, at);
    }
    let good = world.remote(last, |_, _| Action::Normal).await;
    [bad, good]
}

/// The EHLO reply of a host with a 14-byte size limit.
const SMALL: &str = "250-remote.test\r\n250 SIZE 14";

/// Sends a longer message.
async fn send(world: &TestEnv, domain: &str) -> RecipientResult {
    let id = world.queue.append(domain, &["a"], "Subject: long\r\n\r\n");
    world.queue.results(id, 0).await.remove(0)
}

#[tokio::test]
async fn the_many_addresses_of_the_best_host_do_not_hide_the_next_one() {
    let mut world = TestEnv::new().await;
    let names = records(&world, "d.test", 2);
    let good = world.remote(&names[1], |_, _| Action::Normal).await;
    // Nobody listens there.
    let dark = (1..=8).map(|last| IpAddr::from([127, 0, 1, last]));
    let dark = AddressAnswer::Found(dark.collect());
    world.dns.set_addresses(&names[0], dark);
    let node = world.node(world.config()).await;
    let result = send(&world, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    assert_eq!(good.taken().len(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn names_without_an_address_do_not_hide_a_host_behind_them() {
    let mut world = TestEnv::new().await;
    let names = records(&world, "d.test", 9);
    let good = world.remote(&names[8], |_, _| Action::Normal).await;
    // If there are too many hosts to look up, the mail is deferred.
    records(&world, "many.test", 100);
    records(&world, "none.test", 9);
    let node = world.node(world.config()).await;
    let result = send(&world, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    assert_eq!(good.taken().len(), 1);
    for (domain, verdict, enhanced) in [
        ("many.test", Verdict::Deferred, "4.4.4"),
        ("none.test", Verdict::Failed, "5.4.4"),
    ] {
        let result = send(&world, domain).await;
        assert_eq!(result.verdict(), verdict, "{result:?}");
        assert_eq!(result.enhanced, enhanced, "{domain}");
    }
    node.shut_down().await;
}

/// The ninth host would accept the message, but does not fit in the route.
#[tokio::test]
async fn rejection_defers_while_a_host_is_untried() {
    let mut world = TestEnv::new().await;
    let mut cases = Vec::new();
    for (domain, verb, line, enhanced) in [
        ("lacks.test", "EHLO", SMALL, "4.3.4"),
        ("greets.test", "CONNECT", "554 no mail here", "4.3.2"),
    ] {
        let names = records(&world, domain, 9);
        let remotes = bad_hosts_then_good(&mut world, &names, verb, say(line)).await;
        cases.push((domain, enhanced, remotes));
    }
    let node = world.node(world.config()).await;
    for (domain, enhanced, [bad, good]) in cases {
        let result = send(&world, domain).await;
        assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
        assert_eq!(result.enhanced, enhanced, "{domain}");
        assert_eq!((bad.count("CONNECT"), good.count("CONNECT")), (8, 0));
    }
    node.shut_down().await;
}

/// A message does not bounce while another host's address lookup is failing.
#[tokio::test]
async fn size_limit_defers_while_another_host_lookup_fails() {
    let mut world = TestEnv::new().await;
    let names = records(&world, "d.test", 2);
    bad_hosts_then_good(&mut world, &names, "EHLO", say(SMALL)).await;
    let unknown = AddressAnswer::TempFail("SERVFAIL".into());
    world.dns.set_addresses(&names[1], unknown);
    let node = world.node(world.config()).await;
    let result = send(&world, "d.test").await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert_eq!(result.enhanced, "4.3.4");
    node.shut_down().await;
}
