//! Checks that the event history accounts for every message, although all queue processes are
//! killed five times. `SIZE=full` sends a million messages.

mod peers;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use events::EventKind::{self, Accepted, Bounced, Deferred, Delivered, Expired, Gap, Relayed};
use events::{Event, EventDetail, EventFilter, EventId, ReplayedQueueState};
use harness::process::{Cluster, ClusterSpec, pick_by_test_size};
use harness::queue::unix_time_ms;
use harness::wait::Deadline;
use message::Ulid;
use parking_lot::Mutex;
use proto::v1::{AdminAction, ItemFilter, ItemSummary};
use rpc::QueueClient;
use rpc::client::HISTORY_EVENTS_MAX;
use serde_json::Value;
use tokio::time::sleep;

use peers::{ReceiverStats, SenderStats, spawn_senders, start_receiver};

const QUEUE_KILL_ROUNDS: usize = 5;
/// Maximum number of queue items requested in one listing. Exceeds the number that the test leaves
/// waiting.
const ITEMS_PER_LISTING_MAX: usize = 20_000;
/// Number of consecutive polls that must find the queue idle.
const IDLE_QUEUE_POLLS_REQUIRED: usize = 3;

/// Each domain with its next hop's outcomes for the first attempt and for later attempts. Other
/// domains go to the smart host.
const OUTCOMES_BY_DOMAIN: [(&str, [EventKind; 2]); 6] = [
    ("origin.test", [Delivered; 2]),
    ("delivered.test", [Delivered; 2]),
    ("bounced.test", [Bounced; 2]),
    ("later.test", [Deferred, Delivered]),
    ("waiting.test", [Deferred; 2]),
    ("expired.test", [Expired; 2]),
];
/// The retry policies before and after the first kill. The shortest allowed message lifetime is an
/// hour. Mail accepted under the first policy expires at its next deferral under the second, which
/// leaves no time for another attempt.
const RETRY_POLICIES_BEFORE_AND_AFTER_KILL: [&str; 2] = [
    "firstSeconds: 1800, giveUpAfterHours: 1",
    "firstSeconds: 3600, giveUpAfterHours: 120",
];

fn never_deferred_domain(number: usize) -> &'static str {
    match number % 100 {
        0..2 => "bounced.test",
        2..30 => "relayed.test",
        _ => "delivered.test",
    }
}

fn domain_with_some_deferrals(number: usize) -> &'static str {
    match number % 100 {
        96..99 => "later.test",
        99 => "waiting.test",
        _ => never_deferred_domain(number),
    }
}

