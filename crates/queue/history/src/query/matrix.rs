//! Counter storage for aggregating a report.
//!
//! A week's report adds millions of small counts to random rows. With one byte per counter, an
//! addition touches one cache line and rarely branches. Overflow is carried to the row's `Counts`.

use std::collections::HashMap;

use events::{Counter, Counts, Kind};
use foldhash::fast::RandomState;

#[derive(Default)]
pub struct Matrix {
    small: Vec<[u8; Counter::COUNT]>,
    carried: HashMap<usize, Counts, RandomState>,
}

impl Matrix {
    pub fn add_row(&mut self) {
        self.small.push([0; Counter::COUNT]);
    }

    #[inline]
    pub fn increase(&mut self, row: usize, counter: Counter, count: u64) {
        let Some(small) = self.small[row].get_mut(usize::from(counter.0)) else {
            return;
        };
        let sum = count.saturating_add((*small).into());
        if let Ok(sum) = u8::try_from(sum) {
            *small = sum;
        } else {
            *small = 0;
            self.carried.entry(row).or_default().increase(counter, sum);
        }
    }

    /// Adds a row of another matrix to `row`.
    pub fn merge_row(&mut self, row: usize, other: &Self, other_row: usize) {
        for (number, count) in (0..).zip(other.small[other_row]) {
            if count > 0 {
                self.increase(row, Counter(number), count.into());
            }
        }
        if let Some(counts) = other.carried.get(&other_row) {
            self.carried.entry(row).or_default().merge(counts);
        }
    }

    pub fn accepted(&self, row: usize) -> u64 {
        let carried = self
            .carried
            .get(&row)
            .map_or(0, |counts| counts.by_kind(Kind::Accepted));
        carried + u64::from(self.small[row][Kind::Accepted as usize])
    }

    pub fn counts(&self, row: usize) -> Counts {
        let mut counts = self.carried.get(&row).cloned().unwrap_or_default();
        add(&mut counts, self.small[row]);
        counts
    }

    pub fn total(&self) -> Counts {
        // The `u32` sums cannot overflow: each counter is below 256, and a report has far fewer
        // than 2^24 rows.
        let mut sums = [0u32; Counter::COUNT];
        for row in &self.small {
            sums.iter_mut()
                .zip(row)
                .for_each(|(sum, count)| *sum += u32::from(*count));
        }
        let mut total = Counts::default();
        add(&mut total, sums);
        self.carried.values().for_each(|counts| total.merge(counts));
        total
    }
}

fn add(counts: &mut Counts, row: [impl Into<u64>; Counter::COUNT]) {
    for (number, count) in (0..).zip(row) {
        let count = count.into();
        if count > 0 {
            counts.increase(Counter(number), count);
        }
    }
}
