//! The node components that workers use.

use std::sync::Arc;

use dns::Resolver;
use rpc::QueueClient;
use suppression::Checker;

use crate::configured::LiveConfig;
use crate::connections::Connections;
use crate::declared::KnownInboundDomains;
use crate::dispatch::Dispatcher;
use crate::dkim::Signatures;
use crate::habits::HostCapabilityCache;
use crate::lifecycle::Lifecycle;
use crate::limits::Limits;
use crate::login::Logins;
use crate::notice::Notices;
use crate::outcomes::Outcomes;
use crate::quota::Quotas;
use crate::returned::FeedbackHandler;
use crate::site::SiteCache;
use crate::suspects::Suspects;
use crate::tls::NextHopTls;

/// The node components shared by all workers.
pub(crate) struct Parts {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) lifecycle: Lifecycle,

    // For reaching a host.
    pub(crate) resolver: Resolver,
    pub(crate) sites: Arc<SiteCache>,
    pub(crate) declared: Arc<KnownInboundDomains>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) tls: NextHopTls,
    pub(crate) habits: HostCapabilityCache,
    pub(crate) logins: Arc<Logins>,

    // For sending a message.
    pub(crate) queue: QueueClient,
    pub(crate) quotas: Quotas,
    pub(crate) suspects: Arc<Suspects>,
    pub(crate) signatures: Arc<Signatures>,
    pub(crate) returned: Arc<FeedbackHandler>,
    pub(crate) suppressions: Arc<Checker>,

    // For handling results.
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) notices: Notices,
}
