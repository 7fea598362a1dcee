//! Tests the pause, resume and "why" commands of the `run_cli` CLI, and the metric that shows a
//! pause.

use std::ops::Range;
use std::time::{Duration, Instant};

use harness::mailbox::{FakeInternet, ProviderScript};
use harness::process::{Cluster, LoadGenerator};
use harness::wait::poll_until_ok;
use tokio::time::sleep;

use super::relay::{
    self, BANK_SENDER, NEWS_SENDER, SHOP_SENDER, mail_load, pacing_field_yaml, provider_limits_yaml,
};
use super::{accepted_message_ids, wait_for_deliveries};
use crate::config::describe_output;

/// Time for a pause to reach the delivery nodes, and for mail that is not held to arrive, on a
/// loaded machine.
const PAUSE_PROPAGATION_DELAY: Duration = Duration::from_secs(2);
/// The line labels in the output of `postroad why`.
const WHY_OUTPUT_LABELS: [&str; 6] = [
    "Provider:",
    "Delayed by:",
    "Set by:",
    "Until:",
    "Waiting:",
    "Queue empty:",
];

/// Pauses mail for an hour, and waits for the pause to reach all nodes.
async fn pause_delivery(cluster: &Cluster, what: &[&str]) {
    let args = [&["pause"][..], what, &["--for", "1h"][..]].concat();
    let output = cluster.run_cli(&args).await.unwrap();
    assert!(output.status.success(), "{}", describe_output(&output));
    sleep(PAUSE_PROPAGATION_DELAY).await;
}

async fn resume_delivery(cluster: &Cluster, what: &[&str]) {
    let args = [&["resume"][..], what].concat();
    let output = cluster.run_cli(&args).await.unwrap();
    assert!(output.status.success(), "{}", describe_output(&output));
}

/// Submits messages and returns the queue ID of the first.
async fn submit_messages(cluster: &Cluster, sender: &str, ids: Range<u64>, domain: &str) -> String {
    let mut client = LoadGenerator::start(&cluster.edges, mail_load(sender, ids, &[domain]));
    client.wait_until_done().await.unwrap();
    let mut attempts = client.attempt_log.attempts().into_values().flatten();
    attempts.find_map(|attempt| attempt.queued_as).unwrap()
}

/// Returns the rest of the line that starts with `label`.
fn line_after_label<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))
}

fn labeled_line_contains(text: &str, label: &str, words: &str) -> bool {
    line_after_label(text, label).is_some_and(|line| line.to_lowercase().contains(words))
}

