//! Tests the message event history on real queue nodes: it is equal on all replicas, survives
//! restarts and replica moves, and is private to each tenant.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use events::{Event, EventFilter, EventId, EventKind, ReportDimension, ReportQuery};
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{
    InProcessQueueCluster, QueueClusterOptions, sample_append_message, unix_time_ms,
    wait_until_flushed,
};
use harness::wait::{eventually, hang_timeout};
use proto::v1::append_request::What;
use proto::{Ulid, v1};
use queue_node::HistoryRetentionSettings;
use rpc::client::HISTORY_EVENTS_MAX;
use rpc::grpc::history_client::HistoryClient;
use rpc::tls::{QueueTlsConnector, grpc_endpoint};
use rpc::{NodeTls, QueueClient, Role, pki};
use tokio::sync::watch;

const SHARD_COUNT: u32 = 2;

async fn write_config_and_start_nodes(dir: &Path, replicas: u64) -> InProcessQueueCluster {
    let options = QueueClusterOptions {
        replicas,
        shards: SHARD_COUNT,
        ..QueueClusterOptions::default()
    };
    InProcessQueueCluster::start(dir, options).await.unwrap()
}

async fn append_tenant_message(
    queue: &InProcessQueueCluster,
    shard: u32,
    tenant: &str,
    to: &str,
) -> Ulid {
    let edge = queue.client_for_role("edge").unwrap();
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    let id = Ulid::from_parts(
        unix_time_ms(),
        (u128::from(rand::random::<u64>()) << 8) | u128::from(shard),
    );
    let mut mail = sample_append_message(id, to, &Bytes::from_static(b"Subject: x\r\n\r\n"));
    mail.facts.as_mut().unwrap().tenant = tenant.into();
    edge.append(shard, What::Append(mail)).await;
    id
}

async fn find_all_events(client: &QueueClient) -> Vec<Event> {
    client
        .history()
        .find_events(&EventFilter::default(), 1_000)
        .await
        .unwrap()
}

/// Delivers ten messages and returns their events. `both.test` gets the most mail overall, but not
/// within either shard.
async fn deliver_ten_messages(queue: &InProcessQueueCluster) -> Vec<Event> {
    for (shard, own) in [(0, "r@a.test"), (1, "r@b.test")] {
        for to in [own, own, own, "r@both.test", "r@both.test"] {
            append_tenant_message(queue, shard, "default", to).await;
        }
    }
    let client = queue.client_for_role("delivery").unwrap();
    lease_and_settle_all_items(&client, SHARD_COUNT, 10)
        .await
        .unwrap();
    eventually("all deliveries are recorded", async || {
        find_all_events(&client)
            .await
            .iter()
            .filter(|event| event.kind == EventKind::Delivered)
            .count()
            == 10
    })
    .await;
    find_all_events(&client).await
}

/// Waits until the event history stored on the node at `address` is exactly `expected`.
async fn wait_for_node_events(dir: &Path, address: &str, expected: &[Event]) {
    let tls = Arc::new(NodeTls::load(&dir.join("admin")).unwrap());
    let node = HistoryClient::new(
        grpc_endpoint(address)
            .unwrap()
            .connect_with_connector_lazy(QueueTlsConnector::new(tls)),
    );
    eventually(&format!("{address} has all events"), async || {
        let request = v1::FindEventsRequest {
            shards: (0..SHARD_COUNT).collect(),
            filter: None,
            limit: 1_000,
        };
        let answer = node.clone().find(request).await;
        let found = answer
            .map(|answer| answer.into_inner().events)
            .unwrap_or_default();
        found.len() == expected.len()
            && expected
                .iter()
                .all(|event| found.contains(&v1::Event::from(event)))
    })
    .await;
}

/// Stops a node, changes its data directory, and starts it again.
async fn restart_with_data_change(
    queue: &mut InProcessQueueCluster,
    node: u64,
    change: impl FnOnce(&Path),
) {
    queue.stop_node(node).await.unwrap().unwrap();
    change(&queue.data_dir(node));
    queue.start_node(node).unwrap();
    queue.wait_until_ready(node).await.unwrap();
}

