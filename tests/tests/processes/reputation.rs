//! A sender domain's bounces are counted over all shards, also when the counting node dies.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::process::Cluster;
use harness::process::bouncing::{self, MIN_RECIPIENTS, SENDER_DOMAIN};
use harness::wait::hang_timeout;
use serde_json::Value;

/// Waits until `postroad reputation list` shows that many bounces, and returns the domain's row.
async fn wait_for_bounces(cluster: &Cluster, count: u64) -> Result<Value> {
    let deadline = Instant::now() + hang_timeout();
    loop {
        let output = cluster
            .run_cli(&["reputation", "list", "-o", "json"])
            .await?;
        let rows: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if rows[0]["bounces"] == count {
            return Ok(rows[0].clone());
        }
        ensure!(Instant::now() < deadline, "expected {count}: {output:?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs five processes through a leader election, which takes five CPU seconds"]
async fn a_new_leader_continues_the_counts_and_holds_the_domain() -> Result<()> {
    let mut cluster = bouncing::start_cluster(3).await?;
    let (admin, half) = (cluster.admin_client()?, MIN_RECIPIENTS / 2);
    bouncing::send(&cluster, 0, half).await?;
    assert_eq!(wait_for_bounces(&cluster, half).await?["hold"], Value::Null);

    admin.wait_for_topology(hang_timeout()).await?;
    let mut names = cluster.node_names_with_prefix("queue").into_iter();
    let leader = names.find(|name| cluster.shards_led_by(&admin, name).contains(&0));
    cluster.kill(&leader.context("shard 0 has no leader")?)?;
    bouncing::send(&cluster, half, half).await?;
    let row = wait_for_bounces(&cluster, MIN_RECIPIENTS).await?;
    assert!(row["hold"].is_object(), "{row}");

    bouncing::send(&cluster, MIN_RECIPIENTS, 3).await?;
    let drop = ["reputation", "drop", "--domain", SENDER_DOMAIN, "--yes"];
    let output = cluster.run_cli(&drop).await?;
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("3 item(s) dropped"), "{output:?}");
    Ok(())
}
