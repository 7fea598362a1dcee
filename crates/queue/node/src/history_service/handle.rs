//! The handle through which a queue node's threads use the mail event history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use events::{Event, Kind, Reason};
use history::Store;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::Status;

use crate::history_service::start::HistoryStart;

/// How long a metadata flush waits for the history. After that it goes ahead, and a crash may leave
/// a gap.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a closing node waits for running queries.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Threads for searches and reports, each of which may take seconds and 100 MB.
const SEARCH_THREADS: usize = 4;
/// Threads for cursors and backfill. They are separate so that searches cannot stall webhooks.
const CURSOR_THREADS: usize = 4;
/// How long a query waits for a thread before it is refused.
const THREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent reads. Every webhook and every `log --follow` keeps one waiting per shard.
pub const READERS_MAX: usize = 16_384;

/// How much history a cluster keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistorySettings {
    /// Number of days to keep events. 0 disables the history.
    pub days: u32,
    /// Maximum percentage of the queue's disk that the history may use.
    pub max_share_percent: u32,
}

/// How the history is connected to the rest of the program.
#[derive(Clone)]
pub struct HistoryConfig {
    /// The settings as they change. Until they are known, events are recorded and deleted only for
    /// lack of space.
    pub settings: watch::Receiver<Option<HistorySettings>>,
    /// Receives unknown-recipient bounces from the recipient's own mail host, for shards that this
    /// node leads. Works even when the history is disabled.
    pub bounces: Option<mpsc::Sender<Event>>,
}

impl Default for HistoryConfig {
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
    #[error("the history in {} cannot be opened: {error}; repair or remove the directory and restart \
         the node", directory.display())]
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
    store: Mutex<Result<Arc<Store>, StoreUnavailable>>,
    /// The shards of which this node has a replica. The store may also hold the history of former
    /// replicas until other nodes have copied it.
    hosted: Mutex<BTreeSet<u32>>,
    pub(crate) config: HistoryConfig,
    /// Whether the history is enabled. Updated only after the store's retention, because a disabled
    /// store drops events.
    pub(crate) enabled: AtomicBool,
    pub(crate) start: HistoryStart,
    /// The latest time that the node's replicas had reached at startup, in Unix milliseconds, or 0
    /// if unknown.
    pub(crate) last_ms: u64,
    /// One watch channel per shard, notified when the shard has new events.
    pub(crate) changes: Vec<watch::Sender<()>>,
    /// Set when another node is waiting for this node to copy its history, so that the next copy
    /// attempt skips its backoff.
    pub(crate) handover_pending: AtomicBool,
    pub(crate) searches: Arc<Semaphore>,
    pub(crate) cursors: Arc<Semaphore>,
    pub(crate) readers: Semaphore,
}

impl History {
    /// Opens the history in a data directory. `applied` has the last applied entry of each replica,
    /// and `last_ms` the latest time among them, or 0. Blocking.
    pub fn open(
        data: &Path,
        config: HistoryConfig,
        shards: u32,
        applied: &BTreeMap<u32, u64>,
        last_ms: u64,
    ) -> Arc<History> {
        let directory = data.join("history");
        let store = Store::open(&directory)
            .map(Arc::new)
            .map_err(|error| StoreUnavailable::Open {
                directory: directory.clone(),
                error,
            });
        let changes: Vec<_> = (0..shards).map(|_| watch::Sender::new(())).collect();
        let senders = changes.clone();
        match &store {
            Ok(store) => store.on_events(move |shard| {
                if let Some(sender) = senders.get(shard as usize) {
                    sender.send_replace(());
                }
            }),
            Err(reason) => tracing::error!(%reason, "this node runs without a history"),
        }
        let on = config
            .settings
            .borrow()
            .is_none_or(|settings| settings.days > 0);
        let history = History {
            enabled: AtomicBool::new(on),
            store: Mutex::new(store),
            hosted: Mutex::default(),
            config,
            start: HistoryStart::load(data, shards, applied),
            last_ms,
            changes,
            handover_pending: AtomicBool::new(false),
            searches: Arc::new(Semaphore::new(SEARCH_THREADS)),
            cursors: Arc::new(Semaphore::new(CURSOR_THREADS)),
            readers: Semaphore::new(READERS_MAX),
        };
        history.start.save();
        for (shard, index) in applied {
            history.register_replica(*shard, *index);
        }
        Arc::new(history)
    }

    /// Registers a local replica that continues after entry `applied`. Events missing up to there
    /// become a gap.
    pub fn register_replica(&self, shard: u32, applied: u64) {
        self.hosted().insert(shard);
        if let Ok(store) = self.store() {
            store.skip_to(shard, applied);
        }
    }

    /// Unregisters a removed replica. The shard's history is kept until the other replicas have it.
    pub fn unregister_replica(&self, shard: u32) {
        self.hosted().remove(&shard);
    }

    /// Whether this node has no history of any shard.
    pub fn is_empty(&self) -> bool {
        self.store()
            .ok()
            .is_none_or(|store| store.shards().is_empty())
    }

    /// Whether events are kept.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Records all events of these entries.
    pub fn record(&self, shard: u32, entries: RangeInclusive<u64>, events: Vec<Event>) {
        match self.store() {
            Ok(store) => store.append(shard, entries, events),
            Err(_) => metrics::counter!("postroad_events_lost_total", "cause" => "write")
                .increment(events.len() as u64),
        }
    }

    /// Records that the entries up to `index` were applied while the history was disabled.
    pub fn record_skipped_while_disabled(&self, shard: u32, index: u64) {
        self.start.raise(shard, index);
    }

    /// Forwards unknown-recipient bounce events to the [`HistoryConfig::bounces`] channel.
    pub fn forward_bounces(&self, events: &[Event]) {
        let Some(bounces) = &self.config.bounces else {
            return;
        };
        for event in events.iter().filter(|event| event.kind == Kind::Bounced) {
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
        if self.is_enabled() && self.store().is_ok_and(|store| !store.sync(SYNC_TIMEOUT)) {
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
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while Arc::strong_count(&store) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        Arc::into_inner(store).is_some()
    }

    /// Returns the history store, or `Unavailable` if there is none. The result must not be held
    /// across an `await`, because [`History::close`] waits for it.
    pub(crate) fn store(&self) -> Result<Arc<Store>, Status> {
        match &*self.store.lock() {
            Ok(store) => Ok(store.clone()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub(crate) fn hosted(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.hosted.lock()
    }

    /// Runs `work` on the store in a blocking thread, limited by the `threads` semaphore.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        threads: &Arc<Semaphore>,
        work: impl FnOnce(&Store) -> Result<T, history::Error> + Send + 'static,
    ) -> Result<T, Status> {
        let Ok(Ok(permit)) =
            tokio::time::timeout(THREAD_TIMEOUT, threads.clone().acquire_owned()).await
        else {
            return Err(Status::resource_exhausted(
                "the node is busy with other history queries; try again later",
            ));
        };
        let store = self.store()?;
        let done = tokio::task::spawn_blocking(move || {
            // The blocking work continues even if the caller is cancelled, so it must hold the
            // semaphore permit itself.
            let _permit = permit;
            work(&store)
        });
        match done.await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error @ history::Error::TooManyRows)) => {
                Err(Status::out_of_range(error.to_string()))
            }
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(error) => Err(Status::internal(format!(
                "the history query failed: {error}"
            ))),
        }
    }
}
