//! Tests how queue nodes carry out unsubscribe links, and who may read their key.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use events::{EventFilter, EventKind};
use futures::future::try_join_all;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions};
use harness::wait::hang_timeout;
use proto::Ulid;
use proto::version::SEND_OPTIONS;
use rpc::CallError;
use rpc::client::{ClusterKey, ClusterKeyKind};
use suppression::{SuppressionEntry, SuppressionTable, UnsubscribeKey, UnsubscribeLink};
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread")]
async fn an_old_link_works_once_through_an_edge_that_lacks_the_key() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = QueueClusterOptions {
        replicas: 3,
        shards: 2,
        ..QueueClusterOptions::default()
    };
    let queue = InProcessQueueCluster::start(dir.path(), options).await?;
    let [edge, delivery, admin] = ["edge", "delivery", "admin"].map(|it| queue.client_for_role(it));
    let (edge, delivery, admin) = (edge?.records_client(), delivery?, admin?);
    let mut topology = admin.subscribe_topology();
    let upgraded = topology.wait_for(|it| it.state_machine() >= SEND_OPTIONS);
    drop(timeout(hang_timeout(), upgraded).await??);

    // Neither the queue nor the history knows this message from 2001.
    let link = UnsubscribeLink {
        message: Ulid::from_parts(1_000_000_000_000, 7),
        item: 0,
        tenant: "shop".into(),
        class: "news".into(),
        address: "bob@else.example".into(),
    };
    // A request does not create the key, which may be about to be restored from a backup.
    let foreign = UnsubscribeKey::from_secret(b"another cluster").seal(&link);
    let foreign = foreign.unwrap();
    assert!(!edge.unsubscribe(&foreign).await?);
    let key = ClusterKey::<UnsubscribeKey>::default();
    assert!(key.get_if_created(&delivery).await?.is_none());

    let token = key.get(&delivery).await?.seal(&link).unwrap();
    let name = Bytes::from(UnsubscribeKey::RECORD_NAME);
    let refused = edge.get(0, vec![name]).await;
    assert!(matches!(refused, Err(CallError::Forbidden { .. })));

    let table = SuppressionTable::open(&admin).await?;
    assert!(!edge.unsubscribe(&foreign).await?);
    assert_eq!(table.list(None, |_| true, 9).await?, []);

    // An entry that would expire does not count as unsubscribed.
    let temporary = SuppressionEntry {
        tenant: link.tenant.clone(),
        address: link.address.clone(),
        class: link.class.clone(),
        expires_ms: Some(harness::queue::unix_time_ms() + suppression::DAY_MS),
        ..SuppressionEntry::default()
    };
    table.put(&temporary).await?;
    let answers = try_join_all((0..4).map(|_| edge.unsubscribe(&token))).await?;
    assert_eq!(answers, [true; 4]);
    let entries = table.list(None, |_| true, 9).await?;
    let [entry] = &entries[..] else {
        panic!("{entries:?}")
    };
    assert_eq!(
        (entry.cursor(), entry.expires_ms),
        (temporary.cursor(), None)
    );

    // This later event of the same shard shows that the history has all the earlier ones.
    let last = UnsubscribeLink {
        address: "last@else.example".into(),
        ..link.clone()
    };
    assert!(
        edge.unsubscribe(&key.get(&delivery).await?.seal(&last).unwrap())
            .await?
    );
    let filter = EventFilter {
        message: Some(link.message),
        kinds: vec![EventKind::Unsubscribed],
        ..EventFilter::default()
    };
    let recipients = async {
        loop {
            let events = admin.history().find_events(&filter, 99).await?;
            let all: Vec<String> = events.iter().map(|it| it.recipient.to_string()).collect();
            if all.contains(&last.address) {
                return anyhow::Ok(all);
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let recipients = timeout(hang_timeout(), recipients).await??;
    assert_eq!(recipients, [link.address, last.address]);
    Ok(())
}
