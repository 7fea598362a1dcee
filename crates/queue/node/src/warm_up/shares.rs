//! Divides a warm-up allowance among tenants. Performs no I/O.
//!
//! A recipient cannot be taken back, so fairness means keeping some for tenants that may ask later.
//! Tenants that have recently run out get equal shares, and each leaves a part for those that have
//! not. What is kept shrinks with each hour of the day, so that little of the allowance is wasted.

use proto::v1::{ReserveRecipientsRequest, WarmUpProgress, WarmUpTenant};

use super::DAY_MS;
use crate::recipient_quota::{self, QuotaReservationResult};

const HOUR_MS: u64 = DAY_MS / 24;
/// A tenant leaves what it could otherwise have, divided by this value, for the quiet tenants.
const QUIET_PART_DIVISOR: u64 = 5;
/// How long a tenant that ran out is assumed to have more mail. It outlasts the 26 hours for which
/// recipients count, so that the tenant keeps its share when they stop counting.
const BACKLOG_ASSUMED_MS: u64 = 2 * DAY_MS;
/// Maximum tenants whose use is stored, at up to 450 bytes each, so that the progress fits in a
/// config document. The smallest users are forgotten first.
const TENANTS_MAX: usize = 64;

/// One tenant's part of an allowance, in recipients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantShare {
    pub used: u32,
    /// What the tenant may reserve now.
    pub available: u32,
    /// The rest of the unused allowance.
    pub kept_for_others: u32,
}

fn used_by(tenant: &WarmUpTenant, now_ms: u64) -> u32 {
    let reserved = tenant.reserved.as_ref();
    reserved.map_or(0, |reserved| recipient_quota::used(reserved, now_ms))
}

fn has_backlog(tenant: &WarmUpTenant, now_ms: u64) -> bool {
    tenant.ran_out_ms > 0 && now_ms.abs_diff(tenant.ran_out_ms) < BACKLOG_ASSUMED_MS
}

fn hours_into_day(progress: &WarmUpProgress, now_ms: u64) -> u64 {
    match progress.day_started_ms {
        0 => 0,
        started_ms => (now_ms.saturating_sub(started_ms) / HOUR_MS).min(23),
    }
}

/// Returns when less will be kept for other tenants.
pub fn next_release_ms(progress: &WarmUpProgress, now_ms: u64) -> u64 {
    match progress.day_started_ms {
        0 => now_ms + HOUR_MS,
        started_ms => started_ms + (hours_into_day(progress, now_ms) + 1) * HOUR_MS,
    }
}

/// Returns the share of the request's tenant, given that `unused` recipients are left for all.
pub fn share_of(
    progress: &WarmUpProgress,
    request: &ReserveRecipientsRequest,
    unused: u32,
    now_ms: u64,
) -> TenantShare {
    let is_own = |tenant: &&WarmUpTenant| tenant.name == request.tenant;
    let own = progress.tenants.iter().find(is_own);
    let used = own.map_or(0, |own| used_by(own, now_ms));
    let rivals = progress.tenants.iter();
    let rivals = rivals.filter(|it| !is_own(it) && has_backlog(it, now_ms));
    let mut rivals: Vec<u64> = rivals.map(|it| used_by(it, now_ms).into()).collect();
    rivals.sort_unstable();

    let attainable = u64::from(unused) + u64::from(used);
    let for_quiet = match request.tenant_count as usize > rivals.len() + 1 {
        true => attainable.div_ceil(QUIET_PART_DIVISOR),
        false => 0,
    };
    // Only the rivals that have used less than an equal share take part in the division.
    let (mut divided, mut sharers) = (attainable - for_quiet, 1);
    for &used in &rivals {
        if used < divided / sharers {
            (divided, sharers) = (divided + used, sharers + 1);
        }
    }
    let equal_share = divided / sharers;
    let for_rivals = rivals.iter().map(|used| equal_share.saturating_sub(*used));
    let hours_left = 24 - hours_into_day(progress, now_ms);
    let kept = ((for_quiet + for_rivals.sum::<u64>()) * hours_left).div_ceil(24);

    // A tenant's first recipient is never kept for others, however small the allowance.
    let kept_max = match (request.tenant.is_empty(), used) {
        (true, _) => 0,
        (false, 0) => unused.saturating_sub(1),
        (false, _) => unused,
    };
    let kept_for_others = kept.min(kept_max.into()) as u32;
    TenantShare {
        used,
        available: unused - kept_for_others,
        kept_for_others,
    }
}

