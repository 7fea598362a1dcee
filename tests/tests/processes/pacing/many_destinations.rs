//! Measures the cost to `postroad up` of many recipient domains at few providers.

use std::time::Instant;

use harness::child::process_tree_cpu_time;
use harness::mailbox::{FakeInternet, MxLayout, Provider, ProviderScript};
use harness::process::{LoadGenerator, MailWorkload, pick_by_test_size};
use harness::wait::poll_until_ok;

use super::accepted_message_ids;
use super::relay::{
    SHOP_SENDER, SingleProcessRelay, mail_load, pacing_field_yaml, provider_limits_yaml,
};

const PROVIDER_COUNT: usize = 20;
/// Number of concurrent SMTP sessions that submit the mail. High, so that many appends share one
/// fsync.
const CONCURRENT_SUBMISSIONS: usize = 50;

/// Returns the script of fake provider `number`. Every second provider gives each domain its own MX
/// name, as Microsoft 365 does.
fn provider_script(number: usize) -> ProviderScript {
    let mut script = ProviderScript::new(&format!("p{number}"));
    if number % 2 == 1 {
        script.mx = MxLayout::PerDomain(ProviderScript::mx_host_suffix(&script.name));
    }
    script
}

#[tokio::test(flavor = "multi_thread")]
async fn every_domain_gets_its_message_once_within_its_providers_rate() {
    let (count, seconds): (usize, usize) = pick_by_test_size((2_000, 10), (100_000, 120));
    let rate = (count / PROVIDER_COUNT).div_ceil(seconds);
    let internet = FakeInternet::start((0..PROVIDER_COUNT).map(provider_script).collect()).unwrap();
    let providers = &internet.providers;
    let limits = format!("messagesPerSecond: {rate}");
    let entry = |provider: &Provider| provider_limits_yaml(&provider.name, &limits);
    let entries: Vec<String> = providers.iter().map(entry).collect();
    let mut up = SingleProcessRelay::start(&internet, &pacing_field_yaml(&entries));

    let domain = |number: usize| format!("d{number}.p{}.test", number % PROVIDER_COUNT);
    let load = MailWorkload {
        connections: CONCURRENT_SUBMISSIONS,
        domains: (0..count).map(domain).collect(),
        ..mail_load(SHOP_SENDER, 0..count as u64, &[])
    };
    let pid = up.process.pid();
    let (idle_memory, idle_cpu) = (
        up.process.resident_memory_bytes().unwrap(),
        process_tree_cpu_time(&[pid]),
    );
    let begun = Instant::now();
    LoadGenerator::start(&[up.edge], load)
        .wait_until_done()
        .await
        .unwrap();
    let accepted = begun.elapsed();
    poll_until_ok(async || {
        up.process.check_running().unwrap();
        match providers
            .iter()
            .map(Provider::accepted_message_count)
            .sum::<usize>()
        {
            got if got >= count => Ok(()),
            got => Err(format!("{got} of {count} messages arrived")),
        }
    })
    .await;
    let (took, used) = (begun.elapsed(), process_tree_cpu_time(&[pid]) - idle_cpu);
    println!(
        "{count} destinations at {PROVIDER_COUNT} providers, {rate} a second each: accepted in {accepted:.1?}, delivered in {took:.1?} \
         (the rates allow {:.1} s); CPU {:.2?} a message; resident memory {} MiB at the start, {} MiB at the peak",
        count as f64 / (PROVIDER_COUNT * rate) as f64,
        used / count as u32,
        idle_memory >> 20,
        up.process.peak_resident_memory_bytes().unwrap() >> 20,
    );

    // Stop the relay, so that no duplicate can follow.
    up.process.stop().unwrap();
    for (number, provider) in providers.iter().enumerate() {
        let (name, record) = (&provider.name, provider.activity_snapshot());
        let sent: Vec<u64> = (number as u64..count as u64)
            .step_by(PROVIDER_COUNT)
            .collect();
        assert!(
            accepted_message_ids(provider) == sent,
            "{name} did not get each of its {} messages once, but {} in all",
            sent.len(),
            record.accepted.len()
        );
        let most = record.peak_mails_per_second();
        assert!(most <= rate, "{name}: {most} MAIL commands in one second");
    }
    for (number, kind) in [(0, "one MX set"), (1, "an MX name for each domain")] {
        let record = providers[number].activity_snapshot();
        println!(
            "{count} destinations: a provider with {kind} had {} connections, at most {} at once",
            record.connections.len(),
            record.peak_open
        );
    }
}
