//! The whole-relay test with fixed seeds.

use whole_relay::{Outcome, Recipe, run};

fn check(seed: u64) -> Outcome {
    let outcome = run(Recipe::new(seed, None)).unwrap();
    println!("seed {seed}: {}", outcome.statistics());
    let unexpected = outcome.findings.iter().filter(|it| it.excuse().is_none());
    let descriptions: Vec<String> = unexpected.map(|it| outcome.describe(it)).collect();
    assert!(descriptions.is_empty(), "\n{}", descriptions.join("\n"));
    assert!(outcome.count_events("bounced") > 0, "nothing has bounced");
    outcome
}

#[test]
fn promises_hold_when_a_tenant_floods_the_queue() {
    assert!(check(1).was_flooded(), "choose a seed with a flood");
}

#[test]
fn promises_hold_for_seed_5() {
    check(5);
}

#[test]
fn promises_hold_for_seed_13() {
    check(13);
}

#[test]
fn promises_hold_across_a_restore() {
    assert!(check(4).has_restored(), "choose a seed with a restore");
}

#[test]
fn promises_hold_when_mail_expires() {
    let outcome = check(7);
    if outcome.has_skipped_expiry() {
        println!("skipped: the clock of a statically linked program cannot be moved");
    } else {
        assert!(
            outcome.count_events("expired") > 0,
            "choose a seed in which mail expires"
        );
    }
}
