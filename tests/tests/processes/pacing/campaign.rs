//! Checks that one tenant's individual messages overtake another tenant's bulk campaign to the same
//! slow provider.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, Provider, Script};
use harness::process::client::Outcome;
use harness::process::{Client, Load, size};

use super::relay::{self, BANK_SENDER, NEWS_SENDER, mail_load, pacing, provider_entry};
use super::{WAIT_TIMEOUT, eventually, percentiles, wait_for_deliveries};

/// The provider's rate limit, in messages per second.
const RATE: usize = 20;
/// Pause between single messages.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of concurrent SMTP sessions that submit the campaign. High, so that many appends share
/// one fsync.
const SESSIONS: usize = 100;
const DOMAIN: &str = "slow.test";

/// Returns the first arrival time of each message with an ID of at least `from`.
fn arrivals(provider: &Provider, from: u64) -> BTreeMap<u64, Instant> {
    provider.read(|record| {
        let mut first = BTreeMap::new();
        for one in &record.accepted {
            if let Some(id) = one.id().filter(|id| *id >= from) {
                first.entry(id).or_insert(one.at);
            }
        }
        first
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn singles_of_another_tenant_arrive_while_a_campaign_waits() {
    let (campaign, singles): (u64, u64) = size((3_000, 30), (200_000, 240));
    let internet = FakeInternet::start(vec![Script::new("slow")]).unwrap();
    let provider = &internet.providers[0];
    let field = pacing(&[provider_entry(
        "slow",
        &format!("messagesPerSecond: {RATE}"),
    )]);
    let mut cluster = relay::cluster(3, 3, &internet, &field).await;
    let admin = cluster.admin().unwrap();

    let begun = Instant::now();
    let load = Load {
        connections: SESSIONS,
        ..mail_load(NEWS_SENDER, 0..campaign, &[DOMAIN])
    };
    let mut client = Client::start(&cluster.edges, load);
    client
        .wait_until_done(WAIT_TIMEOUT * size(2, 30))
        .await
        .unwrap();
    println!(
        "campaign: {campaign} messages accepted in {:.1?}",
        begun.elapsed()
    );
    wait_for_deliveries(provider, 1, WAIT_TIMEOUT).await;

    let load = Load {
        connections: 1,
        pause: PAUSE,
        ..mail_load(BANK_SENDER, campaign..campaign + singles, &[DOMAIN])
    };
    let mut client = Client::start(&cluster.edges, load);
    let within = PAUSE * singles as u32 + WAIT_TIMEOUT;
    let mut killed = None;
    if size(false, true) {
        client.wait_for_acks(singles * 5 / 6, within).await.unwrap();
        let leader = cluster.busiest_leader(&admin).await.unwrap();
        let control = cluster.control_leader(&admin).as_ref() == Some(&leader);
        println!(
            "campaign: killing {leader}, leader of the shards {:?}{}",
            cluster.shards_led_by(&admin, &leader),
            if control {
                " and the control group"
            } else {
                ""
            }
        );
        killed = Some(Instant::now());
        cluster.kill(&leader).unwrap();
    }
    client.wait_until_done(within).await.unwrap();
    let arrived = eventually(WAIT_TIMEOUT, async || {
        let arrived = arrivals(provider, campaign);
        match arrived.len() as u64 {
            got if got == singles => Ok(arrived),
            got => Err(format!("{got} of {singles} singles arrived")),
        }
    })
    .await;
    let record = provider.record();
    cluster.check_all_running().unwrap();

    let (mut calm, mut after_the_kill) = (Vec::new(), Vec::new());
    for (id, attempts) in client.attempt_log.attempts() {
        let acked = attempts.iter().find(|one| one.outcome == Outcome::Acked);
        // A message may arrive before its client has read the 250.
        let waited = arrived[&id].saturating_duration_since(acked.unwrap().ended);
        if killed.is_some_and(|killed| arrived[&id] > killed) {
            after_the_kill.push(waited)
        } else {
            calm.push(waited)
        }
    }
    println!(
        "campaign: singles from the 250 to their arrival, at {RATE} a second: {}",
        percentiles(calm)
    );
    if killed.is_some() {
        println!(
            "campaign: the same after the kill: {}",
            percentiles(after_the_kill)
        );
    }
    let of_campaign = record.accepted.iter().filter_map(|one| one.id());
    let gone = of_campaign.filter(|id| *id < campaign).count() as u64;
    let most = record.peak_mails_per_second();
    println!(
        "campaign: {gone} of its {campaign} messages arrived in {:.1?}; at most {most} MAIL in a second",
        begun.elapsed()
    );
    assert!(gone < campaign / 2, "the singles waited for the campaign");
    assert!(most <= RATE, "{most} MAIL commands in one second");
}
