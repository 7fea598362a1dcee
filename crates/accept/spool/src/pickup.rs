//! Moves mail from the spool directory into the queue.
//!
//! Each user's messages are submitted one at a time, oldest first, and users take turns. A file is
//! removed only after all its recipients are queued, for delivery or for a bounce. An idempotency key
//! covers a crash in between.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use edge::LocalSubmitter;
use message::Ulid;
use resource::Catalog;
use rpc::QueueClient;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use util::LogLimiter;
use util::clock::unix_ms;

use crate::attempt::{Attempt, Outcome, blocking};
use crate::{Spool, SpoolEntry, SpoolListing};

/// The current catalog. `None` until the first config arrives.
type CatalogReceiver = watch::Receiver<Option<Arc<Catalog>>>;

/// Interval between checks of the directory's modification time.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between listings of a directory that seems unchanged. They start due retries, and find
/// a change within the resolution of the modification time.
const RELIST_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a listing, as a multiple of its duration. A huge directory so takes at most a
/// tenth of a core.
const PAUSE_PER_LISTING_TIME: u32 = 9;
/// Maximum messages being submitted at once. Few machines have more users that send at one time.
const CONCURRENT_MESSAGES_MAX: usize = 16;
/// The first delay after a temporary failure. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(120);
/// How long a shutdown waits for messages that are being submitted. They stay in the spool.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between updates of the queue size that `mailq` shows to ordinary users.
const QUEUE_SIZE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between warnings about a spool directory that cannot be read or written.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a relay cannot read a spool directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another relay has locked the directory.
    #[error("another relay uses the spool directory {0}; stop it, or change --spool")]
    InUse(PathBuf),
    /// The directory cannot be created or locked.
    #[error(
        "cannot use the spool directory {0}: {1}; it must belong to the user that runs the relay"
    )]
    Io(PathBuf, std::io::Error),
}

/// A spool directory that this process has locked.
pub struct Pickup {
    spool: Spool,
    _locks: [File; 2],
    /// An admin client, if the process has one.
    queue: Option<QueueClient>,
}

/// When a message that stayed in the spool is tried again, apart from `sendmail -q` and
/// configuration changes.
#[derive(Clone, Copy, Debug)]
struct Retry {
    /// At this time, which is this long after the last attempt. `None` for refused mail.
    next: Option<(Instant, Duration)>,
    /// For a last attempt, in Unix milliseconds.
    give_up_ms: Option<u64>,
}

/// The state of one user's mail.
#[derive(Debug, Default)]
struct UserMail {
    /// A task is submitting it, and has `retries` meanwhile.
    is_busy: bool,
    /// Everything is tried as soon as no task is busy.
    is_flushed: bool,
    retries: HashMap<Ulid, Retry>,
    refused_count: usize,
}

/// What the tasks that submit mail share.
struct Worker {
    spool: Spool,
    submitter: LocalSubmitter,
    catalog: CatalogReceiver,
    /// Tokio's semaphore is fair, which makes users take turns.
    turns: Semaphore,
    stop: CancellationToken,
}

impl Pickup {
    /// Prepares and locks the directory. With `queue`, the queue's size is published in it.
    pub fn open(dir: &Path, queue: Option<QueueClient>) -> Result<Pickup, OpenError> {
        let spool = Spool::new(dir);
        let locks = spool
            .prepare_and_lock()
            .map_err(|error| match error.kind() {
                ErrorKind::WouldBlock => OpenError::InUse(dir.into()),
                _ => OpenError::Io(dir.into(), error),
            })?;
        Ok(Pickup {
            spool,
            _locks: locks,
            queue,
        })
    }

    /// Submits mail until `stop` is cancelled.
    pub async fn run(
        self,
        submitter: LocalSubmitter,
        catalog: CatalogReceiver,
        stop: CancellationToken,
    ) {
        let worker = Arc::new(Worker {
            spool: self.spool.clone(),
            submitter,
            catalog: catalog.clone(),
            turns: Semaphore::new(CONCURRENT_MESSAGES_MAX),
            stop: stop.clone(),
        });
        let mut tasks = JoinSet::new();
        let both = futures::future::join(
            watch(worker, catalog, &mut tasks),
            self.publish_queue_size(),
        );
        stop.run_until_cancelled(both).await;
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.join_all()).await;
    }

    async fn publish_queue_size(&self) {
        let Some(queue) = &self.queue else { return };
        let (admin, mut published) = (queue.admin_client(), None);
        loop {
            let totals = admin.queue_summary_with_time_budget(None, QUEUE_SIZE_INTERVAL);
            // Readiness reports an unreachable queue, and the last size is the best guess.
            if let Ok((totals, _)) = totals.await
                && published != Some(totals.messages)
            {
                let spool = self.spool.clone();
                let written = blocking(move || spool.publish_queue_size(totals.messages)).await;
                published = written.ok().map(|()| totals.messages);
            }
            tokio::time::sleep(QUEUE_SIZE_INTERVAL).await;
        }
    }
}

