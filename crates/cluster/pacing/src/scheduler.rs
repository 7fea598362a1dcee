//! Weighted scheduling between tenants by start-time fair queueing (Goyal, Vin and Cheng, 1996). A
//! tenant that has been idle goes next, but accrues no credit.

use std::collections::HashMap;

/// Virtual time by which one message advances a tenant of weight 1 in fair queueing. Weights are at
/// most 1,000, so the rounding error is below 0.1 %.
const VIRTUAL_TIME_PER_MESSAGE: u64 = 1 << 20;
/// Minimum number of tracked tenants before those that are not ahead of their fair share are
/// pruned.
const PRUNE_THRESHOLD_MIN: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct FairScheduler {
    virtual_time: u64,
    /// Virtual finish time of each tenant's last message.
    finish_times: HashMap<String, u64>,
    prune_at: usize,
}

impl FairScheduler {
    /// Returns how far a tenant is ahead of its fair share, in virtual time. The lowest lead goes
    /// first.
    pub(crate) fn virtual_time_ahead(&self, tenant: &str) -> u64 {
        let end = self.finish_times.get(tenant);
        end.map_or(0, |end| end.saturating_sub(self.virtual_time))
    }

    /// Charges the tenant for one message.
    pub(crate) fn charge_one_message(&mut self, tenant: &str, weight: u32) {
        let length = VIRTUAL_TIME_PER_MESSAGE / u64::from(weight.max(1));
        if let Some(end) = self.finish_times.get_mut(tenant) {
            self.virtual_time = self.virtual_time.max(*end);
            *end = self.virtual_time + length;
            return;
        }
        if self.finish_times.len() >= self.prune_at.max(PRUNE_THRESHOLD_MIN) {
            // Tenants that send only one message never advance virtual time, so advance it past
            // them.
            self.virtual_time += VIRTUAL_TIME_PER_MESSAGE;
            self.finish_times.retain(|_, end| *end > self.virtual_time);
            self.prune_at = 2 * self.finish_times.len();
        }
        self.finish_times
            .insert(tenant.to_owned(), self.virtual_time + length);
    }
}
