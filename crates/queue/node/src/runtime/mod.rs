//! Starts and stops the threads and background tasks of a queue node.

mod body_repair;
mod control;
mod gc_thread;
mod handshake;
mod health;
mod heartbeats;
mod helpers;
mod history;
mod log_thread;
pub mod placement_sync;
pub mod quarantine;
pub(crate) mod queries;
mod raft_thread;
mod recover;
mod replicas;
mod snapshots;
mod state;
mod state_outbox;
mod ticks;

use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

pub use body_repair::{
    BodyFetchError, BodyRepairer, CONCURRENT_FETCHES_MAX, fetch_response_digest,
};
pub use handshake::{HandshakedNodes, PeerHandshake};
pub use health::NodeHealth;
pub use helpers::{HelperGuard, HelperThreads};
pub use placement_sync::PlacementHandler;
pub use queries::read_body_piece;
pub use snapshots::SnapshotCoordinator;
pub use state::track_body_locations;

use crate::cluster_view::ClusterView;
use crate::config::{Config, Error};
use crate::config_broadcaster::ConfigBroadcaster;
use crate::event::{RaftThreadEvent, ThreadMailboxes};
use crate::mailbox::{Mailbox, WorkerPanicked};
use crate::peer::RaftTransport;
use queue::control::raft_group_of_replica;
use replica::collect::{BodyReader, GcThreadEvent};

/// How long shutdown waits for leadership transfers. A transfer takes milliseconds; groups that
/// miss it hold an election.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Threads that have not stopped after this long are stuck on the disk, and the process exits
/// without them. Longer than a final state flush on a slow disk.
const THREAD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Why the threads ended without an error.
pub enum StopReason {
    Shutdown,
    Reopen,
}

/// The running threads of a queue node, with the channels and handles used to communicate with
/// them.
pub struct NodeThreads {
    pub mailboxes: ThreadMailboxes,
    pub directory: ClusterView,
    pub health: NodeHealth,
    pub reader: wal::LogReader,
    pub peers: RaftTransport,
    pub orders: watch::Receiver<Option<Arc<control::PlacementOrders>>>,
    pub bodies: BodyReader,
    pub body_repairer: BodyRepairer,
    pub history: Arc<crate::history_service::History>,
    pub log: mpsc::Sender<crate::event::LogThreadEvent>,
    collect: mpsc::Sender<GcThreadEvent>,
    pub snapshots: SnapshotCoordinator,
    pub config_broadcaster: ConfigBroadcaster,
    helpers: HelperThreads,
    threads: Vec<JoinHandle<()>>,
}

