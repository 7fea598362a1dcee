//! Property test of the scheduler against the queue state machine.
//!
//! Picked items must be due and waiting. Per-destination windows, busy destinations and paused
//! lanes are respected, and memory is bounded. No item is picked twice, no lane starves another,
//! and every item is eventually picked.

use std::collections::{BTreeMap, BTreeSet};

use message::Destination;
use proptest::collection::vec;
use proptest::prelude::*;
use queue::scheduler::{
    DEFAULT_UNSETTLED_ITEMS_PER_LANE, DeliveryCapacity, SKIPPED_RANGE_READ_INTERVAL_MS,
};
use queue::*;

use super::leader::{AMPLE_CREDIT, CREDIT_BYTES_PER_ITEM, TestLeader};
use super::ops::{
    LARGE_SHARD_CACHE_LIMITS, SMALL_SHARD_CACHE_LIMITS, SchedulerOp, any_scheduler_op,
};
use crate::common::{START_MS, keys, ulid};

/// Returns the mail classes that a test node accepts. Node 0 gets an empty list, which means all
/// classes.
fn classes_of_node(node: usize) -> &'static [&'static str] {
    if node == 0 { &[] } else { &["default"] }
}

/// The test's model of the constraints that the scheduler must respect.
struct SchedulerModel {
    leader: TestLeader,
    sessions: [Option<LeaseSessionId>; 2],
    windows: BTreeMap<(usize, Destination), u32>,
    busy: BTreeMap<(usize, Destination), Timestamp>,
    parks: BTreeMap<(usize, LaneKey), Timestamp>,
}

impl SchedulerModel {
    fn session_of_node(&self, node: usize) -> LeaseSessionId {
        self.sessions[node].unwrap_or(LeaseSessionId(u64::MAX))
    }

    fn open(&mut self, node: usize) {
        let name = format!("node-{node}");
        self.sessions[node] = Some(self.leader.open_session(&name, classes_of_node(node)));
        self.clear_constraints(node);
    }

    fn connect_node(&mut self, node: usize) {
        if let Some(session) = self.sessions[node] {
            let classes = classes_of_node(node).iter().map(|class| (*class).into());
            self.leader.scheduler.connect_session(
                session,
                queue::scheduler::MailSelection {
                    classes: classes.collect(),
                    ..Default::default()
                },
            );
        }
    }

    /// Removes the node's per-destination windows, busy destinations and paused lanes from the
    /// model.
    fn clear_constraints(&mut self, node: usize) {
        self.windows.retain(|(of, _), _| *of != node);
        self.busy.retain(|(of, _), _| *of != node);
        self.parks.retain(|(of, _), _| *of != node);
    }

    /// Returns how many unsettled items of `lane` (a scheduling queue) the delivery node may hold
    /// now. Returns 0 if the node is disconnected, paused or does not accept the lane's class.
    fn allowed_in_flight(&self, node: usize, lane: &LaneKey) -> usize {
        let to = (node, lane.destination.clone());
        let paused = self
            .busy
            .get(&to)
            .max(self.parks.get(&(node, lane.clone())));
        let takes = node == 0 || classes_of_node(node).contains(&&*lane.class);
        if self.sessions[node].is_none() || !takes || paused > Some(&self.leader.now()) {
            return 0;
        }
        self.windows
            .get(&to)
            .copied()
            .unwrap_or(DEFAULT_UNSETTLED_ITEMS_PER_LANE) as usize
    }

    /// Returns the node's leased and proposed item counts, by lane.
    fn in_flight_by_lane(&mut self, node: usize) -> BTreeMap<LaneKey, usize> {
        let session = self.session_of_node(node);
        let leased = self.leader.current_leases().into_iter();
        let mut items: Vec<ItemId> = leased.filter(|g| g.1 == session).map(|g| g.0).collect();
        let proposed = self.leader.proposed.iter().filter(|(to, _)| *to == session);
        items.extend(proposed.flat_map(|(_, items)| items));
        let mut held = BTreeMap::new();
        for lane in items.into_iter().flat_map(|item| self.leader.lane_of(item)) {
            *held.entry(lane).or_default() += 1;
        }
        held
    }

    fn proposed_items(&self) -> BTreeSet<ItemId> {
        let proposed = self.leader.proposed.iter();
        proposed.flat_map(|(_, items)| items.clone()).collect()
    }

    /// Returns the lanes that have an item due at or before `by` that has not been picked.
    fn lanes_with_due_items(&mut self, by: Timestamp) -> BTreeSet<LaneKey> {
        let proposed = self.proposed_items();
        let all = keys(self.leader.shard.rows.due_index().range(None, usize::MAX));
        all.into_iter()
            .filter(|key| key.due <= by && !proposed.contains(&key.item))
            .flat_map(|key| self.leader.lane_of(key.item))
            .collect()
    }

