//! Tests that a wall clock jump neither stops mail nor expires anything.

use queue::{RecordBatch, RecordWrite};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
const DAY_MS: u64 = 86_400_000;

impl LeaderHarness {
    /// Starts a new leader whose wall clock is `ahead` of [`START_WALL_MS`].
    fn restart_with_clock_ahead(&mut self, ahead: Duration) {
        self.elect_unready_leader(ahead);
        self.with_context(|leader, cx| leader.start_serving(cx));
        self.run_and_apply();
    }

    fn put_record(&mut self, key: &'static str, expires_ms: u64) {
        let batch = RecordBatch {
            writes: vec![RecordWrite {
                key: key.into(),
                value: Some(Bytes::new()),
                expected: None,
                expires: Some(Timestamp(expires_ms)),
            }],
            events: Vec::new(),
        };
        let request = self.next_request_id();
        self.with_context(|leader, cx| leader.write_records(batch, request, false, cx));
        self.apply_proposals();
    }

    fn has_record(&mut self, key: &'static str) -> bool {
        self.rows.records().get(&key.into()).is_some()
    }
}

#[test]
fn restart_with_clock_ahead_expires_nothing() {
    let mut harness = LeaderHarness::new();
    let item = harness.append_test_message(1);
    harness.put_record("suppressed", START_WALL_MS + DAY_MS);
    for _ in 0..2 {
        harness.restart_with_clock_ahead(30 * DAY);
        assert_eq!(
            harness.rows.shard_state().time.0 / DAY_MS,
            START_WALL_MS / DAY_MS
        );
    }
    let meanwhile = harness.append_test_message_at(START_WALL_MS + 30 * DAY_MS, 2);
    harness.restart_with_clock_ahead(5 * SECOND);
    let afterwards = harness.append_test_message(3);
    assert!(
        harness.is_queued(item) && harness.is_queued(meanwhile) && harness.is_queued(afterwards)
    );
    assert!(harness.has_record("suppressed"));
    assert_eq!(ClockOffset::load_stored(&mut harness.rows), ClockOffset(0));
}

#[test]
fn shard_recovers_from_stored_time_in_the_future() {
    let mut harness = LeaderHarness::new();
    harness.rows.set_shard_state(queue::ShardState {
        time: Timestamp(START_WALL_MS + 30 * DAY_MS),
        ..harness.rows.shard_state()
    });
    harness.restart_with_clock_ahead(Duration::ZERO);
    let item = harness.append_test_message(1);
    assert!(harness.is_queued(item));
    harness.put_record("suppressed", START_WALL_MS + DAY_MS);
    assert!(harness.has_record("suppressed"));
    harness.now += DAY;
    harness.run_and_apply();
    assert!(!harness.has_record("suppressed"));
}

#[test]
fn mail_is_accepted_after_clock_is_corrected_mid_term() {
    let mut harness = LeaderHarness::new();
    harness.restart_with_clock_ahead(30 * DAY);
    let refused = harness.append_test_message(1);
    harness
        .leader
        .compare_wall_clocks(START_WALL_MS, &[], harness.now);
    let accepted = harness.append_test_message(2);
    assert_eq!(
        (harness.is_queued(refused), harness.is_queued(accepted)),
        (false, true)
    );
}

#[test]
fn an_offset_is_stored_only_when_the_clocks_agree() {
    let mut harness = LeaderHarness::new();
    let (late, later) = (START_WALL_MS - 3_600_000, START_WALL_MS - 7_200_000);
    for (other_ms, is_stored) in [(later, false), (late, true)] {
        harness
            .leader
            .compare_wall_clocks(late, &[other_ms], harness.now);
        assert_ne!(harness.leader.clock_offset(), ClockOffset(0));
        harness.now += SECOND;
        harness.run_and_apply();
        assert_eq!(harness.has_record("clock/offset"), is_stored);
    }
}

#[test]
fn long_outage_triggers_one_retry_and_mail_still_expires() {
    let mut harness = LeaderHarness::new();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    let handout = harness.take_leased_items()[0];
    harness.defer_unreachable(session, handout);
    harness.advance_with_keepalives(session, SECOND);

    harness.restart_with_clock_ahead(30 * DAY);
    let session = harness.open_session(2);
    harness.advance_with_keepalives(session, 3 * SECOND);
    let handout = harness.take_leased_items()[0];
    harness.defer_unreachable(session, handout);
    harness.advance_with_keepalives(session, SECOND);

    // Restart again. The new leader reads the stored clock offset, so it detects no outage and does
    // not retry the mail early.
    harness.restart_with_clock_ahead(30 * DAY + 5 * SECOND);
    let session = harness.open_session(3);
    harness.advance_with_keepalives(session, 3 * SECOND);
    assert_eq!(harness.take_leased_items(), []);

    harness.now += 5 * DAY;
    let session = harness.open_session(4);
    for _ in 0..20 {
        harness.advance_with_keepalives(session, 60 * SECOND);
        for handout in harness.take_leased_items() {
            harness.defer_unreachable(session, handout);
        }
    }
    assert!(!harness.is_queued(item));
}
