//! While memory is full and the scan is stalled, the sweep repeatedly reads from the cursor to the
//! present and offers due items to the reserve. This keeps one tenant's paused backlog from hiding
//! other tenants' mail.
//!
//! The sweep moves neither the cursor nor any span. Rows that the reserve rejects are left to the
//! next pass or the scan.

use super::lane::Head;
use super::lanes::Inserted;
use super::load::{lane_of, next_key};
use super::{SURVEY_EVERY_MS, SURVEY_ROWS, Scheduler};
use crate::{DueKey, Rows, Timestamp};

/// Cluster time between passes, in ms. Short compared to a retry interval, yet a long pause does
/// not keep the thread reading.
const SWEEP_PASS_INTERVAL_MS: u64 = 5_000;

/// The sweep's progress.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The current pass's resume position and last minute. Kept while the scan moves, since it may
    /// soon stall again.
    pass: Option<(DueKey, u64)>,
    /// Earliest time of the next step.
    next: Timestamp,
}

impl Scheduler {
    /// Returns when the next sweep step is due, or `None` if the scan is not stalled.
    pub(super) fn next_sweep(&self) -> Option<Timestamp> {
        let cursor = self.stalled_on.and(self.cursor.as_ref())?;
        let first_due = Timestamp(cursor.minute.saturating_mul(60_000));
        Some(self.sweep.next.max(first_due))
    }

    pub(super) fn is_sweep_due(&self) -> bool {
        self.next_sweep().is_some_and(|next| next <= self.now)
    }

    /// Runs one sweep step, of the same size as a survey step.
    pub(super) fn run_sweep(&mut self, rows: &mut impl Rows, budget: &mut usize) {
        let Some(cursor) = &self.cursor else { return };
        let (from, last_minute) = match self.sweep.pass.take() {
            Some((from, minute)) if minute >= cursor.minute => (from.max(cursor.clone()), minute),
            _ => (cursor.clone(), self.now.0 / 60_000),
        };
        let mut page = rows.due().range(Some(&from), SURVEY_ROWS);
        *budget = budget.saturating_sub(page.len() + 1);
        page.retain(|(key, _)| key.minute <= last_minute);
        for (key, _) in &page {
            if key.due > self.now || self.is_tracked(&key.item) {
                continue;
            }
            let lane = lane_of(rows, key, budget);
            if let Inserted::Ready(id) = self.lanes.insert_swept(&lane, Head::from_key(key)) {
                self.offer(id);
            }
        }
        let last = page.get(SURVEY_ROWS - 1);
        self.sweep.pass = last.map(|(key, _)| (next_key(key.clone()), last_minute));
        self.sweep.next = self.now.plus(match last {
            Some(_) => SURVEY_EVERY_MS,
            None => SWEEP_PASS_INTERVAL_MS,
        });
    }
}