/// Runs `postroad why` until its output matches, since mail takes a moment to reach a delivery
/// node.
async fn wait_for_explanation(cluster: &Cluster, subject: &str, matches: impl Fn(&str) -> bool) {
    let text = poll_until_ok(async || {
        let output = cluster.run_cli(&["why", subject]).await.unwrap();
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
    WHY_OUTPUT_LABELS
        .iter()
        .all(|label| line_after_label(text, label).is_some())
        && labeled_line_contains(text, "Provider:", "big")
        && labeled_line_contains(text, "Delayed by:", "paused")
        && numbers.find_map(|number| number.parse::<u64>().ok()) == Some(waiting)
}

/// Waits until some delivery node's metrics show the provider `big` as paused, or until none does.
async fn wait_for_pause_metric(cluster: &Cluster, wanted: bool) {
    poll_until_ok(async || {
        let mut series: Vec<String> = Vec::new();
        for name in cluster.node_names_with_prefix("delivery-") {
            let metrics = cluster.scrape_metrics(&name).await.unwrap();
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
    let internet = FakeInternet::start(vec![
        ProviderScript::new("big"),
        ProviderScript::new("other"),
    ])
    .unwrap();
    let (big, other) = (&internet.providers[0], &internet.providers[1]);
    // Both providers are limited. Once `other` gets mail after the restart, only the pause can be
    // holding mail for `big`.
    let entries = ["big", "other"].map(|name| provider_limits_yaml(name, "connections: 5"));
    let mut cluster = relay::start_cluster(1, 2, &internet, &pacing_field_yaml(&entries)).await;
    submit_messages(&cluster, SHOP_SENDER, 0..1, "a.big.test").await;
    wait_for_deliveries(big, 1).await;

    pause_delivery(&cluster, &["big"]).await;
    wait_for_pause_metric(&cluster, true).await;
    let id = submit_messages(&cluster, SHOP_SENDER, 1..8, "a.big.test").await;
    submit_messages(&cluster, SHOP_SENDER, 100..103, "other.test").await;
    wait_for_deliveries(other, 3).await;
    for subject in ["a.big.test", id.as_str()] {
        wait_for_explanation(&cluster, subject, |text| explains_the_pause(text, 7)).await;
    }
    // Send to a domain that no node has seen yet. The pause of its provider must hold this mail
    // too.
    submit_messages(&cluster, BANK_SENDER, 8..10, "b.big.test").await;
    sleep(PAUSE_PROPAGATION_DELAY).await;
    assert_eq!(accepted_message_ids(big), [0], "mail passed the pause");

    for name in cluster.node_names_with_prefix("") {
        cluster.terminate(&name).await.unwrap();
    }
    relay::start_all_nodes(&mut cluster).await;
    submit_messages(&cluster, SHOP_SENDER, 10..12, "a.big.test").await;
    submit_messages(&cluster, SHOP_SENDER, 103..106, "other.test").await;
    wait_for_deliveries(other, 6).await;
    sleep(PAUSE_PROPAGATION_DELAY).await;
    assert_eq!(
        accepted_message_ids(big),
        [0],
        "mail passed the pause after the restart"
    );

    let begun = Instant::now();
    resume_delivery(&cluster, &["big"]).await;
    wait_for_deliveries(big, 12).await;
    println!("resume big: all arrived in {:.2?}", begun.elapsed());
    assert_eq!(accepted_message_ids(big), (0..12).collect::<Vec<u64>>());
    wait_for_pause_metric(&cluster, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pausing_tenant_or_class_does_not_affect_other_mail() {
    let internet = FakeInternet::start(vec![ProviderScript::new("plain")]).unwrap();
    let provider = &internet.providers[0];
    let cluster = relay::start_cluster(1, 2, &internet, "").await;
    // The senders differ only in the paused attribute. In each round four messages are delivered
    // and four wait.
    for (first, what, held) in [
        (0_u64, ["--tenant", "bank"], BANK_SENDER),
        (8, ["--class", "bulk"], NEWS_SENDER),
    ] {
        let (middle, end) = (first + 4, first + 8);
        pause_delivery(&cluster, &what).await;
        let id = submit_messages(&cluster, held, middle..end, "plain.test").await;
        submit_messages(&cluster, SHOP_SENDER, first..middle, "plain.test").await;
        wait_for_deliveries(provider, middle as usize).await;
        wait_for_explanation(&cluster, &id, |text| {
            labeled_line_contains(text, "Delayed by:", "paused")
        })
        .await;
        sleep(PAUSE_PROPAGATION_DELAY).await;
        assert_eq!(
            accepted_message_ids(provider),
            (0..middle).collect::<Vec<u64>>(),
            "{what:?}"
        );

        let begun = Instant::now();
        resume_delivery(&cluster, &what).await;
        wait_for_deliveries(provider, end as usize).await;
        println!("resume {what:?}: all arrived in {:.2?}", begun.elapsed());
        assert_eq!(
            accepted_message_ids(provider),
            (0..end).collect::<Vec<u64>>(),
            "{what:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn why_command_names_the_field_that_sets_a_rate_limit() {
    let internet = FakeInternet::start(vec![ProviderScript::new("slow")]).unwrap();
    let field = pacing_field_yaml(&[provider_limits_yaml("slow", "messagesPerSecond: 1")]);
    let cluster = relay::start_cluster(1, 2, &internet, &field).await;
    submit_messages(&cluster, SHOP_SENDER, 0..100, "slow.test").await;
    wait_for_deliveries(&internet.providers[0], 1).await;
    wait_for_explanation(&cluster, "slow.test", |text| {
        labeled_line_contains(text, "Provider:", "slow")
            && labeled_line_contains(text, "Set by:", "spec.pacing.providers")
    })
    .await;
}