fn resource_yaml(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

/// Starts the fake receiving servers, and returns the resources that route mail to them.
async fn start_receivers_and_build_routes(received: &Arc<Mutex<ReceiverStats>>) -> Result<String> {
    let port = start_receiver([Relayed; 2], received.clone()).await?;
    let mut all = resource_yaml(
        "DeliveryPool",
        "out",
        &format!("egress: {{smartHost: {{host: 127.0.0.1, port: {port}}}}}"),
    );
    all += &resource_yaml("EdgePool", "edge", "limits: {connectionsPerSource: 1000}");
    for (domain, script) in OUTCOMES_BY_DOMAIN {
        let port = start_receiver(script, received.clone()).await?;
        let mut spec =
            format!("domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}");
        if domain == "origin.test" {
            spec += ", outbound: {networks: [127.0.0.0/8], dkim: {mode: Off}}";
        }
        all += &resource_yaml("RelayDomain", &domain.replace('.', "-"), &spec);
    }
    Ok(all)
}

/// Writes the resources and starts the nodes whose names have this prefix.
async fn write_config_and_start_nodes(
    cluster: &mut Cluster,
    prefix: &str,
    routes: &str,
    policy: &str,
) -> Result<()> {
    let spec = format!(
        "access: {{networks: [127.0.0.0/8]}}, retry: {{{policy}, maxSeconds: 3600, delayNoticeAfterHours: 0}}"
    );
    // Write the file atomically, so that running nodes never read half of it.
    let draft = cluster.resources_dir().with_extension("draft");
    std::fs::write(
        &draft,
        resource_yaml("RelayCluster", "chaos", &spec) + routes,
    )?;
    std::fs::rename(draft, cluster.resources_dir().join("all.yaml"))?;
    for name in cluster.node_names_with_prefix(prefix) {
        cluster.spawn_node(&name)?;
    }
    for name in cluster.node_names_with_prefix(prefix) {
        cluster.wait_until_ready(&name).await?;
    }
    Ok(())
}

async fn wait_for_acks(sent: &Mutex<SenderStats>, count: usize) -> Result<()> {
    let mut deadline = Deadline::start();
    while sent.lock().acknowledged.len() < count {
        deadline.note_progress(sent.lock().acknowledged.len() as u64);
        ensure!(
            deadline.is_ahead(),
            "fewer than {count} messages got 250: {}",
            sent.lock().last_error
        );
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Makes deferred items due.
async fn retry_deferred_items(admin: &QueueClient, items: &[ItemSummary]) -> Result<()> {
    let deferred = items
        .iter()
        .filter(|item| item.state == "Waiting" && item.due_ms > unix_time_ms());
    let deferred = deferred.filter_map(|item| item.item.clone()).collect();
    admin
        .admin_client()
        .apply_action(AdminAction::Retry, deferred, "test", "")
        .await?;
    Ok(())
}

/// Retries mail until only mail for waiting.test remains, and returns its item count.
async fn retry_until_idle(admin: &QueueClient, received: &Mutex<ReceiverStats>) -> Result<usize> {
    let stays = |item: &ItemSummary| {
        let id = item
            .item
            .as_ref()
            .and_then(|item| proto::ulid(&item.message));
        let was_tried = id.is_some_and(|id| received.lock().outcomes.contains_key(&id));
        was_tried
            && item.destination == "waiting.test"
            && item.state == "Waiting"
            && item.due_ms > unix_time_ms()
    };
    let (mut deadline, mut quiet) = (Deadline::start(), 0);
    loop {
        let (items, _) = admin
            .admin_client()
            .list_queue_items(&ItemFilter::default(), ITEMS_PER_LISTING_MAX)
            .await?;
        let (waiting, moving): (Vec<_>, Vec<_>) = items.into_iter().partition(stays);
        quiet = if moving.is_empty() { quiet + 1 } else { 0 };
        if quiet == IDLE_QUEUE_POLLS_REQUIRED {
            return Ok(waiting.len());
        }
        deadline.note_progress(moving.len() as u64);
        ensure!(
            deadline.is_ahead(),
            "{} items do not finish, such as {:?}",
            moving.len(),
            moving.first()
        );
        retry_deferred_items(admin, &moving).await?;
        sleep(Duration::from_millis(pick_by_test_size(200, 3_000))).await;
    }
}

/// Totals derived from the event history.
#[derive(Default)]
struct EventTotals {
    kinds: BTreeMap<EventKind, usize>,
    ledger: ReplayedQueueState,
    last: HashMap<Ulid, EventKind>,
    reports: usize,
    /// IDs of messages that got 250 but have no acceptance event yet.
    missing: HashSet<Ulid>,
    /// Recipients of messages that were accepted although the sender got no 250.
    unacknowledged: Vec<String>,
    /// Descriptions of gaps in the event history, and of events that are inconsistent with earlier
    /// ones.
    faults: Vec<String>,
}

impl EventTotals {
    async fn read(admin: &QueueClient, sent: &SenderStats) -> Result<EventTotals> {
        let mut tally = EventTotals {
            missing: sent.acknowledged.iter().copied().collect(),
            ..EventTotals::default()
        };
        let (history, all) = (admin.history(), EventFilter::default());
        for shard in history.shard_numbers().await? {
            let mut cursor = EventId {
                shard,
                ..EventId::default()
            };
            loop {
                let page = history
                    .read_events(cursor, &all, HISTORY_EVENTS_MAX, Duration::from_millis(250))
                    .await?;
                if page.at_end && page.events.is_empty() {
                    break;
                }
                page.events.iter().for_each(|event| tally.add_event(event));
                cursor = page.next;
            }
        }
        Ok(tally)
    }

    fn add_event(&mut self, event: &Event) {
        *self.kinds.entry(event.kind).or_default() += 1;
        self.faults.extend(
            self.ledger
                .apply_event(event)
                .err()
                .map(|error| error.to_string()),
        );
        self.last.insert(event.message, event.kind);
        if let EventDetail::AcceptanceDetails(acceptance) = &event.detail {
            if acceptance.is_dsn {
                self.reports += 1;
            } else if !self.missing.remove(&event.message) {
                self.unacknowledged.push(event.recipient.to_string());
            }
        }
    }

    fn count_of(&self, kind: EventKind) -> usize {
        self.kinds.get(&kind).copied().unwrap_or(0)
    }
}

fn print_queue_node_memory(cluster: &mut Cluster) -> Result<()> {
    for name in cluster.node_names_with_prefix("queue-") {
        let process = cluster.node_process(&name)?;
        println!(
            "  {name}: {} MiB resident, {} MiB at peak",
            process.resident_memory_bytes()? >> 20,
            process.peak_resident_memory_bytes()? >> 20
        );
    }
    Ok(())
}

/// Prints each node's history metrics. Counters cover only the time since the last kill.
async fn print_history_metrics(cluster: &Cluster) {
    for name in cluster.node_names_with_prefix("queue-") {
        let metrics = cluster.scrape_metrics(&name).await.unwrap_or_default();
        for line in metrics.lines() {
            if line.starts_with("postroad_history_") || line.starts_with("postroad_events_") {
                println!("  {name}: {line}");
            }
        }
    }
}

/// Sends the mail in rounds, and kills the queue in the middle of each.
async fn send_and_kill(
    cluster: &mut Cluster,
    admin: &QueueClient,
    routes: &str,
    count: usize,
) -> Result<SenderStats> {
    let (edge, sent, began) = (
        cluster.edges[0],
        Arc::<Mutex<SenderStats>>::default(),
        Instant::now(),
    );
    let expiring = count / 100;
    let _senders = spawn_senders(edge, 0..expiring, |_| "expired.test", &sent);
    wait_for_acks(&sent, expiring).await?;
    for round in 0..QUEUE_KILL_ROUNDS {
        let [first, end] =
            [round, round + 1].map(|n| expiring + (count - expiring) * n / QUEUE_KILL_ROUNDS);
        // Send no deferrable mail in the first round, because the one-hour lifetime policy applies
        // until the first kill.
        let domain: fn(usize) -> &'static str = if round == 0 {
            never_deferred_domain
        } else {
            domain_with_some_deferrals
        };
        for destination in ["expired.test", "later.test"] {
            let filter = ItemFilter {
                destination: destination.into(),
                ..ItemFilter::default()
            };
            retry_deferred_items(
                admin,
                &admin
                    .admin_client()
                    .list_queue_items(&filter, ITEMS_PER_LISTING_MAX)
                    .await?
                    .0,
            )
            .await?;
        }
        let _senders = spawn_senders(edge, first..end, domain, &sent);
        wait_for_acks(&sent, first.midpoint(end)).await?;
        println!(
            "kill {} after {} messages and {:.1?}",
            round + 1,
            sent.lock().acknowledged.len(),
            began.elapsed()
        );
        print_queue_node_memory(cluster)?;
        for name in cluster.node_names_with_prefix("queue-") {
            cluster.kill(&name)?;
        }
        write_config_and_start_nodes(
            cluster,
            "queue-",
            routes,
            RETRY_POLICIES_BEFORE_AND_AFTER_KILL[1],
        )
        .await?;
        wait_for_acks(&sent, end).await?;
    }
    let took = began.elapsed();
    println!(
        "sent in {took:.1?}: {:.0} messages a second, outages included",
        count as f64 / took.as_secs_f64()
    );
    Ok(std::mem::take(&mut *sent.lock()))
}

#[tokio::test(flavor = "multi_thread")]
async fn events_account_for_every_message_after_five_kills_of_the_whole_queue() {
    let count = pick_by_test_size(3_000, 1_000_000);
    let received = Arc::<Mutex<ReceiverStats>>::default();
    let routes = start_receivers_and_build_routes(&received).await.unwrap();
    let mut cluster = Cluster::new_unstarted(ClusterSpec {
        edges: 1,
        deliveries: 1,
        ..ClusterSpec::with_default_nodes(&[])
    })
    .unwrap();
    write_config_and_start_nodes(
        &mut cluster,
        "",
        &routes,
        RETRY_POLICIES_BEFORE_AND_AFTER_KILL[0],
    )
    .await
    .unwrap();
    let (admin, began) = (cluster.admin_client().unwrap(), Instant::now());
    let sent = send_and_kill(&mut cluster, &admin, &routes, count)
        .await
        .unwrap();
    let queued = retry_until_idle(&admin, &received).await;
    println!(
        "at rest after {:.1?}; still queued: {queued:?}",
        began.elapsed()
    );
    print_queue_node_memory(&mut cluster).unwrap();
    print_history_metrics(&cluster).await;

    let events = EventTotals::read(&admin, &sent).await.unwrap();
    let received = std::mem::take(&mut *received.lock());
    let ends = [Delivered, Relayed, Bounced, Expired].map(|kind| events.count_of(kind));
    let (waiting, lost_replies) = (
        events.ledger.pending_recipients.len(),
        events.unacknowledged.len(),
    );
    let mut answered = BTreeMap::<EventKind, usize>::new();
    let mut differing = Vec::new();
    for (id, kind) in &received.outcomes {
        *answered.entry(*kind).or_default() += 1;
        if events.last.get(id) != Some(kind) {
            differing.push(format!(
                "{id}: {kind} at the receiver, {:?} in the history",
                events.last.get(id)
            ));
        }
    }
    println!(
        "events: {:?}; {waiting} waiting, {} reports, {} gaps",
        events.kinds,
        events.reports,
        events.count_of(Gap)
    );
    println!(
        "sender: {} got 250; {} attempts got no reply, {lost_replies} of them were accepted",
        sent.acknowledged.len(),
        sent.unanswered.len()
    );
    println!(
        "receivers, by last reply: {answered:?}; {} reports, {} duplicates",
        received.reports, received.duplicates
    );
    println!(
        "{} messages have no event, {} end differently, {} events do not fit",
        events.missing.len(),
        differing.len(),
        events.faults.len()
    );
    let report = cluster.run_cli(&["report", "-o", "json"]).await.unwrap();
    assert!(report.status.success(), "{report:?}");
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    println!("postroad report: {}", report["total"]);

    assert_eq!(events.faults.first(), None);
    assert_eq!(events.count_of(Gap), 0);
    assert!(waiting > 0 && !ends.contains(&0), "every outcome occurs");
    assert_eq!(
        events.count_of(Accepted),
        ends.iter().sum::<usize>() + waiting
    );
    assert_eq!(waiting, queued.unwrap());

    assert_eq!(events.missing.iter().next(), None);
    assert_eq!(
        events
            .unacknowledged
            .iter()
            .find(|to| !sent.unanswered.contains(to)),
        None
    );
    assert_eq!(
        events.count_of(Accepted),
        count + lost_replies + received.reports
    );

    assert_eq!(differing.first(), None);
    assert_eq!(events.count_of(Accepted), received.outcomes.len());
    assert_eq!(
        received.reports,
        events.count_of(Bounced) + events.count_of(Expired)
    );
    for (kind, count) in &events.kinds {
        assert_eq!(report["total"][kind.as_str()], *count, "{kind}");
    }
}
