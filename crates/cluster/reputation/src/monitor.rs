//! Computes senders' rates from the history of all shards, exports them and creates holds.
//!
//! The monitor runs only on the queue node that leads [`REPUTATION_SHARD`], which stores the counts
//! and holds. So it needs no leader election of its own.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use events::{Event, EventFilter, EventId};
use futures::stream::{self, BoxStream, StreamExt};
use resource::Catalog;
use resource::document::ReputationBody;
use resource::reputation::{REPUTATION_SHARD, Sender};
use rpc::client::{HISTORY_WAIT_MAX, TopologyView};
use rpc::{CallError, ClientConfig, QueueClient};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, sleep};
use util::LogLimiter;

use crate::account_events::{AccountEventReader, Principal};
use crate::counts::{Counts, SenderCounts, WINDOW_MS};
use crate::store::{self, Hold, queue_time_ms};
use crate::tally::{COUNTED_KINDS, Tally};

/// The current catalog. `None` until the first config arrives.
type CatalogReceiver = watch::Receiver<Option<Arc<Catalog>>>;

/// How often the rates are compared with the thresholds.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between writes of the counts, unless a hold begins.
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a read that reached the end of a shard's history. It lets new events accumulate, so
/// that they are read in batches instead of with one call per message.
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// Delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Minimum interval between failure logs, because an outage fails every call.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How far the monitor may be behind a shard's history, in ms. Further behind, it has seen only a
/// part of the day's mail, so it applies no thresholds until it has caught up.
const CAUGHT_UP_LAG_MS: u64 = 3_600_000;

/// Runs the monitor whenever `spec.reputation` is set and this node leads [`REPUTATION_SHARD`].
/// `own_address` is the address at which clients reach this queue node.
pub async fn run(client: ClientConfig, own_address: String, mut config: CatalogReceiver) {
    while config.wait_for(|it| thresholds(it).is_some()).await.is_ok() {
        let (queue, current) = (QueueClient::new(client.clone()), config.clone());
        let turned_off = async { config.wait_for(|it| thresholds(it).is_none()).await.is_ok() };
        tokio::select! {
            true = turned_off => {}
            () = run_while_leading(&queue, &own_address, &current) => {}
        }
    }
}

fn thresholds(catalog: &Option<Arc<Catalog>>) -> Option<ReputationBody> {
    catalog.as_ref()?.reputation().copied()
}

async fn run_while_leading(queue: &QueueClient, own_address: &str, config: &CatalogReceiver) {
    let is_our_turn = |view: &Arc<TopologyView>| {
        view.shard_leader_address(REPUTATION_SHARD) == Some(own_address)
            && view.state_machine() >= rpc::client::RECORDS_MIN_STATE_MACHINE_VERSION
    };
    let mut topology = queue.subscribe_topology();
    while topology.wait_for(is_our_turn).await.is_ok() {
        let mut monitor = Monitor {
            queue: queue.clone(),
            config: config.clone(),
            reader: Arc::new(AccountEventReader::new(queue.history(), |_| {})),
            tally: Tally::default(),
            gauges: SenderGauges::default(),
        };
        let replaced = async { topology.wait_for(|view| !is_our_turn(view)).await.is_ok() };
        tokio::select! {
            true = replaced => {}
            () = monitor.run() => {}
        }
    }
}

/// The long-lived parts of the bounce and complaint monitor: clients, caches and metrics. They are
/// separate from [`MonitorState`] so that reloading that state does not reset them.
struct Monitor {
    queue: QueueClient,
    config: CatalogReceiver,
    reader: Arc<AccountEventReader>,
    tally: Tally,
    gauges: SenderGauges,
}

/// The counts and holds as loaded from the queue, updated with the events that were read since.
#[derive(Default)]
struct MonitorState {
    /// The revision of the fence record (see [`store`]) that this state is based on.
    fence: u64,
    senders: HashMap<Sender, SenderCounts>,
    held: HashSet<Sender>,
    /// The senders whose counts have changed since the last write.
    unstored_senders: HashSet<Sender>,
    /// For each shard that was read since the last write, the last event that was counted.
    unstored_cursors: BTreeMap<u32, EventId>,
    /// The shards whose history the monitor is more than [`CAUGHT_UP_LAG_MS`] behind.
    lagging_shards: BTreeSet<u32>,
    stored_at: Option<Instant>,
}

/// Consecutive events from the history of one shard.
#[derive(Default)]
struct ShardPage {
    shard: u32,
    events: Vec<(Event, Principal)>,
    /// The cursor after these events. `None` if the shard did not respond.
    next: Option<EventId>,
    /// Whether the shard has later events that can be read at once.
    has_more: bool,
}

