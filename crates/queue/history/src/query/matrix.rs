//! Counter storage for aggregating a report.
//!
//! A week's report adds millions of small counts to random rows. With one byte per counter, an
//! addition touches one cache line and rarely branches. Overflow is carried to the row's
//! `EventCounts`.

use std::collections::HashMap;

use events::{CounterId, EventCounts, EventKind};
use foldhash::fast::RandomState;

#[derive(Default)]
pub struct ReportCounterMatrix {
    small: Vec<[u8; CounterId::COUNT]>,
    carried: HashMap<usize, EventCounts, RandomState>,
}

impl ReportCounterMatrix {
    pub fn add_row(&mut self) {
        self.small.push([0; CounterId::COUNT]);
    }

    #[inline]
    pub fn add_to_counter(&mut self, row: usize, counter: CounterId, count: u64) {
        let Some(small) = self.small[row].get_mut(usize::from(counter.0)) else {
            return;
        };
        let sum = count.saturating_add((*small).into());
        if let Ok(sum) = u8::try_from(sum) {
            *small = sum;
        } else {
            *small = 0;
            self.carried
                .entry(row)
                .or_default()
                .increment_counter(counter, sum);
        }
    }

    /// Adds a row of another matrix to `row`.
    pub fn merge_row(&mut self, row: usize, other: &Self, other_row: usize) {
        for (number, count) in (0..).zip(other.small[other_row]) {
            if count > 0 {
                self.add_to_counter(row, CounterId(number), count.into());
            }
        }
        if let Some(counts) = other.carried.get(&other_row) {
            self.carried.entry(row).or_default().merge(counts);
        }
    }

    pub fn accepted_count(&self, row: usize) -> u64 {
        let carried = self
            .carried
            .get(&row)
            .map_or(0, |counts| counts.count_for_kind(EventKind::Accepted));
        carried + u64::from(self.small[row][EventKind::Accepted as usize])
    }

    pub fn row_counts(&self, row: usize) -> EventCounts {
        let mut counts = self.carried.get(&row).cloned().unwrap_or_default();
        add_row_to_counts(&mut counts, self.small[row]);
        counts
    }

    pub fn total_counts(&self) -> EventCounts {
        // The `u32` sums cannot overflow: each counter is below 256, and a report has far fewer
        // than 2^24 rows.
        let mut sums = [0u32; CounterId::COUNT];
        for row in &self.small {
            sums.iter_mut()
                .zip(row)
                .for_each(|(sum, count)| *sum += u32::from(*count));
        }
        let mut total = EventCounts::default();
        add_row_to_counts(&mut total, sums);
        self.carried.values().for_each(|counts| total.merge(counts));
        total
    }
}

fn add_row_to_counts(counts: &mut EventCounts, row: [impl Into<u64>; CounterId::COUNT]) {
    for (number, count) in (0..).zip(row) {
        let count = count.into();
        if count > 0 {
            counts.increment_counter(CounterId(number), count);
        }
    }
}
