//! Checks that one tenant's individual messages overtake another tenant's bulk campaign to the same
//! slow provider.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, Provider, ProviderScript};
use harness::process::client::SubmissionOutcome;
use harness::process::{LoadGenerator, MailWorkload, pick_by_test_size};
use harness::wait::poll_until_ok;

use super::relay::{
    self, BANK_SENDER, NEWS_SENDER, mail_load, pacing_field_yaml, provider_limits_yaml,
};
use super::{format_percentiles, wait_for_deliveries};

/// The provider's rate limit, in messages per second.
const PROVIDER_MESSAGES_PER_SECOND: usize = 20;
/// Pause between the individual (non-bulk) messages that the second tenant sends.
const PAUSE_BETWEEN_SINGLE_MESSAGES: Duration = Duration::from_millis(500);
/// Number of concurrent SMTP sessions that submit the campaign. High, so that many appends share
/// one fsync.
const CONCURRENT_SUBMISSIONS: usize = 100;
const RECIPIENT_DOMAIN: &str = "slow.test";

/// Returns the first arrival time of each message with an ID of at least `from`.
fn first_arrival_times(provider: &Provider, from: u64) -> BTreeMap<u64, Instant> {
    provider.with_activity(|record| {
        let mut first = BTreeMap::new();
        for one in &record.accepted {
            if let Some(id) = one.message_id().filter(|id| *id >= from) {
                first.entry(id).or_insert(one.at);
            }
        }
        first
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn individual_messages_overtake_another_tenants_bulk_mail() {
    let (campaign, singles): (u64, u64) = pick_by_test_size((3_000, 30), (200_000, 240));
    let internet = FakeInternet::start(vec![ProviderScript::new("slow")]).unwrap();
    let provider = &internet.providers[0];
    let field = pacing_field_yaml(&[provider_limits_yaml(
        "slow",
        &format!("messagesPerSecond: {PROVIDER_MESSAGES_PER_SECOND}"),
    )]);
    let mut cluster = relay::start_cluster(3, 3, &internet, &field).await;
    let admin = cluster.admin_client().unwrap();

    let begun = Instant::now();
    let load = MailWorkload {
        connections: CONCURRENT_SUBMISSIONS,
        ..mail_load(NEWS_SENDER, 0..campaign, &[RECIPIENT_DOMAIN])
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);
    client.wait_until_done().await.unwrap();
    println!(
        "campaign: {campaign} messages accepted in {:.1?}",
        begun.elapsed()
    );
    wait_for_deliveries(provider, 1).await;

    let load = MailWorkload {
        connections: 1,
        pause: PAUSE_BETWEEN_SINGLE_MESSAGES,
        ..mail_load(
            BANK_SENDER,
            campaign..campaign + singles,
            &[RECIPIENT_DOMAIN],
        )
    };
    let mut client = LoadGenerator::start(&cluster.edges, load);

    let mut killed = None;
    if pick_by_test_size(false, true) {
        client.wait_for_acks(singles * 5 / 6).await.unwrap();
        let leader = cluster.node_leading_most_shards(&admin).await.unwrap();
        let control = cluster.control_group_leader_name(&admin).as_ref() == Some(&leader);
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
    client.wait_until_done().await.unwrap();
    let arrived = poll_until_ok(async || {
        let arrived = first_arrival_times(provider, campaign);
        match arrived.len() as u64 {
            got if got == singles => Ok(arrived),
            got => Err(format!("{got} of {singles} singles arrived")),
        }
    })
    .await;
    let record = provider.activity_snapshot();
    cluster.check_all_running().unwrap();

    let (mut calm, mut after_the_kill) = (Vec::new(), Vec::new());
    for (id, attempts) in client.attempt_log.attempts() {
        let acked = attempts
            .iter()
            .find(|one| one.outcome == SubmissionOutcome::Acked);
        // A message may arrive before its client has read the 250.
        let waited = arrived[&id].saturating_duration_since(acked.unwrap().ended);
        if killed.is_some_and(|killed| arrived[&id] > killed) {
            after_the_kill.push(waited)
        } else {
            calm.push(waited)
        }
    }
    println!(
        "campaign: singles from the 250 to their arrival, at {PROVIDER_MESSAGES_PER_SECOND} a second: {}",
        format_percentiles(calm)
    );
    if killed.is_some() {
        println!(
            "campaign: the same after the kill: {}",
            format_percentiles(after_the_kill)
        );
    }
    let of_campaign = record.accepted.iter().filter_map(|one| one.message_id());
    let gone = of_campaign.filter(|id| *id < campaign).count() as u64;
    let most = record.peak_mails_per_second();
    println!(
        "campaign: {gone} of its {campaign} messages arrived in {:.1?}; at most {most} MAIL in a second",
        begun.elapsed()
    );
    assert!(gone < campaign / 2, "the singles waited for the campaign");
    assert!(
        most <= PROVIDER_MESSAGES_PER_SECOND,
        "{most} MAIL commands in one second"
    );
}
