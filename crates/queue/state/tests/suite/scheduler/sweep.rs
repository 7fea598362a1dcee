//! While one tenant's parked lanes fill memory, the waiting mail of the others is found on disk.

use queue::LeaseSessionId;
use queue::scheduler::{Limits, SURVEY_EVERY_MS, SURVEY_ROWS};

use super::leader::{Leader, lane};

const SMALL: Limits = Limits {
    per_lane: 10,
    per_shard: 200,
};

/// Far more than memory holds, and more than two steps read.
const DOMAINS: usize = 1_200;

/// Maximum allowed lateness: one sweep interval plus one pass.
const LATE_MS: u64 = 6_000;

fn park_campaign(leader: &mut Leader, session: LeaseSessionId) {
    let until = leader.now().plus(600_000);
    for n in 0..DOMAINS {
        let to = lane("news", &format!("d{n}.example"));
        leader.scheduler.park(session, &to, until, "".into());
    }
}

fn paused() -> (Leader, LeaseSessionId) {
    let mut leader = Leader::new(SMALL);
    let session = leader.open("node", &[]);
    leader.load();
    park_campaign(&mut leader, session);
    for n in 0..DOMAINS {
        leader.append_to(&lane("news", &format!("d{n}.example")));
    }
    (leader, session)
}

/// Follows the scheduler's wake-up times until `items` are delivered. Returns the number of
/// wake-ups.
fn run(leader: &mut Leader, session: LeaseSessionId, mut items: usize) -> usize {
    let mut wakes = 0;
    loop {
        let before = leader.lookups;
        leader.load();
        assert!(leader.lookups - before <= SURVEY_ROWS + 2 * SMALL.per_shard);
        assert!(leader.scheduler.heads() <= SMALL.per_shard / 8 * 9);
        items = items.saturating_sub(leader.deliver(session, 100).len());
        if items == 0 {
            return wakes;
        }
        let wake = leader.scheduler.next_wake().expect("something waits");
        assert!(wake >= leader.now().plus(SURVEY_EVERY_MS), "it spins");
        leader.world.now = wake.0;
        wakes += 1;
    }
}

#[test]
fn deferred_message_is_on_time_despite_paused_campaign() {
    let (mut leader, session) = paused();
    let item = leader.append_to(&lane("shop", "free.example"));
    assert_eq!(leader.pick(session, 9), [item]);
    leader.commit();
    let (grant, due) = (leader.leased()[0], leader.now().plus(300_000));
    leader.settle(grant, Some(due));
    let wakes = run(&mut leader, session, 1);
    assert!((due..=due.plus(LATE_MS)).contains(&leader.now()));
    assert_eq!(leader.lane_of(item), None);
    assert!(wakes < 300, "{wakes} wakes in 300 s");
}

#[test]
fn new_leader_finds_mail_behind_paused_campaign() {
    let (mut leader, session) = paused();
    // More than the tenant's share of the reserve, so that it takes a second pass.
    let items = [1, 2, 3, 4].map(|_| leader.append_to(&lane("shop", "free.example")));
    leader.fail_over();
    leader.scheduler.connect(session, Vec::new());
    park_campaign(&mut leader, session);
    let began = leader.now();
    run(&mut leader, session, items.len());
    assert!(leader.now() <= began.plus(LATE_MS));
    assert!(items.iter().all(|item| leader.lane_of(*item).is_none()));
}
