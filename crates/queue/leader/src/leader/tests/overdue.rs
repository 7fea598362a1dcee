//! Tests that mail which expired during an outage is attempted before it bounces.

use queue::{ItemDeliveryReport, LeaseSessionId, LeaseToken};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const WEEK: Duration = Duration::from_secs(7 * 86_400);

impl LeaderHarness {
    /// Elects a new leader after the shard has run for `downtime` without delivery nodes.
    fn reelect_after_downtime(mut self, downtime: Duration) -> LeaderHarness {
        self.rows.set_shard_state(queue::ShardState {
            time: Timestamp(START_WALL_MS + downtime.as_millis() as u64),
            ..self.rows.shard_state()
        });
        self.elect_unready_leader(downtime);
        self.with_context(|leader, cx| leader.start_serving(cx));
        self
    }

    /// Elects a new leader that has not yet applied an entry of its own term.
    pub(super) fn elect_unready_leader(&mut self, downtime: Duration) {
        let config = LeaderConfig {
            group: 1,
            term: 2,
            policy: self.leader.policy.clone(),
            applied: self.index,
            awaits_policy: false,
            seed: 2,
            tickets: Arc::default(),
        };
        let wall = START_WALL_MS + downtime.as_millis() as u64;
        self.leader = Leader::new_elected(config, wall, &[], self.now);
    }

    /// Advances time second by second while sending keepalives. Returns the proposed commands.
    pub(super) fn advance_with_keepalives(&mut self, session: u64, time: Duration) -> Vec<Command> {
        let mut commands = Vec::new();
        for _ in 0..time.as_secs() {
            self.now += Duration::from_secs(1);
            self.send_lease_request(Request::Keepalive(v1::Keepalive {
                shard: 0,
                session,
                sequence: 1,
            }));
            commands.extend(self.run_and_apply());
        }
        commands
    }

    /// Returns the leased items sent to the delivery node since the last call, with their lease
    /// tokens.
    pub(super) fn take_leased_items(&mut self) -> Vec<(ItemId, LeaseToken)> {
        let events = self.take_events().into_iter();
        let handouts = events.filter_map(|what| match what {
            What::Handout(handout) => Some((
                item_id_from_wire(handout.item.as_ref()?)?,
                LeaseToken(handout.token),
            )),
            _ => None,
        });
        handouts.collect()
    }

    /// Reports a leased item as deferred because no host was reachable.
    pub(super) fn defer_unreachable(&mut self, session: u64, handout: (ItemId, LeaseToken)) {
        self.defer_with_code(session, handout, 0);
    }

    /// Reports a leased item as deferred because no host accepted an SMTP session. `code` is the
    /// last reply code, or 0 for none.
    pub(super) fn defer_with_code(
        &mut self,
        session: u64,
        handout: (ItemId, LeaseToken),
        code: u16,
    ) {
        self.submit_deferral(session, handout, code);
        self.run_and_apply();
    }

    /// Reports a leased item as deferred with reply code `code` (0 for none), without running the
    /// leader, so the delivery result stays batched and unproposed.
    pub(super) fn submit_deferral(
        &mut self,
        session: u64,
        handout: (ItemId, LeaseToken),
        code: u16,
    ) {
        self.submit_result(session, handout, |result| result.code = code);
    }

    /// Like [`Self::submit_deferral`], with the result that `change` makes of that deferral.
    pub(super) fn submit_result(
        &mut self,
        session: u64,
        (item, token): (ItemId, LeaseToken),
        change: impl FnOnce(&mut queue::RecipientResult),
    ) {
        let mut result = queue::RecipientResult {
            recipient: 0,
            verdict: queue::DeliveryVerdict::Deferred,
            code: 0,
            enhanced: "4.4.1".into(),
            text: "connection refused".into(),
            remote_host: "".into(),
            remote_address: "".into(),
            tls: "".into(),
            connect_ms: 0,
            total_ms: 0,
            dkim_selectors: Vec::new(),
            never_reached: true,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
            source_address: "".into(),
        };
        change(&mut result);
        let settle = ItemDeliveryReport {
            item,
            token,
            session: LeaseSessionId(session),
            release: false,
            results: vec![result],
            retry_at: None,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        };
        let request = self.next_request_id();
        self.with_context(|leader, cx| leader.handle_delivery_result(settle, request, cx));
    }

    /// Marks the destination as unreachable for the session.
    fn mark_unreachable(&mut self, session: u64) {
        let destination = message::Destination::from_canonical("example.net");
        let (session, now) = (LeaseSessionId(session), self.now);
        self.leader
            .pause_destination(session, &destination, 3_600_000, now);
    }

    pub(super) fn is_queued(&mut self, item: ItemId) -> bool {
        self.rows.items().get(&item).is_some()
    }
}

/// Counts the delay notification and expiry commands.
fn count_timer_commands(commands: &[Command]) -> usize {
    let timers = commands.iter();
    timers
        .filter(|c| matches!(c, Command::ItemTimerCommand(_)))
        .count()
}

