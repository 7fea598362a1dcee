//! Mutation testing for the simulator. Injects each bug in turn, runs its scenario or seeds until
//! it is detected, and prints a table. Run with `cargo run -p sim --features planted-bugs --bin
//! mutants`.
//!
//! `SEEDS=n` sets the number of seeds to try, `BUG=name` selects one bug, and
//! `PROFILE=name` searches for all bugs in that profile.

use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use sim::{Bug, BugSearchStrategy, FaultProfile, all_bugs, find_failing_seed, number_from_env};

/// Default number of seeds to try per bug.
const DEFAULT_SEEDS_PER_BUG: u64 = 2000;
/// Maximum characters of a failure message in the table.
const FAILURE_MESSAGE_CHARS_MAX: usize = 110;

fn main() -> ExitCode {
    let seeds = number_from_env("SEEDS").unwrap_or(DEFAULT_SEEDS_PER_BUG);
    let begun = Instant::now();
    let mut missed = 0;
    println!("| bug | profile | first seed | how it shows |\n|---|---|---|---|");
    let wanted = std::env::var("BUG").ok();
    let profile_override = std::env::var("PROFILE").ok().map(|name| {
        let named = |profile: &FaultProfile| profile.name() == name;
        let profile = FaultProfile::ALL.into_iter().find(named);
        profile.unwrap_or_else(|| panic!("there is no profile {name}"))
    });
    let mut bugs = all_bugs();
    bugs.retain(|bug| wanted.as_ref().is_none_or(|wanted| wanted == bug.name));
    let work: Vec<_> = bugs.iter().map(|bug| (bug, OnceLock::new())).collect();
    let next = AtomicUsize::new(0);
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let number = || next.fetch_add(1, Ordering::Relaxed);
                while let Some((bug, line)) = work.get(number()) {
                    let search = profile_override.map_or(bug.search, BugSearchStrategy::Seeds);
                    let _ = line.set(find_failing_seed(&Bug { search, ..**bug }, seeds));
                }
            });
        }
        for (bug, line) in &work {
            let (name, what) = (bug.name, bug.description);
            let profile = profile_override
                .map_or(bug.search, BugSearchStrategy::Seeds)
                .name();
            match line.wait() {
                Some((seed, error)) => {
                    let line = error.lines().next().unwrap_or_default();
                    let text: String = line.chars().take(FAILURE_MESSAGE_CHARS_MAX).collect();
                    println!("| {name}: {what} | {profile} | {seed} | {text} |");
                }
                None => {
                    println!("| {name}: {what} | {profile} | **none of {seeds}** | |");
                    missed += 1;
                }
            }
        }
    });
    println!("\n{missed} missed, {} s", begun.elapsed().as_secs());
    match missed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}
