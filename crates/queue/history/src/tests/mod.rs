//! Tests the history store on real files, comparing its results with plain lists of events.
//! Failures print their random seed.

mod codec;
mod faults;
mod labels;
mod model;
mod shares;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use events::{
    AcceptanceDetails, BounceOrComplaint, DeliveryAttempt, Event, EventCounts, EventDetail,
    EventFilter, EventId, EventKind, EventLabels, Reason, ReportDimension, ReportQuery,
};
use message::Ulid;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use util::clock::unix_ms;

use crate::HistoryStore;
use crate::format::rollup::{DAY_MS, HOUR_MS};

const STORE_SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// Randomly generated events of one shard's Raft log, spread over the three days before today.
struct TestEventLog {
    shard: u32,
    last: u64,
    events: Vec<Event>,
}

fn random_text(rng: &mut StdRng) -> Arc<str> {
    match rng.random_range(0..5) {
        0 => "".into(),
        1 => "grüße\0\n".into(),
        2 => format!("queued as {:X}", rng.random::<u64>()).into(),
        3 => format!("{:x}.", rng.random::<u128>()).repeat(9).into(),
        _ => format!("text {}", rng.random_range(0..9)).into(),
    }
}

fn random_detail(rng: &mut StdRng, kind: EventKind) -> EventDetail {
    let reason = Reason::from_number(rng.random_range(0..10));
    match kind {
        _ if rng.random_bool(0.05) => EventDetail::None,
        EventKind::Accepted => EventDetail::AcceptanceDetails(AcceptanceDetails {
            size: rng.random(),
            client_address: random_text(rng),
            principal: random_text(rng),
            listener: random_text(rng),
            tls: random_text(rng),
            is_dsn: rng.random(),
        }),
        EventKind::Held | EventKind::Released | EventKind::Dropped => EventDetail::Action {
            actor: random_text(rng),
            reason: random_text(rng),
        },
        EventKind::LateBounce | EventKind::Complained => EventDetail::Feedback(BounceOrComplaint {
            reporter: random_text(rng),
            status: random_text(rng),
            text: random_text(rng),
            reason,
        }),
        _ => EventDetail::Attempt(DeliveryAttempt {
            number: rng.random(),
            host: random_text(rng),
            address: random_text(rng),
            source_address: "".into(),
            tls: random_text(rng),
            code: rng.random(),
            enhanced: random_text(rng),
            text: random_text(rng),
            reason,
            smart_host: rng.random(),
            duration_ms: rng.random(),
            retry_at_ms: rng.random(),
            ambiguous: rng.random(),
            supersedes_failure: rng.random(),
        }),
    }
}

fn add_random_extras(rng: &mut StdRng, event: &mut Event) {
    let message = event.message.timestamp_ms();
    let tags = &["receipt", "Receipt", "eu"][message as usize % 4..];
    if !tags.is_empty() && &*event.tenant != "blog" {
        let order = message.to_string();
        let labels = EventLabels::new(tags.iter().copied(), [("order", &*order)], tags[0]);
        event.labels = Some(labels.into());
    }
    let principals = [None, Some(""), Some("account web@shop of shop")];
    event.principal = principals[message as usize % 3].map(Arc::from);
    if message.is_multiple_of(7) {
        event.send_at_ms = event.accepted_ms + 50_000;
        event.original_sender = "root".into();
    }
    if rng.random_bool(0.1) {
        event.original_recipient = random_text(rng);
        match &mut event.detail {
            EventDetail::Attempt(attempt) => attempt.source_address = random_text(rng),
            _ => event.kind = EventKind::Unsubscribed,
        }
    }
}

impl TestEventLog {
    fn new(seed: u64, shard: u32, last: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed * 256 + u64::from(shard));
        let start_ms = (unix_ms() / DAY_MS - 3) * DAY_MS;
        let mut events = Vec::new();
        for index in 1..=last {
            let time_ms = start_ms + (index - 1) * 3 * DAY_MS / last;
            for number in 0..rng.random_range(0..5) {
                let kind = EventKind::from_number(rng.random_range(1..13)).unwrap();
                let message = index + rng.random_range(0..20);
                let domain = [
                    "@a.example",
                    "@A.Example",
                    "@bücher.example",
                    "@c.example",
                    "",
                ][rng.random_range(0..5)];
                events.push(Event {
                    id: EventId {
                        shard,
                        index,
                        number,
                    },
                    time_ms,
                    kind,
                    message: Ulid::from_parts(message, shard.into()),
                    item: rng.random_range(0..3),
                    recipient: format!("User{}{domain}", rng.random_range(0..300)).into(),
                    sender: ["", "app@shop.example", "News@blog.example"][message as usize % 3]
                        .into(),
                    message_id: format!("<{message:08x}@shop.example>").into(),
                    tenant: ["shop", "Shop", "blog"][rng.random_range(0..3)].into(),
                    class: ["", "bulk"][rng.random_range(0..2)].into(),
                    accepted_ms: time_ms - rng.random_range(0..100_000),
                    node: random_text(rng),
                    detail: random_detail(rng, kind),
                    ..Event::default()
                });
            }
        }
        // The first third of the log stands for the time before storage version 6.
        let newer = events.iter_mut().filter(|event| event.id.index > last / 3);
        newer.for_each(|event| add_random_extras(rng, event));
        Self {
            shard,
            last,
            events,
        }
    }

    fn events_in_log_range(&self, first: u64, last: u64) -> &[Event] {
        let at = |index| self.events.partition_point(|event| event.id.index < index);
        &self.events[at(first)..at(last + 1)]
    }

    fn append_to_store(&self, store: &HistoryStore, first: u64, last: u64) {
        for start in (first..=last).step_by(7) {
            let end = last.min(start + 6);
            store.append(
                self.shard,
                start..=end,
                self.events_in_log_range(start, end).to_vec(),
            );
        }
    }

    /// Checks that every generated event is either read from the store and counted once, or lies in
    /// a reported range of missing events. Returns the markers of those ranges.
    fn assert_matches_store(&self, store: &HistoryStore) -> Vec<Event> {
        let read = read_all_events(store, self.shard, &EventFilter::default(), 997);
        assert!(read.is_sorted_by(|a, b| a.id < b.id));
        let (gaps, found): (Vec<_>, Vec<_>) = read
            .into_iter()
            .partition(|event| event.kind == EventKind::Gap);
        let hides = |gap: &Event, event: &Event| {
            matches!(&gap.detail, EventDetail::HistoryGap(it)
                if (it.first_index..=gap.id.index).contains(&event.id.index)
                    && (it.since_ms..=gap.time_ms).contains(&event.time_ms))
        };
        let kept = self
            .events
            .iter()
            .filter(|event| !gaps.iter().any(|gap| hides(gap, event)));
        assert!(kept.eq(&found), "events outside {gaps:?} differ");
        assert_report_matches_events(
            store,
            &[self.shard],
            &found,
            &ReportQuery {
                group_by: vec![ReportDimension::Domain],
                ..ReportQuery::default()
            },
        );
        gaps
    }
}

