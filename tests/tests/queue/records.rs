//! Key-value records on real nodes: writes, paging, watches, leader changes, tenants and version
//! gating.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use harness::queue::{Options, Queue, wall_ms};
use proto::v1::{RecordWrite, UpgradeAction};
use rpc::client::{KeyWatch, RecordsClient, WriteOutcome};
use rpc::{CallError, Role, pki};
use tokio::time::timeout;

const PREFIX: &str = "suppression/shop/";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn key(number: u32) -> Bytes {
    format!("{PREFIX}{number:04}").into()
}

fn put(key: Bytes) -> RecordWrite {
    RecordWrite {
        key,
        value: Some("value".into()),
        ..Default::default()
    }
}

async fn write(records: &RecordsClient, writes: Vec<RecordWrite>) -> u64 {
    match records.write(0, writes, Vec::new()).await.unwrap() {
        WriteOutcome::Applied { revision } => revision,
        WriteOutcome::Conflict => panic!("an unexpected conflict"),
    }
}

/// Watches until exactly these keys exist. No key may be added or removed twice.
async fn watch_until(records: &RecordsClient, wanted: &BTreeSet<Bytes>) -> KeyWatch {
    loop {
        let mut watch = records.watch_keys(0, PREFIX.into()).await.unwrap();
        let mut keys = BTreeSet::new();
        while let Ok(changes) = timeout(WAIT_TIMEOUT, watch.next()).await.unwrap() {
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
    let options = Options {
        replicas: 3,
        shards: 1,
        ..Options::default()
    };
    let mut queue = Queue::start(dir.path(), options).await.unwrap();
    let client = queue.client("delivery").unwrap();
    let records = client.records();
    for from in [0, 1_000, 2_000] {
        write(&records, (from..from + 1_000).map(key).map(put).collect()).await;
    }

    // While the watch pages through the keys, add and delete keys both before and after its current
    // page.
    let wanted: BTreeSet<Bytes> = (20..3_020).map(key).collect();
    let change = async {
        let expiring = RecordWrite {
            expires_ms: wall_ms() + 500,
            ..put(key(5_000))
        };
        write(&records, vec![expiring, put("suppression/shop2/a".into())]).await;
        for n in 0..20 {
            let delete = RecordWrite {
                value: None,
                ..put(key(n))
            };
            write(&records, vec![delete, put(key(3_000 + n))]).await;
        }
    };
    let (mut watch, ()) = tokio::join!(watch_until(&records, &wanted), change);
    let revision = write(&records, vec![put(key(20))]).await;

    let view = client.view();
    let leads = |address: &String| view.known_leader(0) == Some(address.as_str());
    let leader = queue.endpoints().iter().position(leads).unwrap() as u64 + 1;
    queue.stop_node(leader).await.unwrap().unwrap();
    assert!(timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().is_err());
    watch_until(&records, &wanted).await;

    let found = records.get(0, (0..300).map(key).collect()).await.unwrap();
    assert!(
        found
            .iter()
            .map(Option::is_some)
            .eq((0..300).map(|n| n >= 20))
    );
    assert_eq!(found[20].as_ref().unwrap().revision, revision);
    for (after, limit, numbers) in [
        (Bytes::new(), 1_500, 20..1_520),
        (key(2_999), 100, 3_000..3_020),
    ] {
        let listed = records.list(0, PREFIX.into(), after, limit).await.unwrap();
        assert!(
            listed
                .into_iter()
                .map(|record| record.key)
                .eq(numbers.map(key))
        );
    }
    let stale = RecordWrite {
        expected: Some(revision - 1),
        ..put(key(20))
    };
    let written = records.write(0, vec![stale], Vec::new()).await;
    assert_eq!(written.unwrap(), WriteOutcome::Conflict);
}

fn error_text<T>(result: Result<T, CallError>) -> String {
    match result {
        Ok(_) => panic!("the call is not refused"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reaches_only_its_own_suppressions() {
    let dir = tempfile::tempdir().unwrap();
    let queue = Queue::start(dir.path(), Options::default()).await.unwrap();
    pki::issue(
        &dir.path().join("ca"),
        Role::Tenant,
        "shop",
        &dir.path().join("shop"),
    )
    .unwrap();
    let tenant = queue.client("shop").unwrap().records();
    let admin = queue.client("admin").unwrap().records();
    write(
        &admin,
        vec![put("sink/shop/a".into()), put("suppression/shop2/a".into())],
    )
    .await;
    write(&tenant, vec![put(key(1))]).await;
    let own = tenant.list(0, PREFIX.into(), "a".into(), 10).await.unwrap();
    assert_eq!(own.len(), 1);
    for foreign in ["", "suppression/shop", "suppression/shop2/a", "sink/shop/a"] {
        for text in [
            error_text(
                tenant
                    .write(0, vec![put(key(2)), put(foreign.into())], Vec::new())
                    .await,
            ),
            error_text(tenant.get(0, vec![key(1), foreign.into()]).await),
            error_text(tenant.list(0, foreign.into(), Bytes::new(), 10).await),
            error_text(tenant.watch_keys(0, foreign.into()).await),
        ] {
            assert!(text.contains("only the records below"), "{foreign}: {text}");
        }
    }
    let text = error_text(tenant.write(0, Vec::new(), vec![Default::default()]).await);
    assert!(text.contains("may not write events"), "{text}");
    let text = error_text(admin.get(4, vec![key(1)]).await);
    assert!(text.contains("shard 4 does not exist"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_rejected_until_version_5_is_active() {
    let dir = tempfile::tempdir().unwrap();
    let older = Options {
        shards: 1,
        state_machine: 3,
        upgrade_after: Duration::from_secs(3600),
        ..Options::default()
    };
    let mut queue = Queue::start(dir.path(), older).await.unwrap();
    let admin = queue.client("admin").unwrap();
    super::upgrade::wait_for_upgrade_status(&admin, UpgradeAction::Unspecified, "newest").await;
    queue.stop_node(1).await.unwrap().unwrap();
    queue.options.state_machine = queue::version::NEWEST;
    queue.start_node(1).unwrap();
    queue.wait_until_ready(1).await.unwrap();

    let records = admin.records();
    let text = error_text(records.write(0, vec![put(key(1))], Vec::new()).await);
    assert!(text.contains("`postroad upgrade`"), "{text}");
    assert!(!records.available());
    assert!(records.get(0, vec![key(1)]).await.unwrap()[0].is_none());

    super::upgrade::wait_for_upgrade_status(&admin, UpgradeAction::Finish, "format").await;
    let mut topology = admin.topology();
    let available = async {
        while !records.available() {
            topology.changed().await.unwrap();
        }
    };
    timeout(WAIT_TIMEOUT, available).await.unwrap();
    write(&records, vec![put(key(1))]).await;
}
