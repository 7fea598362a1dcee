//! The relay backs off when an unconfigured provider throttles it.

use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, ProviderResponse, ProviderScript, SmtpSessionStep};
use harness::process::{LoadGenerator, MailWorkload};
use harness::wait::poll_until_ok;

use super::relay::{SHOP_SENDER, SingleProcessRelay, mail_load};
use super::{accepted_message_ids, wait_for_deliveries};

const MESSAGE_COUNT: usize = 12;
/// Window after the first rejection in which rejections are counted. Shorter than the resulting
/// backoff.
const REJECTION_COUNT_WINDOW: Duration = Duration::from_millis(1500);
/// Maximum number of rejections that the relay may provoke within `REJECTION_COUNT_WINDOW` of the
/// first one. Offering each message to both MX hosts would cause 24.
const REJECTIONS_IN_WINDOW_MAX: usize = 6;
/// How long the provider throttles, starting from its first rejection.
const THROTTLE_DURATION: Duration = Duration::from_secs(3);
/// The shortest retry intervals that a RelayCluster allows.
const RETRY_SETTINGS_YAML: &str = "retry: {firstSeconds: 30, maxSeconds: 30}";

#[tokio::test(flavor = "multi_thread")]
async fn relay_backs_off_from_throttling_provider_then_delivers() {
    let mut busy_until: Option<Instant> = None;
    let script = ProviderScript {
        behaviour: Box::new(move |step: SmtpSessionStep, now: Instant| {
            if matches!(step, SmtpSessionStep::Mail { .. })
                && now < *busy_until.get_or_insert(now + THROTTLE_DURATION)
            {
                ProviderResponse::Refuse("421 4.7.0 Try again later")
            } else {
                ProviderResponse::Take
            }
        }),
        ..ProviderScript::new("busy")
    };
    let internet = FakeInternet::start(vec![script]).unwrap();
    let provider = &internet.providers[0];
    let up = SingleProcessRelay::start(&internet, RETRY_SETTINGS_YAML);
    let load = MailWorkload {
        connections: MESSAGE_COUNT,
        ..mail_load(SHOP_SENDER, 0..MESSAGE_COUNT as u64, &["busy.test"])
    };
    let mut client = LoadGenerator::start(&[up.edge], load);
    client.wait_until_done().await.unwrap();

    let first = poll_until_ok(async || {
        let first = provider.with_activity(|record| record.refusals.first().map(|(at, _)| *at));
        first.ok_or_else(|| "no message was offered".to_owned())
    })
    .await;
    tokio::time::sleep_until((first + THROTTLE_DURATION).into()).await;
    let refusals = provider.activity_snapshot().refusals;
    let early = refusals.partition_point(|(at, _)| *at <= first + REJECTION_COUNT_WINDOW);
    println!(
        "patience: {early} refusals in the first {REJECTION_COUNT_WINDOW:?}, {} in {THROTTLE_DURATION:?}",
        refusals.len()
    );
    assert!(
        early <= REJECTIONS_IN_WINDOW_MAX,
        "{early} refusals in {REJECTION_COUNT_WINDOW:?}"
    );

    wait_for_deliveries(provider, MESSAGE_COUNT).await;
    println!(
        "patience: all had arrived {:.1?} after the provider took mail again",
        (first + THROTTLE_DURATION).elapsed()
    );
    assert_eq!(
        accepted_message_ids(provider),
        (0..MESSAGE_COUNT as u64).collect::<Vec<u64>>()
    );
}
