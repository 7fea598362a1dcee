//! Tests that one tenant's events do not push another's out of a full history.

use super::*;
use crate::RetentionLimits;

const ENTRIES: u64 = 1_500;
const LIMIT_BYTES: u64 = 1 << 20;

/// Appends ordinary events of `quiet`, and fewer of `noisy` whose metadata does not compress.
fn fill(store: &HistoryStore) {
    let (rng, start_ms) = (&mut StdRng::seed_from_u64(1), unix_ms() - HOUR_MS);
    for index in 1..=ENTRIES {
        let mut event = Event {
            time_ms: start_ms + index,
            message: Ulid::from_parts(index, 0),
            tenant: "quiet".into(),
            principal: Some("".into()),
            ..Event::default()
        };
        event.id.index = index;
        if index % 3 == 0 {
            let noise: String = (0..8_000).map(|_| rng.random_range('0'..'z')).collect();
            event.labels = Some(EventLabels::new([], [("noise", &*noise)], "").into());
            event.tenant = "noisy".into();
        }
        store.append(0, index..=index, vec![event]);
        assert!(index % 50 > 0 || store.sync(STORE_SYNC_TIMEOUT));
    }
    // The store may pause while it makes room, and continues with each sync.
    let has_room =
        || store.sync(STORE_SYNC_TIMEOUT) && store.statistics().disk_bytes <= LIMIT_BYTES;
    assert!((0..1_000).any(|_| has_room()));
}

fn assert_only_noisy_lost_events(store: &HistoryStore) {
    let of = |tenant: &str| EventFilter {
        tenant: Some(tenant.into()),
        ..EventFilter::default()
    };
    let quiet = read_all_events(store, 0, &of("quiet"), 300);
    assert_eq!(quiet.len() as u64, ENTRIES / 3 * 2);
    assert!(quiet.iter().all(|event| event.kind == EventKind::Accepted));

    let noisy = read_all_events(store, 0, &of("noisy"), 300);
    let (gap, kept) = noisy.split_first().unwrap();
    assert_eq!(gap.kind, EventKind::Gap);
    let later = (gap.id.index + 1..=ENTRIES).filter(|index| index % 3 == 0);
    assert!(kept.iter().map(|event| event.id.index).eq(later));
    assert!(
        kept.len() > 50,
        "it keeps the space that the other does not need"
    );

    let report = |tenant: Option<&str>| {
        let query = ReportQuery {
            tenant: tenant.map(str::to_owned),
            ..ReportQuery::default()
        };
        store.compute_report(&[0], &query).unwrap()
    };
    assert!(report(Some("quiet")).since_ms < quiet[0].time_ms);
    assert_eq!(report(Some("noisy")).since_ms, gap.time_ms + 1);
    assert_eq!(
        [Some("quiet"), None].map(|it| report(it).gaps.len()),
        [0, 1]
    );
}

#[test]
fn a_full_history_deletes_the_largest_tenants_events_and_says_so() {
    let [directory, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = HistoryStore::open(directory.path()).unwrap();
    store.set_retention(RetentionLimits {
        days: 7,
        max_bytes: LIMIT_BYTES,
    });
    fill(&store);
    assert_only_noisy_lost_events(&store);

    drop(store);
    let store = HistoryStore::open(directory.path()).unwrap();
    assert_only_noisy_lost_events(&store);

    let replica = HistoryStore::open(other.path()).unwrap();
    replica.skip_to_log_index(0, ENTRIES);
    let mut next = Some(1);
    while let Some(first) = next {
        let export = store.export_events(0, first..=ENTRIES).unwrap();
        replica.import_events(0, &export.bytes).unwrap();
        next = export.next_index;
    }
    assert_only_noisy_lost_events(&replica);
}
