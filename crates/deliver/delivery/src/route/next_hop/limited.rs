//! Reports which rate limit a next hop's items are waiting for, so that the queue can display it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use lease::ItemId;
use proto::v1::ConstraintKind;

use super::{NextHopQueue, NextHopState};
use crate::attempt::DeliveryItem;

impl NextHopState {
    /// Describes the limit that holds back a tenant's mail.
    fn describe_tenant_limit(&self, tenant: &str) -> Option<String> {
        let own = self.effective_limits.rules.tenant_limit(tenant);
        // The allocator reports one binding limit per next hop. Ignore it if it is another tenant's
        // limit.
        let binding = self.share.bottleneck().filter(|binding| {
            !binding.set_by.starts_with("spec.pacing.tenants")
                || own.is_some_and(|own| own.field == binding.set_by)
        });
        if let Some(binding) = binding.filter(|one| one.kind() != ConstraintKind::NoAllocator) {
            return Some(binding.text.clone());
        }
        let declared = self.effective_limits.limits.iter().chain(own);
        let rates =
            declared.filter_map(|limit| Some((pacing::strictest_hourly_rate(limit)?, &limit.key)));
        let lowest = rates.min().map(|(per_hour, key)| {
            let (name, rate) = (
                pacing::provider_name_from_key(key),
                pacing::format_rate(per_hour),
            );
            format!("{name} is limited to {rate}")
        });
        let throttled = self.effective_limits.throttled_until;
        let throttled = throttled.map(|_| "the provider is throttling this relay".to_owned());
        let binding = binding.map(|binding| binding.text.clone());
        throttled.or(lowest).or(binding)
    }
}

impl NextHopQueue {
    /// Describes the limit that holds back a tenant's mail, if there is one.
    pub(crate) fn describe_tenant_limit(&self, tenant: &str) -> Option<String> {
        self.state().describe_tenant_limit(tenant)
    }

    /// Adds the items that wait for a limit, under the description of that limit.
    pub(crate) fn collect_rate_limited_items(
        &self,
        all: &mut BTreeMap<String, BTreeSet<ItemId>>,
        now: Instant,
    ) {
        let state = self.state();
        let is_limited = state.share.bottleneck().is_some() || !state.may_send(now);
        if !is_limited {
            return;
        }
        let mut by_tenant: BTreeMap<&str, Vec<ItemId>> = BTreeMap::new();
        for work in state.queue.iter().map(|waiting| &waiting.work) {
            by_tenant.entry(work.tenant()).or_default().push(work.item);
        }
        for (tenant, items) in by_tenant {
            if let Some(limit) = state.describe_tenant_limit(tenant) {
                all.entry(limit).or_default().extend(items);
            }
        }
    }

    /// Removes and returns the given items if they are waiting here for a connection.
    pub(crate) fn remove_waiting_items(&self, items: &BTreeSet<ItemId>) -> Vec<DeliveryItem> {
        let mut state = self.state();
        let taken = state
            .queue
            .remove_matching(|one| items.contains(&one.work.item));
        taken.into_iter().map(|waiting| waiting.work).collect()
    }
}
