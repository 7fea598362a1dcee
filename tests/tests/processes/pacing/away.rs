//! A provider outage. No mail is lost, the connection limit holds on recovery, and each sender gets
//! one delay notification.

use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, ProviderActivity, Script};
use harness::process::{Client, Cluster, Load, size};
use tokio::time::sleep_until;

use super::relay::{self, SHOP_SENDER, mail_load, pacing, provider_entry};
use super::{WAIT_TIMEOUT, accepted_ids, wait_for_deliveries};
use crate::config::describe_output;

const MESSAGES: u64 = 600;
/// Number of messages submitted concurrently, each over its own connection.
const SESSIONS: u64 = 20;
/// The provider's connection limit.
const CONNECTIONS: usize = 20;
const DOMAINS: [&str; 4] = ["a.big.test", "b.big.test", "c.big.test", "d.big.test"];
/// Delay before the provider's reply to a final dot. Long enough that extra connections help.
const DELAY: Duration = Duration::from_millis(100);
/// Retry settings with the earliest delay notification that a RelayCluster allows. Every item is
/// due again within about two minutes.
const RETRY_SETTINGS: &str = "retry: {firstSeconds: 30, maxSeconds: 120, delayNoticeAfterHours: 1}";
/// Delivery timeout after a long outage. A node backs off from a dead host for up to 12.5 minutes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Number of seconds after the first connection for which per-second counts are printed.
const SECONDS_SHOWN: u32 = 10;

/// Submits each message from its own sender, `rID@shop.test`, so that a notification's recipient
/// identifies the message.
async fn submit(cluster: &Cluster) {
    for first in (0..MESSAGES).step_by(SESSIONS as usize) {
        let start = |id: u64| {
            let load = Load {
                connections: 1,
                ..mail_load(&format!("r{id}@shop.test"), id..id + 1, &DOMAINS)
            };
            Client::start(&cluster.edges, load)
        };
        let last = (first + SESSIONS).min(MESSAGES);
        let clients: Vec<Client> = (first..last).map(start).collect();
        for mut client in clients {
            client.wait_until_done(WAIT_TIMEOUT).await.unwrap();
        }
    }
}

/// Counts the `times` in each of the first seconds after `first`.
fn by_second(times: &[Instant], first: Instant) -> Vec<usize> {
    let count = |second: u32| {
        let is_in = |at: &&Instant| (**at - first).as_secs() == u64::from(second);
        times.iter().filter(is_in).count()
    };
    (0..SECONDS_SHOWN).map(count).collect()
}

fn print_recovery(record: &ProviderActivity, back: Instant) {
    let opened: Vec<Instant> = record.connections.iter().map(|one| one.started).collect();
    let taken: Vec<Instant> = record.accepted.iter().map(|one| one.at).collect();
    let (first, last) = (opened[0], taken[taken.len() - 1]);
    println!(
        "away: in each second from the first connection on, connections opened {:?}, messages {:?}",
        by_second(&opened, first),
        by_second(&taken, first),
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
    let is_full = size(false, true);
    let outage = Duration::from_secs(size(20, 62 * 60));
    let script = Script {
        delay: DELAY,
        ..Script::new("big")
    };
    let internet =
        FakeInternet::start_with_offline(vec![script, Script::new("shop")], "big").unwrap();
    let (big, shop) = (&internet.providers[0], &internet.providers[1]);
    let limits = format!("connections: {CONNECTIONS}");
    let fields = format!(
        "{}\n  {RETRY_SETTINGS}",
        pacing(&[provider_entry("big", &limits)])
    );
    let mut cluster = relay::cluster(1, 3, &internet, &fields).await;
    let admin = cluster.admin().unwrap();

    let gone = Instant::now();
    submit(&cluster).await;
    // The senders' own domain stays reachable. This message uses the next free ID.
    let own = mail_load(SHOP_SENDER, MESSAGES..MESSAGES + 1, &["shop.test"]);
    let mut client = Client::start(&cluster.edges, own);
    client.wait_until_done(WAIT_TIMEOUT).await.unwrap();
    wait_for_deliveries(shop, 1, WAIT_TIMEOUT).await;
    println!("away: {MESSAGES} messages wait; the provider returns after {outage:?}");

    sleep_until((gone + outage).into()).await;
    cluster.check_all_running().unwrap();
    assert_eq!(big.read(|record| record.connections.len()), 0);
    println!("away: {} notices came meanwhile", shop.delivered() - 1);
    let back = Instant::now();
    big.listen();
    if !is_full {
        let retry = ["queue", "retry", "--tenant", "shop", "--yes"];
        let output = cluster.postroad(&retry).await.unwrap();
        assert!(output.status.success(), "{}", describe_output(&output));
    }
    wait_for_deliveries(big, MESSAGES as usize, size(WAIT_TIMEOUT, RECOVERY_TIMEOUT)).await;
    // Once the queue is empty, no duplicate or notification can follow.
    cluster
        .wait_until_drained(&admin, WAIT_TIMEOUT)
        .await
        .unwrap();

    let record = big.record();
    print_recovery(&record, back);
    assert_eq!(accepted_ids(big), (0..MESSAGES).collect::<Vec<u64>>());
    assert!(
        record.peak_open <= CONNECTIONS,
        "{} connections at once",
        record.peak_open
    );
    // Every message arrived, so the senders' DSNs are delay notifications, not bounces.
    let first_notified = if is_full { 0 } else { MESSAGES };
    assert_eq!(
        accepted_ids(shop),
        (first_notified..=MESSAGES).collect::<Vec<u64>>(),
        "one notice for each message after an hour, and none before"
    );
}
