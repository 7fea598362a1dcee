//! End-to-end tests of the suppression list.

mod classes;
mod domains;
mod one_click;
mod relay;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use events::{BounceOrComplaint, Event, EventDetail, EventKind, Reason};
use harness::child::Signal;
use harness::wait::wait_until;
use resource::SuppressionSettings;
use suppression::{DAY_MS, SuppressionChecker, SuppressionStatus, apply_bounce_or_complaint};

use relay::{SENDER_ADDRESS, SuppressionTestRelay};

#[test]
fn suppressed_recipient_bounces_and_others_get_the_message() {
    let relay = SuppressionTestRelay::new();
    let up = relay.start_and_wait_until_ready();
    relay.run_command(
        "suppress add Bob@[127.0.0.1] app@example.com --cause unsubscribe --note internal-remark",
    );
    relay.run_command("suppress add eve@[127.0.0.1] --tenant other");
    let check = || {
        relay.send_message(SENDER_ADDRESS, "BOB@[127.0.0.1],eve@[127.0.0.1]");
        assert_eq!(relay.next_delivered_message().0, "eve@[127.0.0.1]");
        // The bounce arrives even though the sender is suppressed.
        let report = relay.next_bounce();
        assert!(
            report.contains("suppression list because the recipient unsubscribed"),
            "{report}"
        );
        assert!(
            report.contains("Status: 5.7.1") && !report.contains("internal-remark"),
            "{report}"
        );
    };
    check();
    up.stop().unwrap();
    let _up = relay.start_process();
    check();

    // A suppressed recipient and a recipient that the next hop rejects must be reported in a single
    // bounce.
    relay.send_message(SENDER_ADDRESS, "bob@[127.0.0.1],gone@[127.0.0.1]");
    let report = relay.next_bounce();
    assert!(
        report.contains("unsubscribed") && report.contains("no such user"),
        "{report}"
    );

    relay.send_message("stranger@else.example", SENDER_ADDRESS);
    assert!(relay.next_bounce().contains("stranger@else.example"));
    assert!(
        relay
            .run_command("suppress remove bob@[127.0.0.1]")
            .contains("unsubscribe")
    );
    relay.send_message(SENDER_ADDRESS, "bob@[127.0.0.1]");
    assert_eq!(relay.next_delivered_message().0, "bob@[127.0.0.1]");
}

