//! The simulation of a shard (`sim`): every profile over a range of seeds. A failing seed is
//! replayed with `SEED=n cargo test -p sim -- --nocapture PROFILE`. See tests/README.md.

mod gate;
mod scenarios;

use sim::{FaultProfile, Planted, number_from_env, run_seed, run_seeds_in_parallel};

/// Seeds for each profile in an unoptimised build. `tests/sim/run` runs many more.
const DEFAULT_SEEDS: u64 = 2;

/// Runs a profile. `SEED=n` runs one seed with its trace, `SEEDS=n` and `FROM=n` select a range,
/// and `PROFILE=name` skips other profiles.
fn assert_profile_passes(profile: FaultProfile) {
    let wanted = std::env::var("PROFILE").ok();
    if wanted.is_some_and(|wanted| wanted != profile.name()) {
        return;
    }
    if let Some(seed) = number_from_env("SEED") {
        let outcome = run_seed(seed, profile, Planted::default(), true);
        println!("{} seed {seed}: {outcome:?}", profile.name());
        outcome.expect("this seed fails");
        return;
    }
    let seeds = number_from_env("SEEDS").unwrap_or(DEFAULT_SEEDS);
    let batch = run_seeds_in_parallel(profile, number_from_env("FROM").unwrap_or(1), seeds);
    println!("{batch}");
    let failed = batch.failures.len();
    assert_eq!(failed, 0, "{failed} of {seeds} seeds fail");
    assert!(
        batch.sum_counter(|outcome| outcome.acked) > seeds * 20,
        "hardly anything was acknowledged: the run proves nothing"
    );
    if profile == FaultProfile::Calm {
        let twice = |outcome: &sim::RunStatistics| outcome.duplicates.iter().sum();
        assert_eq!(
            batch.sum_counter(twice),
            0,
            "nothing forces a second delivery here"
        );
    }
}

#[test]
fn mixed() {
    assert_profile_passes(FaultProfile::Mixed);
}

#[test]
fn calm() {
    assert_profile_passes(FaultProfile::Calm);
}

#[test]
fn crashes() {
    assert_profile_passes(FaultProfile::Crashes);
}

#[test]
fn network() {
    assert_profile_passes(FaultProfile::Network);
}

#[test]
fn disk() {
    assert_profile_passes(FaultProfile::Disk);
}

#[test]
fn clocks() {
    assert_profile_passes(FaultProfile::Clocks);
}

#[test]
fn collect() {
    assert_profile_passes(FaultProfile::Collect);
}

#[test]
fn clients() {
    assert_profile_passes(FaultProfile::Clients);
}

#[test]
fn versions() {
    assert_profile_passes(FaultProfile::Versions);
}

#[test]
fn churn() {
    assert_profile_passes(FaultProfile::Churn);
}

#[test]
fn runs_are_deterministic_for_a_seed() {
    for profile in FaultProfile::ALL {
        for seed in [3, 7, 10] {
            let once = run_seed(seed, profile, Planted::default(), false);
            assert_eq!(
                once,
                run_seed(seed, profile, Planted::default(), false),
                "{} seed {seed} differs from itself",
                profile.name()
            );
        }
    }
}

#[test]
fn replicas_of_two_versions_raise_the_version_together() {
    let none = Planted::default();
    let runs: Vec<_> = (1..=24)
        .map(|seed| run_seed(seed, FaultProfile::Versions, none, false).expect("a sound run"))
        .collect();
    let mixed = runs
        .iter()
        .filter(|outcome| outcome.old_version_replicas > 0);
    assert!(mixed.count() > 8, "hardly any run began with two versions");
    let batches: u64 = runs.iter().map(|outcome| outcome.record_batches).sum();
    assert!(batches > 100, "only {batches} batches of records");
    let races: u64 = runs.iter().map(|outcome| outcome.key_races).sum();
    assert!(races > 10, "only {races} appends raced for a key");
    let scheduled: u64 = runs.iter().map(|outcome| outcome.scheduled).sum();
    assert!(scheduled > 50, "only {scheduled} messages had a send time");
    for outcome in runs {
        assert_eq!(outcome.version, queue::version::NEWEST);
        // A leader compares digests a few seconds after its election, and then every ten minutes.
        assert!(outcome.digests > 1, "hardly any digests: {outcome:?}");
    }
}
