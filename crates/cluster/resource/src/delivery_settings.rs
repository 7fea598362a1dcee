//! Per-node settings from a DeliveryPool.

use std::sync::Arc;
use std::time::Duration;

use crate::kind::{Dane, DeliveryPoolSpec, IpFamily, MtaSts};
use crate::release::Additions;
use crate::shared_limits::{self, SharedLimits};
use crate::source_address::SourceAddress;

/// Pool name used by delivery nodes for which no DeliveryPool is declared.
pub(crate) const DEFAULT_POOL_NAME: &str = "default";

/// Settings of one delivery node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverySettings {
    /// Maximum open connections in total.
    pub connections: usize,
    /// Maximum open connections to one next hop. All destinations with the same MX hosts count as
    /// one.
    pub connections_per_site: usize,
    /// Maximum messages sent on one connection before it is closed.
    pub messages_per_connection: usize,
    /// TCP connect timeout.
    pub connect_timeout: Duration,
    /// Timeout for the greeting and command replies.
    pub reply_timeout: Duration,
    /// Timeout for the reply to the final dot.
    pub final_reply_timeout: Duration,
    /// How long a node waits for its transactions at shutdown.
    pub drain_timeout: Duration,
    /// Next hops are reached over IPv4 only.
    pub ipv4_only: bool,
    /// The addresses from which mail is sent. If empty, the operating system chooses.
    pub sources: Arc<[Arc<SourceAddress>]>,
    /// Whether MTA-STS policies are obeyed.
    pub mta_sts: MtaSts,
    /// Recipient domains whose policy is treated as mode `testing`; lower-case A-labels.
    pub mta_sts_exceptions: Arc<[Arc<str>]>,
    /// Whether TLSA records are obeyed.
    pub dane: Dane,
    /// Name of the CA bundle that is trusted for every connection. Look it up with
    /// [`crate::Catalog::ca_bundle`].
    pub ca: Option<Arc<str>>,
    /// Name of the pool. Nodes with the same name share `pool_limits`.
    pub pool: Arc<str>,
    /// Whether the pool has `serves`, which limits it to certain tenants or traffic classes.
    pub is_restricted: bool,
    /// Limits of all nodes of the pool together.
    pub pool_limits: SharedLimits,
    /// The fields that releases after 3 added.
    pub additions: Additions<DeliveryPoolSpec>,
}

impl DeliverySettings {
    /// Builds the settings from the fields of `pool` that need no parsing.
    /// [`crate::encode::validate_delivery_pool`] fills in the remaining fields.
    pub(crate) fn new(pool: &DeliveryPoolSpec) -> DeliverySettings {
        let (limits, timeouts) = (&pool.limits, &pool.timeouts);
        DeliverySettings {
            connections: limits.connections as usize,
            connections_per_site: limits.connections_per_site as usize,
            messages_per_connection: limits.messages_per_connection as usize,
            connect_timeout: Duration::from_secs(timeouts.connect_seconds.into()),
            reply_timeout: Duration::from_secs(timeouts.reply_seconds.into()),
            final_reply_timeout: Duration::from_secs(timeouts.final_reply_seconds.into()),
            drain_timeout: Duration::from_secs(pool.drain_seconds.into()),
            ipv4_only: pool.egress.ip_family == Some(IpFamily::Ipv4),
            sources: Arc::default(),
            mta_sts: pool.mta_sts,
            mta_sts_exceptions: Arc::default(),
            dane: pool.dane,
            ca: None,
            pool: DEFAULT_POOL_NAME.into(),
            is_restricted: pool.serves.is_some(),
            pool_limits: SharedLimits::default()
                .with_overrides(shared_limits::encode_limits(&pool.pool_limits)),
            additions: Additions::default(),
        }
    }

    /// Sets the pool's name, which is not part of its spec.
    pub(crate) fn with_pool_name(self, name: &str) -> DeliverySettings {
        DeliverySettings {
            pool: name.into(),
            ..self
        }
    }
}

impl Default for DeliverySettings {
    fn default() -> DeliverySettings {
        DeliverySettings::new(&DeliveryPoolSpec::default())
    }
}
