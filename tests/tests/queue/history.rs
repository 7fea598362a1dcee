//! The history on real nodes: equal on all replicas, kept over restarts and moves, and private to
//! each tenant.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use events::{Dimension, Event, EventId, Filter, Kind, ReportQuery};
use harness::deliver::deliver_all;
use harness::queue::{Options, Queue, message, wall_ms};
use proto::v1::append_request::What;
use proto::{Ulid, v1};
use queue_node::HistorySettings;
use rpc::client::HISTORY_EVENTS_MAX;
use rpc::grpc::history_client::HistoryClient;
use rpc::tls::{Connector, endpoint};
use rpc::{NodeTls, QueueClient, Role, pki};
use tokio::sync::watch;

const SHARDS: u32 = 2;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

async fn start(dir: &Path, replicas: u64) -> Queue {
    let options = Options {
        replicas,
        shards: SHARDS,
        ..Options::default()
    };
    Queue::start(dir, options).await.unwrap()
}

async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn send(queue: &Queue, shard: u32, tenant: &str, to: &str) -> Ulid {
    let edge = queue.client("edge").unwrap();
    edge.ready(WAIT_TIMEOUT).await.unwrap();
    let id = Ulid::from_parts(
        wall_ms(),
        (u128::from(rand::random::<u64>()) << 8) | u128::from(shard),
    );
    let mut mail = message(id, to, &Bytes::from_static(b"Subject: x\r\n\r\n"));
    mail.facts.as_mut().unwrap().tenant = tenant.into();
    edge.append(shard, What::Append(mail)).await;
    id
}

async fn find_all_events(client: &QueueClient) -> Vec<Event> {
    client
        .history()
        .find(&Filter::default(), 1_000)
        .await
        .unwrap()
}

