//! A provider outage. No mail is lost, the connection limit holds on recovery, and each sender gets
//! one delay notification.

use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, ProviderActivity, ProviderScript};
use harness::process::{Cluster, LoadGenerator, MailWorkload, pick_by_test_size};
use tokio::time::sleep_until;

use super::relay::{self, SHOP_SENDER, mail_load, pacing_field_yaml, provider_limits_yaml};
use super::{accepted_message_ids, wait_for_deliveries};
use crate::config::describe_output;

const MESSAGE_COUNT: u64 = 600;
/// Number of messages submitted concurrently, each over its own connection.
const CONCURRENT_SUBMISSIONS: u64 = 20;
/// The provider's connection limit.
const PROVIDER_CONNECTION_LIMIT: usize = 20;
const RECIPIENT_DOMAINS: [&str; 4] = ["a.big.test", "b.big.test", "c.big.test", "d.big.test"];
/// Delay before the provider's reply to a final dot. Long enough that extra connections help.
const PROVIDER_REPLY_DELAY: Duration = Duration::from_millis(100);
/// Retry settings with the earliest delay notification that a RelayCluster allows. Every item is
/// due again within about two minutes.
const RETRY_SETTINGS_YAML: &str =
    "retry: {firstSeconds: 30, maxSeconds: 120, delayNoticeAfterHours: 1}";
/// Number of seconds after the first connection for which per-second counts are printed.
const RECOVERY_SECONDS_PRINTED: u32 = 10;

/// Submits each message from its own sender, `rID@shop.test`, so that a notification's recipient
/// identifies the message.
async fn submit_all_messages(cluster: &Cluster) {
    for first in (0..MESSAGE_COUNT).step_by(CONCURRENT_SUBMISSIONS as usize) {
        let start = |id: u64| {
            let load = MailWorkload {
                connections: 1,
                ..mail_load(&format!("r{id}@shop.test"), id..id + 1, &RECIPIENT_DOMAINS)
            };
            LoadGenerator::start(&cluster.edges, load)
        };
        let last = (first + CONCURRENT_SUBMISSIONS).min(MESSAGE_COUNT);
        let clients: Vec<LoadGenerator> = (first..last).map(start).collect();
        for mut client in clients {
            client.wait_until_done().await.unwrap();
        }
    }
}

/// Counts the `times` in each of the first seconds after `first`.
fn count_per_second(times: &[Instant], first: Instant) -> Vec<usize> {
    let count = |second: u32| {
        let is_in = |at: &&Instant| (**at - first).as_secs() == u64::from(second);
        times.iter().filter(is_in).count()
    };
    (0..RECOVERY_SECONDS_PRINTED).map(count).collect()
}

fn print_recovery_stats(record: &ProviderActivity, back: Instant) {
    let opened: Vec<Instant> = record.connections.iter().map(|one| one.started).collect();
    let taken: Vec<Instant> = record.accepted.iter().map(|one| one.at).collect();
    let (first, last) = (opened[0], taken[taken.len() - 1]);
    println!(
        "away: in each second from the first connection on, connections opened {:?}, messages {:?}",
        count_per_second(&opened, first),
        count_per_second(&taken, first),
    );
    println!(
        "away: at most {} connections at once, {} in all; the first came {:.1?} after the return, and all {} messages had arrived \
         {:.1?} after it",
        record.peak_open,
        opened.len(),
        first - back,
        taken.len(),
        last - back,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_causes_no_duplicates_and_one_delay_notification() {
    let is_full = pick_by_test_size(false, true);
    let outage = Duration::from_secs(pick_by_test_size(20, 62 * 60));
    let script = ProviderScript {
        delay: PROVIDER_REPLY_DELAY,
        ..ProviderScript::new("big")
    };
    let internet =
        FakeInternet::start_with_offline(vec![script, ProviderScript::new("shop")], "big").unwrap();
    let (big, shop) = (&internet.providers[0], &internet.providers[1]);
    let limits = format!("connections: {PROVIDER_CONNECTION_LIMIT}");
    let fields = format!(
        "{}\n  {RETRY_SETTINGS_YAML}",
        pacing_field_yaml(&[provider_limits_yaml("big", &limits)])
    );
    let mut cluster = relay::start_cluster(1, 3, &internet, &fields).await;
    let admin = cluster.admin_client().unwrap();

    let gone = Instant::now();
    submit_all_messages(&cluster).await;
    // Check that mail to the senders' own domain is still delivered during the outage. This message
    // uses the next free ID.
    let own = mail_load(
        SHOP_SENDER,
        MESSAGE_COUNT..MESSAGE_COUNT + 1,
        &["shop.test"],
    );
    let mut client = LoadGenerator::start(&cluster.edges, own);
    client.wait_until_done().await.unwrap();
    wait_for_deliveries(shop, 1).await;
    println!("away: {MESSAGE_COUNT} messages wait; the provider returns after {outage:?}");

    sleep_until((gone + outage).into()).await;
    cluster.check_all_running().unwrap();
    assert_eq!(big.with_activity(|record| record.connections.len()), 0);
    println!(
        "away: {} notices came meanwhile",
        shop.accepted_message_count() - 1
    );
    let back = Instant::now();
    big.go_online();
    if !is_full {
        let retry = ["queue", "retry", "--tenant", "shop", "--yes"];
        let output = cluster.run_cli(&retry).await.unwrap();
        assert!(output.status.success(), "{}", describe_output(&output));
    }
    wait_for_deliveries(big, MESSAGE_COUNT as usize).await;
    // Once the queue is empty, no duplicate or notification can follow.
    cluster.wait_until_drained(&admin).await.unwrap();

    let record = big.activity_snapshot();
    print_recovery_stats(&record, back);
    assert_eq!(
        accepted_message_ids(big),
        (0..MESSAGE_COUNT).collect::<Vec<u64>>()
    );
    assert!(
        record.peak_open <= PROVIDER_CONNECTION_LIMIT,
        "{} connections at once",
        record.peak_open
    );
    // Every message arrived, so the senders' DSNs are delay notifications, not bounces.
    let first_notified = if is_full { 0 } else { MESSAGE_COUNT };
    assert_eq!(
        accepted_message_ids(shop),
        (first_notified..=MESSAGE_COUNT).collect::<Vec<u64>>(),
        "one notice for each message after an hour, and none before"
    );
}
