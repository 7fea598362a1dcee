//! The first step of each allocator run: determines which limits apply to each site and totals
//! their usage. The totals are recomputed on every run, so a changed limit or lost node cannot
//! leave a stale count.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use proto::v1;

use super::site::Site;
use crate::feedback::ProviderThrottle;
use crate::key::{LimitState, LimitStates, Load};

pub(super) struct UsageCounter<'a> {
    pub(super) keys: &'a mut LimitStates,
    pub(super) providers: &'a mut BTreeMap<String, ProviderThrottle>,
    /// See [`crate::meter::Meter::new`].
    pub(super) predecessor_until: Option<Instant>,
    pub(super) now: Instant,
}

impl UsageCounter<'_> {
    pub(super) fn recount(&mut self, sites: &mut [&mut Site]) {
        let mut registered = HashSet::new();
        for feedback in self.providers.values_mut() {
            (feedback.open, feedback.established) = (0, 0);
        }
        for site in sites {
            let demand = &site.demand;
            site.keys.clear();
            for limit in &demand.limits {
                site.keys.push(self.register_limit(limit, &mut registered));
            }
            site.keys
                .extend(self.register_learned_limit(demand, &mut registered));
            site.slot_keys.clone_from(&site.keys);
            let permits = site.outstanding.values().sum::<u32>();
            for flow in &demand.flows {
                let Some(limit) = &flow.limit else { continue };
                let name = self.register_limit(limit, &mut registered);
                let outstanding = site.outstanding.get(&flow.tenant).copied();
                self.update_load(&name, |load| {
                    load.outstanding += outstanding.unwrap_or(0);
                    load.running = load.running.saturating_add(flow.running);
                });
                if demand.flows.len() == 1 && site.keys.is_empty() {
                    site.slot_keys.push(name);
                }
            }
            for name in &site.keys {
                self.update_load(name, |load| load.outstanding += permits);
            }
            for name in &site.slot_keys {
                self.update_load(name, |load| {
                    load.granted += site.granted;
                    load.absent += if site.is_live { 0 } else { site.granted };
                    load.charged += site.charged;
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
        let (cause, calm_from) = (&feedback.cause, feedback.backoff_until);
        let limit = v1::SharedLimit {
            key: format!("learned {}", demand.provider),
            field: match calm_from {
                Some(_) => format!("reply rule {}, after \"{}\"", cause.rule, cause.reply),
                None => "slow start".to_owned(),
            },
            connections: feedback.connections(),
            per_hour: feedback.per_hour(),
            ..Default::default()
        };
        let name = self.register_limit(&limit, registered);
        let key = self.keys.get_mut(&name)?;
        (key.is_learned, key.paused_until) = (true, calm_from);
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
        let key = self.keys.entry(name.clone());
        let key = key.or_insert_with(|| LimitState::new(self.predecessor_until, self.now));
        key.merge_limit(limit, first);
        if first {
            (key.load, key.last_referenced) = (Load::default(), self.now);
            registered.insert(name.clone());
        }
        name
    }

    fn update_load(&mut self, name: &str, count: impl FnOnce(&mut Load)) {
        if let Some(key) = self.keys.get_mut(name) {
            count(&mut key.load);
        }
    }
}