    fn apply_op(&mut self, op: SchedulerOp) {
        let now = self.leader.now();
        let sessions = [self.session_of_node(0), self.session_of_node(1)];
        let leader = &mut self.leader;
        match op {
            SchedulerOp::Append(lane, priority) => {
                leader.append_with_options(&lane, priority, Vec::new());
            }
            SchedulerOp::Campaign(mut lane, tenants) => {
                for tenant in tenants {
                    lane.tenant = tenant.into();
                    leader.append_to_lane(&lane);
                }
            }
            SchedulerOp::Express(node, lane) => self.append_with_grant(node, lane),
            SchedulerOp::Open(node) => self.open(node),
            SchedulerOp::Expire(node) => {
                if let Some(session) = self.sessions[node].take() {
                    let retry = now.plus_ms(60_000);
                    leader.apply(Command::ExpireSession { session, retry });
                }
            }
            SchedulerOp::Disconnect(node) => {
                leader.scheduler.disconnect_session(sessions[node]);
                self.parks.retain(|(of, _), _| *of != node);
                self.connect_node(node);
            }
            SchedulerOp::Pick(node, credit) => self.pick_and_check(node, credit),
            SchedulerOp::Serve(node) => self.check_no_starvation(node),
            SchedulerOp::Commit => leader.commit_oldest_grant(),
            SchedulerOp::Drop => {
                for item in leader.proposed.pop().into_iter().flat_map(|p| p.1) {
                    leader.scheduler.return_picked_item(item);
                }
            }
            SchedulerOp::Settle { n, retry } => {
                let leased = leader.current_leases();
                if let Some(grant) = leased.get(n % leased.len().max(1)) {
                    leader.settle(*grant, retry.map(|ms| now.plus_ms(ms)));
                }
            }
            SchedulerOp::DeferAll(ms) => {
                for (n, grant) in (0..).zip(leader.current_leases()) {
                    leader.settle(grant, Some(now.plus_ms(ms + n % 5 * 9_000)));
                }
            }
            SchedulerOp::Admin { n, action } => {
                use AdminAction::*;
                let all = keys(leader.shard.rows.items().range(None, usize::MAX));
                leader.apply(Command::Admin(AdminItemsCommand {
                    action: [Hold, Release, Retry, Drop][action as usize],
                    items: Vec::from_iter(all.get(n % all.len().max(1)).copied()),
                    actor: "".into(),
                    reason: "".into(),
                    wall_time: None,
                }));
            }
            SchedulerOp::Window(node, LaneKey { destination, .. }, items) => {
                leader
                    .scheduler
                    .set_unsettled_item_limit(sessions[node], &destination, items);
                self.windows.insert((node, destination), items);
            }
            SchedulerOp::Busy(node, LaneKey { destination, .. }, ms) => {
                let until = now.plus_ms(ms);
                leader
                    .scheduler
                    .pause_destination(sessions[node], &destination, until);
                self.busy.insert((node, destination), until);
            }
            SchedulerOp::EndBusy(LaneKey { destination, .. }) => {
                leader.scheduler.resume_destination(&destination);
                self.busy.retain(|(_, to), _| *to != destination);
                self.parks
                    .retain(|(_, to), _| to.destination != destination);
            }
            SchedulerOp::Park(node, lane, ms) => {
                let (session, until) = (sessions[node], now.plus_ms(ms));
                leader
                    .scheduler
                    .pause_lane(session, &lane, until, "".into());
                self.parks.insert((node, lane), until);
            }
            SchedulerOp::Load => leader.load_scheduler(),
            SchedulerOp::Sleep(ms) => leader.shard.now += ms,
            SchedulerOp::NewLeader => {
                leader.fail_over();
                for node in 0..2 {
                    self.clear_constraints(node);
                    self.connect_node(node);
                }
            }
        }
        let max = self.leader.limits.per_shard;
        assert!(self.leader.scheduler.cached_item_count() <= max + max / 8);
    }

    fn append_with_grant(&mut self, node: usize, lane: LaneKey) {
        let (session, now) = (self.session_of_node(node), self.leader.now());
        if !self
            .leader
            .scheduler
            .can_grant_on_append(session, &lane, now, AMPLE_CREDIT)
        {
            return;
        }
        assert!(
            !self.lanes_with_due_items(now).contains(&lane),
            "something waits before it"
        );
        let held = self.in_flight_by_lane(node).remove(&lane).unwrap_or(0);
        assert!(
            held < self.allowed_in_flight(node, &lane),
            "{lane:?} is not wanted"
        );
        let item = ItemId {
            message: ulid(START_MS, self.leader.appended + 1),
            number: 0,
        };
        let grant = AppendTimeLeaseGrant {
            number: 0,
            session,
            deadline: now.plus_ms(600_000),
        };
        let leader = &mut self.leader;
        leader
            .scheduler
            .reserve(session, item, lane.clone(), CREDIT_BYTES_PER_ITEM);
        leader.append_with_options(&lane, 0, vec![grant]);
    }