fn delete_history_dir(data: &Path) {
    fs::remove_dir_all(data.join("history")).unwrap();
}

async fn read_all_events(client: &QueueClient, filter: &EventFilter) -> Vec<Event> {
    let (history, mut events) = (client.history(), Vec::new());
    for shard in 0..SHARD_COUNT {
        let (mut after, mut at_end) = (
            EventId {
                shard,
                ..EventId::default()
            },
            false,
        );
        while !at_end {
            let page = history
                .read_events(after, filter, 3, Duration::ZERO)
                .await
                .unwrap();
            (after, at_end) = (page.next, page.at_end);
            events.extend(page.events);
        }
    }
    events.sort_by_key(|event| (event.time_ms, event.id));
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_have_the_same_events_and_fill_each_others_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = write_config_and_start_nodes(dir.path(), 3).await;
    let events = deliver_ten_messages(&queue).await;
    let admin = queue.client_for_role("admin").unwrap();
    for address in queue.endpoints() {
        wait_for_node_events(dir.path(), &address, &events).await;
    }
    let query = ReportQuery {
        group_by: vec![ReportDimension::Domain],
        top: 1,
        ..ReportQuery::default()
    };
    let table = admin.history().aggregate_events(&query).await.unwrap();
    let rows: Vec<_> = table
        .rows
        .iter()
        .map(|(key, counts)| (&*key[0], counts.count_for_kind(EventKind::Delivered)))
        .collect();
    assert_eq!(rows, [("both.test", 4)]);
    assert_eq!(table.total.count_for_kind(EventKind::Accepted), 10);

    restart_with_data_change(&mut queue, 2, delete_history_dir).await;
    wait_for_node_events(dir.path(), &queue.endpoints()[1], &events).await;
    // Stop two of the three nodes: reading the history must work without a Raft quorum.
    for node in [1, 3] {
        queue.stop_node(node).await.unwrap().unwrap();
    }
    assert_eq!(find_all_events(&admin).await, events);
    assert_eq!(
        read_all_events(&admin, &EventFilter::default()).await,
        events
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_lost_history_is_reported_as_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = write_config_and_start_nodes(dir.path(), 1).await;
    let events = deliver_ten_messages(&queue).await;
    let admin = queue.client_for_role("admin").unwrap();
    let has_gap = |events: Vec<Event>| events.iter().any(|event| event.kind == EventKind::Gap);
    restart_with_data_change(&mut queue, 1, |_| {}).await;
    assert_eq!(find_all_events(&admin).await, events);

    restart_with_data_change(&mut queue, 1, delete_history_dir).await;
    eventually("the gap shows", async || {
        has_gap(find_all_events(&admin).await)
    })
    .await;
    assert!(has_gap(
        read_all_events(&admin, &EventFilter::default()).await
    ));

    append_tenant_message(&queue, 0, "default", "r@a.test").await;
    let as_an_older_version = |data: &Path| {
        delete_history_dir(data);
        fs::remove_file(data.join("history-start")).unwrap();
    };
    restart_with_data_change(&mut queue, 1, as_an_older_version).await;
    restart_with_data_change(&mut queue, 1, |_| {}).await;
    let id = append_tenant_message(&queue, 0, "default", "r@a.test").await;
    eventually("new mail is recorded", async || {
        find_all_events(&admin)
            .await
            .iter()
            .any(|event| event.message == id)
    })
    .await;
    assert!(!has_gap(find_all_events(&admin).await));
    assert!(!has_gap(
        read_all_events(&admin, &EventFilter::default()).await
    ));
}

/// Doubles the number of nodes, then removes all the original ones.
async fn replace_all_nodes(count: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = write_config_and_start_nodes(dir.path(), count).await;
    let events = deliver_ten_messages(&queue).await;
    // After the next flush the log is truncated, so new replicas come by snapshot.
    wait_until_flushed(&queue.client_for_role("admin").unwrap()).await;
    for node in count + 1..=2 * count {
        queue.add_node(node).await.unwrap();
    }
    let admin = queue.client_for_role("admin").unwrap().admin_client();
    for node in 1..=count {
        eventually("the node may leave", async || {
            admin.remove_node(node).await.is_ok()
        })
        .await;
        eventually("the node has left", async || {
            admin
                .list_members()
                .await
                .is_ok_and(|members| members.nodes.iter().all(|it| it.node != node))
        })
        .await;
        // A removed node may already have exited with an error about its removal.
        let _ = queue.stop_node(node).await.unwrap();
    }
    for address in &queue.endpoints()[count as usize..] {
        wait_for_node_events(dir.path(), address, &events).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_of_single_replica_moves_to_new_node() {
    replace_all_nodes(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: it moves nine replicas"]
async fn scaling_to_six_nodes_and_back_keeps_the_history() {
    replace_all_nodes(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_sees_only_its_own_mail() {
    let dir = tempfile::tempdir().unwrap();
    let queue = write_config_and_start_nodes(dir.path(), 1).await;
    pki::issue_node_certificate(
        &dir.path().join("ca"),
        Role::Tenant,
        "shop",
        &dir.path().join("shop"),
    )
    .unwrap();
    let (shop, any) = (
        queue.client_for_role("shop").unwrap(),
        EventFilter::default(),
    );
    let history = shop.history();
    let end = history.cursor_at_time(0, u64::MAX).await.unwrap();
    let sending = async {
        (
            append_tenant_message(&queue, 0, "bank", "r@a.test").await,
            append_tenant_message(&queue, 0, "shop", "r@b.test").await,
        )
    };
    let (page, (foreign, own)) =
        tokio::join!(history.read_events(end, &any, 10, hang_timeout()), sending);
    let ids = |events: Vec<Event>| events.iter().map(|event| event.message).collect::<Vec<_>>();
    assert_eq!(ids(page.unwrap().events), [own], "the read waited for it");
    assert_eq!(ids(find_all_events(&shop).await), [own]);

    let tenant = Some("bank".to_owned());
    let filter = EventFilter {
        tenant: tenant.clone(),
        message: Some(foreign),
        ..EventFilter::default()
    };
    assert_eq!(
        ids(read_all_events(&queue.client_for_role("admin").unwrap(), &filter).await),
        [foreign]
    );
    assert!(read_all_events(&shop, &filter).await.is_empty());
    assert!(history.find_events(&filter, 10).await.unwrap().is_empty());
    let query = ReportQuery {
        tenant,
        domain: Some("a.test".into()),
        ..ReportQuery::default()
    };
    assert_eq!(
        history
            .aggregate_events(&query)
            .await
            .unwrap()
            .total
            .total_events(),
        0
    );

    let refused = history
        .find_events(&any, HISTORY_EVENTS_MAX + 1)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("at most"), "{refused}");
    let refused = queue
        .client_for_role("edge")
        .unwrap()
        .history()
        .find_events(&any, 1)
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("lacks the History permission"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_follows_its_settings() {
    let dir = tempfile::tempdir().unwrap();
    let keep = |days| {
        Some(HistoryRetentionSettings {
            days,
            max_share_percent: 15,
        })
    };
    let settings = watch::Sender::new(keep(0));
    let mut options = QueueClusterOptions::default();
    options.history.settings = settings.subscribe();
    let queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let (admin, any) = (
        queue.client_for_role("admin").unwrap(),
        EventFilter::default(),
    );
    append_tenant_message(&queue, 0, "default", "r@a.test").await;
    let refused = admin.history().find_events(&any, 1).await.unwrap_err();
    assert!(refused.to_string().contains("events.days"), "{refused}");

    settings.send_replace(keep(7));
    eventually("it is on", async || {
        admin.history().find_events(&any, 1).await.is_ok()
    })
    .await;
    let id = append_tenant_message(&queue, 0, "default", "r@a.test").await;
    eventually(
        "only the new message shows",
        async || matches!(&find_all_events(&admin).await[..], [event] if event.message == id),
    )
    .await;
}