/// Delivers ten messages and returns their events. `both.test` gets the most mail overall, but not
/// within either shard.
async fn deliver_ten(queue: &Queue) -> Vec<Event> {
    for (shard, own) in [(0, "r@a.test"), (1, "r@b.test")] {
        for to in [own, own, own, "r@both.test", "r@both.test"] {
            send(queue, shard, "default", to).await;
        }
    }
    let client = queue.client("delivery").unwrap();
    deliver_all(&client, SHARDS, 10).await.unwrap();
    eventually("all deliveries are recorded", async || {
        find_all_events(&client)
            .await
            .iter()
            .filter(|event| event.kind == Kind::Delivered)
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
        endpoint(address)
            .unwrap()
            .connect_with_connector_lazy(Connector::new(tls)),
    );
    eventually(&format!("{address} has all events"), async || {
        let request = v1::FindEventsRequest {
            shards: (0..SHARDS).collect(),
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
async fn restart(queue: &mut Queue, node: u64, change: impl FnOnce(&Path)) {
    queue.stop_node(node).await.unwrap().unwrap();
    change(&queue.data_dir(node));
    queue.start_node(node).unwrap();
    queue.wait_until_ready(node).await.unwrap();
}

fn lose_history(data: &Path) {
    fs::remove_dir_all(data.join("history")).unwrap();
}

async fn read_all(client: &QueueClient, filter: &Filter) -> Vec<Event> {
    let (history, mut events) = (client.history(), Vec::new());
    for shard in 0..SHARDS {
        let (mut after, mut at_end) = (
            EventId {
                shard,
                ..EventId::default()
            },
            false,
        );
        while !at_end {
            let page = history
                .read(after, filter, 3, Duration::ZERO)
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
    let mut queue = start(dir.path(), 3).await;
    let events = deliver_ten(&queue).await;
    let admin = queue.client("admin").unwrap();
    for address in queue.endpoints() {
        wait_for_node_events(dir.path(), &address, &events).await;
    }
    let query = ReportQuery {
        group_by: vec![Dimension::Domain],
        top: 1,
        ..ReportQuery::default()
    };
    let table = admin.history().report(&query).await.unwrap();
    let rows: Vec<_> = table
        .rows
        .iter()
        .map(|(key, counts)| (&*key[0], counts.by_kind(Kind::Delivered)))
        .collect();
    assert_eq!(rows, [("both.test", 4)]);
    assert_eq!(table.total.by_kind(Kind::Accepted), 10);

    restart(&mut queue, 2, lose_history).await;
    wait_for_node_events(dir.path(), &queue.endpoints()[1], &events).await;
    // Stop two of the three nodes: reading the history must work without a Raft quorum.
    for node in [1, 3] {
        queue.stop_node(node).await.unwrap().unwrap();
    }
    assert_eq!(find_all_events(&admin).await, events);
    assert_eq!(read_all(&admin, &Filter::default()).await, events);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_lost_history_is_reported_as_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = start(dir.path(), 1).await;
    let events = deliver_ten(&queue).await;
    let admin = queue.client("admin").unwrap();
    let has_gap = |events: Vec<Event>| events.iter().any(|event| event.kind == Kind::Gap);
    restart(&mut queue, 1, |_| {}).await;
    assert_eq!(find_all_events(&admin).await, events);

    restart(&mut queue, 1, lose_history).await;
    eventually("the gap shows", async || {
        has_gap(find_all_events(&admin).await)
    })
    .await;
    assert!(has_gap(read_all(&admin, &Filter::default()).await));

    send(&queue, 0, "default", "r@a.test").await;
    let as_an_older_version = |data: &Path| {
        lose_history(data);
        fs::remove_file(data.join("history-start")).unwrap();
    };
    restart(&mut queue, 1, as_an_older_version).await;
    restart(&mut queue, 1, |_| {}).await;
    let id = send(&queue, 0, "default", "r@a.test").await;
    eventually("new mail is recorded", async || {
        find_all_events(&admin)
            .await
            .iter()
            .any(|event| event.message == id)
    })
    .await;
    assert!(!has_gap(find_all_events(&admin).await));
    assert!(!has_gap(read_all(&admin, &Filter::default()).await));
}

/// Doubles the number of nodes, then removes all the original ones.
async fn replace_all_nodes(count: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = start(dir.path(), count).await;
    let events = deliver_ten(&queue).await;
    // After the next flush the log is truncated, so new replicas come by snapshot.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node in count + 1..=2 * count {
        queue.add_node(node).await.unwrap();
    }
    let admin = queue.client("admin").unwrap().admin();
    for node in 1..=count {
        eventually("the node may leave", async || {
            admin.remove_node(node).await.is_ok()
        })
        .await;
        eventually("the node has left", async || {
            admin
                .members()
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
    let queue = start(dir.path(), 1).await;
    pki::issue(
        &dir.path().join("ca"),
        Role::Tenant,
        "shop",
        &dir.path().join("shop"),
    )
    .unwrap();
    let (shop, any) = (queue.client("shop").unwrap(), Filter::default());
    let history = shop.history();
    let end = history.seek(0, u64::MAX).await.unwrap();
    let sending = async {
        (
            send(&queue, 0, "bank", "r@a.test").await,
            send(&queue, 0, "shop", "r@b.test").await,
        )
    };
    let (page, (foreign, own)) = tokio::join!(history.read(end, &any, 10, WAIT_TIMEOUT), sending);
    let ids = |events: Vec<Event>| events.iter().map(|event| event.message).collect::<Vec<_>>();
    assert_eq!(ids(page.unwrap().events), [own], "the read waited for it");
    assert_eq!(ids(find_all_events(&shop).await), [own]);

    let tenant = Some("bank".to_owned());
    let filter = Filter {
        tenant: tenant.clone(),
        message: Some(foreign),
        ..Filter::default()
    };
    assert_eq!(
        ids(read_all(&queue.client("admin").unwrap(), &filter).await),
        [foreign]
    );
    assert!(read_all(&shop, &filter).await.is_empty());
    assert!(history.find(&filter, 10).await.unwrap().is_empty());
    let query = ReportQuery {
        tenant,
        domain: Some("a.test".into()),
        ..ReportQuery::default()
    };
    assert_eq!(history.report(&query).await.unwrap().total.events(), 0);

    let refused = history
        .find(&any, HISTORY_EVENTS_MAX + 1)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("at most"), "{refused}");
    let refused = queue
        .client("edge")
        .unwrap()
        .history()
        .find(&any, 1)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("may not"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_follows_its_settings() {
    let dir = tempfile::tempdir().unwrap();
    let keep = |days| {
        Some(HistorySettings {
            days,
            max_share_percent: 15,
        })
    };
    let settings = watch::Sender::new(keep(0));
    let mut options = Options::default();
    options.history.settings = settings.subscribe();
    let queue = Queue::start(dir.path(), options).await.unwrap();
    let (admin, any) = (queue.client("admin").unwrap(), Filter::default());
    send(&queue, 0, "default", "r@a.test").await;
    let refused = admin.history().find(&any, 1).await.unwrap_err();
    assert!(refused.to_string().contains("events.days"), "{refused}");

    settings.send_replace(keep(7));
    eventually("it is on", async || {
        admin.history().find(&any, 1).await.is_ok()
    })
    .await;
    let id = send(&queue, 0, "default", "r@a.test").await;
    eventually(
        "only the new message shows",
        async || matches!(&find_all_events(&admin).await[..], [event] if event.message == id),
    )
    .await;
}