    fn pick_and_check(&mut self, node: usize, credit: DeliveryCapacity) {
        let mut seen = self.proposed_items();
        let picked = self
            .leader
            .pick_within_credit(self.session_of_node(node), credit);
        assert!(picked.len() <= credit.items);
        let held = self.in_flight_by_lane(node);
        for item in picked {
            assert!(seen.insert(item), "{item:?} picked twice");
            let lane = self.leader.lane_of(item).expect("picked what lives");
            let row = self.leader.shard.rows.items().get(&item).expect("lives");
            let ItemState::Waiting { due } = row.state else {
                panic!("{item:?} does not wait")
            };
            assert!(due <= self.leader.now(), "picked before it is due");
            assert!(
                held[&lane] <= self.allowed_in_flight(node, &lane),
                "{lane:?} is not wanted"
            );
        }
    }

    /// Picks with unlimited credit and asserts that no lane starves: unless the scheduler's memory
    /// can fill up, the node gets an item from every lane that it accepts.
    fn check_no_starvation(&mut self, node: usize) {
        self.leader.finish_background_scan();
        // Items due in the current minute may be loaded late, so check only earlier ones.
        let waiting =
            self.lanes_with_due_items(Timestamp(self.leader.shard.now / 60_000 * 60_000 - 1));
        self.pick_and_check(node, AMPLE_CREDIT);
        // A proposed lease grant counts against the per-destination limit on unsettled items even
        // if its item was deleted since, so skip the check in that case.
        let mut proposed = self.proposed_items().into_iter();
        if self.leader.limits != LARGE_SHARD_CACHE_LIMITS
            || proposed.any(|item| self.leader.lane_of(item).is_none())
        {
            return;
        }
        let held = self.in_flight_by_lane(node);
        for lane in waiting {
            let served = held.contains_key(&lane);
            assert!(
                served || self.allowed_in_flight(node, &lane) == 0,
                "{lane:?} waits"
            );
        }
    }

    /// Delivers every lease and advances time, then asserts that nothing is left waiting.
    fn deliver_all_and_check(&mut self) {
        if self.sessions[0].is_none() || self.windows.values().any(|items| *items == 0) {
            self.open(0);
        }
        for _ in 0..1_000 {
            self.leader.load_scheduler();
            self.pick_and_check(0, AMPLE_CREDIT);
            let proposed = !self.leader.proposed.is_empty();
            while !self.leader.proposed.is_empty() {
                self.leader.commit_oldest_grant();
            }
            let leased = self.leader.current_leases();
            let idle = !proposed && leased.is_empty();
            leased
                .into_iter()
                .for_each(|grant| self.leader.settle(grant, None));
            if !idle {
                continue;
            }
            let Some((key, _)) = self.leader.shard.rows.due_index().range(None, 1).pop() else {
                assert_eq!(self.leader.scheduler.cached_item_count(), 0);
                return;
            };
            // The scheduler must wake when the first item is due, or within that minute if the item
            // is behind higher-priority rows left on disk. It may also wake when a pause ends or a
            // survey step is due.
            let wake = self
                .leader
                .scheduler
                .next_wakeup_time()
                .expect("something waits");
            let pauses = self.busy.values().chain(self.parks.values()).copied();
            let others = [
                Timestamp((key.minute + 1) * 60_000 - 1),
                self.leader.now().plus_ms(SKIPPED_RANGE_READ_INTERVAL_MS),
            ];
            assert!(
                Some(wake) <= pauses.chain(others).max(),
                "sleeps until {wake:?}, {key:?} is due"
            );
            self.leader.shard.now = self.leader.shard.now.max(wake.0);
        }
        panic!(
            "left waiting: {:?}",
            self.leader.shard.rows.due_index().range(None, 9)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_waiting_item_is_picked_once_when_eligible(
        roomy: bool,
        ops in vec(any_scheduler_op(), 1..150),
    ) {
        let mut run = SchedulerModel {
            leader: TestLeader::new(
                if roomy { LARGE_SHARD_CACHE_LIMITS } else { SMALL_SHARD_CACHE_LIMITS }
            ),
            sessions: [None, None],
            windows: BTreeMap::new(),
            busy: BTreeMap::new(),
            parks: BTreeMap::new(),
        };
        for op in ops {
            run.apply_op(op);
        }
        run.deliver_all_and_check();
    }
}
