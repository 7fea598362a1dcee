//! Tests that mail which expired during an outage is attempted before it bounces.

use queue::{LeaseSessionId, LeaseToken, SettleItem};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const WEEK: Duration = Duration::from_secs(7 * 86_400);

impl LeaderHarness {
    /// Elects a new leader after the shard has run for `away` without delivery nodes.
    fn elected_after(mut self, away: Duration) -> LeaderHarness {
        self.rows.set_shard(queue::ShardState {
            time: Timestamp(WALL + away.as_millis() as u64),
            ..self.rows.shard()
        });
        self.elect(away);
        self.turn(|leader, cx| leader.begin(cx));
        self
    }

    /// Elects a new leader that has not yet applied an entry of its own term.
    pub(super) fn elect(&mut self, away: Duration) {
        let config = LeaderConfig {
            group: 1,
            term: 2,
            policy: self.leader.policy.clone(),
            applied: self.index,
            awaits_policy: false,
            seed: 2,
            tickets: Arc::default(),
        };
        let wall = WALL + away.as_millis() as u64;
        self.leader = Leader::elected(config, wall, &[], self.now);
    }

    /// Advances time second by second while sending keepalives. Returns the proposed commands.
    pub(super) fn advance(&mut self, session: u64, time: Duration) -> Vec<Command> {
        let mut commands = Vec::new();
        for _ in 0..time.as_secs() {
            self.now += Duration::from_secs(1);
            self.send_lease_request(Request::Keepalive(v1::Keepalive {
                shard: 0,
                session,
                sequence: 1,
            }));
            commands.extend(self.run());
        }
        commands
    }

    /// Returns the items sent to the node since the last call, with their tokens.
    pub(super) fn handed_out(&mut self) -> Vec<(ItemId, LeaseToken)> {
        let heard = self.take_events().into_iter();
        let handouts = heard.filter_map(|what| match what {
            What::Handout(handout) => {
                Some((item_id(handout.item.as_ref()?)?, LeaseToken(handout.token)))
            }
            _ => None,
        });
        handouts.collect()
    }

    /// Settles an item as deferred because no host was reachable.
    pub(super) fn fail(&mut self, session: u64, handout: (ItemId, LeaseToken)) {
        self.fail_with(session, handout, 0);
    }

    /// Settles an item as deferred because no host accepted a session. `code` is the last reply, or
    /// 0 for none.
    pub(super) fn fail_with(&mut self, session: u64, handout: (ItemId, LeaseToken), code: u16) {
        self.begin_to_fail_with(session, handout, code);
        self.run();
    }

    /// Like `fail_with`, but leaves the settle batched and unproposed.
    pub(super) fn begin_to_fail_with(
        &mut self,
        session: u64,
        (item, token): (ItemId, LeaseToken),
        code: u16,
    ) {
        let result = queue::RecipientResult {
            recipient: 0,
            verdict: queue::Verdict::Deferred,
            code,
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
        };
        let settle = SettleItem {
            item,
            token,
            session: LeaseSessionId(session),
            release: false,
            results: vec![result],
            retry: None,
            give_up: false,
            reports: Vec::new(),
        };
        let request = self.request();
        self.turn(|leader, cx| leader.decide_settle(settle, request, cx));
    }

    /// Marks the destination as unreachable for the session.
    fn busy(&mut self, session: u64) {
        let destination = message::Destination::from_canonical("example.net");
        let (session, now) = (LeaseSessionId(session), self.now);
        self.leader.busy(session, &destination, 3_600_000, now);
    }

    pub(super) fn is_queued(&mut self, item: ItemId) -> bool {
        self.rows.items().get(&item).is_some()
    }
}

/// Counts the delay notification and expiry commands.
fn timers(commands: &[Command]) -> usize {
    let timers = commands.iter();
    timers
        .filter(|c| matches!(c, Command::ItemTimer(_)))
        .count()
}

/// After a week without delivery nodes, waiting mail must get several attempts before it bounces.
#[test]
fn mail_that_expired_without_delivery_nodes_is_tried_for_some_minutes() {
    let mut world = LeaderHarness::new();
    let item = world.append(1);
    let mut world = world.elected_after(WEEK);
    // The delivery node comes later than the queue.
    for _ in 0..300 {
        world.now += Duration::from_secs(1);
        assert_eq!(timers(&world.run()), 0, "nobody has tried it");
    }
    let session = world.open(1);
    let (since, mut attempts) = (world.now, Vec::new());
    while world.is_queued(item) {
        let commands = world.advance(session, Duration::from_secs(1));
        assert_eq!(timers(&commands), 0);
        for handout in world.handed_out() {
            attempts.push((world.now - since).as_secs() / 60);
            world.fail(session, handout);
        }
        assert!(world.now < since + 20 * MINUTE, "it is given up in the end");
    }
    assert_eq!(attempts[..2], [0, 1], "the network may come up after us");
    assert!((4..=7).contains(&attempts.len()), "{attempts:?}");
    assert_eq!(attempts.last(), Some(&15));
}

