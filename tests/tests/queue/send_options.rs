//! Idempotency keys, labels and send times on real queue nodes, and the storage version that they
//! wait for.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::join_all;
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{
    InProcessQueueCluster, QueueClusterOptions, sample_append_message, unix_time_ms,
};
use harness::wait::hang_timeout;
use proto::Ulid;
use proto::v1::{self, AdminAction, ItemFilter, append_request::What};
use rpc::client::message_id_for_key;
use rpc::{AppendResult, QueueClient, Role, pki};

async fn edge_client(queue: &InProcessQueueCluster) -> Result<QueueClient> {
    let edge = queue.client_for_role("edge")?;
    edge.wait_for_topology(hang_timeout()).await?;
    Ok(edge)
}

/// Appends a message under a new ID. The client retries until version 6 is active.
async fn append(
    edge: &QueueClient,
    key: u8,
    change: impl FnOnce(&mut v1::MessageFacts),
) -> (Ulid, AppendResult) {
    let id = edge.new_message_id(unix_time_ms(), rand::random());
    let id = message_id_for_key(id, &[key; 32]);
    let body = Bytes::from_static(b"Subject: a\r\n\r\n");
    let mut message = sample_append_message(id, "ann@shop.test", &body);
    change(message.facts.as_mut().unwrap());
    let shard = edge.current_topology().shard_of_message(id);
    (id, edge.append(shard, What::Append(message)).await)
}

/// Sends a request with an idempotency key. Returns the ID that its client would learn, or `None`
/// if the key belongs to another request.
async fn send_with_key(edge: &QueueClient, key: u8, digest: u8) -> Option<Ulid> {
    let idempotency = Some(v1::Idempotency {
        key: vec![key; 32].into(),
        request_digest: vec![digest; 32].into(),
    });
    match append(edge, key, |facts| facts.idempotency = idempotency).await {
        (id, AppendResult::Created | AppendResult::AlreadyQueued) => Some(id),
        (_, AppendResult::Duplicate(original)) => Some(original),
        (_, AppendResult::KeyConflict) => None,
        (_, other) => panic!("key {key} is answered with {other:?}"),
    }
}

async fn queued_messages(admin: &QueueClient) -> Result<u64> {
    Ok(admin.admin_client().queue_summary(1).await?.messages)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_queues_one_message_across_edges_delivery_and_restarts() -> Result<()> {
    const KEYS: u8 = 40;
    let dir = tempfile::tempdir()?;
    let options = QueueClusterOptions {
        replicas: 3,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), options).await?;
    let edges = [edge_client(&queue).await?, edge_client(&queue).await?];
    let send_all =
        |edge, digest| join_all((0..KEYS).map(move |key| send_with_key(edge, key, digest)));
    let (ids, on_other_edge) = tokio::join!(send_all(&edges[0], 1), send_all(&edges[1], 1));
    assert!(ids.iter().all(Option::is_some));
    assert_eq!(ids, on_other_edge);
    let admin = queue.client_for_role("admin")?;
    assert_eq!(queued_messages(&admin).await?, u64::from(KEYS));

    lease_and_settle_all_items(&queue.client_for_role("delivery")?, 4, KEYS.into()).await?;
    for node in 1..=3 {
        queue.stop_node(node).await??;
    }
    // Node 1 stays down, so the shards that it led get another leader.
    for node in [2, 3] {
        queue.start_node(node)?;
    }
    assert_eq!(send_all(&edges[0], 1).await, ids);
    assert_eq!(send_all(&edges[1], 2).await, [None; KEYS as usize]);
    assert_eq!(queued_messages(&admin).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_send_time_survive_a_restart_and_stay_with_their_tenant() -> Result<()> {
    // Their tags are more than one page of a list may hold.
    const MESSAGES: usize = 40;
    let dir = tempfile::tempdir()?;
    let mut queue =
        InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default()).await?;
    let edge = edge_client(&queue).await?;
    let labels = v1::Labels {
        tags: (0..30).map(|number| format!("{number:0>500}")).collect(),
        metadata: vec![v1::MetadataEntry {
            key: "order".into(),
            value: "1234".into(),
        }],
        subject: "Grüße".into(),
    };
    let send_at_ms = unix_time_ms() + 20 * 24 * 3_600_000;
    let change = |facts: &mut v1::MessageFacts| {
        // The first item, and with it the message, belongs to a tenant that only receives it.
        facts.tenant = "shop".into();
        let mut own = facts.items[0].clone();
        own.owner = Some(v1::Owner {
            tenant: "bank".into(),
            class: "default".into(),
            ..Default::default()
        });
        own.recipients[0].original_address = "alias@bank.test".into();
        facts.items.push(own);
        facts.submitter_tenant = "bank".into();
        facts.labels = Some(labels.clone());
        facts.original_sender = "root@bank.test".into();
        facts.not_before_ms = send_at_ms;
    };
    let id = join_all((0..MESSAGES).map(|_| append(&edge, 0, change))).await[0].0;
    queue.stop_node(1).await??;
    queue.start_node(1)?;
    queue.wait_until_ready(1).await?;

    for (tenant, is_submitter) in [("bank", true), ("shop", false)] {
        let (ca, own) = (dir.path().join("ca"), dir.path().join(tenant));
        pki::issue_node_certificate(&ca, Role::Tenant, tenant, &own)?;
        let client = queue.client_for_role(tenant)?;
        let mail = client.admin_client();
        let shown = mail.message_details(id).await?;
        assert_eq!(
            shown.labels.as_ref(),
            is_submitter.then_some(&labels),
            "{tenant}"
        );
        let originals = [
            &shown.original_sender,
            &shown.recipients[0].original_address,
        ];
        assert_eq!(
            originals.map(|it| !it.is_empty()),
            [is_submitter; 2],
            "{tenant}"
        );
        let (items, more) = mail.list_queue_items(&ItemFilter::default(), 1_000).await?;
        assert_eq!((items.len(), more), (MESSAGES, false), "{tenant}");
        for item in &items {
            let tags = item.labels.as_ref().map(|it| &it.tags);
            assert_eq!(tags, is_submitter.then_some(&labels.tags), "{tenant}");
            assert_eq!((item.send_at_ms, item.due_ms), (send_at_ms, send_at_ms));
            assert!(item.expires_ms > send_at_ms, "{item:?}");
        }
        let unscheduled = ItemFilter {
            skips_scheduled: true,
            ..ItemFilter::default()
        };
        assert_eq!(mail.list_queue_items(&unscheduled, 1).await?.0, []);
        let items = items.into_iter().filter_map(|item| item.item).collect();
        let retried = mail
            .apply_action(AdminAction::Retry, items, "test", "")
            .await?;
        assert_eq!((retried.done, retried.scheduled), (0, MESSAGES as u32));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_a_key_waits_for_version_6() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let older = QueueClusterOptions {
        state_machine: proto::version::SEND_OPTIONS - 1,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), older).await?;
    let (edge, admin) = (edge_client(&queue).await?, queue.client_for_role("admin")?);
    let upgrade = async {
        assert_eq!(append(&edge, 1, |_| {}).await.1, AppendResult::Created);
        while queued_messages(&admin).await? == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(queued_messages(&admin).await?, 1);
        queue.stop_node(1).await??;
        queue.options.state_machine = queue::version::NEWEST;
        queue.start_node(1)
    };
    let (first, upgraded) = tokio::join!(send_with_key(&edge, 1, 1), upgrade);
    upgraded?;
    assert_eq!(send_with_key(&edge, 1, 1).await, first);
    assert_eq!(queued_messages(&admin).await?, 2);
    Ok(())
}
