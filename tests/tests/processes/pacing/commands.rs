//! Tests the pause, resume and "why" commands of the `postroad` CLI, and the metric that shows a
//! pause.

use std::ops::Range;
use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, Script};
use harness::process::{Client, Cluster};
use tokio::time::sleep;

use super::relay::{
    self, BANK_SENDER, NEWS_SENDER, SHOP_SENDER, mail_load, pacing, provider_entry,
};
use super::{WAIT_TIMEOUT, accepted_ids, eventually, wait_for_deliveries};
use crate::config::describe_output;

/// Time for a pause to reach the delivery nodes, and for mail that is not held to arrive, on a
/// loaded machine.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
/// Timeout for resumed mail. Shorter than any retry interval.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// The line labels in the output of `postroad why`.
const LABELS: [&str; 6] = [
    "Provider:",
    "Held by:",
    "Set by:",
    "Until:",
    "Waiting:",
    "Empty:",
];

/// Pauses mail for an hour, and waits for the pause to reach all nodes.
async fn pause(cluster: &Cluster, what: &[&str]) {
    let args = [&["pause"][..], what, &["--for", "1h"][..]].concat();
    let output = cluster.postroad(&args).await.unwrap();
    assert!(output.status.success(), "{}", describe_output(&output));
    sleep(PROPAGATION_DELAY).await;
}

async fn resume(cluster: &Cluster, what: &[&str]) {
    let args = [&["resume"][..], what].concat();
    let output = cluster.postroad(&args).await.unwrap();
    assert!(output.status.success(), "{}", describe_output(&output));
}

/// Submits messages and returns the queue ID of the first.
async fn send(cluster: &Cluster, sender: &str, ids: Range<u64>, domain: &str) -> String {
    let mut client = Client::start(&cluster.edges, mail_load(sender, ids, &[domain]));
    client.wait_until_done(WAIT_TIMEOUT).await.unwrap();
    let mut attempts = client.attempt_log.attempts().into_values().flatten();
    attempts.find_map(|attempt| attempt.queued_as).unwrap()
}

/// Returns the rest of the line that starts with `label`.
fn line_after_label<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))
}

fn line_contains(text: &str, label: &str, words: &str) -> bool {
    line_after_label(text, label).is_some_and(|line| line.to_lowercase().contains(words))
}

/// Runs `postroad why` until its output matches, since mail takes a moment to reach a delivery
/// node.
async fn wait_for_explanation(cluster: &Cluster, subject: &str, matches: impl Fn(&str) -> bool) {
    let text = eventually(WAIT_TIMEOUT, async || {
        let output = cluster.postroad(&["why", subject]).await.unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() && matches(&text) {
            Ok(text)
        } else {
            Err(format!(
                "postroad why {subject}: {}",
                describe_output(&output)
            ))
        }
    })
    .await;
    println!("postroad why {subject}\n{text}");
}

/// Returns whether the output is complete and shows `waiting` messages held by the pause of
/// provider `big`.
fn explains_the_pause(text: &str, waiting: u64) -> bool {
    let counted = line_after_label(text, "Waiting:").unwrap_or_default();
    let mut numbers = counted.split(|c: char| !c.is_ascii_digit());
    LABELS
        .iter()
        .all(|label| line_after_label(text, label).is_some())
        && line_contains(text, "Provider:", "big")
        && line_contains(text, "Held by:", "paused")
        && numbers.find_map(|number| number.parse::<u64>().ok()) == Some(waiting)
}

