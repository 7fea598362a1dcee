//! Decides the allowance of a new source address at one provider. Performs no I/O.
//!
//! A schedule is a list of *steps*. Each step has an *allowance*, the number of recipients that may
//! be sent in any 24 hours. A *day* starts when a delivery node reserves recipients and lasts 24
//! hours, so time without mail does not count. If a day had enough deliveries and few deferrals,
//! the warm-up moves to the next step.

mod shares;

use pacing::warm_up::add_results;
use proto::v1::{ReserveRecipientsRequest, WarmUpHold, WarmUpProgress, WarmUpStatus};

use crate::recipient_quota::{self, QuotaReservationResult};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A warm-up starts again after this long without mail, as SendGrid advises for an idle address.
const IDLE_MS_MAX: u64 = 30 * DAY_MS;
/// Percentage of the allowance that must be delivered in a day to complete the current step. The
/// allowance thus stays near a volume that the provider has really seen.
const DELIVERED_PERCENT_MIN: u64 = 50;

/// Returns whether the address has been idle for so long that its warm-up must start again.
pub fn has_expired(progress: &WarmUpProgress, now_ms: u64) -> bool {
    now_ms.saturating_sub(progress.last_used_ms) >= IDLE_MS_MAX
}

/// Records a request's results and reserves its recipients. Returns how many are granted, and the
/// progress to store.
pub fn reserve(
    mut progress: WarmUpProgress,
    request: &ReserveRecipientsRequest,
    now_ms: u64,
) -> (u32, WarmUpProgress) {
    if has_expired(&progress, now_ms) {
        progress = WarmUpProgress::default();
    }
    progress.source_address.clone_from(&request.source_address);
    progress.provider.clone_from(&request.account);
    progress.schedule.clone_from(&request.schedule);
    let results = request.results.unwrap_or_default();
    let has_results = results != Default::default();
    if allowance(&progress).is_some() {
        add_results(progress.results.get_or_insert_default(), results);
        end_day_if_over(&mut progress, now_ms);
    }
    let Some(limit) = allowance(&progress) else {
        // The warm-up is complete. Record its use only once a day, which is enough to keep it from
        // expiring and needs few writes.
        if has_results && now_ms.abs_diff(progress.last_used_ms) >= DAY_MS {
            progress.last_used_ms = now_ms;
        }
        return (0, progress);
    };
    let mut granted = 0;
    let reserved = progress.reserved.clone().unwrap_or_default();
    let unused = limit.saturating_sub(recipient_quota::used(&reserved, now_ms));
    let available = shares::share_of(&progress, request, unused, now_ms).available;
    if let QuotaReservationResult::Some(recipients, reserved) =
        recipient_quota::reserve(reserved, limit, request.wanted.min(available), now_ms)
    {
        (granted, progress.reserved) = (recipients, Some(reserved));
    }
    if request.wanted > 0 && !request.tenant.is_empty() {
        let ran_out = granted == available;
        shares::record(&mut progress, &request.tenant, granted, ran_out, now_ms);
    }
    if granted > 0 && progress.day_started_ms == 0 {
        progress.day_started_ms = now_ms;
    }
    if granted > 0 || has_results {
        progress.last_used_ms = now_ms;
    }
    (granted, progress)
}

/// Returns what nodes and administrators are told about a warm-up, and about the share of the
/// tenant that `request` names, if any.
pub fn status(
    mut progress: WarmUpProgress,
    request: &ReserveRecipientsRequest,
    now_ms: u64,
) -> WarmUpStatus {
    end_day_if_over(&mut progress, now_ms);
    let reserved = progress.reserved.as_ref();
    let schedule = progress.schedule.as_ref();
    let steps = schedule.map_or(0, |schedule| schedule.allowances.len() as u32);
    let allowance = allowance(&progress).unwrap_or(0);
    let used = reserved.map_or(0, |reserved| recipient_quota::used(reserved, now_ms));
    let share = shares::share_of(&progress, request, allowance.saturating_sub(used), now_ms);
    let is_rest_kept = share.available == 0 && share.kept_for_others > 0;
    let release_ms = is_rest_kept.then(|| shares::next_release_ms(&progress, now_ms));
    WarmUpStatus {
        completed_steps: progress.completed_steps.min(steps),
        steps,
        allowance,
        used,
        used_by_tenant: share.used,
        kept_for_others: share.kept_for_others,
        results: progress.results,
        hold: progress.hold,
        more_at_ms: exhausted_until(&progress, now_ms)
            .or(release_ms)
            .unwrap_or(0),
        source_address: progress.source_address,
        provider: progress.provider,
    }
}

/// Returns the current step's allowance, or `None` if all steps are completed.
fn allowance(progress: &WarmUpProgress) -> Option<u32> {
    let allowances = &progress.schedule.as_ref()?.allowances;
    allowances.get(progress.completed_steps as usize).copied()
}

