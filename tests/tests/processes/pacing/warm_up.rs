//! Tests the warm-up of a source address: two delivery nodes share an allowance, which survives a
//! restart of every node, and the excess waits, or leaves from another address or pool.

use std::ops::Range;

use harness::mailbox::{FakeInternet, ProviderScript};
use harness::process::{Cluster, LoadGenerator};
use harness::wait::poll_until_ok;

use super::relay::{
    self, BANK_SENDER, SHOP_SENDER, SingleProcessRelay, mail_load, pacing_field_yaml,
    provider_limits_yaml,
};
use super::{accepted_message_ids, wait_for_deliveries};
use crate::config::describe_output;

const NEW_SOURCE: &str = "{address: 127.0.0.71, hostname: new.test, warmUp: {schedule: [5, 9]}}";
const OLD_SOURCE: &str = "{address: 127.0.0.72, hostname: old.test}";

/// Returns a DeliveryPool with one source address, to follow a field of the RelayCluster.
fn pool_yaml(name: &str, source: &str, field: &str) -> String {
    format!(
        "\n---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: {name}}}\n\
         spec:\n  egress: {{sources: [{source}]}}\n  {field}"
    )
}

async fn submit(cluster: &Cluster, ids: Range<u64>, domain: &str) {
    let mut client = LoadGenerator::start(&cluster.edges, mail_load(SHOP_SENDER, ids, &[domain]));
    client.wait_until_done().await.unwrap();
}

/// Runs a command until its output, with single spaces between words, contains all `parts`.
async fn wait_for_output(cluster: &Cluster, args: &[&str], parts: &[&str]) {
    poll_until_ok(async || {
        let output = cluster.run_cli(args).await.unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        if parts.iter().all(|part| text.contains(part)) {
            Ok(())
        } else {
            Err(format!("{args:?}: {}", describe_output(&output)))
        }
    })
    .await;
}

async fn wait_for_explanation(cluster: &Cluster, waiting: &str) {
    let reason = "the warm-up allowance of 5 recipient(s) a day for big is used up";
    wait_for_output(cluster, &["why", "big.test"], &[reason, waiting]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allowance_survives_restart_and_excess_waits_for_another_address() {
    let scripts = ["big", "plain"].map(ProviderScript::new);
    let internet = FakeInternet::start(scripts.into()).unwrap();
    let (big, plain) = (&internet.providers[0], &internet.providers[1]);
    let resources = format!(
        "{}{}",
        pacing_field_yaml(&[provider_limits_yaml("big", "connections: 5")]),
        pool_yaml("out", NEW_SOURCE, "")
    );
    let mut cluster = relay::start_cluster(1, 2, &internet, &resources).await;
    submit(&cluster, 0..11, "big.test").await;
    // The first tenant's backlog leaves a part of the allowance for the other tenant.
    wait_for_deliveries(big, 4).await;
    wait_for_output(&cluster, &["why", "big.test"], &["shares of other tenants"]).await;
    let mut bank = LoadGenerator::start(
        &cluster.edges,
        mail_load(BANK_SENDER, 11..12, &["big.test"]),
    );
    bank.wait_until_done().await.unwrap();
    wait_for_deliveries(big, 5).await;
    wait_for_explanation(&cluster, "Waiting: 7 message(s)").await;

    for name in cluster.node_names_with_prefix("") {
        cluster.terminate(&name).await.unwrap();
    }
    relay::start_all_nodes(&mut cluster).await;
    submit(&cluster, 12..14, "big.test").await;
    submit(&cluster, 100..103, "plain.test").await;
    wait_for_deliveries(plain, 3).await;
    wait_for_explanation(&cluster, "Waiting: 9 message(s)").await;
    let rows = [
        "127.0.0.71 big step 1 of 2 5 5 ",
        "127.0.0.71 other step 1 of 2 5 3 ",
    ];
    wait_for_output(&cluster, &["warm-up"], &rows).await;
    let output = cluster.run_cli(&["warm-up", "-o", "json"]).await.unwrap();
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let (used_up, open) = (&json["warm_ups"][0], &json["warm_ups"][1]);
    assert!(
        used_up["provider"] == "big" && used_up["used"] == 5,
        "{json}"
    );
    assert!(used_up["more_at_ms"].is_u64(), "{json}");
    assert!(
        open["allowance"] == 5 && open["more_at_ms"].is_null(),
        "{json}"
    );
    let mut metrics = String::new();
    for name in cluster.node_names_with_prefix("delivery-") {
        metrics += &cluster.scrape_metrics(&name).await.unwrap();
    }
    let used = r#"postroad_warm_up_used_recipients{source="127.0.0.71",provider="big"} 5"#;
    assert!(metrics.contains(used), "{metrics}");
    assert_eq!(big.accepted_message_count(), 5);

    // The waiting mail leaves as soon as a second address is added. That shows that it was not
    // deferred, because a retry would come later than the timeout.
    let path = cluster.resources_dir().join("all.yaml");
    let text = std::fs::read_to_string(&path).unwrap();
    let both = format!("{NEW_SOURCE}, {OLD_SOURCE}");
    std::fs::write(&path, text.replace(NEW_SOURCE, &both)).unwrap();
    wait_for_deliveries(big, 14).await;
    assert_eq!(accepted_message_ids(big), Vec::from_iter(0..14));
    let accepted = big.activity_snapshot().accepted;
    let from_new = accepted.iter().filter(|one| one.ehlo_name == "new.test");
    assert_eq!(from_new.count(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn overflow_pool_takes_only_the_excess() {
    let internet = FakeInternet::start(vec![ProviderScript::new("plain")]).unwrap();
    let provider = &internet.providers[0];
    let pools = [
        pool_yaml("main", NEW_SOURCE, "overflowPool: spare"),
        pool_yaml("spare", OLD_SOURCE, "serves: {}"),
    ];
    let relay = SingleProcessRelay::start(&internet, &pools.concat());
    let load = mail_load(SHOP_SENDER, 0..12, &["plain.test"]);
    let mut client = LoadGenerator::start(&[relay.edge], load);
    client.wait_until_done().await.unwrap();
    wait_for_deliveries(provider, 12).await;
    assert_eq!(accepted_message_ids(provider), Vec::from_iter(0..12));
    let accepted = provider.activity_snapshot().accepted;
    let count = |name: &str| accepted.iter().filter(|one| one.ehlo_name == name).count();
    // One recipient of the allowance is kept for the other tenant.
    assert_eq!((count("new.test"), count("old.test")), (4, 8));
}
