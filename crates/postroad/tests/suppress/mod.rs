//! End-to-end tests of the suppression list.

mod domains;
mod relay;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use events::{Detail, Event, Feedback, Kind, Reason};
use resource::SuppressionSettings;
use rustix::process::{Pid, Signal, kill_process};
use suppression::{Checker, DAY_MS, Status, record_feedback};

use relay::{Relay, SENDER, eventually};

#[test]
fn suppressed_recipient_bounces_and_others_get_the_message() {
    let relay = Relay::prepare();
    let up = relay.up();
    relay.run(
        "suppress add Bob@[127.0.0.1] app@example.com --cause unsubscribe --note internal-remark",
    );
    relay.run("suppress add eve@[127.0.0.1] --tenant other");
    let check = || {
        relay.send(SENDER, "BOB@[127.0.0.1],eve@[127.0.0.1]");
        assert_eq!(relay.receive().0, "eve@[127.0.0.1]");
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
    assert!(up.stop().success());
    let _up = relay.restart();
    check();

    // One bounce covers both failures.
    relay.send(SENDER, "bob@[127.0.0.1],gone@[127.0.0.1]");
    let report = relay.next_bounce();
    assert!(
        report.contains("unsubscribed") && report.contains("no such user"),
        "{report}"
    );

    relay.send("stranger@else.example", SENDER);
    assert!(relay.next_bounce().contains("stranger@else.example"));
    assert!(
        relay
            .run("suppress remove bob@[127.0.0.1]")
            .contains("unsubscribe")
    );
    relay.send(SENDER, "bob@[127.0.0.1]");
    assert_eq!(relay.receive().0, "bob@[127.0.0.1]");
}

fn event_from_yesterday(kind: Kind, recipient: &str) -> Event {
    Event {
        kind,
        time_ms: UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 - DAY_MS,
        tenant: "default".into(),
        recipient: recipient.into(),
        detail: Detail::Feedback(Feedback {
            reason: Some(Reason::UnknownRecipient),
            ..Feedback::default()
        }),
        ..Event::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_day_bounce_suppresses_except_for_inbound_domains() {
    let relay = Relay::prepare();
    let _up = relay.up();
    let (queue, settings) = (relay.client(), SuppressionSettings::default());
    for address in ["gone@example.com", "gone@[127.0.0.1]"] {
        let first = event_from_yesterday(Kind::LateBounce, address);
        for _ in 0..2 {
            record_feedback(&queue, &first, settings).await.unwrap();
        }
        relay.send(SENDER, address);
        assert!(relay.next_bounce().contains("no such user"));
    }
    eventually(|| !relay.list_suppressions("gone@[127.0.0.1]").is_empty());
    let entries = relay.list_suppressions("--cause bounce");
    assert!(
        entries.len() == 1 && entries[0]["expires"].is_string(),
        "{entries:?}"
    );
    relay.send(SENDER, "gone@[127.0.0.1]");
    let cause = format!(
        "bounced (event {})",
        entries[0]["event_id"].as_str().unwrap()
    );
    assert!(relay.next_bounce().contains(&cause));

    let complaint = event_from_yesterday(Kind::Complained, "Zoe@Bücher.example");
    record_feedback(&queue, &complaint, settings).await.unwrap();
    assert_eq!(
        relay.list_suppressions("@BÜCHER.example")[0]["cause"],
        "complaint"
    );
}

/// Returns a suppression checker that has loaded the keys of the suppression entries from all
/// shards.
async fn loaded_checker(relay: &Relay) -> Arc<Checker> {
    let queue = relay.client();
    queue.records().shards().await.unwrap();
    eventually(|| queue.records().available());
    let checker = Arc::new(Checker::new(queue));
    let early = [checker.screen("default", "eve@else.example").unwrap()];
    assert_eq!(checker.confirm(&early).await, [Status::Clear]);
    let follower = checker.clone();
    tokio::spawn(async move { follower.sync_keys().await });
    // Wait until unlisted addresses no longer need a lookup. A few still may, because of hash
    // collisions.
    eventually(|| {
        (0..200)
            .filter_map(|n| checker.screen("nobody", &format!("{n}@else.example")))
            .count()
            < 5
    });
    checker
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_only_listed_recipients_wait() {
    let relay = Relay::prepare();
    let up = relay.up();
    relay.run("suppress add bob@else.example");
    let checker = loaded_checker(&relay).await;
    up.kill();
    let listed = [checker.screen("default", "bob@else.example").unwrap()];
    assert_eq!(checker.confirm(&listed).await, [Status::Unknown]);
    assert!(checker.screen("default", "eve@else.example").is_none());

    let _up = relay.restart();
    relay.run("suppress add eve@else.example");
    eventually(|| checker.screen("default", "eve@else.example").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_survives_an_unanswered_call() {
    let relay = Relay::prepare();
    let up = relay.up();
    relay.run("suppress add bob@else.example");
    let checker = loaded_checker(&relay).await;
    let listed = [checker.screen("default", "bob@else.example").unwrap()];
    let pid = Pid::from_raw(up.process_id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let resume = async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        kill_process(pid, Signal::CONT).unwrap();
    };
    let (found, ()) = tokio::join!(checker.confirm(&listed), resume);
    assert!(matches!(found[..], [Status::Suppressed(_)]), "{found:?}");
}

#[test]
fn the_manual_runs_and_an_import_never_shortens_an_entry() {
    let relay = Relay::prepare();
    let _up = relay.up();
    let (root, dir) = (
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."),
        relay.place.dir.path(),
    );
    std::os::unix::fs::symlink(root.join("tests"), dir.join("tests")).unwrap();
    let page = std::fs::read_to_string(root.join("docs/suppression.md")).unwrap();
    for (section, expected) in [
        ("Add, list and remove", "Removed:"),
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
    let refused = relay.place.run(&["suppress", "import", &file]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("line 5"),
        "{refused:?}"
    );
    let stdout = relay.run(&format!("suppress import {file} --skip-invalid"));
    assert_eq!(
        stdout,
        "1 imported, 1 already on the list, 1 expired, 1 invalid\n"
    );
}

#[test]
fn a_dry_run_needs_no_queue() {
    let relay = Relay::prepare();
    let file = relay.write_csv("Bob@Bücher.example, COMPLAINT");
    let stdout = relay.run(&format!("suppress import --dry-run {file}"));
    assert!(
        stdout.contains(r#""default","bob@xn--bcher-kva.example","complaint""#),
        "{stdout}"
    );
}

fn resident_mib(process: u32) -> f64 {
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
    const ENTRIES: usize = 1_000_000;
    let relay = Relay::prepare();
    let up = relay.up();
    let addresses: Vec<String> = (0..ENTRIES)
        .map(|n| format!("user{n}@[127.0.0.1]"))
        .collect();
    let file = relay.write_csv(&addresses.join("\n"));
    let (start, before) = (Instant::now(), resident_mib(up.process_id()));
    assert!(
        relay
            .run(&format!("suppress import {file}"))
            .starts_with("1000000 imported")
    );
    println!(
        "import: {:?}; `up` grew from {before:.0} to {:.0} MiB",
        start.elapsed(),
        resident_mib(up.process_id())
    );

    let (start, before) = (Instant::now(), resident_mib(std::process::id()));
    let checker = loaded_checker(&relay).await;
    println!(
        "loading the keys: {:?}, {:.0} MiB",
        start.elapsed(),
        resident_mib(std::process::id()) - before
    );
    let hits = |tenant: &str| {
        addresses
            .iter()
            .filter_map(|address| checker.screen(tenant, address))
            .count()
    };
    assert_eq!(hits("default"), ENTRIES);
    let start = Instant::now();
    let needless = hits("other");
    println!(
        "an unlisted recipient: {:?}; {needless} of {ENTRIES} need a lookup",
        start.elapsed() / ENTRIES as u32
    );

    let start = Instant::now();
    assert_eq!(relay.run("suppress export").lines().count(), ENTRIES + 1);
    println!("export: {:?}", start.elapsed());

    up.kill();
    let start = Instant::now();
    let _up = relay.restart();
    relay.send(SENDER, "user999999@[127.0.0.1],eve@[127.0.0.1]");
    assert_eq!(relay.receive().0, "eve@[127.0.0.1]");
    assert!(relay.next_bounce().contains("suppression list"));
    println!(
        "from a restart to delivery and report: {:?}",
        start.elapsed()
    );
}