/// Records that a tenant was granted recipients, and whether that used up its share.
pub fn record(progress: &mut WarmUpProgress, name: &str, granted: u32, ran_out: bool, now_ms: u64) {
    let tenants = &mut progress.tenants;
    let place = tenants.iter().position(|tenant| tenant.name == name);
    let mut own = place.map_or_else(WarmUpTenant::default, |place| tenants.remove(place));
    name.clone_into(&mut own.name);
    let before = own.reserved.clone().unwrap_or_default();
    if let QuotaReservationResult::Some(_, after) =
        recipient_quota::reserve(before, u32::MAX, granted, now_ms)
    {
        own.reserved = Some(after);
    }
    // Whole hours, so that repeated refusals change nothing and need no write.
    if ran_out {
        own.ran_out_ms = now_ms / HOUR_MS * HOUR_MS;
    }
    tenants.retain(|tenant| used_by(tenant, now_ms) > 0 || has_backlog(tenant, now_ms));
    if tenants.len() >= TENANTS_MAX {
        tenants.sort_by_key(|it| std::cmp::Reverse((has_backlog(it, now_ms), used_by(it, now_ms))));
        tenants.truncate(TENANTS_MAX - 1);
    }
    tenants.push(own);
    tenants.sort_by(|a, b| a.name.cmp(&b.name));
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::v1::WarmUpSchedule;

    use super::super::{reserve, status};
    use super::*;

    const START_MS: u64 = 20_000 * DAY_MS;

    /// An address whose allowance never grows.
    struct Address {
        progress: WarmUpProgress,
        request: ReserveRecipientsRequest,
    }

    impl Address {
        fn new(allowance: u32, tenant_count: u32) -> Address {
            let schedule = WarmUpSchedule {
                allowances: vec![allowance; resource::WARM_UP_STEPS_MAX],
                max_deferral_percent: 10,
            };
            Address {
                progress: WarmUpProgress::default(),
                request: ReserveRecipientsRequest {
                    schedule: Some(schedule),
                    tenant_count,
                    ..Default::default()
                },
            }
        }

        fn take(&mut self, tenant: &str, wanted: u32, hour: u64) -> u32 {
            (self.request.tenant, self.request.wanted) = (tenant.into(), wanted);
            let before = std::mem::take(&mut self.progress);
            let (granted, after) = reserve(before, &self.request, START_MS + hour * HOUR_MS);
            self.progress = after;
            granted
        }
    }

    #[test]
    fn a_relays_only_tenant_gets_everything_at_once() {
        assert_eq!(Address::new(100, 1).take("shop", 500, 0), 100);
        assert_eq!(Address::new(100, 2).take("", 500, 0), 100);
    }

    #[test]
    fn campaigns_leave_room_for_each_quiet_tenant() {
        let mut address = Address::new(100, 3);
        let granted = ["shop", "blog", "bank"].map(|tenant| address.take(tenant, 500, 0));
        assert_eq!(granted, [80, 16, 4]);
        let mut address = Address::new(2, 9);
        let granted = ["shop", "bank"].map(|tenant| address.take(tenant, 5, 0));
        assert_eq!(granted, [1, 1]);
    }

    #[test]
    fn what_quiet_tenants_do_not_use_is_released_during_the_day() {
        let mut address = Address::new(1_200, 2);
        assert_eq!(address.take("shop", 5_000, 0), 960);
        let status = status(address.progress.clone(), &address.request, START_MS);
        assert_eq!(
            (status.kept_for_others, status.more_at_ms),
            (240, START_MS + HOUR_MS)
        );
        assert!((1..24).all(|hour| address.take("shop", 5_000, hour) == 10));
        assert_eq!(address.take("bank", 1, 23), 1);
    }

    #[test]
    fn tenants_with_a_backlog_get_equal_shares_whoever_asks_first() {
        let mut address = Address::new(1_000, 2);
        let mut sums = [0, 0];
        for hour in 0..10 * 26 {
            let granted = ["shop", "blog"].map(|tenant| address.take(tenant, 5_000, hour));
            if hour >= 26 {
                sums = [sums[0] + granted[0], sums[1] + granted[1]];
            }
        }
        assert!(sums[0] + sums[1] >= 8_800, "{sums:?}");
        assert!(sums[0].abs_diff(sums[1]) < 500, "{sums:?}");
    }

    #[test]
    fn the_progress_of_many_tenants_fits_in_a_document() {
        let mut address = Address::new(u32::MAX, 1_000);
        for hour in 0..27 {
            for tenant in (0..TENANTS_MAX).chain([100 + hour as usize]) {
                address.take(&format!("{tenant:063}"), 1 << 20, hour);
            }
        }
        assert_eq!(address.progress.tenants.len(), TENANTS_MAX);
        assert!(address.progress.encoded_len() < queue::config::BODY_BYTES_MAX);
    }
}
