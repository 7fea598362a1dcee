//! The handle through which a queue node's threads use the mail event history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use events::{Event, EventKind, Reason};
use history::{CancelOnDrop, HistoryStore};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tonic::Status;
use turns::Turns;

use crate::caller::Caller;
use crate::history_service::start::HistoryStartIndexes;

/// How long a metadata flush waits for the event history to sync. After that the flush goes ahead,
/// and a crash may lose recent events.
const HISTORY_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a closing node waits for running queries.
const QUERY_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Threads for searches and reports, each of which may take seconds and 100 MB.
const SEARCH_THREAD_COUNT: usize = 4;
/// Number of threads for reading events by cursor and for copying them between nodes. They are
/// separate from the search threads so that searches cannot stall webhooks.
const CURSOR_READ_THREAD_COUNT: usize = 4;
/// Further threads of each kind for tenants that use few, so that they need not wait for the long
/// queries of others.
const SPARE_THREAD_COUNT: usize = 2;
/// How long a query waits for a thread before it is refused.
const QUERY_THREAD_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent reads. Every webhook and every `log --follow` keeps one waiting per shard.
pub const CONCURRENT_READERS_MAX: usize = 16_384;
/// Further concurrent reads for tenants that have few.
const SPARE_READERS: usize = 4_096;

/// How much history a cluster keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryRetentionSettings {
    /// Number of days to keep events. 0 disables the history.
    pub days: u32,
    /// Maximum percentage of the queue's disk that the history may use.
    pub max_share_percent: u32,
}

/// The channels that connect the mail event history to the rest of the program: its settings and
/// its bounce output.
#[derive(Clone)]
pub struct HistoryChannels {
    /// The settings as they change. Until they are known, events are recorded and deleted only for
    /// lack of space.
    pub settings: watch::Receiver<Option<HistoryRetentionSettings>>,
    /// Receives unknown-recipient bounces from the recipient's own mail host, for shards that this
    /// node leads. Works even when the history is disabled.
    pub bounces: Option<mpsc::Sender<Event>>,
}

impl Default for HistoryChannels {
    fn default() -> Self {
        Self {
            settings: watch::channel(None).1,
            bounces: None,
        }
    }
}

/// Why a node has no history store.
#[derive(Debug, thiserror::Error)]
enum StoreUnavailable {
    #[error("failed to open the event history in {}: {error}; repair or remove the directory and \
         restart the node", directory.display())]
    Open {
        directory: std::path::PathBuf,
        error: std::io::Error,
    },
    #[error("the queue node is stopping")]
    Stopping,
}

/// The mail event history of one queue node. Methods do not block unless their documentation states
/// so.
pub struct History {
    /// The store, or why there is none.
    store: Mutex<Result<Arc<HistoryStore>, StoreUnavailable>>,
    /// The shards of which this node has a replica. The store may also hold the history of former
    /// replicas until other nodes have copied it.
    hosted_shards: Mutex<BTreeSet<u32>>,
    pub(crate) config: HistoryChannels,
    /// Whether the history is enabled. Updated only after the store's retention, because a disabled
    /// store drops events.
    pub(crate) enabled: AtomicBool,
    pub(crate) start: HistoryStartIndexes,
    /// The latest time that the node's replicas had reached at startup, in Unix milliseconds, or 0
    /// if unknown.
    pub(crate) last_ms: u64,
    /// One watch channel per shard, notified when the shard has new events.
    pub(crate) changes: Vec<watch::Sender<()>>,
    /// Set when another node is waiting for this node to copy its history, so that the next copy
    /// attempt skips its backoff.
    pub(crate) handover_pending: AtomicBool,
    pub(crate) searches: Turns,
    pub(crate) cursors: Turns,
    pub(crate) readers: Turns,
}

