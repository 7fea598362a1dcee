//! The delivery node: leases items from the queue, delivers them to the next hop, and settles the
//! results.
//!
//! A crash loses no mail, because the queue keeps each item until it is settled. Mail is sent twice
//! only where SMTP forces it: the node or the connection dies between the final dot and the reply.
//! Two mechanisms prevent other duplicates. The node records what it sent to whom in a journal
//! (`outcome::journal`). And if the queue is unreachable, the node stops sending before the queue
//! reassigns its items.
//!
//! ```text
//! queue ══ Lease ══► leases ──► intake ──► dispatch ──► next hop's queue
//!   ▲                             │           │               │
//!   ║                             ▼           │               ▼
//!   ╚══ Settle ══ settle ◄──── outcome ◄──────┴──────────── worker ══ SMTP ══► next hop
//!                                 └──► journal        (one per connection)
//! ```

mod attempt;
mod clock;
mod config;
mod connect;
mod content;
mod describe;
mod housekeeping;
mod intake;
mod lifecycle;
mod limits;
mod live_config;
mod node;
mod notice;
mod outcome;
mod reload;
mod route;

use std::sync::Arc;
use std::time::Duration;

use dns::Resolver;
use net::tls::{TlsClientConfigs, TlsSetupError};
use proto::v1;
use resource::Catalog;
use rpc::QueueClient;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use config::{DEFAULT_IDLE_TIMEOUT, DeliveryNodeConfig, SMTP_PORT};
pub use connect::credentials::{CredentialsBySecretName, SmartHostCredential};
pub use content::dkim::preview::{DeliveryPreview, QueuedMail, SigningPreview, preview_delivery};
pub use content::dkim::{
    Algorithm, MissingKeyPolicy, SigningKey, SigningKeys, read_keys, watch_keys,
};
pub use describe::{COUNTERS, describe_metrics, report_unusable_keys};
pub use outcome::journal::{
    DiskJournalStorage, Error as JournalError, Journal, JournalStorage, RecoveredResults,
};
pub use route::sources::SOURCES_SETTING_NAME;

use crate::connect::login::LoginManager;
use crate::connect::tls::{NextHopTls, TrustStore};
use crate::content::dkim::SignatureCache;
use crate::lifecycle::NodeLifecycle;
use crate::live_config::LiveConfig;
use crate::outcome::DeliveryResultReporter;
use crate::route::dispatch::NextHopDispatcher;
use lease::LeaseManager;

/// How long shutdown waits for final releases and settles after the drain timeout.
const FINAL_SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often shutdown checks whether any items are still leased.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long startup waits for the list of delivery pauses before it logs a warning.
const PAUSES_WARNING_DELAY: Duration = Duration::from_secs(10);
/// Path of the Linux boot ID. An earlier process with the same boot ID and data directory must be
/// dead.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Why a delivery node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The journal cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The CAs for next hops cannot be used.
    #[error(transparent)]
    Ca(#[from] TlsSetupError),
}

/// Delivers mail until `shutdown` is cancelled and running attempts finish or the drain timeout
/// expires. `ready` is true while every shard has a lease session.
///
/// # Errors
/// See [`Error`]. All errors occur at startup.
#[expect(
    clippy::too_many_arguments,
    reason = "each is another source of what it needs, and named at its one call"
)]
pub async fn run(
    config: DeliveryNodeConfig,
    queue: QueueClient,
    mut catalog: watch::Receiver<Option<Arc<Catalog>>>,
    resolver: Resolver,
    keys: watch::Receiver<Arc<SigningKeys>>,
    credentials: watch::Receiver<Arc<CredentialsBySecretName>>,
    ready: watch::Sender<bool>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let clients = TlsClientConfigs::new(config.tls_ca.as_deref())?;
    let (journal, replay) = Journal::open(&config.data_dir)?;
    // Wait for the first resource catalog. Without it, mail that has a configured route would be
    // sent to the domain's MX hosts instead.
    let waited = shutdown
        .run_until_cancelled(catalog.wait_for(Option::is_some))
        .await
        .is_some_and(|found| found.is_ok());
    if !waited {
        return Ok(());
    }
    let hello = v1::LeaseHello {
        node: config.name.clone(),
        incarnation: bytes::Bytes::copy_from_slice(&new_process_incarnation_id()),
        boot_id: boot_and_data_dir_id(&config.data_dir),
        state_machine: proto::version::STATE_MACHINE,
    };
    let mut leases = LeaseManager::new(config.keepalive_interval, lease::LEASED_ITEMS_MAX);
    let (suspects, crashed_on) =
        intake::suspects::CrashTracker::open(&config.data_dir, &hello.boot_id);
    if let Some(message) = crashed_on {
        leases.report_crash_causing_message(message);
    }
    let configured = Arc::new(LiveConfig { config, catalog });
    let (lifecycle, stopped) = (NodeLifecycle::default(), CancellationToken::new());
    let inputs = node::NodeDependencies {
        configured: configured.clone(),
        lifecycle: lifecycle.clone(),
        queue,
        resolver,
        tls: NextHopTls::new(TrustStore::new(clients, configured.clone())),
        signatures: Arc::new(SignatureCache::new(keys)),
        logins: Arc::new(LoginManager::new(credentials)),
        journal,
        suspects: suspects.clone(),
    };
    let node::LeaseDriverInputs {
        leasing,
        notices,
        pauses_received,
    } = node::start_node_tasks(inputs, &stopped);
    let (outcomes, dispatcher) = (leasing.outcomes.clone(), leasing.dispatcher.clone());
    restore_from_journal(&outcomes, &mut leases, replay);
    let leasing = intake::leases::run_lease_task(
        leasing,
        leases,
        hello,
        notices,
        ready.clone(),
        stopped.clone(),
    );
    tokio::spawn(async move {
        wait_for_pauses(pauses_received).await;
        leasing.await;
    });
    tracing::info!(name = configured.config.name, "delivering");
    let _over = stopped.drop_guard();
    shutdown.cancelled().await;
    suspects.stop_blaming();
    ready.send_replace(false);
    drain_and_stop(
        configured.settings().drain_timeout,
        &lifecycle,
        &dispatcher,
        &outcomes,
    )
    .await;
    Ok(())
}

