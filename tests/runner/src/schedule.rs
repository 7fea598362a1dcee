//! Parses `tests/schedule.txt`, which lists each test's resource requirements and describes its own
//! format.

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

/// One core, in the unit of [`TestRequirements::cpu`].
pub const FULL_CORE_PERCENT: u32 = 100;

/// The share of a test that the schedule gives none. Most are so short that starting the process and
/// waiting for the disk leave a core idle for part of their time.
const DEFAULT_CPU_PERCENT: u32 = 65;

/// A group of tests that one command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Tier {
    /// The README's test command.
    Quick,
    /// Long fault tests, and tests that need root or other mail software.
    Long,
}

/// A test's resource requirements and start order.
#[derive(Clone, Copy, Debug)]
pub struct TestRequirements {
    /// Expected CPU use, in percent of one core.
    pub cpu: u32,
    pub tier: Tier,
    pub root: bool,
    /// The test is a benchmark, so `--all` skips it.
    pub measurement: bool,
    /// The test belongs to the Kubernetes suite, run by `tests/cluster/run`.
    pub kubernetes: bool,
    /// Tests with a lower rank start earlier.
    pub rank: usize,
}

/// One line of the schedule.
#[derive(Default)]
struct Rule {
    prefix: String,
    cpu: Option<u32>,
    tier: Option<Tier>,
    root: bool,
    measurement: bool,
    kubernetes: bool,
}

/// The rules of `tests/schedule.txt` in file order.
pub struct TestSchedule(Vec<Rule>);

impl TestSchedule {
    pub fn parse(text: &str) -> Result<TestSchedule> {
        let mut rules = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default();
            let mut words = line.split_whitespace();
            let Some(prefix) = words.next() else { continue };
            let mut rule = Rule {
                prefix: prefix.to_owned(),
                ..Rule::default()
            };
            for word in words {
                match word {
                    "quick" => rule.tier = Some(Tier::Quick),
                    "long" => rule.tier = Some(Tier::Long),
                    "root" => (rule.root, rule.tier) = (true, Some(Tier::Long)),
                    "measurement" => rule.measurement = true,
                    "kubernetes" => rule.kubernetes = true,
                    _ => {
                        let percent = word.strip_suffix('%').and_then(|n| n.parse().ok());
                        let unknown = || format!("line {number}: unknown word {word}");
                        rule.cpu = Some(percent.with_context(unknown)?);
                    }
                }
            }
            rules.push(rule);
        }
        Ok(TestSchedule(rules))
    }

    /// Takes each requirement of `test` from the first matching rule that states it.
    pub fn requirements_for(&self, test: &str) -> TestRequirements {
        let matching = || {
            let rules = self.0.iter().enumerate();
            rules.filter(|(_, rule)| test.starts_with(&rule.prefix))
        };
        let (rank, cpu) = matching()
            .find_map(|(rank, rule)| Some((rank, rule.cpu?)))
            .unwrap_or((usize::MAX, DEFAULT_CPU_PERCENT));
        let tier = matching().find_map(|(_, rule)| rule.tier);
        TestRequirements {
            cpu,
            rank,
            tier: tier.unwrap_or(Tier::Quick),
            root: matching().any(|(_, rule)| rule.root),
            measurement: matching().any(|(_, rule)| rule.measurement),
            kubernetes: matching().any(|(_, rule)| rule.kubernetes),
        }
    }

    /// Fails if a rule matches no test, for example after a test was renamed. Rules for a test
    /// program that this run did not build are not checked.
    pub fn check_every_rule_matches(&self, tests: &[&str]) -> Result<()> {
        for Rule { prefix, .. } in &self.0 {
            let program: String = prefix.split_inclusive('/').take(2).collect();
            let has_test = |start: &str| tests.iter().any(|test| test.starts_with(start));
            if has_test(&program) && !has_test(prefix) {
                bail!("the rule for {prefix} applies to no test: correct or remove it");
            }
        }
        Ok(())
    }
}