impl Monitor {
    async fn run(&mut self) {
        let limiter = LogLimiter::new(FAILURE_LOG_INTERVAL);
        loop {
            if let Err(error) = self.run_until_fenced().await {
                if limiter.try_acquire(Instant::now()).is_some() {
                    tracing::warn!(%error, "failed to update the bounce and complaint rates; \
                     retrying");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Loads the stored counts and keeps them up to date. Returns `Ok` when a release or another
    /// node's monitor has changed the stored records, which must then be loaded again.
    async fn run_until_fenced(&mut self) -> Result<(), CallError> {
        let mut state = MonitorState {
            fence: store::load_fence(&self.queue).await?,
            ..MonitorState::default()
        };
        for (sender, status) in store::load_senders(&self.queue, None).await? {
            state.held.extend(status.hold.map(|_| sender.clone()));
            state.senders.insert(sender, status.counts);
        }
        let cursors = store::load_cursors(&self.queue).await?;
        let shards = 0..self.queue.current_topology().shard_count();
        let readers = shards.map(|shard| self.read_shard(shard, cursors.get(&shard).copied()));
        let mut pages = stream::select_all(readers.collect::<Vec<_>>());
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = checks.tick() => if !self.check(&mut state).await? {
                    return Ok(());
                },
                Some(page) = pages.next() => self.count(&mut state, page),
            }
            // Let the queue node's other tasks run, because they share this thread.
            tokio::task::yield_now().await;
        }
    }

    /// Returns an endless stream of the shard's events after the cursor `stored`. It skips events
    /// that are older than [`WINDOW_MS`].
    fn read_shard(&self, shard: u32, stored: Option<EventId>) -> BoxStream<'static, ShardPage> {
        let (queue, reader) = (self.queue.clone(), self.reader.clone());
        let start = (None::<EventId>, Duration::ZERO);
        let pages = stream::unfold(start, move |(cursor, delay)| {
            let (queue, reader) = (queue.clone(), reader.clone());
            async move {
                sleep(delay).await;
                let read = read_page(&queue, &reader, shard, cursor, stored).await;
                let (page, delay) = match read {
                    Ok(page) if page.has_more => (page, Duration::ZERO),
                    Ok(page) => (page, READ_INTERVAL),
                    Err(error) => {
                        tracing::debug!(shard, %error, "cannot read events for the bounce and \
                         complaint rates; retrying");
                        let page = ShardPage {
                            shard,
                            ..ShardPage::default()
                        };
                        (page, RETRY_DELAY)
                    }
                };
                let cursor = page.next.or(cursor);
                Some((page, (cursor, delay)))
            }
        });
        pages.boxed()
    }

    fn count(&mut self, state: &mut MonitorState, page: ShardPage) {
        let Some(catalog) = self.config.borrow().clone() else {
            return;
        };
        let now_ms = queue_time_ms(&self.queue);
        for (event, principal) in &page.events {
            let (senders, event) = (&mut state.senders, (event, principal.as_str()));
            let changed = self.tally.add_event(senders, &catalog, event, now_ms);
            state.unstored_senders.extend(changed);
        }
        state.record_progress(&page, now_ms);
    }

    /// Creates the holds that are due, stores the counts and exports them. Returns false if someone
    /// else has changed the stored state.
    async fn check(&mut self, state: &mut MonitorState) -> Result<bool, CallError> {
        if store::load_fence(&self.queue).await? != state.fence {
            return Ok(false);
        }
        let Some(thresholds) = thresholds(&self.config.borrow()) else {
            return Ok(true);
        };
        let now_ms = queue_time_ms(&self.queue);
        let holds = state.judge(thresholds, now_ms);
        let is_due = !state.unstored_senders.is_empty()
            && (state.stored_at).is_none_or(|at| at.elapsed() >= STORE_INTERVAL);
        if is_due || !holds.is_empty() {
            let writes = state.take_writes(&holds, now_ms);
            match store::write_fenced(&self.queue, state.fence, &writes).await? {
                Some(fence) => (state.fence, state.stored_at) = (fence, Some(Instant::now())),
                None => return Ok(false),
            }
        }
        for (sender, hold) in holds {
            tracing::warn!(
                tenant = sender.tenant,
                sender = sender.to_string(),
                cause = hold.cause,
                "a sender has too many bounces or complaints, so its new mail is now held; see \
                 `postroad reputation list`"
            );
            state.held.insert(sender);
        }
        self.gauges.export(state, now_ms);
        Ok(true)
    }
}

/// Reads the shard's events after `cursor`. The first read has no cursor: it starts at `stored` or
/// [`WINDOW_MS`] ago, whichever is later.
async fn read_page(
    queue: &QueueClient,
    reader: &AccountEventReader,
    shard: u32,
    cursor: Option<EventId>,
    stored: Option<EventId>,
) -> Result<ShardPage, CallError> {
    let after = match cursor {
        Some(cursor) => cursor,
        None => {
            let since_ms = queue_time_ms(queue).saturating_sub(WINDOW_MS);
            let oldest = queue.history().cursor_at_time(shard, since_ms).await?;
            stored.map_or(oldest, |stored| stored.max(oldest))
        }
    };
    let filter = EventFilter {
        kinds: COUNTED_KINDS.into(),
        ..EventFilter::default()
    };
    let (events, next, at_end) = reader.read(after, &filter, HISTORY_WAIT_MAX).await?;
    Ok(ShardPage {
        shard,
        events,
        next: Some(next),
        has_more: !at_end && next > after,
    })
}

impl MonitorState {
    /// Records how far a shard's history has been read, and whether the monitor lags behind it. A
    /// shard that does not respond never counts as lagging, so its outage prevents no holds.
    fn record_progress(&mut self, page: &ShardPage, now_ms: u64) {
        let is_old = |(event, _): &(Event, Principal)| event.time_ms + CAUGHT_UP_LAG_MS < now_ms;
        // A page that had only `accepted` events is empty, and says nothing about the lag.
        let was_lagging = self.lagging_shards.remove(&page.shard);
        if page.has_more && page.events.last().map_or(was_lagging, is_old) {
            self.lagging_shards.insert(page.shard);
        }
        let cursor = page.next.map(|next| (page.shard, next));
        self.unstored_cursors.extend(cursor);
    }

