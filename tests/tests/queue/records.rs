//! Key-value records on real nodes: writes, paging, watches, leader changes, tenants and version
//! gating.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, unix_time_ms};
use harness::wait::hang_timeout;
use proto::v1::{RecordWrite, UpgradeAction};
use rpc::client::{RecordKeyWatch, RecordWriteOutcome, RecordsClient};
use rpc::{CallError, Role, pki};
use tokio::time::timeout;

const KEY_PREFIX: &str = "suppression/shop/";

fn numbered_key(number: u32) -> Bytes {
    format!("{KEY_PREFIX}{number:04}").into()
}

fn put_request(key: Bytes) -> RecordWrite {
    RecordWrite {
        key,
        value: Some("value".into()),
        ..Default::default()
    }
}

async fn write_records(records: &RecordsClient, writes: Vec<RecordWrite>) -> u64 {
    match records.write(0, writes, Vec::new()).await.unwrap() {
        RecordWriteOutcome::Applied { revision } => revision,
        RecordWriteOutcome::Conflict => panic!("an unexpected conflict"),
    }
}

/// Watches until exactly these keys exist. No key may be added or removed twice.
async fn watch_until_keys_match(
    records: &RecordsClient,
    wanted: &BTreeSet<Bytes>,
) -> RecordKeyWatch {
    loop {
        let mut watch = records.watch_keys(0, KEY_PREFIX.into()).await.unwrap();
        let mut keys = BTreeSet::new();
        while let Ok(changes) = timeout(hang_timeout(), watch.next()).await.unwrap() {
            assert!(changes.added.into_iter().all(|key| keys.insert(key)));
            assert!(changes.removed.iter().all(|key| keys.remove(key)));
            if changes.synced && keys == *wanted {
                return watch;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_listed_watched_and_outlive_their_leader() {
    let dir = tempfile::tempdir().unwrap();
    let options = QueueClusterOptions {
        replicas: 3,
        shards: 1,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), options)
        .await
        .unwrap();
    let client = queue.client_for_role("delivery").unwrap();
    let records = client.records_client();
    for from in [0, 1_000, 2_000] {
        write_records(
            &records,
            (from..from + 1_000)
                .map(numbered_key)
                .map(put_request)
                .collect(),
        )
        .await;
    }

    // While the watch pages through the keys, add and delete keys both before and after its current
    // page.
    let wanted: BTreeSet<Bytes> = (20..3_020).map(numbered_key).collect();
    let change = async {
        let expiring = RecordWrite {
            expires_ms: unix_time_ms() + 500,
            ..put_request(numbered_key(5_000))
        };
        write_records(
            &records,
            vec![expiring, put_request("suppression/shop2/a".into())],
        )
        .await;
        for n in 0..20 {
            let delete = RecordWrite {
                value: None,
                ..put_request(numbered_key(n))
            };
            write_records(&records, vec![delete, put_request(numbered_key(3_000 + n))]).await;
        }
    };
    let (mut watch, ()) = tokio::join!(watch_until_keys_match(&records, &wanted), change);
    let revision = write_records(&records, vec![put_request(numbered_key(20))]).await;

    let view = client.current_topology();
    let leads = |address: &String| view.shard_leader_address(0) == Some(address.as_str());
    let leader = queue.endpoints().iter().position(leads).unwrap() as u64 + 1;
    queue.stop_node(leader).await.unwrap().unwrap();
    assert!(
        timeout(hang_timeout(), watch.next())
            .await
            .unwrap()
            .is_err()
    );
    watch_until_keys_match(&records, &wanted).await;

    let found = records
        .get(0, (0..300).map(numbered_key).collect())
        .await
        .unwrap();
    assert!(
        found
            .iter()
            .map(Option::is_some)
            .eq((0..300).map(|n| n >= 20))
    );
    assert_eq!(found[20].as_ref().unwrap().revision, revision);
    for (after, limit, numbers) in [
        (Bytes::new(), 1_500, 20..1_520),
        (numbered_key(2_999), 100, 3_000..3_020),
    ] {
        let listed = records
            .list_by_prefix(0, KEY_PREFIX.into(), after, limit)
            .await
            .unwrap();
        assert!(
            listed
                .into_iter()
                .map(|record| record.key)
                .eq(numbers.map(numbered_key))
        );
    }
    let stale = RecordWrite {
        expected: Some(revision - 1),
        ..put_request(numbered_key(20))
    };
    let written = records.write(0, vec![stale], Vec::new()).await;
    assert_eq!(written.unwrap(), RecordWriteOutcome::Conflict);
}

fn expect_error_text<T>(result: Result<T, CallError>) -> String {
    match result {
        Ok(_) => panic!("the call is not refused"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reaches_only_its_own_suppressions() {
    let dir = tempfile::tempdir().unwrap();
    let queue = InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default())
        .await
        .unwrap();
    pki::issue_node_certificate(
        &dir.path().join("ca"),
        Role::Tenant,
        "shop",
        &dir.path().join("shop"),
    )
    .unwrap();
    let tenant = queue.client_for_role("shop").unwrap().records_client();
    let admin = queue.client_for_role("admin").unwrap().records_client();
    write_records(
        &admin,
        vec![
            put_request("sink/shop/a".into()),
            put_request("suppression/shop2/a".into()),
        ],
    )
    .await;
    write_records(&tenant, vec![put_request(numbered_key(1))]).await;
    let own = tenant
        .list_by_prefix(0, KEY_PREFIX.into(), "a".into(), 10)
        .await
        .unwrap();
    assert_eq!(own.len(), 1);
    for foreign in ["", "suppression/shop", "suppression/shop2/a", "sink/shop/a"] {
        for text in [
            expect_error_text(
                tenant
                    .write(
                        0,
                        vec![put_request(numbered_key(2)), put_request(foreign.into())],
                        Vec::new(),
                    )
                    .await,
            ),
            expect_error_text(tenant.get(0, vec![numbered_key(1), foreign.into()]).await),
            expect_error_text(
                tenant
                    .list_by_prefix(0, foreign.into(), Bytes::new(), 10)
                    .await,
            ),
            expect_error_text(tenant.watch_keys(0, foreign.into()).await),
        ] {
            assert!(
                text.contains("only access records with the key prefix"),
                "{foreign}: {text}"
            );
        }
    }
    let text = expect_error_text(tenant.write(0, Vec::new(), vec![Default::default()]).await);
    assert!(text.contains("not allowed to write events"), "{text}");
    let text = expect_error_text(admin.get(4, vec![numbered_key(1)]).await);
    assert!(text.contains("shard 4 does not exist"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_rejected_until_version_5_is_active() {
    let dir = tempfile::tempdir().unwrap();
    let older = QueueClusterOptions {
        shards: 1,
        state_machine: 3,
        upgrade_after: Duration::from_secs(3600),
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), older)
        .await
        .unwrap();
    let admin = queue.client_for_role("admin").unwrap();
    super::upgrade::wait_for_upgrade_status(&admin, UpgradeAction::Unspecified, "latest").await;
    queue.stop_node(1).await.unwrap().unwrap();
    queue.options.state_machine = queue::version::NEWEST;
    queue.start_node(1).unwrap();
    queue.wait_until_ready(1).await.unwrap();

    let records = admin.records_client();
    let text = expect_error_text(
        records
            .write(0, vec![put_request(numbered_key(1))], Vec::new())
            .await,
    );
    assert!(text.contains("`postroad upgrade`"), "{text}");
    assert!(!records.is_supported());
    assert!(records.get(0, vec![numbered_key(1)]).await.unwrap()[0].is_none());

    super::upgrade::wait_for_upgrade_status(&admin, UpgradeAction::Finish, "format").await;
    let mut topology = admin.subscribe_topology();
    let available = async {
        while !records.is_supported() {
            topology.changed().await.unwrap();
        }
    };
    timeout(hang_timeout(), available).await.unwrap();
    write_records(&records, vec![put_request(numbered_key(1))]).await;
}
