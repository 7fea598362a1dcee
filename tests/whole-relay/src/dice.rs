//! Seeded choices. Each part of a run has a label and its own random numbers, so leaving one part
//! out does not change the others.

use std::cell::RefCell;
use std::collections::BTreeSet;

/// A stream of random numbers (SplitMix64). It is written here so that no update of a dependency
/// changes what a seed means.
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64, label: &str) -> Dice {
        let mut dice = Dice(seed);
        for byte in label.bytes() {
            dice.0 = dice.roll() ^ u64::from(byte);
        }
        dice
    }

    fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub fn below(&mut self, end: usize) -> usize {
        (self.roll() % end as u64) as usize
    }

    pub fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }
}

/// Everything that determines the configurations and steps of a run.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// The seed of all choices.
    pub seed: u64,
    /// If set, the optional parts with other labels are left out.
    pub only: Option<BTreeSet<String>>,
    drawn: RefCell<BTreeSet<String>>,
}

impl Recipe {
    /// Returns the recipe of a seed, with all of its parts or only some.
    pub fn new(seed: u64, only: Option<BTreeSet<String>>) -> Recipe {
        Recipe {
            seed,
            only,
            drawn: RefCell::default(),
        }
    }

    /// Decides whether the run has an optional part, and returns the dice for its details.
    pub(crate) fn part(&self, label: &str, percent: usize) -> Option<Dice> {
        self.part_in_version(label, percent, 0)
    }

    /// Like [`Recipe::part`]. Each version of the configuration draws a fifth of its parts anew.
    pub(crate) fn part_in_version(
        &self,
        label: &str,
        percent: usize,
        version: usize,
    ) -> Option<Dice> {
        let changes =
            |at: &usize| Dice::new(self.seed, &format!("{label} changes {at}")).chance(20);
        let since = (1..=version).rfind(changes).unwrap_or(0);
        let mut dice = Dice::new(self.seed, &format!("{label} {since}"));
        let is_wanted = self.only.as_ref().is_none_or(|only| only.contains(label));
        (is_wanted && dice.chance(percent)).then(|| {
            self.drawn.borrow_mut().insert(label.to_owned());
            dice
        })
    }

    /// Returns the labels of the parts that have been drawn.
    pub(crate) fn drawn(&self) -> Vec<String> {
        self.drawn.borrow().iter().cloned().collect()
    }
}