fn read_all_events(
    store: &HistoryStore,
    shard: u32,
    filter: &EventFilter,
    limit: usize,
) -> Vec<Event> {
    let (mut events, mut cursor) = (
        Vec::new(),
        EventId {
            shard,
            ..EventId::default()
        },
    );
    loop {
        let page = store.read(cursor, filter, limit).unwrap();
        assert!(page.events.len() <= limit && page.next > cursor);
        events.extend(page.events);
        cursor = page.next;
        if page.at_end {
            return events;
        }
    }
}

fn assert_report_matches_events(
    store: &HistoryStore,
    shards: &[u32],
    events: &[Event],
    query: &ReportQuery,
) {
    let is =
        |wanted: &Option<String>, value: &str| wanted.as_ref().is_none_or(|wanted| wanted == value);
    let (mut rows, mut total) = (
        BTreeMap::<Vec<String>, EventCounts>::new(),
        EventCounts::default(),
    );
    let mut kinds = BTreeMap::<EventKind, u64>::new();
    for event in events {
        let (domain, hour_ms) = (
            event.recipient_domain().to_ascii_lowercase(),
            event.time_ms / HOUR_MS * HOUR_MS,
        );
        let in_time =
            hour_ms + HOUR_MS > query.since_ms && (query.until_ms == 0 || hour_ms < query.until_ms);
        if in_time
            && is(&query.tenant, &event.tenant)
            && is(&query.class, &event.class)
            && is(&query.domain, &domain)
            && query
                .tag
                .as_deref()
                .is_none_or(|wanted| event.tags().any(|tag| tag == wanted))
        {
            let hour = || {
                jiff::Timestamp::from_millisecond(hour_ms as i64)
                    .unwrap()
                    .to_string()
            };
            let mut tags: Vec<&str> = event.tags().collect();
            if tags.is_empty() || !query.group_by.contains(&ReportDimension::Tag) {
                tags = vec![""];
            }
            for tag in tags {
                let key = query.group_by.iter().map(|dimension| match dimension {
                    ReportDimension::Tag => tag.to_owned(),
                    ReportDimension::Domain => domain.clone(),
                    ReportDimension::Tenant => event.tenant.to_string(),
                    ReportDimension::Class => event.class.to_string(),
                    ReportDimension::Day => hour()[..10].to_owned(),
                    ReportDimension::Hour => hour(),
                });
                rows.entry(key.collect()).or_default().count_event(event);
            }
            total.count_event(event);
            *kinds.entry(event.kind).or_default() += 1;
        }
    }
    let mut rows: Vec<_> = rows.into_iter().collect();
    rows.sort_by_key(|(_, counts)| {
        std::cmp::Reverse((
            counts.count_for_kind(EventKind::Accepted),
            counts.total_events(),
        ))
    });
    if query.top > 0 {
        rows.truncate(query.top);
    }
    let table = store.compute_report(shards, query).unwrap();
    assert!(table.rows == rows && table.total == total, "{query:?}");
    assert!(
        kinds
            .into_iter()
            .all(|(kind, count)| table.total.count_for_kind(kind) == count)
    );
}

fn files_with_suffix(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.to_str().unwrap().ends_with(suffix))
        .collect();
    paths.sort();
    paths
}

/// Corrupts `bytes` at a random offset at or after `from`, by flipping a bit, zeroing a range or
/// truncating.
fn corrupt_bytes(rng: &mut StdRng, bytes: &mut Vec<u8>, from: usize) {
    if from < bytes.len() {
        let at = rng.random_range(from..bytes.len());
        match rng.random_range(0..3) {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes[at..].iter_mut().take(512).for_each(|byte| *byte = 0),
            _ => bytes.truncate(at),
        }
    }
}
