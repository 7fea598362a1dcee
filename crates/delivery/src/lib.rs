//! A delivery node: leases items from the queue, delivers them to the next hop, and settles them with the replies.
//!
//! What it promises: nothing is lost when it dies, for the queue keeps each item until it is settled; and nothing is
//! sent twice but where SMTP forces it (the node or the connection dies between the final dot and the reply). For that it
//! keeps a journal of what it said to whom ([`journal`](JournalError)), and it falls silent by itself when the queue does
//! not answer, before the queue gives its items to another node.
//!
//! ```text
//!  queue ══ Lease ══► leases ──► intake ──► dispatch ──► next hop's queue ──► worker (one a connection) ══ SMTP ══► next hop
//!    ▲                              │          │                                 │
//!    ╚══ Settle ══ settle ◄── outcomes ◄───────┴─────────────────────────────────┘
//!                                   └──► journal
//! ```

mod attempt;
mod batch;
mod body;
mod clock;
mod config;
mod configured;
mod connection;
mod connections;
mod credentials;
mod declared;
mod demands;
mod describe;
mod dispatch;
mod dkim;
mod family;
mod follow;
mod form;
mod guard;
mod habits;
mod header_edit;
mod hello;
mod housekeeping;
pub mod http;
mod intake;
mod io_error;
mod journal;
mod leases;
mod lifecycle;
mod limits;
mod login;
mod lookup;
mod mutex;
mod next_hop;
mod next_hops;
mod node;
mod notice;
mod null_sender;
mod oauth;
mod outcome_log;
mod outcomes;
mod pacer;
mod parking;
mod quota;
mod reach;
mod reason;
mod resolve;
mod returned;
mod route;
mod sender;
mod settle;
mod signature;
mod site;
pub mod sts;
mod suppress;
mod suspects;
mod tls;
mod tls_failure;
mod window;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use dns::Resolver;
use proto::{QueueClient, v1};
use resource::Catalog;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use config::{Config, IDLE_DEFAULT, SMTP_PORT};
pub use credentials::{Credential, Credentials};
pub use describe::{COUNTERS, describe_metrics, report_unusable_keys};
pub use dkim::{Algorithm, MissingKey, SigningKey, SigningKeys, watch_keys};
pub use journal::{Directory, Error as JournalError, Journal, JournalStorage, Replay};
pub use tls::{CaError, CertificateRejection, TlsClients};

use crate::configured::LiveConfig;
use crate::dispatch::Dispatcher;
use crate::dkim::Signatures;
use crate::lifecycle::Lifecycle;
use crate::login::Logins;
use crate::outcomes::Outcomes;
use crate::tls::{NextHopTls, Trust};
use lease::Leases;

/// How long a leaving node waits for the outcome of what it hands back and settles after its drain time.
const FINAL_SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a leaving node looks whether its hand is empty.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a starting node waits to hear what is paused. Without a control group it then delivers all the same.
const INITIAL_PAUSES_TIMEOUT: Duration = Duration::from_secs(10);
/// Where Linux says which boot this is: the same one proves that an earlier process with our directory is dead.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Why a delivery node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The journal cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The CAs for next hops cannot be used.
    #[error(transparent)]
    Ca(#[from] CaError),
}