/// After a week without delivery nodes, waiting mail must get several attempts before it bounces.
#[test]
fn mail_that_expired_without_delivery_nodes_is_tried_for_some_minutes() {
    let mut harness = LeaderHarness::new();
    let item = harness.append_test_message(1);
    let mut harness = harness.reelect_after_downtime(WEEK);
    // Run for five minutes with no delivery node connected. Nothing may bounce in this time.
    for _ in 0..300 {
        harness.now += Duration::from_secs(1);
        assert_eq!(
            count_timer_commands(&harness.run_and_apply()),
            0,
            "nobody has tried it"
        );
    }
    let session = harness.open_session(1);
    let (since, mut attempts) = (harness.now, Vec::new());
    while harness.is_queued(item) {
        let commands = harness.advance_with_keepalives(session, Duration::from_secs(1));
        assert_eq!(count_timer_commands(&commands), 0);
        for handout in harness.take_leased_items() {
            attempts.push((harness.now - since).as_secs() / 60);
            harness.defer_unreachable(session, handout);
        }
        assert!(
            harness.now < since + 20 * MINUTE,
            "it is given up in the end"
        );
    }
    assert_eq!(attempts[..2], [0, 1], "the network may come up after us");
    assert!((4..=7).contains(&attempts.len()), "{attempts:?}");
    assert_eq!(attempts.last(), Some(&15));
}

/// A suspended machine's clock jumps even without a leader change.
#[test]
fn clock_jump_bounces_nothing_without_an_attempt() {
    let mut harness = LeaderHarness::new();
    let old = harness.open_session(1);
    // The stream has credit for ten items, so most of these 30 messages stay waiting.
    let items: Vec<ItemId> = (1..=30)
        .map(|number| harness.append_test_message(number))
        .collect();
    harness.advance_with_keepalives(old, MINUTE);
    harness.now += WEEK;
    let commands = harness.run_and_apply();
    assert_eq!(count_timer_commands(&commands), 0);
    let session = harness.open_session(2);
    harness.take_events();
    let credit = v1::Credit {
        items: 100,
        bytes: 1 << 20,
        classes: Vec::new(),
        tenants: Vec::new(),
    };
    harness.streams.add_credit(1, &credit);
    let commands = harness.advance_with_keepalives(session, Duration::from_secs(5));
    assert_eq!(count_timer_commands(&commands), 0);
    let tried = harness.take_leased_items().len();
    assert_eq!(
        tried,
        queue::scheduler::DEFAULT_UNSETTLED_ITEMS_PER_LANE as usize
    );
    assert!(items.iter().all(|item| harness.is_queued(*item)));
}

/// A huge backlog for a dead host must not wait until each item has had its own attempt.
#[test]
fn overdue_mail_for_dead_host_bounces_after_grace_period() {
    let mut harness = LeaderHarness::new();
    let items: Vec<ItemId> = (1..=30)
        .map(|number| harness.append_test_message(number))
        .collect();
    let mut harness = harness.reelect_after_downtime(WEEK);
    let session = harness.open_session(1);
    harness.mark_unreachable(session);
    let commands = harness.advance_with_keepalives(session, 14 * MINUTE);
    assert_eq!(count_timer_commands(&commands), 0);
    let commands = harness.advance_with_keepalives(session, 2 * MINUTE);
    assert_eq!(count_timer_commands(&commands), items.len());
    assert!(!items.iter().any(|item| harness.is_queued(*item)));
}

/// Mail not yet offered to a deferring host must not bounce 15 minutes after an outage.
#[test]
fn overdue_mail_for_deferring_host_waits_for_an_attempt() {
    let mut harness = LeaderHarness::new();
    let item = harness.append_test_message(1);
    let mut harness = harness.reelect_after_downtime(WEEK);
    let session = harness.open_session(1);
    harness.mark_unreachable(session);
    let destination = message::Destination::from_canonical("example.net");
    harness
        .leader
        .scheduler
        .mark_reachable(LeaseSessionId(session), &destination);
    let commands = harness.advance_with_keepalives(session, 20 * MINUTE);
    assert_eq!(count_timer_commands(&commands), 0);
    assert!(harness.is_queued(item));
}

/// After an overnight suspend, senders must not get a delay notification just before the mail is
/// delivered.
#[test]
fn no_delay_notification_before_an_attempt() {
    let mut harness = LeaderHarness::new();
    harness.append_test_message(1);
    let mut harness = harness.reelect_after_downtime(Duration::from_secs(10 * 3_600));
    let session = harness.open_session(1);
    let commands = harness.advance_with_keepalives(session, Duration::from_secs(5));
    assert_eq!(count_timer_commands(&commands), 0);
    let handed_out = harness.take_leased_items();
    assert_eq!(handed_out.len(), 1);
    harness.defer_unreachable(session, handed_out[0]);
    harness.mark_unreachable(session);
    let commands = harness.advance_with_keepalives(session, 15 * MINUTE);
    assert_eq!(
        count_timer_commands(&commands),
        1,
        "it could not be delivered"
    );
}

