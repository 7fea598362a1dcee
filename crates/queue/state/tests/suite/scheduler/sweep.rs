//! Tests that the scheduler finds other tenants' waiting mail on disk while one tenant's paused
//! lanes fill its memory.

use queue::LeaseSessionId;
use queue::scheduler::{CacheLimits, SURVEY_INTERVAL_MS, SURVEY_ROWS};

use super::leader::{Leader, lane};

const SMALL_LIMITS: CacheLimits = CacheLimits {
    per_lane: 10,
    per_shard: 200,
};

/// Number of destination domains in the bulk mailing. Far more than the scheduler keeps in memory,
/// and more than two scan steps read.
const DOMAINS: usize = 1_200;

/// Maximum allowed delivery delay in milliseconds: the interval between the scheduler's disk scans
/// plus one full scan.
const MAX_DELAY_MS: u64 = 6_000;

fn park_campaign(leader: &mut Leader, session: LeaseSessionId) {
    let until = leader.now().plus(600_000);
    for n in 0..DOMAINS {
        let to = lane("news", &format!("d{n}.example"));
        leader.scheduler.park(session, &to, until, "".into());
    }
}

fn leader_with_paused_campaign() -> (Leader, LeaseSessionId) {
    let mut leader = Leader::new(SMALL_LIMITS);
    let session = leader.open_session("node", &[]);
    leader.load();
    park_campaign(&mut leader, session);
    for n in 0..DOMAINS {
        leader.append_to_lane(&lane("news", &format!("d{n}.example")));
    }
    (leader, session)
}

/// Follows the scheduler's wake-up times until `items` are delivered. Returns the number of
/// wake-ups.
fn run_until_delivered(leader: &mut Leader, session: LeaseSessionId, mut items: usize) -> usize {
    let mut wakes = 0;
    loop {
        let before = leader.lookups;
        leader.load();
        assert!(leader.lookups - before <= SURVEY_ROWS + 2 * SMALL_LIMITS.per_shard);
        assert!(leader.scheduler.cached_item_count() <= SMALL_LIMITS.per_shard / 8 * 9);
        items = items.saturating_sub(leader.deliver(session, 100).len());
        if items == 0 {
            return wakes;
        }
        let wake = leader.scheduler.next_wake().expect("something waits");
        assert!(wake >= leader.now().plus(SURVEY_INTERVAL_MS), "it spins");
        leader.shard.now = wake.0;
        wakes += 1;
    }
}

#[test]
fn deferred_message_is_on_time_despite_paused_campaign() {
    let (mut leader, session) = leader_with_paused_campaign();
    let item = leader.append_to_lane(&lane("shop", "free.example"));
    assert_eq!(leader.pick(session, 9), [item]);
    leader.commit();
    let (grant, due) = (leader.leased()[0], leader.now().plus(300_000));
    leader.settle(grant, Some(due));
    let wakes = run_until_delivered(&mut leader, session, 1);
    assert!((due..=due.plus(MAX_DELAY_MS)).contains(&leader.now()));
    assert_eq!(leader.lane_of(item), None);
    assert!(wakes < 300, "{wakes} wakes in 300 s");
}

#[test]
fn new_leader_finds_mail_behind_paused_campaign() {
    let (mut leader, session) = leader_with_paused_campaign();
    // Queue more items than the scheduler's reserved memory admits for one tenant, so that a second
    // disk scan is needed.
    let items = [1, 2, 3, 4].map(|_| leader.append_to_lane(&lane("shop", "free.example")));
    leader.fail_over();
    leader.scheduler.connect(session, Vec::new());
    park_campaign(&mut leader, session);
    let began = leader.now();
    run_until_delivered(&mut leader, session, items.len());
    assert!(leader.now() <= began.plus(MAX_DELAY_MS));
    assert!(items.iter().all(|item| leader.lane_of(*item).is_none()));
}
