//! The first step of each allocator run: determines which limits apply to each site (one next hop
//! on one delivery node) and totals their usage. The totals are recomputed on every run, so a
//! changed limit or lost node cannot leave a stale count.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use proto::v1;

use super::next_hop::NodeNextHopState;
use crate::limit::{LimitState, LimitStateByKey, LimitUsage};
use crate::throttle::ProviderThrottle;

pub(super) struct LimitUsageCounter<'a> {
    pub(super) limits: &'a mut LimitStateByKey,
    pub(super) providers: &'a mut BTreeMap<String, ProviderThrottle>,
    /// Time until which permits from the previous allocator may still be used, if there was one.
    /// See [`crate::meter::RateMeter::new`].
    pub(super) predecessor_until: Option<Instant>,
    pub(super) now: Instant,
}

impl LimitUsageCounter<'_> {
    pub(super) fn recompute_limit_usage(&mut self, sites: &mut [&mut NodeNextHopState]) {
        let mut registered = HashSet::new();
        for feedback in self.providers.values_mut() {
            (feedback.open, feedback.established) = (0, 0);
        }
        for site in sites {
            let demand = &site.demand;
            site.limit_keys.clear();
            for limit in &demand.limits {
                site.limit_keys
                    .push(self.register_limit(limit, &mut registered));
            }
            site.limit_keys
                .extend(self.register_learned_limit(demand, &mut registered));
            site.connection_limit_keys.clone_from(&site.limit_keys);
            let permits = site.outstanding_permits.values().sum::<u32>();
            for flow in &demand.flows {
                let Some(limit) = &flow.limit else { continue };
                let name = self.register_limit(limit, &mut registered);
                let outstanding = site.outstanding_permits.get(&flow.tenant).copied();
                self.update_limit_usage(&name, |load| {
                    load.outstanding_permits += outstanding.unwrap_or(0);
                    load.running = load.running.saturating_add(flow.running);
                });
                if demand.flows.len() == 1 && site.limit_keys.is_empty() {
                    site.connection_limit_keys.push(name);
                }
            }
            for name in &site.limit_keys {
                self.update_limit_usage(name, |load| load.outstanding_permits += permits);
            }
            for name in &site.connection_limit_keys {
                self.update_limit_usage(name, |load| {
                    load.granted_slots += site.granted_slots;
                    load.silent_node_slots += if site.is_live { 0 } else { site.granted_slots };
                    load.charged_slots += site.charged_slots;
                });
            }
        }
    }

    /// Registers the limit derived from the provider's replies and slow start, and returns its key.
    fn register_learned_limit(
        &mut self,
        demand: &v1::SiteDemand,
        registered: &mut HashSet<Arc<str>>,
    ) -> Option<Arc<str>> {
        let feedback = self.providers.get_mut(&demand.provider)?;
        if !demand.slow_start && !feedback.is_throttled() {
            return None;
        }
        feedback.open += demand.open;
        feedback.established += demand.standing;
        feedback.last_active = self.now;
        let (cause, backoff_until) = (&feedback.cause, feedback.backoff_until);
        let limit = v1::SharedLimit {
            key: format!("learned {}", demand.provider),
            field: match backoff_until {
                Some(_) => format!("reply rule {}, after \"{}\"", cause.rule, cause.reply),
                None => "slow start".to_owned(),
            },
            connections: feedback.allowed_connections(),
            per_hour: feedback.learned_rate_per_hour(),
            ..Default::default()
        };
        let name = self.register_limit(&limit, registered);
        let key = self.limits.get_mut(&name)?;
        (key.is_learned, key.paused_until) = (true, backoff_until);
        Some(name)
    }

    fn register_limit(
        &mut self,
        limit: &v1::SharedLimit,
        registered: &mut HashSet<Arc<str>>,
    ) -> Arc<str> {
        let known = registered.get(&*limit.key).cloned();
        let first = known.is_none();
        let name = known.unwrap_or_else(|| limit.key.as_str().into());
        let key = self.limits.entry(name.clone());
        let key = key.or_insert_with(|| LimitState::new(self.predecessor_until, self.now));
        key.merge_reported_limit(limit, first);
        if first {
            (key.load, key.last_referenced) = (LimitUsage::default(), self.now);
            registered.insert(name.clone());
        }
        name
    }

    fn update_limit_usage(&mut self, name: &str, count: impl FnOnce(&mut LimitUsage)) {
        if let Some(key) = self.limits.get_mut(name) {
            count(&mut key.load);
        }
    }
}
