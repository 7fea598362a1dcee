//! Wires up the components of a delivery node and starts its tasks. Each component holds only its
//! own dependencies.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use dns::Resolver;
use parking_lot::Mutex;
use rpc::QueueClient;
use suppression::SuppressionChecker;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::clock::now;
use crate::connect::capabilities::HostCapabilityCache;
use crate::connect::login::LoginManager;
use crate::connect::tls::NextHopTls;
use crate::connect::worker;
use crate::content::dkim::SignatureCache;
use crate::content::loaded::BodyLoader;
use crate::housekeeping::Housekeeping;
use crate::intake::LeasedItemIntake;
use crate::intake::feedback_handler::FeedbackHandler;
use crate::intake::inbound_domains::KnownInboundDomains;
use crate::intake::leases;
use crate::intake::suspects::CrashTracker;
use crate::lifecycle::NodeLifecycle;
use crate::limits::ClusterLimitState;
use crate::limits::connections::ConnectionLimiter;
use crate::limits::pacer;
use crate::limits::parking::LanePauser;
use crate::limits::quota::QuotaReservations;
use crate::limits::warm_up::refresh_allowances;
use crate::live_config::LiveConfig;
use crate::notice::{LeaseCommandSender, LeaseTaskCommand};
use crate::outcome::DeliveryResultReporter;
use crate::outcome::journal::Journal;
use crate::outcome::settle;
use crate::reload::ConfigChangeWatcher;
use crate::route::dispatch::NextHopDispatcher;
use crate::route::lookup::MxSiteResolver;
use crate::route::next_hops::NextHopRegistry;
use crate::route::site::MxHostSetCache;
use crate::route::sts::MtaStsPolicyManager;

/// The external dependencies of a delivery node.
pub(crate) struct NodeDependencies {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) lifecycle: NodeLifecycle,
    pub(crate) queue: QueueClient,
    pub(crate) resolver: Resolver,
    pub(crate) tls: NextHopTls,
    pub(crate) signatures: Arc<SignatureCache>,
    pub(crate) logins: Arc<LoginManager>,
    pub(crate) journal: Journal,
    pub(crate) suspects: Arc<CrashTracker>,
}

/// The inputs for the task that leases items from the queue. The caller starts that task after all
/// others.
pub(crate) struct LeaseDriverInputs {
    pub(crate) leasing: leases::LeaseTaskContext,
    pub(crate) notices: mpsc::UnboundedReceiver<LeaseTaskCommand>,
    /// Becomes true once the node has received the cluster's list of delivery pauses.
    pub(crate) pauses_received: watch::Receiver<bool>,
}

