//! Enforces the warm-up allowances of new source addresses on this node. It sends the requests of
//! [`pacing::warm_up`] to the queue, and exports the responses as metrics.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pacing::RecipientBatch;
use pacing::warm_up::{Declined, OTHER_PROVIDERS, WarmUpShare};
use parking_lot::{Mutex, MutexGuard};
use proto::v1;
use resource::WarmUp;
use rpc::QueueClient;
use util::clock::unix_ms;

use super::ClusterLimitState;
use crate::clock::now;
use crate::live_config::LiveConfig;
use crate::route::next_hop::NextHopQueue;

/// Interval for checking whether the periodic request of any allowance is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest wait that is reported for an allowance whose renewal is overdue, in milliseconds.
const WAIT_MS_MIN: u64 = 1_000;
const HOUR_MS: u64 = 60 * 60 * 1000;
const SETTING_NAME: &str = "warmUp in spec.egress.sources of the DeliveryPool";

/// Identifies a tenant's share of an allowance. It includes the settings, so that a change takes
/// effect at once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AllowanceKey {
    address: IpAddr,
    provider: Arc<str>,
    tenant: Arc<str>,
    settings: Arc<WarmUp>,
}

impl AllowanceKey {
    /// Returns `None` if the next hop has no allowance. Mail through a smart host has none, since
    /// providers see the smart host's address.
    fn of(next_hop: &NextHopQueue, tenant: &str) -> Option<AllowanceKey> {
        let (source, route) = (next_hop.source.as_ref()?, &next_hop.route);
        let settings = source.warm_up.as_ref().filter(|_| route.is_by_mx())?;
        let provider = route.known_provider_name().unwrap_or(OTHER_PROVIDERS);
        Some(AllowanceKey {
            address: source.address,
            provider: provider.into(),
            tenant: tenant.into(),
            settings: settings.clone(),
        })
    }
}

/// One tenant's share of the allowance of one source address at one provider.
#[derive(Debug)]
pub(crate) struct WarmUpAllowance {
    key: AllowanceKey,
    share: Mutex<WarmUpShare>,
    /// Held during a request to the queue, so that only one is in flight.
    request_lock: tokio::sync::Mutex<()>,
}

impl WarmUpAllowance {
    /// Locks this node's part of the allowance.
    pub(crate) fn share(&self) -> MutexGuard<'_, WarmUpShare> {
        self.share.lock()
    }

    /// Takes up to `wanted` recipients from the allowance, which `tenant_count` tenants share.
    pub(crate) async fn charge(
        &self,
        wanted: u32,
        tenant_count: u32,
        queue: &QueueClient,
    ) -> RecipientBatch {
        let mut charge = RecipientBatch::default();
        if self.share().charge(&mut charge, wanted, now()) == 0 {
            return charge;
        }
        let _turn = self.request_lock.lock().await;
        let missing = self.share().charge(&mut charge, wanted, now());
        if missing > 0 {
            let mut share = self.request(missing, tenant_count, queue).await;
            share.charge(&mut charge, wanted, now());
        }
        charge
    }

    async fn refresh_if_due(&self, tenant_count: u32, queue: &QueueClient) {
        let _turn = self.request_lock.lock().await;
        if self.share().needs_refresh(now()) {
            drop(self.request(0, tenant_count, queue).await);
        }
    }

    /// Reserves `missing` recipients and reports the recorded results. The caller must hold
    /// `request_lock`. The share is returned locked, so that no other connection takes the granted
    /// recipients before the caller does.
    async fn request(
        &self,
        missing: u32,
        tenant_count: u32,
        queue: &QueueClient,
    ) -> MutexGuard<'_, WarmUpShare> {
        let key = &self.key;
        let subject = v1::ReserveRecipientsRequest {
            account: key.provider.to_string(),
            source_address: key.address.to_string(),
            schedule: Some(v1::WarmUpSchedule {
                allowances: key.settings.allowances().to_vec(),
                max_deferral_percent: key.settings.deferral_percent_limit(),
            }),
            tenant: key.tenant.to_string(),
            tenant_count,
            ..Default::default()
        };
        let (request, sent_at) = (self.share().request(subject, missing), now());
        let response = queue.reserve_recipient_quota(request.clone()).await;
        let has_failed_before = self.share().has_failed();
        match &response {
            Ok(response) => response.warm_up.iter().for_each(|one| self.export(one)),
            // The request is repeated every few seconds, so log only the first failure.
            Err(_) if has_failed_before => {}
            Err(error) => tracing::warn!(
                source = %key.address,
                provider = %key.provider,
                %error,
                "failed to check a warm-up allowance with the queue; this address may stop sending \
                 to this provider until a check succeeds; run `postroad status` to check the queue"
            ),
        }
        let mut share = self.share();
        share.apply_response(&request, response.ok(), sent_at, now());
        share
    }

    /// Sets the allowance's metrics.
    fn export(&self, status: &v1::WarmUpStatus) {
        let labels = [
            ("source", self.key.address.to_string()),
            ("provider", self.key.provider.to_string()),
        ];
        let is_held = status.hold() == v1::WarmUpHold::Deferrals && status.allowance > 0;
        metrics::gauge!("postroad_warm_up_allowance_recipients", &labels).set(status.allowance);
        metrics::gauge!("postroad_warm_up_used_recipients", &labels).set(status.used);
        metrics::gauge!("postroad_warm_up_held_by_deferrals", &labels).set(u8::from(is_held));
    }

    /// Returns why the address may not send to the provider now, or `None` if it may.
    pub(crate) fn constraint(&self, now: Instant) -> Option<v1::Constraint> {
        let provider = match &*self.key.provider {
            OTHER_PROVIDERS => "other providers",
            name => name,
        };
        let share = self.share();
        let (text, left_ms) = match share.declined(now)? {
            Declined::Exhausted(status) => {
                let left_ms = status.more_at_ms.saturating_sub(unix_ms()).max(WAIT_MS_MIN);
                // A time of day would be ambiguous, because the wait can exceed 24 hours.
                let exception = match status.kept_for_others {
                    0 => "",
                    _ => ", except for the shares of other tenants",
                };
                let text = format!(
                    "the warm-up allowance of {} recipient(s) a day for {provider} is used \
                     up{exception} ({}); more is expected within {} hour(s)",
                    status.allowance,
                    status.describe_step(),
                    left_ms.div_ceil(HOUR_MS)
                );
                (text, left_ms)
            }
            Declined::Unavailable => {
                let text = format!(
                    "the warm-up allowance for {provider} cannot be checked; \
                     run `postroad status` to check that the control group has a leader, and \
                     `postroad upgrade` to check that storage version 6 is active"
                );
                (text, 0)
            }
        };
        Some(v1::Constraint {
            kind: v1::ConstraintKind::WarmUp.into(),
            text,
            set_by: SETTING_NAME.to_owned(),
            left_ms,
            per_hour: 0,
        })
    }
}

