//! Outbound rate limiting: real processes deliver by MX to scripted mailbox providers.
//!
//! The tests assert that no limit is exceeded and that mail arrives. Throughput is printed, not
//! asserted.

mod away;
mod beside_postfix;
mod campaign;
mod commands;
mod documented;
mod limits_hold;
mod many_destinations;
mod patience;
mod pools;
mod relay;
mod sources;
mod warm_up;

use std::time::Duration;

use harness::mailbox::Provider;
use harness::wait::poll_until_ok;

/// Waits until a provider has accepted `count` messages.
async fn wait_for_deliveries(provider: &Provider, count: usize) {
    poll_until_ok(async || match provider.accepted_message_count() {
        got if got >= count => Ok(()),
        got => Err(format!("{} has {got} of {count} messages", provider.name)),
    })
    .await;
}

/// Returns the sorted IDs of the messages that a provider accepted, including duplicates.
fn accepted_message_ids(provider: &Provider) -> Vec<u64> {
    let accepted = provider.activity_snapshot().accepted;
    let mut ids: Vec<u64> = accepted
        .iter()
        .map(|one| one.message_id().unwrap())
        .collect();
    ids.sort_unstable();
    ids
}

/// Formats nearest-rank percentiles.
fn format_percentiles(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    if times.is_empty() {
        return "none".to_owned();
    }
    let count = times.len();
    let [p50, p90, p99, max] =
        [50, 90, 99, 100].map(|percent: usize| times[(count * percent).div_ceil(100) - 1]);
    format!("p50 {p50:.1?}, p90 {p90:.1?}, p99 {p99:.1?}, max {max:.1?} (of {count})")
}