fn event_from_yesterday(kind: EventKind, recipient: &str) -> Event {
    Event {
        kind,
        time_ms: UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 - DAY_MS,
        tenant: "default".into(),
        recipient: recipient.into(),
        detail: EventDetail::Feedback(BounceOrComplaint {
            reason: Some(Reason::UnknownRecipient),
            ..BounceOrComplaint::default()
        }),
        ..Event::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_day_bounce_suppresses_except_for_inbound_domains() {
    let relay = SuppressionTestRelay::new();
    let _up = relay.start_and_wait_until_ready();
    let (queue, settings) = (
        relay.place.admin_client().unwrap(),
        SuppressionSettings::default(),
    );
    for address in ["gone@example.com", "gone@[127.0.0.1]"] {
        let first = event_from_yesterday(EventKind::LateBounce, address);
        for _ in 0..2 {
            apply_bounce_or_complaint(&queue, &first, settings)
                .await
                .unwrap();
        }
        relay.send_message(SENDER_ADDRESS, address);
        assert!(relay.next_bounce().contains("no such user"));
    }
    wait_until(|| !relay.list_suppressions("gone@[127.0.0.1]").is_empty());
    let entries = relay.list_suppressions("--cause bounce");
    assert!(
        entries.len() == 1 && entries[0]["expires"].is_string(),
        "{entries:?}"
    );
    relay.send_message(SENDER_ADDRESS, "gone@[127.0.0.1]");
    let cause = format!(
        "bounced (event {})",
        entries[0]["event_id"].as_str().unwrap()
    );
    assert!(relay.next_bounce().contains(&cause));

    let complaint = event_from_yesterday(EventKind::Complained, "Zoe@Bücher.example");
    apply_bounce_or_complaint(&queue, &complaint, settings)
        .await
        .unwrap();
    assert_eq!(
        relay.list_suppressions("@BÜCHER.example")[0]["cause"],
        "complaint"
    );
}

/// Returns a suppression checker that has loaded the keys of the suppression entries from all
/// shards.
async fn synced_suppression_checker(relay: &SuppressionTestRelay) -> Arc<SuppressionChecker> {
    let queue = relay.place.admin_client().unwrap();
    queue.records_client().shard_numbers().await.unwrap();
    wait_until(|| queue.records_client().is_supported());
    let checker = Arc::new(SuppressionChecker::new(queue));
    let early = [checker
        .check_local_cache("default", "eve@else.example")
        .unwrap()];
    assert_eq!(
        checker.confirm_with_queue(&early).await,
        [SuppressionStatus::Clear]
    );
    let follower = checker.clone();
    tokio::spawn(async move { follower.sync_key_cache().await });
    // Wait until unlisted addresses no longer need a lookup. A few still may, because of hash
    // collisions.
    wait_until(|| {
        (0..200)
            .filter_map(|n| checker.check_local_cache("nobody", &format!("{n}@else.example")))
            .count()
            < 5
    });
    checker
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_only_listed_recipients_wait() {
    let relay = SuppressionTestRelay::new();
    let up = relay.start_and_wait_until_ready();
    relay.run_command("suppress add bob@else.example");
    let checker = synced_suppression_checker(&relay).await;
    up.kill();
    let listed = [checker
        .check_local_cache("default", "bob@else.example")
        .unwrap()];
    assert_eq!(
        checker.confirm_with_queue(&listed).await,
        [SuppressionStatus::Unknown]
    );
    assert!(
        checker
            .check_local_cache("default", "eve@else.example")
            .is_none()
    );

    let _up = relay.start_process();
    relay.run_command("suppress add eve@else.example");
    wait_until(|| {
        checker
            .check_local_cache("default", "eve@else.example")
            .is_some()
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_survives_an_unanswered_call() {
    let relay = SuppressionTestRelay::new();
    let mut up = relay.start_and_wait_until_ready();
    relay.run_command("suppress add bob@else.example");
    let checker = synced_suppression_checker(&relay).await;
    let listed = [checker
        .check_local_cache("default", "bob@else.example")
        .unwrap()];
    up.signal(Signal::STOP).unwrap();
    let resume = async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        up.signal(Signal::CONT).unwrap();
    };
    let (found, ()) = tokio::join!(checker.confirm_with_queue(&listed), resume);
    assert!(
        matches!(found[..], [SuppressionStatus::Suppressed(_)]),
        "{found:?}"
    );
}

#[test]
fn doc_examples_run_and_import_never_shortens_expiry() {
    let relay = SuppressionTestRelay::new();
    let _up = relay.start_and_wait_until_ready();
    let (root, dir) = (
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."),
        relay.place.dir.path(),
    );
    std::os::unix::fs::symlink(root.join("docs"), dir.join("docs")).unwrap();
    let page = std::fs::read_to_string(root.join("docs/guides/suppression.md")).unwrap();
    for (section, expected) in [
        ("Add, list and remove", "Removed:"),
        ("Suppress one traffic class", "carol@else.example  news"),
        ("Import", "4 imported"),
        ("Export", "0 imported, 44 already"),
    ] {
        let (_, text) = page.split_once(&format!("\n## {section}\n")).unwrap();
        let block = text
            .split("```")
            .nth(1)
            .unwrap()
            .strip_prefix("sh")
            .unwrap();
        let out = Command::new("/bin/sh")
            .args(["-ec", block])
            .env(
                "PATH",
                Path::new(env!("CARGO_BIN_EXE_postroad")).parent().unwrap(),
            )
            .env("POSTROAD_DATA", relay.place.data_dir())
            .current_dir(dir)
            .output()
            .unwrap();
        assert!(
            out.status.success() && String::from_utf8_lossy(&out.stdout).contains(expected),
            "{section}: {out:?}"
        );
    }
    assert_eq!(
        relay.list_suppressions("--limit 2").last().unwrap()["address"],
        "finn@else.example"
    );

    let file = relay.write_csv("email;until\neva@else.example;2099-01-01\nnew@else.example\nold@else.example;2020-01-01\nbob\n");
    let refused = relay.place.run_postroad(&["suppress", "import", &file]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("line 5"),
        "{refused:?}"
    );
    let stdout = relay.run_command(&format!("suppress import {file} --skip-invalid"));
    assert_eq!(
        stdout,
        "1 imported, 1 already on the list, 1 expired, 1 invalid\n"
    );
}

#[test]
fn a_dry_run_needs_no_queue() {
    let relay = SuppressionTestRelay::new();
    let file = relay.write_csv("Bob@Bücher.example, COMPLAINT");
    let stdout = relay.run_command(&format!("suppress import --dry-run {file}"));
    assert!(
        stdout.contains(r#""default","bob@xn--bcher-kva.example","complaint""#),
        "{stdout}"
    );
}

fn resident_memory_mib(process: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let kib = status
        .split_once("VmRSS:")
        .unwrap()
        .1
        .split_whitespace()
        .next();
    kib.unwrap().parse::<f64>().unwrap() / 1024.0
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn a_million_entries() {
    const SUPPRESSION_COUNT: usize = 1_000_000;
    let relay = SuppressionTestRelay::new();
    let up = relay.start_and_wait_until_ready();
    let addresses: Vec<String> = (0..SUPPRESSION_COUNT)
        .map(|n| format!("user{n}@[127.0.0.1]"))
        .collect();
    let file = relay.write_csv(&addresses.join("\n"));
    let (start, before) = (Instant::now(), resident_memory_mib(up.pid()));
    assert!(
        relay
            .run_command(&format!("suppress import {file}"))
            .starts_with("1000000 imported")
    );
    println!(
        "import: {:?}; `up` grew from {before:.0} to {:.0} MiB",
        start.elapsed(),
        resident_memory_mib(up.pid())
    );

    let (start, before) = (Instant::now(), resident_memory_mib(std::process::id()));
    let checker = synced_suppression_checker(&relay).await;
    println!(
        "loading the keys: {:?}, {:.0} MiB",
        start.elapsed(),
        resident_memory_mib(std::process::id()) - before
    );
    let hits = |tenant: &str| {
        addresses
            .iter()
            .filter_map(|address| checker.check_local_cache(tenant, address))
            .count()
    };
    assert_eq!(hits("default"), SUPPRESSION_COUNT);
    let start = Instant::now();
    let needless = hits("other");
    println!(
        "an unlisted recipient: {:?}; {needless} of {SUPPRESSION_COUNT} need a lookup",
        start.elapsed() / SUPPRESSION_COUNT as u32
    );

    let start = Instant::now();
    assert_eq!(
        relay.run_command("suppress export").lines().count(),
        SUPPRESSION_COUNT + 1
    );
    println!("export: {:?}", start.elapsed());

    up.kill();
    let start = Instant::now();
    let _up = relay.start_process();
    relay.send_message(SENDER_ADDRESS, "user999999@[127.0.0.1],eve@[127.0.0.1]");
    assert_eq!(relay.next_delivered_message().0, "eve@[127.0.0.1]");
    assert!(relay.next_bounce().contains("suppression list"));
    println!(
        "from a restart to delivery and report: {:?}",
        start.elapsed()
    );
}