/// Due delay notifications and expiries must not be limited to 64 per second, or a million of them
/// would block everything else for hours.
#[test]
fn due_timers_are_processed_without_waiting() {
    let mut harness = LeaderHarness::new();
    for number in 1..=300 {
        harness.append_test_message(number);
    }
    let mut harness = harness.reelect_after_downtime(WEEK);
    let session = harness.open_session(1);
    harness.mark_unreachable(session);
    harness.advance_with_keepalives(session, 15 * MINUTE - Duration::from_secs(15));
    harness.now += Duration::from_secs(20);
    let mut due = 0;
    let environment = LeaderEnvironment {
        slept_ms: 0,
        voters_supported_version: harness.voters_supported_version,
    };
    // Run the leader repeatedly without advancing time. All 300 timers must still fire.
    for _ in 0..40 {
        harness.with_context(|leader, cx| leader.run_pending_work(environment, cx));
        due += count_timer_commands(&harness.apply_proposals());
    }
    assert_eq!(due, 300);
}

/// A delay notification is sent on time even when expired mail that still awaits an attempt
/// precedes it in the timer table.
#[test]
fn overdue_mail_does_not_block_other_timers() {
    let mut harness = LeaderHarness::new();
    // Queue more messages than one timer scan covers, and far more than the node can lease at once.
    for number in 1..=3_000 {
        harness.append_test_message(number);
    }
    let mut harness = harness.reelect_after_downtime(WEEK);
    harness.leader.set_retry_policy(queue::retry::RetryPolicy {
        notice_ms: Some(60_000),
        ..Default::default()
    });
    let session = harness.open_session(1);
    harness.advance_with_keepalives(session, Duration::from_secs(1));
    let late = harness.append_test_message_at(START_WALL_MS + WEEK.as_millis() as u64, 9_999);
    harness.advance_with_keepalives(session, Duration::from_secs(70));
    let row = harness.rows.items().get(&late);
    assert!(row.is_some_and(|row| row.notice_sent));
}

impl LeaderHarness {
    /// Gives new mail a lifetime of an hour, and retries it every five minutes.
    fn shorten_lifetime(&mut self) {
        self.leader.set_retry_policy(queue::retry::RetryPolicy {
            lifetime_ms: 3_600_000,
            max_delay_ms: 300_000,
            jitter_percent: 0,
            ..Default::default()
        });
    }

    fn administer(&mut self, action: v1::AdminAction, item: ItemId) {
        let request = v1::ActRequest {
            action: action.into(),
            items: vec![item_id_to_wire(item)],
            ..Default::default()
        };
        self.with_context(|leader, cx| leader.propose_admin_action(0, &request, cx));
        self.apply_proposals();
    }

    /// Greylists every attempt for up to `time`, and returns the minute of each.
    fn greylist(&mut self, session: u64, item: ItemId, time: Duration) -> Vec<u64> {
        let (since, mut minutes) = (self.now, Vec::new());
        while self.is_queued(item) && self.now < since + time {
            for handout in self.take_leased_items() {
                minutes.push((self.now - since).as_secs() / 60);
                self.submit_result(session, handout, |result| {
                    (result.code, result.never_reached) = (451, false);
                });
                let credit = v1::Credit {
                    items: 1,
                    bytes: 1 << 10,
                    ..Default::default()
                };
                self.streams.add_credit(1, &credit);
            }
            self.advance_with_keepalives(session, Duration::from_secs(1));
        }
        minutes
    }
}

#[test]
fn time_on_hold_does_not_count_toward_the_lifetime() {
    let mut harness = LeaderHarness::new();
    harness.shorten_lifetime();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    assert_eq!(harness.greylist(session, item, 18 * MINUTE), [0, 5, 10, 15]);
    for _ in 0..2 {
        harness.administer(v1::AdminAction::Hold, item);
        harness.advance_with_keepalives(session, 70 * MINUTE);
        harness.administer(v1::AdminAction::Release, item);
    }
    let minutes = harness.greylist(session, item, WEEK);
    assert_eq!(minutes, [0, 5, 10, 15, 20, 25, 30, 35, 40]);
}

#[test]
fn a_first_attempt_after_the_lifetime_is_followed_by_a_second() {
    let mut harness = LeaderHarness::new();
    harness.shorten_lifetime();
    let session = harness.open_session(1);
    let item = harness.append_test_message(1);
    // The delivery node keeps the item waiting, as it does for a rate limit.
    harness.advance_with_keepalives(session, 8 * MINUTE);
    let handout = harness.take_leased_items()[0];
    harness.advance_with_keepalives(session, 55 * MINUTE);
    harness.take_events();
    harness.submit_result(session, handout, |result| result.never_reached = false);
    assert_eq!(harness.greylist(session, item, WEEK), [5]);
}
