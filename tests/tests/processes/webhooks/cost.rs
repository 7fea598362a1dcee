//! Measures a webhook's effect on mail throughput. Three relays take short turns, so that
//! background load affects all equally.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use free_port::free_port;
use harness::process::pick_by_test_size;
use harness::wait::eventually;

use super::receiver::start_webhook_receiver;
use super::relay::WebhookTestRelay;

/// Pause after each relay's measurement turn, so that its remaining settles and flushes do not slow
/// down the next relay's turn.
const PAUSE_AFTER_TURN: Duration = Duration::from_secs(2);
/// Target duration of one relay's measurement turn.
const MEASUREMENT_TURN_DURATION: Duration = Duration::from_secs(3);
/// Number of warm-up messages, which also calibrate the size of a turn.
const WARM_UP_MESSAGES: u64 = 2_000;

/// Returns the CPU seconds of all nodes, including work between turns.
fn total_node_cpu_seconds(relay: &mut WebhookTestRelay) -> f64 {
    let mut ticks = 0.0;
    for name in relay.cluster.node_names_with_prefix("") {
        let pid = relay.cluster.node_process(&name).unwrap().pid();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let times = stat
            .rsplit_once(") ")
            .unwrap()
            .1
            .split(' ')
            .skip(11)
            .take(2);
        ticks += times.map(|time| time.parse::<f64>().unwrap()).sum::<f64>();
    }
    ticks / rustix::param::clock_ticks_per_second() as f64
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement of three minutes, or eleven with SIZE=full; POSTROAD_BIN names a release build"]
async fn mail_throughput_with_a_sink_and_without() {
    harness::program::program().unwrap();
    let began = Instant::now();
    let (down, failing) = (free_port().unwrap(), free_port().unwrap());
    let received = Arc::new(AtomicU64::new(0));
    let counter = received.clone();
    start_webhook_receiver(failing, None, move |request| {
        if rand::random_bool(0.3) {
            return 500;
        }
        // Read the event count from the `webhook-id` header field. Parsing the body would take CPU
        // from the relay.
        let count = request.headers["webhook-id"].split('_').nth(2).unwrap();
        counter.fetch_add(count.parse().unwrap(), Ordering::Relaxed);
        200
    });
    let (mut relays, mut count) = (Vec::new(), 0);
    for port in [None, Some(down), Some(failing)] {
        let relay = WebhookTestRelay::start(3, 1, 4).await;
        if let Some(port) = port {
            relay.allow_webhooks_to_loopback();
            relay
                .declare_webhook(&format!("http://127.0.0.1:{port}"), "")
                .await;
        }
        let start = Instant::now();
        relay.send_and_await_delivery(WARM_UP_MESSAGES).await;
        count = (WARM_UP_MESSAGES as f64
            * MEASUREMENT_TURN_DURATION.div_duration_f64(start.elapsed())) as u64;
        relays.push(relay);
    }
    let cpu_before: Vec<f64> = relays.iter_mut().map(total_node_cpu_seconds).collect();
    let mut rounds: Vec<[f64; 3]> = Vec::new();
    let last_round = Duration::from_secs(pick_by_test_size(140, 600));
    while rounds.is_empty() || began.elapsed() < last_round {
        let mut seconds = [0.0; 3];
        for turn in (0..3).map(|n| (n + rounds.len()) % 3) {
            let start = Instant::now();
            relays[turn].send_and_await_delivery(count).await;
            seconds[turn] = start.elapsed().as_secs_f64();
            tokio::time::sleep(PAUSE_AFTER_TURN).await;
            // Late webhooks must not slow down the next relay's turn.
            let events = 2 * relays[2].next_hop.distinct_message_count() as u64;
            eventually("the events", async || {
                received.load(Ordering::Relaxed) >= events
            })
            .await;
        }
        rounds.push(seconds);
    }
    let messages = count as f64 * rounds.len() as f64;
    println!("{} rounds of {count} messages", rounds.len());
    for (n, name) in ["no sink", "receiver down", "receiver fails 30 %"]
        .iter()
        .enumerate()
    {
        let rate = messages / rounds.iter().map(|round| round[n]).sum::<f64>();
        let cpu = (total_node_cpu_seconds(&mut relays[n]) - cpu_before[n]) * 1e6 / messages;
        let mut ratios: Vec<f64> = rounds.iter().map(|round| round[0] / round[n]).collect();
        ratios.sort_by(f64::total_cmp);
        let [low, median, high] = [1, 2, 3].map(|quarter| ratios[ratios.len() * quarter / 4]);
        println!(
            "{name}: {rate:.0} messages/s, {cpu:.0} µs CPU each; median ratio {median:.3} (quartiles {low:.3}, {high:.3})"
        );
    }
}
