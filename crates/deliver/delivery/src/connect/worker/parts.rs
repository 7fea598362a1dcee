//! The node components that workers use.

use std::sync::Arc;

use dns::Resolver;
use rpc::QueueClient;
use suppression::Checker;

use crate::connect::capabilities::HostCapabilityCache;
use crate::connect::login::Logins;
use crate::connect::tls::NextHopTls;
use crate::content::dkim::Signatures;
use crate::intake::declared::KnownInboundDomains;
use crate::intake::returned::FeedbackHandler;
use crate::intake::suspects::Suspects;
use crate::lifecycle::Lifecycle;
use crate::limits::Limits;
use crate::limits::connections::Connections;
use crate::limits::quota::Quotas;
use crate::live_config::LiveConfig;
use crate::notice::Notices;
use crate::outcome::Outcomes;
use crate::route::dispatch::Dispatcher;
use crate::route::site::SiteCache;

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
