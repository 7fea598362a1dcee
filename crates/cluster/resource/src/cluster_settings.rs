//! The settings of a RelayCluster, as nodes use them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use message::AddressDetail;

use crate::block_list_checks::BlockListChecks;
use crate::decode::{DecodeError, decode_protobuf_body};
use crate::document::{ClusterBody, DocumentKind, ReputationBody};
use crate::hostname::parse_hostname;
use crate::kind::{EventSettings, RelayClusterSpec, RetrySpec, SuppressionSettings};
use crate::pacing::PacingConfig;
use crate::pool_assignment::PoolAssignments;
use crate::pool_summary::postmaster_in;
use crate::recipient_restrictions::RecipientRestrictions;
use crate::release::Additions;
use crate::validate::{parse_quantity, parse_trusted_networks};

/// The settings of a RelayCluster. The default applies if none is declared.
#[derive(Clone, Debug, Default)]
pub struct ClusterSettings {
    /// The relay's hostname.
    pub hostname: Option<Arc<str>>,
    /// DNS servers. Empty means the system's.
    pub resolvers: Vec<SocketAddr>,
    /// The retry schedule for deferred mail.
    pub retry: RetrySchedule,
    /// How much of each email address is logged.
    pub log_addresses: AddressDetail,
    /// Which recipients may receive mail.
    pub recipient_restrictions: RecipientRestrictions,
    /// Retention of the event history.
    pub events: EventSettings,
    /// When recipients are added to the suppression list.
    pub suppression: SuppressionSettings,
    /// Thresholds for senders' bounce and complaint rates, if these are watched.
    pub reputation: Option<ReputationBody>,
    /// The built-in providers and reply rules, with the cluster's overrides.
    pub pacing: Arc<PacingConfig>,
    /// Block lists on which the relay's own addresses and domains are looked up.
    pub block_list_checks: Option<BlockListChecks>,
    /// Token endpoints of smart hosts may be at private addresses.
    pub private_token_endpoints: bool,
    /// Private networks in which webhook receivers may be.
    pub sink_networks: Vec<IpNet>,
    /// The private networks in which next hops are allowed. `None` allows all.
    pub next_hop_networks: Option<Vec<IpNet>>,
    /// Maximum lifetime of a login token. `None` uses the default.
    pub token_lifetime_max: Option<Duration>,
    /// Which DeliveryPool sends which mail, as the operator passes it on.
    pub pool_assignments: PoolAssignments,
    /// The postmaster's address, as the operator passes it on from the EdgePools.
    pub postmaster: Option<Arc<str>>,
    /// The fields that releases after 3 added.
    pub additions: Additions<RelayClusterSpec>,
}

impl ClusterSettings {
    /// Returns the tenants that have a fixed limit on their queued mail, each with its bytes.
    pub fn queue_limits(&self) -> impl Iterator<Item = (Arc<str>, u64)> {
        let limits = self.additions.get().into_iter();
        (limits.flat_map(|spec| &spec.queue_limits))
            .filter_map(|it| Some((it.tenant.as_str().into(), parse_quantity(&it.size).ok()?)))
    }

    pub(crate) fn decode(body: &[u8]) -> Result<ClusterSettings, DecodeError> {
        let body: ClusterBody = decode_protobuf_body(body)?;
        let resolvers = body.resolvers.iter().map(|text| {
            text.parse()
                .map_err(|_| DecodeError::Resolver(text.clone()))
        });
        let retry = body.retry.as_ref().map(|retry| RetrySpec {
            first_seconds: retry.first_seconds,
            max_seconds: retry.max_seconds,
            give_up_after_hours: retry.give_up_after_hours,
            delay_notice_after_hours: retry.delay_notice_after_hours,
        });
        let events = body.events.as_ref().map(|events| EventSettings {
            days: events.days,
            max_share_percent: events.max_share_percent,
        });
        let suppression = body.suppression.as_ref().map(|rule| SuppressionSettings {
            automatic: rule.automatic,
            days: rule.days,
        });
        let additions = Additions::decode(DocumentKind::RelayCluster, &body.additions)?;
        let overrides = body.pacing.clone().unwrap_or_default();
        let pacing = PacingConfig::from_body(&overrides, &additions)?;
        Ok(ClusterSettings {
            hostname: parse_hostname(&body.hostname)?.map(Into::into),
            resolvers: resolvers.collect::<Result<_, _>>()?,
            retry: RetrySchedule::from(&retry.unwrap_or_default()),
            log_addresses: match body.log_addresses {
                0 => AddressDetail::Full,
                1 => AddressDetail::Domain,
                // A newer version may add levels. Log too little rather than too much.
                _ => AddressDetail::None,
            },
            recipient_restrictions: RecipientRestrictions::from_body(&body)?,
            events: events.unwrap_or_default(),
            suppression: suppression.unwrap_or_default(),
            reputation: body.reputation,
            pacing: Arc::new(pacing),
            block_list_checks: body.block_list_checks,
            private_token_endpoints: body.private_token_endpoints,
            sink_networks: parse_trusted_networks(&body.sink_networks)?,
            next_hop_networks: (body.next_hop_networks)
                .map(|list| parse_trusted_networks(&list.networks))
                .transpose()?,
            token_lifetime_max: (body.max_token_lifetime_seconds)
                .map(|seconds| Duration::from_secs(seconds.into())),
            pool_assignments: body.delivery_pools.into_iter().collect(),
            postmaster: postmaster_in(&body.additions),
            additions,
        })
    }
}

/// The retry schedule for deferred mail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetrySchedule {
    /// Wait after the first deferral.
    pub initial_delay: Duration,
    /// The longest wait.
    pub max_delay: Duration,
    /// Age at which mail is bounced.
    pub give_up_after: Duration,
    /// Age at which a delay notification is sent, or `None` for never.
    pub delay_notice_after: Option<Duration>,
}

impl Default for RetrySchedule {
    fn default() -> RetrySchedule {
        RetrySchedule::from(&RetrySpec::default())
    }
}

impl From<&RetrySpec> for RetrySchedule {
    fn from(spec: &RetrySpec) -> RetrySchedule {
        let hours = |n: u32| Duration::from_secs(u64::from(n) * 3600);
        RetrySchedule {
            initial_delay: Duration::from_secs(spec.first_seconds.into()),
            max_delay: Duration::from_secs(spec.max_seconds.into()),
            give_up_after: hours(spec.give_up_after_hours),
            delay_notice_after: (spec.delay_notice_after_hours > 0)
                .then(|| hours(spec.delay_notice_after_hours)),
        }
    }
}
