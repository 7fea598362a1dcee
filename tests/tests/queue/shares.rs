//! Tests tenants' shares of the disks in a cluster of three queue nodes.

use anyhow::Result;
use bytes::Bytes;
use harness::queue::{
    InProcessQueueCluster, QueueClusterOptions, sample_append_message, unix_time_ms,
};
use harness::wait::{eventually, hang_timeout};
use proto::Ulid;
use proto::v1::{self, append_request::What};
use rpc::client::message_id_for_key;
use rpc::{AppendResult, QueueClient, Role, pki};

const BODY_BYTES: usize = 200_000;
const DISK_BYTES: u64 = 48 << 20;
const KEY: [u8; 32] = [7; 32];

fn new_id(edge: &QueueClient) -> Ulid {
    edge.new_message_id(unix_time_ms(), rand::random())
}

fn outbound(id: Ulid, tenant: &str) -> v1::AppendMessage {
    let body = Bytes::from(format!("Subject: a\r\n\r\n{}\r\n", "x".repeat(BODY_BYTES)));
    let mut message = sample_append_message(id, "ann@far.test", &body);
    let facts = message.facts.as_mut().unwrap();
    facts.tenant = tenant.into();
    facts.origin.as_mut().unwrap().principal = "account app".into();
    message
}

fn with_key(mut message: v1::AppendMessage) -> What {
    message.facts.as_mut().unwrap().idempotency = Some(v1::Idempotency {
        key: KEY.to_vec().into(),
        request_digest: KEY.to_vec().into(),
    });
    What::Append(message)
}

fn claims(tenant: &str) -> Vec<v1::SpaceClaim> {
    vec![v1::SpaceClaim {
        tenant: tenant.into(),
        content_bytes: 8 << 20,
        ..Default::default()
    }]
}

/// Sends a request about a message, and treats a lost answer like one that arrived.
async fn ask(edge: &QueueClient, id: Ulid, what: What) -> AppendResult {
    let shard = edge.current_topology().shard_of_message(id);
    match edge.append(shard, what).await {
        AppendResult::AlreadyQueued => AppendResult::Created,
        other => other,
    }
}

async fn send(edge: &QueueClient, tenant: &str) -> AppendResult {
    let id = new_id(edge);
    ask(edge, id, What::Append(outbound(id, tenant))).await
}

/// Sends from eight tasks until each is refused, and returns the number of accepted messages.
async fn fill(edge: &QueueClient, tenant: &str) -> u64 {
    let task = |_| async move {
        let mut accepted = 0;
        loop {
            match send(edge, tenant).await {
                AppendResult::Created => accepted += 1,
                AppendResult::ShareFull(text) if text.contains(tenant) => return accepted,
                other => panic!("{other:?} after {accepted} messages"),
            }
        }
    };
    futures::future::join_all((0..8).map(task))
        .await
        .iter()
        .sum()
}

async fn used_bytes(client: &QueueClient) -> Vec<(String, u64)> {
    let shares = client.admin_client().share_usage().await;
    let shares = shares.unwrap_or_default().into_iter();
    shares.map(|it| (it.tenant, it.used_bytes)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_share_refuses_only_new_mail_of_its_tenant() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = QueueClusterOptions {
        replicas: 3,
        disk_bytes: Some(DISK_BYTES),
        segment_bytes: 2 << 20,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), options).await?;
    let (edge, admin) = (
        queue.client_for_role("edge")?,
        queue.client_for_role("admin")?,
    );
    edge.wait_for_topology(hang_timeout()).await?;
    let first = message_id_for_key(new_id(&edge), &KEY);
    let answer = ask(&edge, first, with_key(outbound(first, "shop"))).await;
    assert_eq!(answer, AppendResult::Created);

    let queued_bytes = (1 + fill(&edge, "shop").await) * BODY_BYTES as u64;
    assert!(queued_bytes > DISK_BYTES / 2, "only {queued_bytes} bytes");
    assert_eq!(send(&edge, "bank").await, AppendResult::Created);

    let id = message_id_for_key(new_id(&edge), &KEY);
    let chunk = |key: &[u8]| {
        What::Chunk(v1::AppendChunk {
            message: proto::ulid_bytes(id),
            data: vec![b'x'; 1 << 20].into(),
            claims: claims("shop"),
            idempotency_key: key.to_vec().into(),
            ..Default::default()
        })
    };
    let reserve = What::Reserve(v1::AppendReserve {
        reservation: proto::ulid_bytes(id),
        claims: claims("shop"),
    });
    for request in [chunk(&[]), reserve] {
        let answer = ask(&edge, id, request).await;
        assert!(matches!(answer, AppendResult::ShareFull(_)), "{answer:?}");
    }
    assert_eq!(ask(&edge, id, chunk(&KEY)).await, AppendResult::ChunkStored);
    let answer = ask(&edge, id, with_key(outbound(id, "shop"))).await;
    assert_eq!(answer, AppendResult::Duplicate(first));

    let (id, is_reserved) = (new_id(&edge), true);
    let reserved = v1::AppendMessage {
        is_reserved,
        ..outbound(id, "shop")
    };
    let answer = ask(&edge, id, What::Append(reserved)).await;
    assert_eq!(answer, AppendResult::Created);

    for node in 1..=3 {
        queue.stop_node(node).await??;
    }
    for node in 1..=3 {
        queue.start_node(node)?;
    }
    eventually("the stored mail is counted again", async || {
        let used = used_bytes(&admin).await;
        used.len() == 2 && used[1].1 > queued_bytes
    })
    .await;
    fill(&edge, "shop").await;
    assert_eq!(send(&edge, "bank").await, AppendResult::Created);

    let (authority, certificate) = (dir.path().join("ca"), dir.path().join("bank"));
    pki::issue_node_certificate(&authority, Role::Tenant, "bank", &certificate)?;
    let visible = used_bytes(&queue.client_for_role("bank")?).await;
    assert!(
        matches!(&visible[..], [(it, _)] if it == "bank"),
        "{visible:?}"
    );
    Ok(())
}