impl NodeThreads {
    /// Recovers the Raft log and the metadata store from disk, then starts the node's threads.
    pub async fn start(
        config: &Config,
        handshake: &PeerHandshake,
        no_space_timeout: Duration,
    ) -> Result<NodeThreads, Error> {
        let raft = Mailbox::default();
        let (state, state_mail) = mpsc::channel();
        let (log, log_mail) = mpsc::channel();
        let (applied, applied_mail) = mpsc::channel();
        let mail = ThreadMailboxes {
            state,
            raft,
            applied,
        };
        let health = NodeHealth::new();
        let cluster = bytes::Bytes::copy_from_slice(&config.cluster_id.0);
        let directory = ClusterView::new(config.node, cluster, config.shards);
        directory.set_client_address(config.node, &config.advertise_client);
        directory.set_own_state_machine(config.state_machine);
        if config.upgrade_after.is_zero() {
            // All nodes run this release, so the upgrade needs no delay.
            directory.set_allowed_version(config.state_machine);
        }
        let (recover_config, incarnation) = (config.clone(), handshake.store_incarnation());
        let recovered = tokio::task::spawn_blocking(move || {
            let mut recovered = recover::recover(&recover_config, incarnation)?;
            Ok::<_, Error>((
                history::open_history(&recover_config, &mut recovered.state),
                recovered,
            ))
        })
        .await;
        let (history, recovered) =
            recovered.map_err(|e| recover::recovery_panic_error(config, &e.to_string()))??;
        let helpers = HelperThreads::new(health.clone());
        let stored = Arc::new(recovered.state.store.body_location_index());
        let repairer = BodyRepairer::new(
            handshake.clone(),
            config.clone(),
            recovered.reader.clone(),
            &stored,
            helpers.clone(),
        );
        metrics::gauge!("postroad_log_damaged_bodies").set(recovered.damaged.len() as f64);
        for it in &recovered.damaged {
            repairer.report_corrupt(raft_group_of_replica(it.group), it.index, it.location);
        }
        for (group, voters) in &recovered.voters {
            directory.set_voters(*group, voters.clone());
        }
        let peers = RaftTransport::new(&handshake.sender_identity(), &config.tls, &directory);
        peers.update_peer_addresses(&handshake.peer_addresses(config));
        let (publish, orders) = watch::channel(None);
        let control_settings = control::ControlGroupSettings {
            own: config.node,
            cluster: config.initial_cluster_parameters(),
            initial_nodes: config.initial_cluster.keys().copied().collect(),
            seen_nodes: handshake.seen_nodes(),
            tickets: Arc::new(std::sync::atomic::AtomicU64::new(1)),
            orders: publish,
            config_broadcaster: ConfigBroadcaster::default(),
            supported_version: config.state_machine,
            upgrade_after: config.upgrade_after,
        };
        let config_broadcaster = control_settings.config_broadcaster.clone();
        let segments = recovered.writer.segments();
        let reader = recovered.reader.clone();
        let (collect, collect_mail) = mpsc::channel();
        let (collect_thread, bodies) = gc_thread::LogGcThread::new(
            &recovered,
            collect_mail,
            mail.clone(),
            health.clone(),
            repairer.clone(),
            stored,
        );
        let snapshots = SnapshotCoordinator::new(
            &config.dir,
            reader.clone(),
            mail.raft.clone(),
            peers.clone(),
            health.clone(),
            helpers.clone(),
            repairer.clone(),
        );
        let snapshots = snapshots.map_err(|source| Error::System {
            what: format!(
                "failed to clear the directory for incoming snapshots, {}",
                config.dir.join("snap-in").display()
            ),
            source,
        })?;
        let store = &recovered.state.store;
        let durable = recovered
            .groups
            .iter()
            .map(|(id, group)| (*id, store.durable_applied_index(group.log_group_id())))
            .collect();
        let raft_thread = raft_thread::RaftThread {
            durable_applied: durable,
            groups: recovered.groups,
            ticks: ticks::TickScheduler::new(Instant::now()),
            heartbeats: heartbeats::HeartbeatBuffer::default(),
            applied_updates: applied_mail,
            stopping: false,
            state_outbox: state_outbox::StateEventBuffer::new(mail.state.clone()),
            led_groups: std::collections::BTreeSet::new(),
            log: log.clone(),
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            directory: directory.clone(),
            health: health.clone(),
            disk_full_nodes: std::collections::BTreeSet::new(),
            replies: std::collections::HashMap::new(),
        };
        let log_thread = log_thread::LogThread {
            writer: recovered.writer,
            reader: reader.clone(),
            segments,
            events: log_mail,
            mailboxes: mail.clone(),
            directory: directory.clone(),
            health: health.clone(),
            body_repairer: repairer.clone(),
            live: recovered.state.store.live_data_by_segment(),
            applied: recovered.state.store.durable_applied_indexes(),
            may_release: true,
            budget: config.retention.log_bytes,
            write_throttle: config
                .disk_bytes_per_second
                .map(log_thread::WriteThrottle::new),
            no_space_timeout,
            written_at: Instant::now(),
            metadata_bytes: 0,
            history_bytes: 0,
            segments_at_disk_check: 0,
            metrics: log_thread::WriteMetrics::register(),
        };
        let (headers, header_reads) = mpsc::channel();
        let state_thread = state::StateThread::new(
            recovered.state,
            config,
            state_mail,
            mail.clone(),
            log.clone(),
            reader.clone(),
            headers,
            collect.clone(),
            directory.clone(),
            health.clone(),
            control_settings,
            history.clone(),
            snapshots.clone(),
            helpers.clone(),
        )?;
        let (header_reader, header_answers) = (bodies.clone(), mail.state.clone());
        let header_repairer = repairer.clone();
        let (raft_mail, raft_health) = (mail.raft.clone(), health.clone());
        let threads = vec![
            helpers::spawn("raft", &health, move || {
                if raft_mail.run_worker_thread(raft_thread) == Err(WorkerPanicked) {
                    raft_health.stop_permanently(
                        "the Raft thread panicked; see the panic message earlier in the log",
                    );
                }
            })?,
            helpers::spawn("log", &health, move || log_thread.run())?,
            helpers::spawn("state", &health, move || state_thread.run())?,
            helpers::spawn("collect", &health, move || collect_thread.run())?,
            helpers::spawn("headers", &health, move || {
                queries::read_headers(
                    &header_reader,
                    &header_repairer,
                    &header_reads,
                    &header_answers,
                );
            })?,
        ];
        Ok(NodeThreads {
            mailboxes: mail,
            directory,
            health,
            reader,
            peers,
            orders,
            bodies,
            body_repairer: repairer,
            history,
            log,
            collect,
            snapshots,
            config_broadcaster,
            helpers,
            threads,
        })
    }

    /// Stops the node's threads and waits for them to exit. If `hand_over` is set, first transfers
    /// Raft leadership to other nodes where possible.
    pub async fn shutdown(self, hand_over: bool) -> Result<StopReason, Error> {
        if hand_over && self.health.stop_reason().is_none() {
            self.mailboxes.raft.send(RaftThreadEvent::HandOver);
            let until = Instant::now() + LEADERSHIP_TRANSFER_TIMEOUT;
            while Instant::now() < until && self.directory.leads_any_group() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        self.mailboxes.raft.send(RaftThreadEvent::Stop);
        let _ = self
            .mailboxes
            .state
            .send(crate::event::StateThreadEvent::Stop);
        let _ = self.collect.send(GcThreadEvent::Stop);
        let (threads, snapshots, helpers) = (self.threads, self.snapshots, self.helpers);
        let history = self.history;
        let joined = tokio::task::spawn_blocking(move || {
            helpers.close();
            snapshots.close();
            for thread in threads {
                let _ = thread.join();
            }
            let ended = helpers.wait_until_stopped();
            history.close() && ended
        });
        let ended = match tokio::time::timeout(THREAD_SHUTDOWN_TIMEOUT, joined).await {
            // Helper threads that still use the store are a problem only if the node is going to
            // reopen it.
            Ok(helpers) => helpers.is_ok_and(|ended| ended) || !self.health.wants_reopen(),
            Err(_) => false,
        };
        if !ended {
            // Exit rather than reopen the log while a thread may still be writing to it.
            let hangs =
                "threads did not exit in time because the disk is not responding; check the \
                 storage device"
                    .to_owned();
            return Err(Error::Stopped(self.health.stop_reason().unwrap_or(hangs)));
        }
        match self.health.stop_reason() {
            Some(_) if self.health.wants_reopen() => Ok(StopReason::Reopen),
            Some(reason) => Err(Error::Stopped(reason)),
            None => Ok(StopReason::Shutdown),
        }
    }
}
