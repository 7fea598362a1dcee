//! The node components that workers use.

use std::sync::Arc;

use dns::Resolver;
use rpc::QueueClient;
use suppression::Checker;

use crate::connect::capabilities::HostCapabilityCache;
use crate::connect::login::Logins;
use crate::connect::tls::NextHopTls;
use crate::content::dkim::SignatureCache;
use crate::intake::feedback_handler::FeedbackHandler;
use crate::intake::inbound_domains::KnownInboundDomains;
use crate::intake::suspects::CrashTracker;
use crate::lifecycle::Lifecycle;
use crate::limits::Limits;
use crate::limits::connections::ConnectionLimiter;
use crate::limits::quota::Quotas;
use crate::live_config::LiveConfig;
use crate::notice::NoticeSender;
use crate::outcome::Outcomes;
use crate::route::dispatch::Dispatcher;
use crate::route::site::SiteCache;

/// The node components shared by all workers.
pub(crate) struct WorkerContext {
    pub(crate) live_config: Arc<LiveConfig>,
    pub(crate) lifecycle: Lifecycle,

    // Components used to reach a host.
    pub(crate) resolver: Resolver,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) inbound_domains: Arc<KnownInboundDomains>,
    pub(crate) connections: Arc<ConnectionLimiter>,
    pub(crate) tls: NextHopTls,
    pub(crate) host_capabilities: HostCapabilityCache,
    pub(crate) logins: Arc<Logins>,

    // Components used to send a message.
    pub(crate) queue: QueueClient,
    pub(crate) quotas: Quotas,
    pub(crate) suspects: Arc<CrashTracker>,
    pub(crate) signatures: Arc<SignatureCache>,
    pub(crate) feedback: Arc<FeedbackHandler>,
    pub(crate) suppressions: Arc<Checker>,

    // Components used to handle delivery results.
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) notices: NoticeSender,
}