impl History {
    /// Opens the history in a data directory. `applied` has the last applied entry of each replica,
    /// and `last_ms` the latest time among them, or 0. Blocking.
    pub fn open(
        data: &Path,
        config: HistoryChannels,
        shards: u32,
        applied: &BTreeMap<u32, u64>,
        last_ms: u64,
    ) -> Arc<History> {
        let directory = data.join("history");
        let store = HistoryStore::open(&directory)
            .map(Arc::new)
            .map_err(|error| StoreUnavailable::Open {
                directory: directory.clone(),
                error,
            });
        let changes: Vec<_> = (0..shards).map(|_| watch::Sender::new(())).collect();
        let senders = changes.clone();
        match &store {
            Ok(store) => store.add_event_listener(move |shard| {
                if let Some(sender) = senders.get(shard as usize) {
                    sender.send_replace(());
                }
            }),
            Err(reason) => {
                tracing::error!(%reason, "the event history is unavailable on this queue node, so \
                 it records no events; mail is not affected")
            }
        }
        let on = config
            .settings
            .borrow()
            .is_none_or(|settings| settings.days > 0);
        let history = History {
            enabled: AtomicBool::new(on),
            store: Mutex::new(store),
            hosted_shards: Mutex::default(),
            config,
            start: HistoryStartIndexes::load(data, shards, applied),
            last_ms,
            changes,
            handover_pending: AtomicBool::new(false),
            searches: Turns::new(SEARCH_THREAD_COUNT, SPARE_THREAD_COUNT),
            cursors: Turns::new(CURSOR_READ_THREAD_COUNT, SPARE_THREAD_COUNT),
            readers: Turns::new(CONCURRENT_READERS_MAX, SPARE_READERS),
        };
        history.start.save();
        for (shard, index) in applied {
            history.register_replica(*shard, *index);
        }
        Arc::new(history)
    }

    /// Registers a local replica that continues after log entry `applied`. Any events up to there
    /// that the history lacks are recorded as missing.
    pub fn register_replica(&self, shard: u32, applied: u64) {
        self.hosted_shards().insert(shard);
        if let Ok(store) = self.store() {
            store.skip_to_log_index(shard, applied);
        }
    }

    /// Unregisters a removed replica. The shard's history is kept until the other replicas have it.
    pub fn unregister_replica(&self, shard: u32) {
        self.hosted_shards().remove(&shard);
    }

    /// Whether this node has no history of any shard.
    pub fn is_empty(&self) -> bool {
        self.store()
            .ok()
            .is_none_or(|store| store.shard_numbers().is_empty())
    }

    /// Whether events are kept.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Records the mail events of the shard's Raft log entries in `entries`.
    pub fn record_events(&self, shard: u32, entries: RangeInclusive<u64>, events: Vec<Event>) {
        match self.store() {
            Ok(store) => store.append(shard, entries, events),
            Err(_) => metrics::counter!("postroad_events_lost_total", "cause" => "write")
                .increment(events.len() as u64),
        }
    }

    /// Records that the entries up to `index` were applied while the history was disabled.
    pub fn record_skipped_while_disabled(&self, shard: u32, index: u64) {
        self.start.raise_start_index(shard, index);
    }

    /// Forwards unknown-recipient bounce events to the [`HistoryChannels::bounces`] channel.
    pub fn forward_bounces(&self, events: &[Event]) {
        let Some(bounces) = &self.config.bounces else {
            return;
        };
        for event in events
            .iter()
            .filter(|event| event.kind == EventKind::Bounced)
        {
            let own_host = event.attempt().filter(|attempt| !attempt.smart_host);
            let unknown =
                own_host.is_some_and(|attempt| attempt.reason == Some(Reason::UnknownRecipient));
            if unknown && bounces.try_send(event.clone()).is_err() {
                metrics::counter!("postroad_bounces_unprocessed_total").increment(1);
            }
        }
    }

