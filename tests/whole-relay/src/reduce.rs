//! Reduces a failing run by repeating it with fewer parts.

use std::time::Instant;

use anyhow::Result;

use crate::plan::DRAWS;
use crate::{Finding, Outcome, Recipe, run};

struct Reduction<'a> {
    seed: u64,
    kind: &'a str,
    parts: Vec<String>,
    description: Option<String>,
}

/// Describes the smallest run with this kind of finding that turns up before the deadline. Returns
/// `None` if no smaller run has it.
///
/// # Errors
/// Fails if a run cannot be set up.
pub fn reduce(outcome: &Outcome, finding: &Finding, deadline: Instant) -> Result<Option<String>> {
    let mut reduction = Reduction {
        seed: outcome.recipe.seed,
        kind: &finding.kind,
        parts: outcome.recipe.drawn(),
        description: None,
    };
    // Most findings need only the steps that sent their messages, and the closing steps.
    let has_sent = |step: &usize| {
        finding
            .marks
            .iter()
            .any(|it| it.starts_with(&format!("mk{step}x")))
    };
    let needless: Vec<String> = (0..DRAWS)
        .filter(|it| !has_sent(it))
        .map(|it| format!("step{it:02}"))
        .collect();
    reduction.try_without(&needless)?;

    let mut size = reduction.parts.len();
    while size > 1 {
        size = size.div_ceil(2);
        for parts in reduction.parts.clone().chunks(size) {
            if Instant::now() >= deadline {
                return Ok(reduction.description);
            }
            reduction.try_without(parts)?;
        }
    }
    Ok(reduction.description)
}

impl Reduction<'_> {
    fn try_without(&mut self, parts: &[String]) -> Result<()> {
        let rest = self
            .parts
            .iter()
            .filter(|it| !parts.contains(it))
            .cloned()
            .collect();
        let outcome = run(Recipe::new(self.seed, Some(rest)))?;
        if let Some(finding) = outcome.findings.iter().find(|it| it.kind == self.kind) {
            self.parts = outcome.recipe.drawn();
            self.description = Some(outcome.describe(finding));
        }
        Ok(())
    }
}