/// Returns why the day's results so far would not complete the step, or `Unspecified` if they
/// would.
fn judge_day(progress: &WarmUpProgress) -> WarmUpHold {
    let results = progress.results.unwrap_or_default();
    let (delivered, deferred) = (u64::from(results.delivered), u64::from(results.deferred));
    let schedule = progress.schedule.as_ref();
    let percent_max = schedule.map_or(0, |schedule| schedule.max_deferral_percent.min(100));
    let allowance = u64::from(allowance(progress).unwrap_or(0));
    if deferred * 100 > (delivered + deferred) * u64::from(percent_max) {
        WarmUpHold::Deferrals
    } else if delivered * 100 < allowance * DELIVERED_PERCENT_MIN {
        WarmUpHold::LowVolume
    } else {
        WarmUpHold::Unspecified
    }
}

/// If the current day has lasted 24 hours, completes or repeats the step and clears the results.
fn end_day_if_over(progress: &mut WarmUpProgress, now_ms: u64) {
    // If an earlier leader's clock was ahead, the start lies in the future. Move it to now, so that
    // the warm-up does not stall until that date.
    progress.day_started_ms = progress.day_started_ms.min(now_ms);
    if progress.day_started_ms == 0 || now_ms - progress.day_started_ms < DAY_MS {
        return;
    }
    let hold = judge_day(progress);
    progress.set_hold(hold);
    progress.completed_steps += u32::from(hold == WarmUpHold::Unspecified);
    (progress.day_started_ms, progress.results) = (0, Some(Default::default()));
}

/// If the allowance is used up, returns when a reservation expires or the next step is due.
fn exhausted_until(progress: &WarmUpProgress, now_ms: u64) -> Option<u64> {
    let reserved = progress.reserved.clone().unwrap_or_default();
    let QuotaReservationResult::RetryAt(expiry_ms) =
        recipient_quota::reserve(reserved, allowance(progress)?, 1, now_ms)
    else {
        return None;
    };
    let will_grow = progress.day_started_ms > 0 && judge_day(progress) == WarmUpHold::Unspecified;
    let next_step_ms = will_grow.then_some(progress.day_started_ms + DAY_MS);
    Some(expiry_ms.min(next_step_ms.unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use proto::v1::{WarmUpResults, WarmUpSchedule};

    use super::*;

    const START_MS: u64 = 20_000 * DAY_MS;

    /// Reserves recipients on a day, reports their results, and returns how many were granted.
    fn send(progress: &mut WarmUpProgress, day: u64, delivered: u32, deferred: u32) -> u32 {
        let mut request = ReserveRecipientsRequest {
            wanted: delivered,
            schedule: Some(WarmUpSchedule {
                allowances: vec![100, 200],
                max_deferral_percent: 10,
            }),
            ..Default::default()
        };
        let now_ms = START_MS + day * DAY_MS;
        let (granted, reserved) = reserve(progress.clone(), &request, now_ms);
        request.wanted = 0;
        request.results = Some(WarmUpResults {
            delivered,
            deferred,
        });
        *progress = reserve(reserved, &request, now_ms).1;
        granted
    }

    fn status_on(progress: &WarmUpProgress, day: u64) -> WarmUpStatus {
        status(
            progress.clone(),
            &Default::default(),
            START_MS + day * DAY_MS,
        )
    }

    #[test]
    fn step_needs_half_the_allowance_and_few_deferrals() {
        for (delivered, deferred, allowance, hold) in [
            (50, 0, 200, WarmUpHold::Unspecified),
            (49, 0, 100, WarmUpHold::LowVolume),
            (90, 10, 200, WarmUpHold::Unspecified),
            (90, 11, 100, WarmUpHold::Deferrals),
        ] {
            let mut progress = WarmUpProgress::default();
            send(&mut progress, 0, delivered, deferred);
            assert_eq!(status_on(&progress, 0).allowance, 100);
            // Days without mail do not advance the warm-up.
            for day in [1, 20] {
                let status = status_on(&progress, day);
                assert_eq!((status.allowance, status.hold()), (allowance, hold));
            }
        }
    }

    #[test]
    fn exhausted_allowance_names_the_next_step_or_the_expiry() {
        for (deferred, hours) in [(0, 24), (50, 26)] {
            let mut progress = WarmUpProgress::default();
            send(&mut progress, 0, 100, deferred);
            let more_at_ms = status_on(&progress, 0).more_at_ms;
            assert_eq!(more_at_ms, START_MS + hours * DAY_MS / 24);
        }
    }

    #[test]
    fn completed_warm_up_lasts_until_the_address_is_idle_for_a_month() {
        let mut progress = WarmUpProgress::default();
        assert_eq!(send(&mut progress, 0, 100, 0), 100);
        assert_eq!(send(&mut progress, 2, 200, 0), 200);
        for day in [4, 30, 59] {
            send(&mut progress, day, 1_000, 0);
            assert_eq!(status_on(&progress, day).allowance, 0);
        }
        assert_eq!(send(&mut progress, 89, 1_000, 0), 100);
    }

    #[test]
    fn day_from_a_fast_clock_ends_a_day_after_the_correction() {
        let mut progress = WarmUpProgress::default();
        send(&mut progress, 300, 100, 0);
        assert_eq!(send(&mut progress, 0, 1, 0), 0);
        assert_eq!(status_on(&progress, 1).allowance, 200);
    }
}