    /// Makes recorded events durable. Call it before a metadata flush: only later entries are
    /// applied again after a crash. Blocking, for a second at most.
    pub fn sync(&self) {
        if self.is_enabled()
            && self
                .store()
                .is_ok_and(|store| !store.sync(HISTORY_SYNC_TIMEOUT))
        {
            metrics::counter!("postroad_history_sync_failures_total").increment(1);
        }
    }

    /// Closes the store, so that it can be opened again while connections still hold this value.
    /// Returns false if a query still uses it. Blocking.
    pub fn close(&self) -> bool {
        let store = std::mem::replace(&mut *self.store.lock(), Err(StoreUnavailable::Stopping));
        for sender in &self.changes {
            sender.send_replace(());
        }
        self.start.save();
        let Ok(store) = store else { return true };
        let deadline = Instant::now() + QUERY_DRAIN_TIMEOUT;
        while Arc::strong_count(&store) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        Arc::into_inner(store).is_some()
    }

    /// Returns the history store, or `Unavailable` if there is none. The result must not be held
    /// across an `await`, because [`History::close`] waits for it.
    pub(crate) fn store(&self) -> Result<Arc<HistoryStore>, Status> {
        match &*self.store.lock() {
            Ok(store) => Ok(store.clone()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub(crate) fn hosted_shards(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.hosted_shards.lock()
    }

    /// Runs `work` on the store in a blocking thread, when it is the caller's turn for one of
    /// `threads`. Dropping the future ends a search or report.
    pub(crate) async fn run_blocking_query<T: Send + 'static>(
        &self,
        threads: &Turns,
        caller: &Caller,
        work: impl FnOnce(&HistoryStore) -> Result<T, history::Error> + Send + 'static,
    ) -> Result<T, Status> {
        let Ok(turn) =
            tokio::time::timeout(QUERY_THREAD_WAIT_TIMEOUT, caller.take_turn(threads)).await
        else {
            return Err(Status::resource_exhausted(
                "the queue node is busy with other history queries; try again later",
            ));
        };
        let (turn, store) = (turn?, self.store()?);
        let cancel_on_drop = CancelOnDrop::default();
        let cancellation = cancel_on_drop.cancellation();
        let done = tokio::task::spawn_blocking(move || {
            // The thread stays busy until the work notices its cancellation.
            let _turn = turn;
            let cancellable = store.until(cancellation);
            work(&cancellable)
        });
        match done.await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error @ (history::Error::TooManyRows | history::Error::TooManyLabels))) => {
                Err(Status::out_of_range(error.to_string()))
            }
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(error) => Err(Status::internal(format!(
                "the history query failed: {error}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use events::EventFilter;
    use rpc::Role;

    use super::*;

    #[tokio::test]
    async fn endless_searches_leave_a_thread_for_another_tenant_and_end_with_their_caller() {
        let data = tempfile::tempdir().unwrap();
        let history = History::open(data.path(), Default::default(), 1, &BTreeMap::new(), 0);
        let mut event = Event::default();
        (event.id.index, event.time_ms) = (1, util::clock::unix_ms());
        history.record_events(0, 1..=1, vec![event]);
        let search = |store: &HistoryStore| store.find_events(&[0], &EventFilter::default(), 1);
        let [noisy, quiet] =
            ["noisy", "quiet"].map(|it| Caller::new(Role::Tenant, Some(it.into())));

        let (ended, mut endings) = mpsc::unbounded_channel();
        let endless = (0..20).map(|_| {
            let ended = ended.clone();
            history.run_blocking_query(&history.searches, &noisy, move |store| {
                while search(store).is_ok() {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Ok(ended.send(()))
            })
        });
        let mut endless = Box::pin(futures::future::join_all(endless));
        assert!(futures::poll!(&mut endless).is_pending());
        let found = history.run_blocking_query(&history.searches, &quiet, search);
        assert_eq!(found.await.unwrap().len(), 1);

        drop((endless, ended));
        let mut started = 0;
        while endings.recv().await.is_some() {
            started += 1;
        }
        assert_eq!(started, SEARCH_THREAD_COUNT);
    }
}
