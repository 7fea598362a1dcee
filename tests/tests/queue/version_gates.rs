//! Requests that older nodes would misread are refused at storage version 5 and work at version 6.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use events::{Event, EventKind};
use harness::program::program;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions};
use harness::wait::hang_timeout;
use proto::v1::{ManualPause, PauseRequest, RecordWrite, ReserveRecipientsRequest};
use proto::version::SEND_OPTIONS;
use rpc::client::RecordWriteOutcome;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

const SOURCE_ADDRESS_REFUSAL: &str = "one source address require storage format version 6";

async fn wait_for_version(queue: &InProcessQueueCluster, version: u32) -> Result<()> {
    let admin = queue.client_for_role("admin")?;
    let reached = async {
        while admin.current_topology().state_machine() < version {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    Ok(timeout(hang_timeout(), reached).await?)
}

async fn start_at_version_5(dir: &Path) -> Result<InProcessQueueCluster> {
    let older = QueueClusterOptions {
        shards: 1,
        state_machine: SEND_OPTIONS - 1,
        ..QueueClusterOptions::default()
    };
    let queue = InProcessQueueCluster::start(dir, older).await?;
    wait_for_version(&queue, SEND_OPTIONS - 1).await?;
    Ok(queue)
}

async fn raise_to_version_6(queue: &mut InProcessQueueCluster) -> Result<()> {
    queue.stop_node(1).await??;
    queue.options.state_machine = SEND_OPTIONS;
    queue.start_node(1)?;
    queue.wait_until_ready(1).await?;
    wait_for_version(queue, SEND_OPTIONS).await
}

/// Runs `postroad suppress` as the administrator of the queue that was started in `dir`.
async fn suppress(queue: &InProcessQueueCluster, dir: &Path, args: &[&str]) -> Result<Output> {
    let mut command = Command::new(program()?);
    command.arg("suppress").args(args).kill_on_drop(true);
    command.env("POSTROAD_QUEUE", queue.endpoints().join(","));
    command.env("POSTROAD_PKI", dir.join("admin"));
    Ok(timeout(hang_timeout(), command.output()).await??)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suppression_for_one_class_needs_version_6() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut queue = start_at_version_5(dir.path()).await?;
    let add = ["add", "ann@shop.test", "--class", "news"];
    let list = ["list", "--output", "json"];
    let refused = suppress(&queue, dir.path(), &add).await?;
    let text = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success(), "{refused:?}");
    assert!(text.contains("class need storage version 6"), "{text}");
    let listed: Value = serde_json::from_slice(&suppress(&queue, dir.path(), &list).await?.stdout)?;
    assert_eq!(listed["entries"], Value::Array(Vec::new()));

    raise_to_version_6(&mut queue).await?;
    let added = suppress(&queue, dir.path(), &add).await?;
    assert!(added.status.success(), "{added:?}");
    let listed: Value = serde_json::from_slice(&suppress(&queue, dir.path(), &list).await?.stdout)?;
    assert_eq!(listed["entries"][0]["class"], "news", "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsubscribed_event_needs_version_6() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut queue = start_at_version_5(dir.path()).await?;
    let records = queue.client_for_role("admin")?.records_client();
    let write = |key: &'static str, kind: EventKind| {
        let record = RecordWrite {
            key: key.into(),
            value: Some("value".into()),
            ..RecordWrite::default()
        };
        let event = Event {
            kind,
            recipient: "ann@shop.test".into(),
            tenant: "shop".into(),
            ..Event::default()
        };
        records.write(0, vec![record], vec![event])
    };
    // The client retries this write until the shard, too, is at version 5.
    write("suppression/shop/a", EventKind::Complained).await?;
    let key = "suppression/shop/b";
    let refusal = write(key, EventKind::Unsubscribed).await.unwrap_err();
    let text = refusal.to_string();
    assert!(text.contains("require storage format version 6"), "{text}");
    assert!(records.get(0, vec![Bytes::from(key)]).await?[0].is_none());

    raise_to_version_6(&mut queue).await?;
    let outcome = write(key, EventKind::Unsubscribed).await?;
    assert!(matches!(outcome, RecordWriteOutcome::Applied { .. }));
    assert!(records.get(0, vec![Bytes::from(key)]).await?[0].is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_per_source_address_needs_version_6() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut queue = start_at_version_5(dir.path()).await?;
    let delivery = queue.client_for_role("delivery")?;
    let reserve = |address: &'static str| {
        delivery.reserve_recipient_quota(ReserveRecipientsRequest {
            account: "gmail".into(),
            limit: 100,
            wanted: 60,
            source_address: address.into(),
            schedule: Some(proto::v1::WarmUpSchedule {
                allowances: vec![100],
                max_deferral_percent: 10,
            }),
            ..Default::default()
        })
    };
    assert_eq!(reserve("").await?.granted, 60);
    let text = reserve("192.0.2.1").await.unwrap_err().to_string();
    assert!(text.contains(SOURCE_ADDRESS_REFUSAL), "{text}");

    raise_to_version_6(&mut queue).await?;
    for (address, granted) in [
        ("192.0.2.1", 60),
        ("192.0.2.1", 40),
        ("192.0.2.1", 0),
        ("2001:db8::1", 60),
        ("", 40),
    ] {
        assert_eq!(reserve(address).await?.granted, granted, "{address:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_of_one_source_address_needs_version_6() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut queue = start_at_version_5(dir.path()).await?;
    let admin = queue.client_for_role("admin")?;
    let pause = ManualPause {
        provider: "gmail".into(),
        source_address: "192.0.2.1".into(),
        ..ManualPause::default()
    };
    let request = |pause: Option<ManualPause>| {
        admin.manage_delivery_pauses(PauseRequest {
            pause,
            ..PauseRequest::default()
        })
    };
    let text = request(Some(pause.clone())).await.unwrap_err().to_string();
    assert!(text.contains(SOURCE_ADDRESS_REFUSAL), "{text}");
    assert!(request(None).await?.pauses.is_empty());

    raise_to_version_6(&mut queue).await?;
    let answer = request(Some(pause.clone())).await?;
    assert!(answer.changed, "{answer:?}");
    assert_eq!(answer.pauses, [pause]);
    Ok(())
}
