//! The parts of a node that its workers use.

use std::sync::Arc;

use dns::Resolver;
use proto::QueueClient;
use suppression::Checker;

use crate::configured::Configured;
use crate::connections::Connections;
use crate::declared::Declared;
use crate::dispatch::Dispatcher;
use crate::dkim::Signatures;
use crate::habits::Habits;
use crate::lifecycle::Lifecycle;
use crate::limits::Limits;
use crate::login::Logins;
use crate::notice::Notices;
use crate::outcomes::Outcomes;
use crate::quota::Quotas;
use crate::returned::Returned;
use crate::site::Sites;
use crate::suspects::Suspects;
use crate::tls::NextHopTls;

/// See the module.
pub(crate) struct Parts {
    pub(crate) configured: Arc<Configured>,
    pub(crate) lifecycle: Lifecycle,

    // For reaching a host.
    pub(crate) resolver: Resolver,
    pub(crate) sites: Arc<Sites>,
    pub(crate) declared: Arc<Declared>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) tls: NextHopTls,
    pub(crate) habits: Habits,
    pub(crate) logins: Arc<Logins>,

    // For sending a message.
    pub(crate) queue: QueueClient,
    pub(crate) quotas: Quotas,
    pub(crate) suspects: Arc<Suspects>,
    pub(crate) signatures: Arc<Signatures>,
    pub(crate) returned: Arc<Returned>,
    pub(crate) suppressions: Arc<Checker>,

    // For what follows.
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) notices: Notices,
}