/// A suspended machine's clock jumps even without a leader change.
#[test]
fn clock_jump_bounces_nothing_without_an_attempt() {
    let mut world = LeaderHarness::new();
    let old = world.open(1);
    // Each item takes one of ten credits; the rest waits.
    let items: Vec<ItemId> = (1..=30).map(|number| world.append(number)).collect();
    world.advance(old, MINUTE);
    world.now += WEEK;
    let commands = world.run();
    assert_eq!(timers(&commands), 0);
    let session = world.open(2);
    world.take_events();
    let credit = v1::Credit {
        items: 100,
        bytes: 1 << 20,
        classes: Vec::new(),
    };
    world.streams.credit(1, &credit);
    let commands = world.advance(session, Duration::from_secs(5));
    assert_eq!(timers(&commands), 0);
    let tried = world.handed_out().len();
    assert_eq!(tried, queue::scheduler::WINDOW_ITEMS as usize);
    assert!(items.iter().all(|item| world.is_queued(*item)));
}

/// A huge backlog for a dead host must not wait until each item has had its own attempt.
#[test]
fn overdue_mail_for_dead_host_bounces_after_grace_period() {
    let mut world = LeaderHarness::new();
    let items: Vec<ItemId> = (1..=30).map(|number| world.append(number)).collect();
    let mut world = world.elected_after(WEEK);
    let session = world.open(1);
    world.busy(session);
    let commands = world.advance(session, 14 * MINUTE);
    assert_eq!(timers(&commands), 0);
    let commands = world.advance(session, 2 * MINUTE);
    assert_eq!(timers(&commands), items.len());
    assert!(!items.iter().any(|item| world.is_queued(*item)));
}

/// Mail not yet offered to a deferring host must not bounce 15 minutes after an outage.
#[test]
fn overdue_mail_for_deferring_host_waits_for_an_attempt() {
    let mut world = LeaderHarness::new();
    let item = world.append(1);
    let mut world = world.elected_after(WEEK);
    let session = world.open(1);
    world.busy(session);
    let destination = message::Destination::from_canonical("example.net");
    world
        .leader
        .scheduler
        .mark_reachable(LeaseSessionId(session), &destination);
    let commands = world.advance(session, 20 * MINUTE);
    assert_eq!(timers(&commands), 0);
    assert!(world.is_queued(item));
}

/// After an overnight suspend, senders must not get a delay notification just before the mail is
/// delivered.
#[test]
fn no_delay_notification_before_an_attempt() {
    let mut world = LeaderHarness::new();
    world.append(1);
    let mut world = world.elected_after(Duration::from_secs(10 * 3_600));
    let session = world.open(1);
    let commands = world.advance(session, Duration::from_secs(5));
    assert_eq!(timers(&commands), 0);
    let handed_out = world.handed_out();
    assert_eq!(handed_out.len(), 1);
    world.fail(session, handed_out[0]);
    world.busy(session);
    let commands = world.advance(session, 15 * MINUTE);
    assert_eq!(timers(&commands), 1, "it could not be delivered");
}

/// Due timers must not be limited to 64 per second, or a million of them would block everything
/// else for hours.
#[test]
fn due_timers_are_processed_without_waiting() {
    let mut world = LeaderHarness::new();
    for number in 1..=300 {
        world.append(number);
    }
    let mut world = world.elected_after(WEEK);
    let session = world.open(1);
    world.busy(session);
    world.advance(session, 15 * MINUTE - Duration::from_secs(15));
    world.now += Duration::from_secs(20);
    let mut due = 0;
    let environment = Environment {
        slept_ms: 0,
        voters_supported_version: world.voters_supported_version,
    };
    // No time passes: only entries are applied.
    for _ in 0..40 {
        world.turn(|leader, cx| leader.run(environment, cx));
        due += timers(&world.apply());
    }
    assert_eq!(due, 300);
}

/// Timers fire on time even when overdue mail awaiting an attempt precedes them in the index.
#[test]
fn overdue_mail_does_not_block_other_timers() {
    let mut world = LeaderHarness::new();
    // More than one scan looks at, and far more than the node takes at once.
    for number in 1..=3_000 {
        world.append(number);
    }
    let mut world = world.elected_after(WEEK);
    world.leader.set_retry(queue::retry::Policy {
        notice_ms: Some(60_000),
        ..Default::default()
    });
    let session = world.open(1);
    world.advance(session, Duration::from_secs(1));
    let late = world.append_at(WALL + WEEK.as_millis() as u64, 9_999);
    world.advance(session, Duration::from_secs(70));
    let row = world.rows.items().get(&late);
    assert!(row.is_some_and(|row| row.notice_sent));
}