/// Waits until some delivery node's metrics show the provider `big` as paused, or until none does.
async fn wait_for_pause_metric(cluster: &Cluster, wanted: bool) {
    eventually(WAIT_TIMEOUT, async || {
        let mut series: Vec<String> = Vec::new();
        for name in cluster.names("delivery-") {
            let metrics = cluster.metrics(&name).await.unwrap();
            let ours = |line: &&str| line.starts_with("postroad_provider_constraint{");
            series.extend(metrics.lines().filter(ours).map(str::to_owned));
        }
        let shown = series.iter().any(|line| {
            line.contains("provider=\"big\"")
                && line.contains("kind=\"paused\"")
                && line.ends_with("} 1")
        });
        if shown == wanted {
            Ok(())
        } else {
            Err(format!("paused should be {wanted}: {series:#?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn provider_pause_survives_restart_until_resumed() {
    let internet = FakeInternet::start(vec![Script::new("big"), Script::new("other")]).unwrap();
    let (big, other) = (&internet.providers[0], &internet.providers[1]);
    // Both providers are limited. Once `other` gets mail after the restart, only the pause can be
    // holding mail for `big`.
    let entries = ["big", "other"].map(|name| provider_entry(name, "connections: 5"));
    let mut cluster = relay::cluster(1, 2, &internet, &pacing(&entries)).await;
    send(&cluster, SHOP_SENDER, 0..1, "a.big.test").await;
    wait_for_deliveries(big, 1, WAIT_TIMEOUT).await;

    pause(&cluster, &["big"]).await;
    let id = send(&cluster, SHOP_SENDER, 1..8, "a.big.test").await;
    send(&cluster, SHOP_SENDER, 100..103, "other.test").await;
    wait_for_deliveries(other, 3, WAIT_TIMEOUT).await;
    for subject in ["a.big.test", id.as_str()] {
        wait_for_explanation(&cluster, subject, |text| explains_the_pause(text, 7)).await;
    }
    wait_for_pause_metric(&cluster, true).await;
    // Send to a domain that no node has seen yet. The pause of its provider must hold this mail
    // too.
    send(&cluster, BANK_SENDER, 8..10, "b.big.test").await;
    sleep(PROPAGATION_DELAY).await;
    assert_eq!(accepted_ids(big), [0], "mail passed the pause");

    for name in cluster.names("") {
        cluster.terminate(&name, WAIT_TIMEOUT).await.unwrap();
    }
    relay::start_all(&mut cluster).await;
    send(&cluster, SHOP_SENDER, 10..12, "a.big.test").await;
    send(&cluster, SHOP_SENDER, 103..106, "other.test").await;
    wait_for_deliveries(other, 6, WAIT_TIMEOUT).await;
    sleep(PROPAGATION_DELAY).await;
    assert_eq!(
        accepted_ids(big),
        [0],
        "mail passed the pause after the restart"
    );

    let begun = Instant::now();
    resume(&cluster, &["big"]).await;
    wait_for_deliveries(big, 12, RESUME_TIMEOUT).await;
    println!("resume big: all arrived in {:.2?}", begun.elapsed());
    assert_eq!(accepted_ids(big), (0..12).collect::<Vec<u64>>());
    wait_for_pause_metric(&cluster, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pausing_tenant_or_class_does_not_affect_other_mail() {
    let internet = FakeInternet::start(vec![Script::new("plain")]).unwrap();
    let provider = &internet.providers[0];
    let cluster = relay::cluster(1, 2, &internet, "").await;
    // The senders differ only in the paused attribute. In each round four messages are delivered
    // and four wait.
    for (first, what, held) in [
        (0_u64, ["--tenant", "bank"], BANK_SENDER),
        (8, ["--class", "bulk"], NEWS_SENDER),
    ] {
        let (middle, end) = (first + 4, first + 8);
        pause(&cluster, &what).await;
        let id = send(&cluster, held, middle..end, "plain.test").await;
        send(&cluster, SHOP_SENDER, first..middle, "plain.test").await;
        wait_for_deliveries(provider, middle as usize, WAIT_TIMEOUT).await;
        wait_for_explanation(&cluster, &id, |text| {
            line_contains(text, "Held by:", "paused")
        })
        .await;
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(
            accepted_ids(provider),
            (0..middle).collect::<Vec<u64>>(),
            "{what:?}"
        );

        let begun = Instant::now();
        resume(&cluster, &what).await;
        wait_for_deliveries(provider, end as usize, RESUME_TIMEOUT).await;
        println!("resume {what:?}: all arrived in {:.2?}", begun.elapsed());
        assert_eq!(
            accepted_ids(provider),
            (0..end).collect::<Vec<u64>>(),
            "{what:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn why_command_names_the_field_that_sets_a_rate_limit() {
    let internet = FakeInternet::start(vec![Script::new("slow")]).unwrap();
    let field = pacing(&[provider_entry("slow", "messagesPerSecond: 1")]);
    let cluster = relay::cluster(1, 2, &internet, &field).await;
    send(&cluster, SHOP_SENDER, 0..100, "slow.test").await;
    wait_for_deliveries(&internet.providers[0], 1, WAIT_TIMEOUT).await;
    wait_for_explanation(&cluster, "slow.test", |text| {
        line_contains(text, "Provider:", "slow")
            && line_contains(text, "Set by:", "spec.pacing.providers")
    })
    .await;
}
