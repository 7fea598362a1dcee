//! Compares Postfix and `postroad up`, both with default settings. Each gets the same mail at the
//! same time and delivers it to its own instances of the fake providers in `documented.rs`.
//! Everything runs in a network namespace, from which no real provider can be reached.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use free_port::free_port;
use harness::mailbox::{FakeInternet, Provider};
use harness::netns::NetworkNamespace;
use harness::postfix::{self, Postfix, PostfixConfig};
use harness::process::{LoadGenerator, MailWorkload};
use harness::program::program;

use super::relay::{SHOP_SENDER, SingleProcessRelay, mail_load};
use super::{accepted_message_ids, documented};

/// Default duration, overridden by the environment variable `DEFAULT_TEST_MINUTES`. Exceeds Gmail's
/// first ten-minute penalty.
const DEFAULT_TEST_MINUTES: u32 = 15;
/// Number of concurrent SMTP sessions that submit the mail to each system.
const CONCURRENT_SUBMISSIONS: usize = 20;
/// Shell script that bind-mounts the test's `resolv.conf` over `/etc/resolv.conf`, which Postfix
/// uses, and then runs its arguments.
const MOUNT_RESOLV_CONF_SCRIPT: &str =
    r#"mount --bind "$1" /etc/resolv.conf && shift && exec "$@""#;

/// Starts Postfix with its default concurrency, rates and retry times.
fn start_postfix(dir: &Path, port: u16) -> Postfix {
    // Postfix's processes run as other users.
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    let resolv_conf = dir.join("resolv.conf");
    fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
    fs::set_permissions(&resolv_conf, fs::Permissions::from_mode(0o644)).unwrap();
    let mut setup = PostfixConfig::new(&format!("127.0.0.1:{port}"))
        .with_parameter("disable_dns_lookups", "no")
        // Otherwise Postfix would throttle submission and get its mail later than Postroad.
        .with_parameter("in_flow_delay", "0");
    setup.log = true;
    let command = |name: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT_RESOLV_CONF_SCRIPT, "sh"]);
        command.arg(&resolv_conf).arg(name);
        command
    };
    Postfix::start(dir, &setup, command).unwrap()
}

fn format_stats(provider: &Provider) -> String {
    let (delivered, refusals, hang_ups) = provider.with_activity(|record| {
        let refusals = record.refusals.len();
        (record.accepted.len(), refusals, record.hang_ups)
    });
    format!(
        "{delivered:>5} delivered, {refusals:>5} refusals, {:>7.4} per delivered, {hang_ups:>3} hang-ups",
        refusals as f64 / delivered as f64
    )
}

/// Counts a provider's rejections by the start of their text.
fn rejection_counts(provider: &Provider) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for (_, reply) in provider.activity_snapshot().refusals {
        let beginning: String = reply.chars().take(40).collect();
        *counts.entry(beginning).or_insert(0) += 1;
    }
    counts
}

async fn compare_with_postfix(minutes: u32) {
    let theirs = FakeInternet::start_on_ports(53, 25, documented::all_provider_scripts()).unwrap();
    let ours = FakeInternet::start(documented::all_provider_scripts()).unwrap();
    let dir = tempfile::Builder::new()
        .prefix("postroad-pacing-")
        .tempdir_in("/var/tmp")
        .unwrap();
    let port = free_port().unwrap();
    let postfix = start_postfix(dir.path(), port);
    let mut up = SingleProcessRelay::start(&ours, "");

    // One domain for each provider: Postfix limits its connections by domain, and would open more
    // for several.
    let domain = |provider: &Provider| format!("{}.test", provider.name);
    let domains: Vec<String> = ours.providers.iter().map(domain).collect();
    let each = documented::message_count_above_allowance(minutes);
    let count = each * domains.len() as u64;
    let load = MailWorkload {
        connections: CONCURRENT_SUBMISSIONS,
        domains,
        ..mail_load(SHOP_SENDER, 0..count, &[])
    };
    println!("beside Postfix: {each} messages for each provider, {minutes} minutes");
    let begun = Instant::now();
    let mut to_postfix = LoadGenerator::start(&[port], load.clone());
    let mut to_postroad = LoadGenerator::start(&[up.edge], load);
    for minute in 1..=minutes {
        tokio::time::sleep_until((begun + Duration::from_secs(60) * minute).into()).await;
        up.process.check_running().unwrap();
        let mut table = format!(
            "beside Postfix, minute {minute}: Postfix has accepted {} messages, Postroad {}",
            to_postfix.attempt_log.acked_count(),
            to_postroad.attempt_log.acked_count()
        );
        for (their, our) in theirs.providers.iter().zip(&ours.providers) {
            table += &format!(
                "\n  {:<9}  Postfix {} | Postroad {}",
                our.name,
                format_stats(their),
                format_stats(our)
            );
        }
        println!("{table}");
    }
    for (system, internet) in [("Postfix", &theirs), ("Postroad", &ours)] {
        for provider in &internet.providers {
            println!(
                "beside Postfix: {system} at {}: at most {} connections at once; refusals: {:?}",
                provider.name,
                provider.with_activity(|record| record.peak_open),
                rejection_counts(provider)
            );
        }
    }

    // The comparison is valid only if both systems accepted all the mail and reached every
    // provider.
    to_postfix.wait_until_done().await.unwrap();
    to_postroad.wait_until_done().await.unwrap();
    for (their, our) in theirs.providers.iter().zip(&ours.providers) {
        let name = &our.name;
        assert!(
            their.accepted_message_count() > 0,
            "Postfix delivered nothing to {name}:\n{:.4000}",
            postfix.read_log()
        );
        let ids = accepted_message_ids(our);
        assert!(!ids.is_empty(), "Postroad delivered nothing to {name}");
        let copy = ids.windows(2).find(|two| two[0] == two[1]);
        assert_eq!(copy, None, "Postroad delivered a message twice to {name}");
    }
}

#[test]
#[ignore = "takes a quarter of an hour, root and Postfix"]
fn refusals_for_each_delivered_message() {
    let minutes: u32 = std::env::var("MINUTES").map_or(DEFAULT_TEST_MINUTES, |text| {
        text.parse().expect("MINUTES is a whole number")
    });
    if !(postfix::has_postfix() && NetworkNamespace::is_possible()) {
        return;
    }
    // Build before entering the namespace, because the build may need the network.
    program().unwrap();
    let namespace = NetworkNamespace::new().unwrap();
    // Threads and processes inherit the namespace of the thread that starts them.
    let inside = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(compare_with_postfix(minutes));
    };
    namespace.run_inside(inside).unwrap();
}
