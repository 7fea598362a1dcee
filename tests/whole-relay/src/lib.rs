//! The whole-relay test: a seeded, random run of the real program, judged only from outside against
//! five promises. `tests/README.md` states them.
//!
//! ```text
//! dice.rs      seeded choices, each of which can be left out
//! config/      draws the resources
//! plan/        draws the messages and events
//! world/       the name server, next hops, milter and receiver of webhooks
//! relay/       the process, its commands and its clock
//! client/      SMTP, the HTTP APIs and sendmail
//! run/         carries out the plan; the stranger and the next hops add to it
//! record.rs    what was done and observed
//! model.rs     owners, permissions and aliases, as the manual describes them
//! judge/       the rules
//! expected.rs  known breaches
//! report.rs    describes a finding
//! reduce.rs    repeats a failing run with fewer parts
//! ```

mod client;
mod config;
mod dice;
mod expected;
mod finding;
mod judge;
mod model;
mod names;
mod plan;
mod record;
mod reduce;
mod relay;
mod report;
mod run;
mod world;

use anyhow::Result;

pub use config::{Config, Ports};
pub use dice::Recipe;
pub use finding::Finding;
pub use reduce::reduce;

use finding::Rule;
use record::Record;

/// A complete run must deliver at least this many different messages.
const DELIVERED_MIN: usize = 15;

/// A run and its verdict.
pub struct Outcome {
    /// What was run.
    pub recipe: Recipe,
    /// The first finding of each kind.
    pub findings: Vec<Finding>,
    record: Record,
}

/// Runs a relay through a recipe and judges it.
///
/// # Errors
/// Fails if the servers or directories cannot be set up.
pub fn run(recipe: Recipe) -> Result<Outcome> {
    let record = run::execute(&recipe)?;
    let mut outcome = Outcome {
        findings: judge::judge(&record),
        recipe,
        record,
    };
    if outcome.recipe.only.is_none() && outcome.delivered() < DELIVERED_MIN {
        let detail = outcome.statistics();
        outcome
            .findings
            .push(Finding::new(Rule::TooLittleMail, "delivered", &[], detail));
    }
    outcome.findings.sort_by(|a, b| a.kind.cmp(&b.kind));
    outcome.findings.dedup_by(|a, b| a.kind == b.kind);
    Ok(outcome)
}

impl Outcome {
    fn delivered(&self) -> usize {
        let marks = self.record.deliveries().map(|(arrival, _)| &arrival.mark);
        marks.collect::<std::collections::BTreeSet<_>>().len()
    }

    /// Returns the number of events of this kind in the history.
    pub fn count_events(&self, kind: &str) -> usize {
        self.record
            .history
            .iter()
            .filter(|it| it["kind"] == kind)
            .count()
    }

    /// Whether the run should have let mail expire, but the program ignores the preloaded clock.
    pub fn has_skipped_expiry(&self) -> bool {
        self.recipe.drawn().iter().any(|it| it == run::EXPIRY) && !self.record.has_moved_clock
    }

    /// Whether the run has included a backup and restore.
    pub fn has_restored(&self) -> bool {
        self.record.has_restored()
    }

    /// Whether a tenant has filled its share of the disk.
    pub fn was_flooded(&self) -> bool {
        self.record.was_flooded
    }

    /// Says in one line how much mail has flowed.
    pub fn statistics(&self) -> String {
        let submissions = &self.record.submissions;
        format!(
            "{} messages, {} accepted, {} delivered, {} reports, {} recipients expired",
            submissions.len(),
            submissions.iter().filter(|it| it.is_accepted()).count(),
            self.delivered(),
            self.record.reports().count(),
            self.count_events("expired"),
        )
    }

    /// Describes a finding, with the command that repeats the run.
    pub fn describe(&self, finding: &Finding) -> String {
        let seed = self.recipe.seed;
        let mut command = format!("cargo run --profile test -p whole-relay -- --seed {seed}");
        if self.recipe.only.is_some() {
            command.push_str(&format!(" --only {}", self.recipe.drawn().join(",")));
        }
        format!(
            "seed {seed}: {}  repeat: {command}\n",
            report::describe(&self.record, finding)
        )
    }
}
