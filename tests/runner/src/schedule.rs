//! Parses `tests/schedule.txt`, which lists each test's resource requirements and describes its own
//! format.

use anyhow::{Context, Result, bail};

/// One core, in the unit of [`Requirements::cpu`].
pub const FULL_CORE_PERCENT: u32 = 100;

/// A test's resource requirements and start order.
#[derive(Clone, Copy, Debug)]
pub struct Requirements {
    /// Expected CPU use, in percent of one core.
    pub cpu: u32,
    /// The test must run exclusively.
    pub exclusive: bool,
    pub root: bool,
    /// The test is a benchmark, so `--all` skips it.
    pub measurement: bool,
    /// The test belongs to the Kubernetes suite, run by `tests/cluster/run`.
    pub kubernetes: bool,
    /// Tests with a lower rank start earlier.
    pub rank: usize,
}

/// The rules of the schedule, in order.
pub struct Schedule(Vec<(String, Requirements)>);

impl Schedule {
    pub fn parse(text: &str) -> Result<Schedule> {
        let mut rules = Vec::new();
        for (rank, line) in text.lines().enumerate() {
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let Some(prefix) = words.next() else { continue };
            let mut needs = Requirements {
                rank,
                ..Requirements::DEFAULT
            };
            for word in words {
                match word {
                    "alone" => needs.exclusive = true,
                    "root" => needs.root = true,
                    "measurement" => needs.measurement = true,
                    "kubernetes" => needs.kubernetes = true,
                    _ => {
                        let percent = word.strip_suffix('%').and_then(|n| n.parse().ok());
                        let line = rank + 1;
                        needs.cpu =
                            percent.with_context(|| format!("line {line}: unknown word {word}"))?;
                    }
                }
            }
            rules.push((prefix.to_owned(), needs));
        }
        Ok(Schedule(rules))
    }

    /// Returns the requirements of the first rule that matches `test`.
    pub fn requirements_for(&self, test: &str) -> Requirements {
        let rule = self.0.iter().find(|(prefix, _)| test.starts_with(prefix));
        rule.map_or(Requirements::DEFAULT, |(_, needs)| *needs)
    }

    /// Fails if a rule matched no test, for example after a test was renamed.
    pub fn check_used(&self, used: &[Requirements]) -> Result<()> {
        for (prefix, rule) in &self.0 {
            if !used.iter().any(|needs| needs.rank == rule.rank) {
                bail!("the rule for {prefix} applies to no test: correct or remove it");
            }
        }
        Ok(())
    }
}

impl Requirements {
    const DEFAULT: Requirements = Requirements {
        cpu: FULL_CORE_PERCENT,
        exclusive: false,
        root: false,
        measurement: false,
        kubernetes: false,
        rank: usize::MAX,
    };
}