/// The allowances that this node has used, by source address, provider and tenant.
#[derive(Debug, Default)]
pub(crate) struct WarmUpAllowances(Mutex<HashMap<AllowanceKey, Arc<WarmUpAllowance>>>);

impl WarmUpAllowances {
    /// Returns the allowance that limits a tenant's mail for a next hop, if any. The empty name
    /// stands for the allowance as a whole.
    pub(crate) fn for_next_hop(
        &self,
        next_hop: &NextHopQueue,
        tenant: &str,
    ) -> Option<Arc<WarmUpAllowance>> {
        let key = AllowanceKey::of(next_hop, tenant)?;
        let mut all = self.0.lock();
        let allowance = all.entry(key).or_insert_with_key(|key| {
            Arc::new(WarmUpAllowance {
                key: key.clone(),
                share: Mutex::default(),
                request_lock: Default::default(),
            })
        });
        Some(allowance.clone())
    }

    /// Returns why a next hop's address may not send a tenant's mail now. The empty name stands for
    /// any tenant.
    pub(crate) fn constraint(
        &self,
        next_hop: &NextHopQueue,
        tenant: &str,
        now: Instant,
    ) -> Option<v1::Constraint> {
        let own = self.for_next_hop(next_hop, tenant)?;
        if !tenant.is_empty() {
            return own.constraint(now);
        }
        let is_same = |key: &AllowanceKey| {
            (key.address, &key.provider) == (own.key.address, &own.key.provider)
        };
        let all = self.0.lock();
        let mut shares = all.values().filter(|one| is_same(&one.key));
        shares.find_map(|one| one.constraint(now))
    }

    /// Forgets the allowances that are no longer configured, and returns the others.
    fn retain(&self, is_configured: impl Fn(&AllowanceKey) -> bool) -> Vec<Arc<WarmUpAllowance>> {
        let mut all = self.0.lock();
        for (_, removed) in all.extract_if(|key, _| !is_configured(key)) {
            removed.export(&v1::WarmUpStatus::default());
        }
        all.values().cloned().collect()
    }
}

/// Reports results to the queue and learns when an allowance is available again. Runs until the
/// future is dropped.
pub(crate) async fn refresh_allowances(
    limits: Arc<ClusterLimitState>,
    configured: Arc<LiveConfig>,
    queue: QueueClient,
) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let sources = configured.sources().unwrap_or_default();
        let all = limits.warm_ups.retain(|key| {
            let mut same = sources.iter().filter(|one| one.address == key.address);
            same.any(|source| source.warm_up.as_ref() == Some(&key.settings))
        });
        let tenant_count = limits.rules().sending_tenant_count;
        let refreshes = all
            .iter()
            .map(|one| one.refresh_if_due(tenant_count, &queue));
        futures::future::join_all(refreshes).await;
    }
}