    /// Forgets senders without recent mail, and returns the holds to create.
    fn judge(&mut self, thresholds: ReputationBody, now_ms: u64) -> Vec<(Sender, Hold)> {
        self.senders.retain(|sender, counts| {
            counts.last_day(now_ms) != Counts::default()
                || counts.counted_from_ms + WINDOW_MS > now_ms
                || self.held.contains(sender)
        });
        let mut holds = Vec::new();
        for (sender, counts) in &mut self.senders {
            if counts.thresholds.replace(thresholds) != Some(thresholds) {
                self.unstored_senders.insert(sender.clone());
            }
            if self.lagging_shards.is_empty()
                && sender.kind.can_be_held(&thresholds)
                && !self.held.contains(sender)
                && let Some(cause) = counts.excess(now_ms)
            {
                let since_ms = now_ms;
                holds.push((sender.clone(), Hold { since_ms, cause }));
            }
        }
        holds
    }

    /// Returns the record writes for the new holds and for all unstored changes. They may need
    /// several calls. The cursors come before the counts, so that a crash between two calls loses a
    /// few events instead of counting them twice.
    fn take_writes(
        &mut self,
        holds: &[(Sender, Hold)],
        now_ms: u64,
    ) -> Vec<proto::v1::RecordWrite> {
        let holds = holds.iter().map(|(it, hold)| store::put_hold(it, hold));
        let cursors = std::mem::take(&mut self.unstored_cursors).into_values();
        let counts = self.unstored_senders.drain().filter_map(|sender| {
            let counts = self.senders.get(&sender)?;
            Some(store::put_counts(&sender, counts, now_ms))
        });
        let cursors = cursors.map(store::put_cursor);
        holds.chain(cursors).chain(counts).collect()
    }
}

/// The senders for which this node has exported gauges. The metrics exporter cannot remove a gauge,
/// so it is set to 0 when its sender has no recent mail or another node takes over the monitor.
#[derive(Default)]
struct SenderGauges(HashSet<Sender>);

impl SenderGauges {
    fn export(&mut self, state: &MonitorState, now_ms: u64) {
        for gone in self.0.extract_if(|it| !state.senders.contains_key(it)) {
            set_gauges(&gone, Counts::default(), false, false);
        }
        for (sender, counts) in &state.senders {
            let is_over = state.lagging_shards.is_empty() && counts.excess(now_ms).is_some();
            let is_held = state.held.contains(sender);
            set_gauges(sender, counts.last_day(now_ms), is_over, is_held);
            self.0.insert(sender.clone());
        }
    }
}

impl Drop for SenderGauges {
    fn drop(&mut self) {
        self.export(&MonitorState::default(), 0);
    }
}

fn set_gauges(sender: &Sender, day: Counts, is_over: bool, is_held: bool) {
    let labels = [
        ("tenant", sender.tenant.clone()),
        ("kind", sender.kind.as_str().to_owned()),
        ("sender", sender.name.clone()),
    ];
    metrics::gauge!("postroad_sender_bounce_ratio", &labels).set(day.bounce_percent() / 100.0);
    let complaints = day.complaint_percent() / 100.0;
    metrics::gauge!("postroad_sender_complaint_ratio", &labels).set(complaints);
    metrics::gauge!("postroad_sender_over_threshold", &labels).set(u8::from(is_over));
    metrics::gauge!("postroad_sender_held", &labels).set(u8::from(is_held));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_lags_until_a_recent_event_or_the_end_of_its_history_is_read() {
        let (now_ms, mut state) = (WINDOW_MS, MonitorState::default());
        for (event_ms, has_more, is_lagging) in [
            (Some(0), true, true),
            (None, true, true),
            (Some(now_ms), true, false),
            (None, true, false),
            (Some(0), true, true),
            (Some(0), false, false),
        ] {
            let event = event_ms.map(|time_ms| Event {
                time_ms,
                ..Event::default()
            });
            let page = ShardPage {
                events: Vec::from_iter(event.map(|event| (event, Principal::default()))),
                has_more,
                ..ShardPage::default()
            };
            state.record_progress(&page, now_ms);
            let found = !state.lagging_shards.is_empty();
            assert_eq!(found, is_lagging, "{event_ms:?} {has_more}");
        }
    }
}