/// The user whose mail a task has submitted, and what remains of that mail.
type UserResult = (u32, HashMap<Ulid, Retry>);

/// Lists the directory whenever it or the configuration changes, and starts tasks for due mail.
async fn watch(worker: Arc<Worker>, mut catalog: CatalogReceiver, tasks: &mut JoinSet<UserResult>) {
    let _ = catalog.wait_for(Option::is_some).await.is_ok();
    let mut users: HashMap<u32, UserMail> = HashMap::new();
    let mut listed: Option<(Option<SystemTime>, Instant)> = None;
    let errors = LogLimiter::new(ERROR_LOG_INTERVAL);
    let mut published_bytes_max = None;
    loop {
        while let Some(finished) = tasks.try_join_next() {
            if let Ok((owner, retries)) = finished {
                users.entry(owner).or_default().finish(retries);
            }
            listed = None;
        }
        if catalog.has_changed().unwrap_or(false) {
            catalog.mark_unchanged();
            users.values_mut().for_each(|user| user.is_flushed = true);
            listed = None;
        }
        let bytes_max = worker.submitter.message_bytes_max();
        if published_bytes_max != Some(bytes_max) {
            let spool = worker.spool.clone();
            // Without this file, the relay still enforces the limit itself.
            let written = blocking(move || spool.publish_message_bytes_max(bytes_max)).await;
            published_bytes_max = written.ok().map(|()| bytes_max);
        }
        let began = Instant::now();
        let metadata = tokio::fs::metadata(worker.spool.incoming_dir()).await;
        let modified = metadata.and_then(|metadata| metadata.modified()).ok();
        if listed.is_none_or(|(seen, at)| seen != modified || at.elapsed() >= RELIST_INTERVAL) {
            listed = Some((modified, began));
            let spool = worker.spool.clone();
            match blocking(move || spool.list().inspect(|it| spool.clean_up(it))).await {
                Ok(listing) => start_due_mail(&worker, listing, &mut users, tasks),
                Err(error) => {
                    if errors.try_acquire(began).is_some() {
                        let path = worker.spool.root().display();
                        tracing::error!(%error, %path, "cannot read the spool directory; mail from sendmail is not picked up");
                    }
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL.max(began.elapsed() * PAUSE_PER_LISTING_TIME)).await;
    }
}

fn start_due_mail(
    worker: &Arc<Worker>,
    listing: SpoolListing,
    users: &mut HashMap<u32, UserMail>,
    tasks: &mut JoinSet<UserResult>,
) {
    let flushing: HashSet<u32> = listing.flush_requests.iter().map(|it| it.1).collect();
    let admins = [0, rustix::process::geteuid().as_raw()];
    let flushes_all = admins.iter().any(|admin| flushing.contains(admin));
    let mut by_owner: HashMap<u32, Vec<SpoolEntry>> = HashMap::new();
    for entry in &listing.messages {
        by_owner.entry(entry.owner).or_default().push(*entry);
    }
    users.retain(|owner, user| user.is_busy || by_owner.contains_key(owner));
    for (owner, entries) in by_owner {
        let user = users.entry(owner).or_default();
        user.is_flushed |= flushes_all || flushing.contains(&owner);
        let due = user.take_due(entries, Instant::now(), unix_ms());
        if !due.is_empty() {
            user.is_busy = true;
            let retries = std::mem::take(&mut user.retries);
            tasks.spawn(worker.clone().submit_all(owner, due, retries));
        }
    }
    let refused: usize = users.values().map(|user| user.refused_count).sum();
    let waiting = listing.messages.len().saturating_sub(refused);
    metrics::gauge!("postroad_spool_messages", "state" => "refused").set(refused as f64);
    metrics::gauge!("postroad_spool_messages", "state" => "waiting").set(waiting as f64);
    let oldest_ms = listing.messages.iter().map(|entry| entry.arrived_ms).min();
    let age_ms = oldest_ms.map_or(0, |oldest_ms| unix_ms().saturating_sub(oldest_ms));
    metrics::gauge!("postroad_spool_oldest_message_age_seconds").set((age_ms / 1000) as f64);
}

impl UserMail {
    /// Returns which of the user's messages to try now, and forgets those that are gone.
    fn take_due(
        &mut self,
        mut entries: Vec<SpoolEntry>,
        now: Instant,
        now_ms: u64,
    ) -> Vec<SpoolEntry> {
        if self.is_busy {
            return Vec::new();
        }
        let exists = |id: &Ulid| entries.binary_search_by_key(id, |entry| entry.id).is_ok();
        self.retries.retain(|id, _| exists(id));
        self.count_refused();
        if !std::mem::take(&mut self.is_flushed) {
            entries.retain(|entry| {
                self.retries.get(&entry.id).is_none_or(|retry| {
                    retry.next.is_some_and(|(due, _)| due <= now)
                        || retry.give_up_ms.is_some_and(|at_ms| at_ms <= now_ms)
                })
            });
        }
        entries
    }

    fn finish(&mut self, retries: HashMap<Ulid, Retry>) {
        (self.is_busy, self.retries) = (false, retries);
    }

    fn count_refused(&mut self) {
        let is_refused = |retry: &&Retry| retry.next.is_none();
        self.refused_count = self.retries.values().filter(is_refused).count();
    }
}

impl Worker {
    async fn submit_all(
        self: Arc<Worker>,
        owner: u32,
        due: Vec<SpoolEntry>,
        mut retries: HashMap<Ulid, Retry>,
    ) -> UserResult {
        for entry in due {
            let _turn = self.turns.acquire().await;
            if self.stop.is_cancelled() {
                break;
            }
            let before = retries.remove(&entry.id);
            let catalog = self.catalog.borrow().clone().unwrap_or_default();
            let attempt = Attempt {
                spool: &self.spool,
                submitter: &self.submitter,
                entry,
                lifetime: catalog.retry_schedule().give_up_after,
                is_retry: before.is_some(),
            };
            let (outcome, give_up_ms) = attempt.run().await;
            let delay = match (outcome, before.and_then(|before| before.next)) {
                (Outcome::Finished, _) => continue,
                (Outcome::Refused, _) => None,
                (Outcome::Deferred, Some((_, delay))) => Some(RETRY_DELAY_MAX.min(delay * 2)),
                (Outcome::Deferred | Outcome::Progressed, _) => Some(RETRY_DELAY_MIN),
            };
            let next = delay.map(|delay| (Instant::now() + delay, delay));
            retries.insert(entry.id, Retry { next, give_up_ms });
        }
        (owner, retries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_mail_waits_for_a_flush_and_deferred_mail_for_its_time() {
        let entry = |id| SpoolEntry {
            id: Ulid(id),
            owner: 1000,
            bytes: 0,
            arrived_ms: 0,
        };
        let now = Instant::now();
        let mut user = UserMail::default();
        let retry = |next| Retry {
            next,
            give_up_ms: Some(1),
        };
        user.finish(HashMap::from([
            (Ulid(1), retry(None)),
            (
                Ulid(2),
                retry(Some((now + RETRY_DELAY_MIN, RETRY_DELAY_MIN))),
            ),
            (Ulid(9), retry(None)),
        ]));
        let due = |user: &mut UserMail, at| -> Vec<u128> {
            let due = user.take_due([1, 2, 3].map(entry).into(), at, 0);
            due.iter().map(|entry| entry.id.0).collect()
        };
        assert_eq!(due(&mut user, now), [3]);
        assert_eq!(user.refused_count, 1);
        assert_eq!(due(&mut user, now + RETRY_DELAY_MIN), [2, 3]);

        let at_give_up_time = user.take_due([1, 2].map(entry).into(), now, 1);
        assert_eq!(at_give_up_time.len(), 2);

        // A flush that arrives during an attempt applies to the next one.
        (user.is_busy, user.is_flushed) = (true, true);
        assert!(due(&mut user, now).is_empty());
        user.is_busy = false;
        assert_eq!(due(&mut user, now), [1, 2, 3]);
        assert_eq!(due(&mut user, now), [3]);
    }
}