/// Builds the components and spawns their tasks, which run until `shutdown` is cancelled.
pub(crate) fn start_node_tasks(
    inputs: NodeDependencies,
    shutdown: &CancellationToken,
) -> LeaseDriverInputs {
    let NodeDependencies {
        configured,
        lifecycle,
        queue,
        resolver,
        tls,
        signatures,
        logins,
        journal,
        suspects,
    } = inputs;
    // These unbounded channels are limited in practice by the number of leased items, each of which
    // has at most one request at a time.
    let (notices, notice_receiver) = mpsc::unbounded_channel();
    let (settles, to_settle) = mpsc::unbounded_channel();
    let (connect, to_connect) = mpsc::unbounded_channel();
    let (pauses_sender, pauses_received) = watch::channel(false);
    let notices = LeaseCommandSender(notices);

    let limits = Arc::new(ClusterLimitState::default());
    if let Some(catalog) = &*configured.catalog.borrow() {
        limits.apply_catalog(catalog);
    }
    let leaving = lifecycle.draining.clone();
    let outcomes = Arc::new(DeliveryResultReporter::new(
        journal,
        configured.clone(),
        leaving.clone(),
        notices.clone(),
        settles,
    ));
    let policies = MtaStsPolicyManager::new(
        queue.clone(),
        resolver.clone(),
        configured.config.proxies.clone(),
        tls.trust.clone(),
        configured.config.policy_port,
        lifecycle.abort.clone(),
    );
    let lookup = Arc::new(MxSiteResolver::new(
        configured.clone(),
        resolver.clone(),
        policies.clone(),
        limits.clone(),
    ));
    let next_hops = Arc::new(NextHopRegistry::new(
        configured.clone(),
        limits.clone(),
        notices.clone(),
    ));
    let parking = Arc::new(LanePauser::new(
        limits.clone(),
        outcomes.clone(),
        notices.clone(),
    ));
    let connections = Arc::new(ConnectionLimiter::new(
        configured.clone(),
        limits.clone(),
        connect,
    ));
    let returned = Arc::new(FeedbackHandler::new(configured.clone(), queue.clone()));
    let suppressions = Arc::new(SuppressionChecker::new(queue.clone()));
    let sites = Arc::new(MxHostSetCache::default());
    let declared = Arc::new(KnownInboundDomains::default());
    let dispatcher = Arc::new(NextHopDispatcher {
        configured: configured.clone(),
        lifecycle: lifecycle.clone(),
        notices: notices.clone(),
        outcomes: outcomes.clone(),
        next_hops: next_hops.clone(),
        sites: sites.clone(),
        lookup: lookup.clone(),
        parking: parking.clone(),
        connections: connections.clone(),
        sources: Default::default(),
        pending_lookups: Mutex::default(),
        shards: AtomicU32::new(1),
    });
    let intake = Arc::new(LeasedItemIntake {
        configured: configured.clone(),
        lifecycle: lifecycle.clone(),
        queue: queue.clone(),
        outcomes: outcomes.clone(),
        suppressions: suppressions.clone(),
        suspects: suspects.clone(),
        feedback: returned.clone(),
        inbound_domains: declared.clone(),
        parking: parking.clone(),
        dispatcher: dispatcher.clone(),
    });
    let changes = Arc::new(ConfigChangeWatcher {
        configured: configured.clone(),
        notices: notices.clone(),
        outcomes: outcomes.clone(),
        limits: limits.clone(),
        logins: logins.clone(),
        next_hops: next_hops.clone(),
        sites: sites.clone(),
        parking: parking.clone(),
    });
    let housekeeping = Housekeeping {
        connections: connections.clone(),
        outcomes: outcomes.clone(),
        next_hops: next_hops.clone(),
        sites: sites.clone(),
        policies,
        last_eviction: now(),
        gauge_labels: configured.config.gauge_labels(),
        limits: limits.clone(),
    };
    let pacing = Arc::new(pacer::PacerContext {
        configured: configured.clone(),
        queue: queue.clone(),
        limits: limits.clone(),
        next_hops,
        sites: sites.clone(),
        lookup,
        parking,
        connections: connections.clone(),
        dispatcher: dispatcher.clone(),
    });
    let workers = Arc::new(worker::WorkerContext {
        suppressions: suppressions.clone(),
        live_config: configured,
        lifecycle,
        resolver,
        sites,
        inbound_domains: declared,
        connections,
        tls,
        host_capabilities: HostCapabilityCache::default(),
        logins,
        queue: queue.clone(),
        quotas: QuotaReservations::default(),
        suspects,
        bodies: BodyLoader::default(),
        unsubscribe_key: Default::default(),
        signatures: signatures.clone(),
        feedback: returned,
        outcomes: outcomes.clone(),
        limits: limits.clone(),
        dispatcher: dispatcher.clone(),
        notices,
    });

    spawn_until_shutdown(
        shutdown,
        settle::run_settle_task(queue.clone(), outcomes.clone(), to_settle),
    );
    spawn_until_shutdown(shutdown, worker::spawn_workers(workers, to_connect));
    spawn_until_shutdown(shutdown, pacer::run_pacer(pacing, pauses_sender));
    spawn_until_shutdown(shutdown, changes.clone().watch_credentials());
    spawn_until_shutdown(shutdown, changes.clone().watch_routes());
    let refresh = refresh_allowances(limits.clone(), dispatcher.configured.clone(), queue.clone());
    spawn_until_shutdown(shutdown, refresh);
    spawn_until_shutdown(shutdown, async move { suppressions.sync_key_cache().await });
    LeaseDriverInputs {
        leasing: leases::LeaseTaskContext {
            queue,
            leaving,
            outcomes,
            limits,
            signatures,
            intake,
            dispatcher,
            changes,
            housekeeping,
        },
        notices: notice_receiver,
        pauses_received,
    }
}

fn spawn_until_shutdown(
    shutdown: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(task));
}
