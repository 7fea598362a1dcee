//! A wall clock that jumps neither stops mail nor expires anything.

use queue::{RecordBatch, RecordWrite};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
const DAY_MS: u64 = 86_400_000;

impl LeaderHarness {
    /// Starts a new leader whose wall clock is `ahead` of [`WALL`].
    fn restart(&mut self, ahead: Duration) {
        self.elect(ahead);
        self.turn(|leader, cx| leader.begin(cx));
        self.run();
    }

    fn put(&mut self, key: &'static str, expires_ms: u64) {
        let batch = RecordBatch {
            writes: vec![RecordWrite {
                key: key.into(),
                value: Some(Bytes::new()),
                expected: None,
                expires: Some(Timestamp(expires_ms)),
            }],
            events: Vec::new(),
        };
        let request = self.request();
        self.turn(|leader, cx| leader.write_records(batch, request, false, cx));
        self.apply();
    }

    fn has_record(&mut self, key: &'static str) -> bool {
        self.rows.records().get(&key.into()).is_some()
    }
}

#[test]
fn a_start_with_the_clock_ahead_leaves_no_trace() {
    let mut world = LeaderHarness::new();
    let item = world.append(1);
    world.put("suppressed", WALL + DAY_MS);
    for _ in 0..2 {
        world.restart(30 * DAY);
        assert_eq!(world.rows.shard().time.0 / DAY_MS, WALL / DAY_MS);
    }
    let meanwhile = world.append_at(WALL + 30 * DAY_MS, 2);
    world.restart(5 * SECOND);
    let afterwards = world.append(3);
    assert!(world.is_queued(item) && world.is_queued(meanwhile) && world.is_queued(afterwards));
    assert!(world.has_record("suppressed"));
    assert_eq!(ClockOffset::stored(&mut world.rows), ClockOffset(0));
}

#[test]
fn rows_from_a_clock_that_was_ahead_work_again() {
    let mut world = LeaderHarness::new();
    world.rows.set_shard(queue::ShardState {
        time: Timestamp(WALL + 30 * DAY_MS),
        ..world.rows.shard()
    });
    world.restart(Duration::ZERO);
    let item = world.append(1);
    assert!(world.is_queued(item));
    world.put("suppressed", WALL + DAY_MS);
    assert!(world.has_record("suppressed"));
    world.now += DAY;
    world.run();
    assert!(!world.has_record("suppressed"));
}

#[test]
fn a_clock_that_is_corrected_within_a_term_takes_mail_again() {
    let mut world = LeaderHarness::new();
    world.restart(30 * DAY);
    let refused = world.append(1);
    world.leader.check_clock(WALL, &[], world.now);
    let accepted = world.append(2);
    assert_eq!(
        (world.is_queued(refused), world.is_queued(accepted)),
        (false, true)
    );
}

#[test]
fn an_offset_is_stored_only_when_the_clocks_agree() {
    let mut world = LeaderHarness::new();
    let (late, later) = (WALL - 3_600_000, WALL - 7_200_000);
    for (other_ms, is_stored) in [(later, false), (late, true)] {
        world.leader.check_clock(late, &[other_ms], world.now);
        assert_ne!(world.leader.clock_offset(), ClockOffset(0));
        world.now += SECOND;
        world.run();
        assert_eq!(world.has_record("clock/offset"), is_stored);
    }
}

#[test]
fn after_a_long_outage_mail_is_retried_at_once_and_expires_in_the_end() {
    let mut world = LeaderHarness::new();
    let session = world.open(1);
    let item = world.append(1);
    let handout = world.handed_out()[0];
    world.fail(session, handout);
    world.advance(session, SECOND);

    world.restart(30 * DAY);
    let session = world.open(2);
    world.advance(session, 3 * SECOND);
    let handout = world.handed_out()[0];
    world.fail(session, handout);
    world.advance(session, SECOND);

    // The next leader knows the offset, so it sees no further gap.
    world.restart(30 * DAY + 5 * SECOND);
    let session = world.open(3);
    world.advance(session, 3 * SECOND);
    assert_eq!(world.handed_out(), []);

    world.now += 5 * DAY;
    let session = world.open(4);
    for _ in 0..20 {
        world.advance(session, 60 * SECOND);
        for handout in world.handed_out() {
            world.fail(session, handout);
        }
    }
    assert!(!world.is_queued(item));
}
