//! Computes how much of the disk the mail event history may use, and updates its metrics.

use std::sync::atomic::Ordering;

use history::{HistoryStatistics, RetentionLimits};
use metrics::{counter, gauge};

use crate::history_service::handle::{History, HistoryRetentionSettings};

/// Percentage of the disk that the event history leaves free for mail, so that the history shrinks
/// before a burst of mail is rejected.
const FREE_SPACE_MARGIN_PERCENT: u64 = 5;
/// Upper bound in bytes on the disk space that the event history leaves free for mail. Enough for
/// seconds of mail at any disk's write rate.
const FREE_SPACE_MARGIN_BYTES_MAX: u64 = 1 << 30;
/// Granularity in bytes of the history's disk budget, so that the budget does not change with every
/// message. The history may keep this much even on a full disk.
const BUDGET_GRANULARITY_BYTES: u64 = 1 << 20;

/// Capacity and free space of the queue's disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// Total size, or 0 if not yet known.
    pub limit: u64,
    /// Bytes that can be written before mail is rejected.
    pub available: u64,
}

/// Computes the retention limits. `used` is the history's size in bytes when the disk was measured.
fn compute_retention_limits(
    settings: Option<HistoryRetentionSettings>,
    disk: DiskSpace,
    used: u64,
) -> RetentionLimits {
    let (days, percent) = settings.map_or((u32::MAX, 100), |it| {
        (it.days, it.max_share_percent.min(100))
    });
    if disk.limit == 0 {
        return RetentionLimits {
            days,
            max_bytes: u64::MAX,
        };
    }
    let margin = (disk.limit / 100 * FREE_SPACE_MARGIN_PERCENT).min(FREE_SPACE_MARGIN_BYTES_MAX);
    let steps = ((used + disk.available).saturating_sub(margin) / BUDGET_GRANULARITY_BYTES).max(1);
    RetentionLimits {
        days,
        max_bytes: (steps * BUDGET_GRANULARITY_BYTES).min(disk.limit / 100 * u64::from(percent)),
    }
}

impl History {
    /// Updates the history's retention limits from the settings and free disk space, and updates
    /// the metrics. `previous` is the result of the last call.
    pub(crate) fn apply_disk_budget(
        &self,
        disk: DiskSpace,
        previous: HistoryStatistics,
    ) -> HistoryStatistics {
        let Ok(store) = self.store() else {
            return previous;
        };
        let now = store.statistics();
        // Use the larger of the current and previous history size: the disk may have been measured
        // before the last deletion, whose bytes must not be subtracted twice.
        let limits = compute_retention_limits(
            *self.config.settings.borrow(),
            disk,
            now.disk_bytes.max(previous.disk_bytes),
        );
        if limits.days == 0 {
            for shard in store.shard_numbers() {
                self.record_skipped_while_disabled(shard, store.last_log_index(shard));
            }
        }
        store.set_retention(limits);
        self.enabled.store(limits.days > 0, Ordering::Release);

        let more = |read_counter: fn(&HistoryStatistics) -> u64| {
            read_counter(&now).saturating_sub(read_counter(&previous))
        };
        counter!("postroad_events_written_total").increment(more(|it| it.appended));
        counter!("postroad_events_backfilled_total").increment(more(|it| it.imported));
        counter!("postroad_events_lost_total", "cause" => "overflow")
            .increment(more(|it| it.lost_to_overflow));
        counter!("postroad_events_lost_total", "cause" => "write")
            .increment(more(|it| it.lost_to_write_errors));
        counter!("postroad_events_lost_total", "cause" => "damage")
            .increment(more(|it| it.lost_to_damage));
        let gaps = store.shard_numbers().into_iter().map(|shard| {
            let gaps = store.missing_log_ranges(shard).into_iter();
            gaps.filter(|gap| !self.start.is_before_start(shard, *gap.start(), *gap.end()))
                .count()
        });
        gauge!("postroad_history_gaps").set(gaps.sum::<usize>() as f64);
        gauge!("postroad_history_events").set(now.events as f64);
        gauge!("postroad_history_bytes").set(now.disk_bytes as f64);
        gauge!("postroad_history_limit_bytes").set(limits.max_bytes.min(disk.limit) as f64);
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_shrinks_before_mail_is_refused() {
        let settings = Some(HistoryRetentionSettings {
            days: 7,
            max_share_percent: 15,
        });
        let mib = |settings, room: u64, used: u64| {
            let disk = DiskSpace {
                limit: 1_000 << 20,
                available: room << 20,
            };
            compute_retention_limits(settings, disk, used << 20).max_bytes >> 20
        };
        assert_eq!(mib(settings, 800, 0), 150);
        assert_eq!(mib(settings, 50, 150), 150);
        assert_eq!(mib(settings, 20, 150), 120);
        assert_eq!(
            mib(settings, 50, 120),
            120,
            "it stops once the margin is free"
        );
        assert_eq!(mib(settings, 0, 30), 1);
        assert_eq!(
            mib(None, 400, 400),
            750,
            "a restart deletes nothing by default limits"
        );
    }
}
