//! The relay backs off when an unconfigured provider throttles it.

use std::time::{Duration, Instant};

use harness::mailbox::{Answer, FakeInternet, Script, Step};
use harness::process::{Client, Load};

use super::relay::{SHOP_SENDER, SingleProcessRelay, mail_load};
use super::{WAIT_TIMEOUT, accepted_ids, eventually, wait_for_deliveries};

const MESSAGES: usize = 12;
/// Window after the first rejection in which rejections are counted. Shorter than the resulting
/// backoff.
const WINDOW: Duration = Duration::from_millis(1500);
/// Maximum rejections in that window. Offering each message to both hosts would cause 24.
const REFUSALS_MAX: usize = 6;
/// How long the provider throttles, starting from its first rejection.
const THROTTLE_DURATION: Duration = Duration::from_secs(3);
/// The shortest retry intervals that a RelayCluster allows.
const RETRY_SETTINGS: &str = "retry: {firstSeconds: 30, maxSeconds: 30}";

#[tokio::test(flavor = "multi_thread")]
async fn relay_backs_off_from_throttling_provider_then_delivers() {
    let mut busy_until: Option<Instant> = None;
    let script = Script {
        behaviour: Box::new(move |step: Step, now: Instant| {
            if matches!(step, Step::Mail { .. })
                && now < *busy_until.get_or_insert(now + THROTTLE_DURATION)
            {
                Answer::Refuse("421 4.7.0 Try again later")
            } else {
                Answer::Take
            }
        }),
        ..Script::new("busy")
    };
    let internet = FakeInternet::start(vec![script]).unwrap();
    let provider = &internet.providers[0];
    let up = SingleProcessRelay::start(&internet, RETRY_SETTINGS).await;
    let load = Load {
        connections: MESSAGES,
        ..mail_load(SHOP_SENDER, 0..MESSAGES as u64, &["busy.test"])
    };
    let mut client = Client::start(&[up.edge], load);
    client.wait_until_done(WAIT_TIMEOUT).await.unwrap();

    let first = eventually(WAIT_TIMEOUT, async || {
        let first = provider.read(|record| record.refusals.first().map(|(at, _)| *at));
        first.ok_or_else(|| "no message was offered".to_owned())
    })
    .await;
    tokio::time::sleep_until((first + THROTTLE_DURATION).into()).await;
    let refusals = provider.record().refusals;
    let early = refusals.partition_point(|(at, _)| *at <= first + WINDOW);
    println!(
        "patience: {early} refusals in the first {WINDOW:?}, {} in {THROTTLE_DURATION:?}",
        refusals.len()
    );
    assert!(early <= REFUSALS_MAX, "{early} refusals in {WINDOW:?}");

    wait_for_deliveries(provider, MESSAGES, Duration::from_secs(60)).await;
    println!(
        "patience: all had arrived {:.1?} after the provider took mail again",
        (first + THROTTLE_DURATION).elapsed()
    );
    assert_eq!(
        accepted_ids(provider),
        (0..MESSAGES as u64).collect::<Vec<u64>>()
    );
}