/// Waits until the node knows which mail is paused, or is shutting down. Mail that was paused
/// because it must not leave cannot be recalled, so there is no timeout.
async fn wait_for_pauses(mut received: watch::Receiver<bool>) {
    let is_late = tokio::time::timeout(PAUSES_WARNING_DELAY, received.wait_for(|is| *is))
        .await
        .is_err();
    if is_late {
        tracing::warn!(
            "this node delivers no mail until the queue's control group has told it which mail is \
             paused; check the queue nodes with `postroad status`"
        );
        let _ = received.wait_for(|is| *is).await;
    }
}

/// Returns a process ID that exceeds any earlier one in the same boot: kernel uptime, which clock
/// changes do not affect, followed by random bytes.
fn new_process_incarnation_id() -> [u8; 16] {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    // On macOS this clock also counts the time asleep.
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let uptime = rustix::time::clock_gettime(clock);
    let seconds = u64::try_from(uptime.tv_sec).unwrap_or_default();
    let nanoseconds = u64::try_from(uptime.tv_nsec).unwrap_or_default();
    let mut bytes: [u8; 16] = rand::random();
    bytes[..8].copy_from_slice(&(seconds * 1_000_000_000 + nanoseconds).to_be_bytes());
    bytes
}

/// Restores the journal entries of a previous process.
fn restore_from_journal(
    outcomes: &DeliveryResultReporter,
    leases: &mut LeaseManager,
    replay: RecoveredResults,
) {
    if !(replay.results.is_empty() && replay.past_dot.is_empty()) {
        tracing::info!(
            results = replay.results.len(),
            unknown = replay.past_dot.len(),
            "recovered delivery results from the journal that the previous process had not \
             reported to the queue"
        );
    }
    let (got, past_dot) = (replay.results, replay.past_dot);
    let mut leased = outcomes.leased();
    let first = lease::outcomes::restore_journal(&mut leased, leases, got, past_dot);
    drop(leased);
    for request in first {
        outcomes.send_recovered_results(request);
    }
}

/// Shuts down gracefully: stops leasing, finishes running attempts and releases the rest. An item
/// past its final dot is never released, because another node would resend it immediately.
async fn drain_and_stop(
    drain: Duration,
    lifecycle: &NodeLifecycle,
    dispatcher: &NextHopDispatcher,
    outcomes: &DeliveryResultReporter,
) {
    tracing::info!(
        in_hand = outcomes.leased().len(),
        ?drain,
        "delivery node is shutting down: finishing active SMTP transactions and starting no new \
         deliveries"
    );
    lifecycle.draining.cancel();
    dispatcher.release_waiting_items();
    if tokio::time::timeout(drain, wait_until_drained(outcomes))
        .await
        .is_err()
    {
        tracing::warn!(
            in_hand = outcomes.leased().len(),
            "shutdown drain timed out; closing connections: items not fully sent return to the queue, and items awaiting the final reply are recorded as possibly delivered"
        );
    }
    lifecycle.abort.cancel();
    lifecycle.tasks.close();
    lifecycle.tasks.wait().await;
    outcomes.finish_on_shutdown();
    let _ = tokio::time::timeout(FINAL_SETTLE_TIMEOUT, wait_until_drained(outcomes)).await;
}

/// Waits until no items are leased and all releases are acknowledged.
async fn wait_until_drained(outcomes: &DeliveryResultReporter) {
    while !outcomes.leased().is_empty() {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// Returns the boot ID plus the data directory's identity. Only one process can lock the directory,
/// so a match proves to the queue that an older process is dead. Two nodes with the same name and
/// machine still differ.
fn boot_and_data_dir_id(data_dir: &std::path::Path) -> String {
    use std::os::unix::fs::MetadataExt;
    let boot = std::fs::read_to_string(BOOT_ID_PATH).unwrap_or_default();
    match std::fs::metadata(data_dir) {
        Ok(dir) => format!("{} {}:{}", boot.trim(), dir.dev(), dir.ino()),
        // Use a unique value, so that the previous lease session expires instead of being replaced.
        Err(_) => format!("{} {:032x}", boot.trim(), rand::random::<u128>()),
    }
}

#[cfg(test)]
mod tests {
    use super::boot_and_data_dir_id;

    #[test]
    fn instance_id_differs_per_data_directory() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(
            boot_and_data_dir_id(one.path()),
            boot_and_data_dir_id(one.path())
        );
        assert_ne!(
            boot_and_data_dir_id(one.path()),
            boot_and_data_dir_id(two.path())
        );
    }
}
