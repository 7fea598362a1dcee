//! Weighted turns between tenants, by start-time fair queueing (Goyal, Vin and Cheng, 1996). A tenant that had no mail for a while is
//! next, and has saved up nothing.

use std::collections::HashMap;

/// Virtual time that a message of weight 1 takes. Weights go to 1,000, so rounding costs less than a thousandth.
const MESSAGE_COST: u64 = 1 << 20;
/// Tenants that are remembered before those who are not ahead are forgotten.
const PRUNE_THRESHOLD_MIN: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct FairScheduler {
    virtual_time: u64,
    /// When each tenant's last message ends.
    finish_times: HashMap<String, u64>,
    prune_at: usize,
}

impl FairScheduler {
    /// How far a tenant is ahead of its share. The lowest goes first.
    pub(crate) fn lead(&self, tenant: &str) -> u64 {
        let end = self.finish_times.get(tenant);
        end.map_or(0, |end| end.saturating_sub(self.virtual_time))
    }

    /// A message of the tenant begins.
    pub(crate) fn charge(&mut self, tenant: &str, weight: u32) {
        let length = MESSAGE_COST / u64::from(weight.max(1));
        if let Some(end) = self.finish_times.get_mut(tenant) {
            self.virtual_time = self.virtual_time.max(*end);
            *end = self.virtual_time + length;
            return;
        }
        if self.finish_times.len() >= self.prune_at.max(PRUNE_THRESHOLD_MIN) {
            // Tenants that each send one message never move the time: move it past them.
            self.virtual_time += MESSAGE_COST;
            self.finish_times.retain(|_, end| *end > self.virtual_time);
            self.prune_at = 2 * self.finish_times.len();
        }
        self.finish_times
            .insert(tenant.to_owned(), self.virtual_time + length);
    }
}
