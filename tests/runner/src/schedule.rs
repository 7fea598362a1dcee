//! Parses `tests/schedule.txt`, which lists each test's resource requirements and describes its own
//! format.

use anyhow::{Context, Result, bail};

/// One core, in the unit of [`TestRequirements::cpu`].
pub const FULL_CORE_PERCENT: u32 = 100;

/// A test's resource requirements and start order.
#[derive(Clone, Copy, Debug)]
pub struct TestRequirements {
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

/// The parsed rules of `tests/schedule.txt` in file order: each is a test name prefix and the
/// resource requirements of matching tests.
pub struct TestSchedule(Vec<(String, TestRequirements)>);

impl TestSchedule {
    pub fn parse(text: &str) -> Result<TestSchedule> {
        let mut rules = Vec::new();
        for (rank, line) in text.lines().enumerate() {
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let Some(prefix) = words.next() else { continue };
            let mut needs = TestRequirements {
                rank,
                ..TestRequirements::DEFAULT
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
        Ok(TestSchedule(rules))
    }

    /// Returns the requirements of the first rule that matches `test`.
    pub fn requirements_for(&self, test: &str) -> TestRequirements {
        let rule = self.0.iter().find(|(prefix, _)| test.starts_with(prefix));
        rule.map_or(TestRequirements::DEFAULT, |(_, needs)| *needs)
    }

    /// Fails if a rule matched no test, for example after a test was renamed.
    pub fn check_every_rule_matched(&self, used: &[TestRequirements]) -> Result<()> {
        for (prefix, rule) in &self.0 {
            if !used.iter().any(|needs| needs.rank == rule.rank) {
                bail!("the rule for {prefix} applies to no test: correct or remove it");
            }
        }
        Ok(())
    }
}

impl TestRequirements {
    const DEFAULT: TestRequirements = TestRequirements {
        cpu: FULL_CORE_PERCENT,
        exclusive: false,
        root: false,
        measurement: false,
        kubernetes: false,
        rank: usize::MAX,
    };
}
