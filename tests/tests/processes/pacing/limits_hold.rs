//! A provider's limits hold for six delivery nodes together, while two of them and the control
//! group's leader are killed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, Provider, ProviderActivity, ProviderScript};
use harness::process::{Cluster, LoadGenerator, pick_by_test_size};
use harness::wait::poll_until_ok;
use tokio::time::{sleep, sleep_until};

use super::relay::{self, SHOP_SENDER, mail_load, pacing_field_yaml, provider_limits_yaml};
use super::{format_percentiles, wait_for_deliveries};

/// The provider's rate limit, in messages per second.
const PROVIDER_MESSAGES_PER_SECOND: usize = 10;
/// Number of messages sent beyond what the rate limit allows, so that the surviving delivery nodes
/// always have mail to send.
const EXTRA_BACKLOG_MESSAGES: u64 = 1_500;
/// How long the leader stays dead: longer than an election takes.
const LEADER_DOWNTIME: Duration = Duration::from_secs(3);
const RECIPIENT_DOMAINS: [&str; 4] = ["a.big.test", "b.big.test", "c.big.test", "d.big.test"];

/// Kills a delivery node that has a connection to the provider.
async fn kill_connected_node(cluster: &mut Cluster, provider: &Provider) {
    let name = poll_until_ok(async || {
        for host in provider.with_activity(ProviderActivity::open_ehlo_names) {
            let name = host.split('.').next().unwrap_or_default();
            if cluster.node_process(name).is_ok() {
                return Ok(name.to_owned());
            }
        }
        Err("no delivery node has a connection".to_owned())
    })
    .await;
    cluster.kill(&name).unwrap();
}

/// Returns how many nodes had delivered mail by `until`.
fn delivering_node_count(record: &ProviderActivity, until: Instant) -> usize {
    let accepted = record.accepted.iter().filter(|one| one.at <= until);
    let names: BTreeSet<&str> = accepted.map(|one| one.ehlo_name.as_str()).collect();
    names.len()
}

/// Sends mail through six delivery nodes to a provider with a connection limit and a rate limit,
/// kills nodes meanwhile, and asserts that both limits hold. Returns the provider's recorded
/// activity and the time of the first kill.
async fn run_limit_scenario(connections: usize, delay: Duration) -> (ProviderActivity, Instant) {
    let seconds: u64 = pick_by_test_size(25, 600);
    let time = Duration::from_secs(seconds);
    let script = ProviderScript {
        delay,
        ..ProviderScript::new("big")
    };
    let internet = FakeInternet::start(vec![script]).unwrap();
    let provider = &internet.providers[0];
    let limits =
        format!("connections: {connections}, messagesPerSecond: {PROVIDER_MESSAGES_PER_SECOND}");
    let field = pacing_field_yaml(&[provider_limits_yaml("big", &limits)]);
    let mut cluster = relay::start_cluster(3, 6, &internet, &field).await;
    let admin = cluster.admin_client().unwrap();
    let count = seconds * PROVIDER_MESSAGES_PER_SECOND as u64 + EXTRA_BACKLOG_MESSAGES;
    let mut client = LoadGenerator::start(
        &cluster.edges,
        mail_load(SHOP_SENDER, 0..count, &RECIPIENT_DOMAINS),
    );
    wait_for_deliveries(provider, 1).await;
    let first = provider.with_activity(|record| record.accepted[0].at);
    let at_percent = |percent: u32| sleep_until((first + time * percent / 100).into());

    at_percent(20).await;
    let first_kill = Instant::now();
    kill_connected_node(&mut cluster, provider).await;

    at_percent(40).await;
    let leader = poll_until_ok(async || {
        let leader = cluster.control_group_leader_name(&admin);
        leader.ok_or_else(|| "the control group has no leader".to_owned())
    })
    .await;
    cluster.kill(&leader).unwrap();
    sleep(LEADER_DOWNTIME).await;
    cluster.spawn_node(&leader).unwrap();

    at_percent(75).await;
    kill_connected_node(&mut cluster, provider).await;

    at_percent(100).await;
    // A stalled relay would also stay within the limits. Require more deliveries after the last
    // kill than could have been in flight.
    wait_for_deliveries(
        provider,
        provider.accepted_message_count() + connections + 1,
    )
    .await;
    let (record, end) = (provider.activity_snapshot(), Instant::now());
    client.wait_until_done().await.unwrap();
    cluster.check_all_running().unwrap();

    let (most, took) = (record.peak_mails_per_second(), end - first);
    let used = 100.0 * record.accepted.len() as f64
        / (took.as_secs_f64() * PROVIDER_MESSAGES_PER_SECOND as f64);
    let gaps = record.accepted.windows(2).map(|two| two[1].at - two[0].at);
    println!(
        "limit of {connections} connection(s) and {PROVIDER_MESSAGES_PER_SECOND} a second: {} messages in {took:.1?}, {used:.1} % used; longest gap {:.2?}; \
         at most {} connection(s) at once and {most} MAIL in a second; {} connections in all; {} nodes delivered, {} before the first kill",
        record.accepted.len(),
        gaps.max().unwrap_or_default(),
        record.peak_open,
        record.connections.len(),
        delivering_node_count(&record, end),
        delivering_node_count(&record, first_kill),
    );
    assert!(
        record.peak_open <= connections,
        "{} connections at once",
        record.peak_open
    );
    assert!(
        most <= PROVIDER_MESSAGES_PER_SECOND,
        "{most} MAIL commands in one second"
    );
    (record, first_kill)
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_hold_with_five_connections() {
    // The provider replies so slowly that one connection alone cannot reach the rate limit.
    run_limit_scenario(5, Duration::from_millis(200)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_hold_with_one_connection() {
    let (record, first_kill) = run_limit_scenario(1, Duration::from_millis(20)).await;
    let (mut all, mut to_another) = (Vec::new(), Vec::new());
    for two in record.connections.windows(2) {
        let free = two[1].started - two[0].ended.unwrap();
        all.push(free);
        if two[0].ehlo_name != two[1].ehlo_name {
            to_another.push(free);
        }
    }
    println!(
        "one connection, from its end to the next one's start: {}; where another node follows: {}",
        format_percentiles(all),
        format_percentiles(to_another)
    );
    // More than one node must get to use the single allowed connection. At full size, this must
    // happen before the first kill frees it.
    let until = pick_by_test_size(Instant::now(), first_kill);
    assert!(
        delivering_node_count(&record, until) > 1,
        "one node kept the slot"
    );
}
