//! The simulation of a shard (`sim`): every profile over many seeds. A failing seed is replayed
//! with `SEED=n cargo test -p sim -- --nocapture PROFILE`. See tests/README.md.

mod gate;
mod scenarios;

use sim::{Planted, Profile, env_number, run, run_all};

/// Default number of seeds. With fewer than a hundred, a missing wait for a durable vote goes
/// undetected.
const SEEDS: u64 = 128;

/// Runs a profile. `SEED=n` runs one seed with its trace, `SEEDS=n` and `FROM=n` select a range,
/// and `PROFILE=name` skips other profiles.
fn check_profile(profile: Profile) {
    let wanted = std::env::var("PROFILE").ok();
    if wanted.is_some_and(|wanted| wanted != profile.name()) {
        return;
    }
    if let Some(seed) = env_number("SEED") {
        let outcome = run(seed, profile, Planted::default(), true);
        println!("{} seed {seed}: {outcome:?}", profile.name());
        outcome.expect("this seed fails");
        return;
    }
    let seeds = env_number("SEEDS").unwrap_or(SEEDS);
    let batch = run_all(profile, env_number("FROM").unwrap_or(1), seeds);
    println!("{batch}");
    let failed = batch.failures.len();
    assert_eq!(failed, 0, "{failed} of {seeds} seeds fail");
    assert!(
        batch.sum(|outcome| outcome.acked) > seeds * 20,
        "hardly anything was acknowledged: the run proves nothing"
    );
    if profile == Profile::Calm {
        let twice = |outcome: &sim::Outcome| outcome.duplicates.iter().sum();
        assert_eq!(batch.sum(twice), 0, "nothing forces a second delivery here");
    }
}

#[test]
fn mixed() {
    check_profile(Profile::Mixed);
}

#[test]
fn calm() {
    check_profile(Profile::Calm);
}

#[test]
fn crashes() {
    check_profile(Profile::Crashes);
}

#[test]
fn network() {
    check_profile(Profile::Network);
}

#[test]
fn disk() {
    check_profile(Profile::Disk);
}

#[test]
fn clocks() {
    check_profile(Profile::Clocks);
}

#[test]
fn collect() {
    check_profile(Profile::Collect);
}

#[test]
fn clients() {
    check_profile(Profile::Clients);
}

#[test]
fn versions() {
    check_profile(Profile::Versions);
}

#[test]
fn churn() {
    check_profile(Profile::Churn);
}

#[test]
fn runs_are_deterministic_for_a_seed() {
    for profile in Profile::ALL {
        for seed in [3, 7, 10] {
            let once = run(seed, profile, Planted::default(), false);
            assert_eq!(
                once,
                run(seed, profile, Planted::default(), false),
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
        .map(|seed| run(seed, Profile::Versions, none, false).expect("a sound run"))
        .collect();
    let mixed = runs
        .iter()
        .filter(|outcome| outcome.old_version_replicas > 0);
    assert!(mixed.count() > 8, "hardly any run began with two versions");
    let batches: u64 = runs.iter().map(|outcome| outcome.record_batches).sum();
    assert!(batches > 100, "only {batches} batches of records");
    for outcome in runs {
        assert_eq!(outcome.version, queue::version::NEWEST);
        // A leader compares digests a few seconds after its election, and then every ten minutes.
        assert!(outcome.digests > 1, "hardly any digests: {outcome:?}");
    }
}
