//! Simulates the rate-limit allocator and delivery nodes with delays, crashes and leader changes,
//! and checks that the provider never sees a limit exceeded.

mod crossed;
mod node;
mod world;

use world::{SimulatedMailProvider, Simulation, limit, seconds};

#[test]
fn limits_hold_under_delays_and_crashes() {
    for seed in 0..40 {
        let connections = [1, 2, 5][seed as usize % 3];
        let mut world = Simulation::new(
            seed,
            6,
            limit(connections, 10),
            SimulatedMailProvider::default(),
        );
        world.delay_max_ms = [2, 30, 400][seed as usize / 3 % 3];
        world.enqueue_on_all_nodes("campaign", 100_000);
        for _ in 0..12 {
            world.run_for(seconds(7));
            world.inject_fault();
        }
        world.run_for(seconds(20));
        let provider = &world.provider;
        assert!(provider.peak_connections <= connections, "seed {seed}");
        assert!(
            provider.peak_messages_within(seconds(1)) <= 10,
            "seed {seed}"
        );
        let last = provider.messages.last().expect("some mail").at;
        assert!(
            last + seconds(10) > world.now,
            "seed {seed}: mail stands still"
        );
    }
}

#[test]
fn limit_is_fully_used_and_single_slot_rotates() {
    for connections in [1, 5] {
        let mut world = Simulation::new(
            1,
            6,
            limit(connections, 10),
            SimulatedMailProvider::default(),
        );
        world.enqueue_on_all_nodes("campaign", 100_000);
        world.run_for(seconds(60));
        let messages = &world.provider.messages;
        assert!(messages.len() >= 580, "{}", messages.len());
        assert!((0..6).all(|node| messages.iter().any(|one| one.node == node)));
    }
}

#[test]
fn an_hourly_limit_holds_across_a_change_of_leader() {
    let mut hourly = limit(0, 0);
    hourly.per_hour = 360;
    let mut world = Simulation::new(1, 2, hourly, SimulatedMailProvider::default());
    world.enqueue_on_all_nodes("campaign", 1_000);
    for _ in 0..8 {
        world.run_for(seconds(41));
        world.replace_leader();
    }
    let messages = &world.provider.messages;
    assert!(messages.len() >= 20, "{}", messages.len());
    assert!(world.provider.peak_messages_within(seconds(9)) <= 1);
}

#[test]
fn single_message_overtakes_campaign_on_any_node() {
    for connections in [1, 5] {
        let mut world = Simulation::new(
            2,
            6,
            limit(connections, 10),
            SimulatedMailProvider::default(),
        );
        world.enqueue_on_all_nodes("campaign", 100_000);
        world.run_for(seconds(3));
        for n in 0..30 {
            let came = world.now;
            world.nodes[n % 6].enqueue_messages("single", 1, 1);
            world.run_for(seconds(1));
            let mut messages = world.provider.messages.iter().rev();
            let single = messages.find(|one| one.tenant == "single" && one.at >= came);
            let waited = single.map(|single| (single.at - came).as_millis());
            assert!(
                waited.is_some_and(|ms| ms < 700),
                "{connections}, {n}: {waited:?}"
            );
        }
    }
}

#[test]
fn tenants_on_different_nodes_share_a_rate_by_their_weights() {
    let mut world = Simulation::new(3, 2, limit(4, 20), SimulatedMailProvider::default());
    world.nodes[0].enqueue_messages("heavy", 3, 10_000);
    world.nodes[1].enqueue_messages("light", 1, 10_000);
    world.run_for(seconds(40));
    let messages = &world.provider.messages;
    let light = messages.iter().filter(|one| one.tenant == "light").count();
    assert!(
        (24..=26).contains(&(100 * light / messages.len())),
        "{light}"
    );
}

#[test]
fn undeclared_rate_is_learned_with_few_rejections() {
    let mut world = Simulation::new(
        4,
        3,
        limit(100, 0),
        SimulatedMailProvider::with_token_bucket(100.0, 5.0),
    );
    world.enqueue_on_all_nodes("campaign", 100_000);
    world.run_for(seconds(600));
    let (taken, refused) = (world.provider.messages.len(), world.provider.refusals);
    assert!(taken >= 2_700 && refused * 30 < taken, "{taken}, {refused}");
}

#[test]
fn long_rejection_backs_off_without_thundering_herd() {
    let mut world = Simulation::new(
        5,
        6,
        limit(100, 0),
        SimulatedMailProvider::with_token_bucket(0.0, 0.0),
    );
    world.enqueue_on_all_nodes("campaign", 10_000);
    world.step = std::time::Duration::from_millis(20);
    world.run_for(seconds(3600));
    assert!(world.provider.refusals <= 20, "{}", world.provider.refusals);
    world.provider = SimulatedMailProvider::default();
    while world.provider.messages.len() < 3 {
        world.run_for(seconds(1));
    }
    assert!(world.provider.peak_connections <= 2);
    world.run_for(seconds(600));
    assert!(world.provider.messages.len() > 5_000, "it recovers");
}

#[test]
fn unconfirmed_leader_lets_shares_expire() {
    let mut world = Simulation::new(6, 3, limit(5, 10), SimulatedMailProvider::default());
    world.enqueue_on_all_nodes("campaign", 100_000);
    world.run_for(seconds(5));
    world.is_confirmed = false;
    world.run_for(pacing::LIMIT_SHARE_LIFETIME + seconds(1));
    assert_eq!(world.provider.connections, 0);
    let before = world.provider.messages.len();
    world.is_confirmed = true;
    world.run_for(seconds(10));
    assert!(world.provider.messages.len() > before + 40);
}
