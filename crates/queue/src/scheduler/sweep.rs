//! The sweep: while memory is full and the scan stands still, it reads from the cursor to the present, again and again, and
//! offers what is due to the reserve. So one tenant's paused backlog does not hide the others' waiting mail.
//!
//! It moves neither the cursor nor a span: what the reserve does not take is left to the next pass, or to the scan.

use super::lane::Head;
use super::lanes::Inserted;
use super::load::{lane_of, next_key};
use super::{SURVEY_EVERY_MS, SURVEY_ROWS, Scheduler};
use crate::{DueKey, Rows, Timestamp};

/// Cluster time between two passes, ms: little beside a retry interval, and a long pause does not keep the thread reading.
const SWEEP_PASS_INTERVAL_MS: u64 = 5_000;

/// How far it has come.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Where the pass goes on, and its last minute. It is kept while the scan moves, which may soon stand still again.
    pass: Option<(DueKey, u64)>,
    /// No step is taken before.
    next: Timestamp,
}

impl Scheduler {
    /// When the next step is to be taken; `None`: the scan has room.
    pub(super) fn next_sweep(&self) -> Option<Timestamp> {
        let cursor = self.stalled_on.and(self.cursor.as_ref())?;
        let first_due = Timestamp(cursor.minute.saturating_mul(60_000));
        Some(self.sweep.next.max(first_due))
    }

    pub(super) fn is_sweep_due(&self) -> bool {
        self.next_sweep().is_some_and(|next| next <= self.now)
    }

    /// One step, as long as one of the survey.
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