/// Delivers until `shutdown` is cancelled and what was begun is done, or its drain time is over. `ready` becomes true when
/// every shard has a lease session, and false when one has lost it.
///
/// # Errors
/// See [`Error`]; all of them come at the start.
#[expect(
    clippy::too_many_arguments,
    reason = "each is another source of what it needs, and named at its one call"
)]
pub async fn run(
    config: Config,
    queue: QueueClient,
    mut catalog: watch::Receiver<Option<Arc<Catalog>>>,
    resolver: Resolver,
    keys: watch::Receiver<Arc<SigningKeys>>,
    credentials: watch::Receiver<Arc<Credentials>>,
    ready: watch::Sender<bool>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let clients = TlsClients::new(config.tls_ca.as_deref())?;
    let (journal, replay) = Journal::open(&config.data_dir)?;
    // Without a catalog there is no route: mail for a declared server would go by MX.
    let waited = shutdown
        .run_until_cancelled(catalog.wait_for(Option::is_some))
        .await
        .is_some_and(|found| found.is_ok());
    if !waited {
        return Ok(());
    }
    let hello = v1::LeaseHello {
        node: config.name.clone(),
        incarnation: bytes::Bytes::copy_from_slice(&incarnation()),
        boot_id: instance_id(&config.data_dir),
        state_machine: proto::client::STATE_MACHINE,
    };
    let mut leases = Leases::new(config.keepalive_interval, lease::LEASED_ITEMS_MAX);
    let (suspects, crashed_on) = suspects::Suspects::open(&config.data_dir, &hello.boot_id);
    if let Some(message) = crashed_on {
        leases.report_crash(message);
    }
    let configured = Arc::new(LiveConfig { config, catalog });
    let (lifecycle, over) = (Lifecycle::default(), CancellationToken::new());
    let inputs = node::Inputs {
        configured: configured.clone(),
        lifecycle: lifecycle.clone(),
        queue,
        resolver,
        tls: NextHopTls::new(Trust::new(clients, configured.clone())),
        signatures: Arc::new(Signatures::new(keys)),
        logins: Arc::new(Logins::new(credentials)),
        journal,
        suspects: suspects.clone(),
    };
    let node::LeaseDriverInputs {
        leasing,
        notices,
        pauses_received: mut knows_pauses,
    } = node::start(inputs, &over);
    let (outcomes, dispatcher) = (leasing.outcomes.clone(), leasing.dispatcher.clone());
    replayed(&outcomes, &mut leases, replay);
    let leasing = leases::run(leasing, leases, hello, notices, ready.clone(), over.clone());
    tokio::spawn(async move {
        let _ = tokio::time::timeout(INITIAL_PAUSES_TIMEOUT, knows_pauses.wait_for(|is| *is)).await;
        leasing.await;
    });
    tracing::info!(name = configured.config.name, "delivering");
    let _over = over.drop_guard();
    shutdown.cancelled().await;
    suspects.stop();
    ready.send_replace(false);
    drain_and_stop(
        configured.settings().drain,
        &lifecycle,
        &dispatcher,
        &outcomes,
    )
    .await;
    Ok(())
}

/// New for each process, and greater than that of any earlier process under the same boot id: the uptime of the kernel,
/// which no clock setting moves, then chance.
fn incarnation() -> [u8; 16] {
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

/// Takes up what an earlier process left in the journal.
fn replayed(outcomes: &Outcomes, leases: &mut Leases, replay: Replay) {
    if !(replay.results.is_empty() && replay.past_dot.is_empty()) {
        tracing::info!(
            results = replay.results.len(),
            unknown = replay.past_dot.len(),
            "the journal holds what an earlier process did not settle"
        );
    }
    let (got, past_dot) = (replay.results, replay.past_dot);
    let mut leased = outcomes.leased();
    let first = lease::outcomes::restore_journal(&mut leased, leases, got, past_dot);
    drop(leased);
    for request in first {
        outcomes.send_recovered(request);
    }
}

/// Stops taking, finishes what is begun, hands back the rest. What is past its final dot is never handed back: another node
/// would send it again at once.
async fn drain_and_stop(
    drain: Duration,
    lifecycle: &Lifecycle,
    dispatcher: &Dispatcher,
    outcomes: &Outcomes,
) {
    tracing::info!(
        in_hand = outcomes.leased().len(),
        ?drain,
        "leaving: no new work; what is in a transaction is finished"
    );
    lifecycle.draining.cancel();
    dispatcher.release_waiting();
    if tokio::time::timeout(drain, wait_until_drained(outcomes))
        .await
        .is_err()
    {
        tracing::warn!(
            in_hand = outcomes.leased().len(),
            "the drain time is over: connections are cut, what has not passed its final dot is handed back, the rest is settled as perhaps delivered"
        );
    }
    lifecycle.abort.cancel();
    lifecycle.tasks.close();
    lifecycle.tasks.wait().await;
    outcomes.leave();
    let _ = tokio::time::timeout(FINAL_SETTLE_TIMEOUT, wait_until_drained(outcomes)).await;
}

/// Until nothing is in hand and nothing is being handed back.
async fn wait_until_drained(outcomes: &Outcomes) {
    while !outcomes.leased().is_empty() {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// What proves to the queue that an older process of this node is dead: the same running kernel and the same data
/// directory, which only one process can have locked. Two nodes that share a name and a machine have two directories.
fn instance_id(data_dir: &std::path::Path) -> String {
    use std::os::unix::fs::MetadataExt;
    let boot = std::fs::read_to_string(BOOT_ID).unwrap_or_default();
    match std::fs::metadata(data_dir) {
        Ok(dir) => format!("{} {}:{}", boot.trim(), dir.dev(), dir.ino()),
        // Unknown, so equal to no other: the former lease session runs out instead.
        Err(_) => format!("{} {:032x}", boot.trim(), rand::random::<u128>()),
    }
}

#[cfg(test)]
mod tests {
    use super::instance_id;

    #[test]
    fn instance_id_differs_per_data_directory() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(instance_id(one.path()), instance_id(one.path()));
        assert_ne!(instance_id(one.path()), instance_id(two.path()));
    }
}
