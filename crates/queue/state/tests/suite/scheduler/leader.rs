//! A test leader for the scheduler tests: a shard and its pending proposals.

use queue::scheduler::{DeliveryCapacity, ItemCacheLimits, Scheduler};
use queue::*;

use super::counted::CountingRows;
use crate::common::{
    START_MS, TestShard, append, destination, sample_envelope, sample_recipient_result, ulid,
};

/// Bytes that each test item consumes from a delivery node's flow-control credit.
pub const CREDIT_BYTES_PER_ITEM: u64 = 100;

/// Flow-control credit that is large enough never to limit a pick.
pub const AMPLE_CREDIT: DeliveryCapacity = DeliveryCapacity {
    items: 10_000,
    bytes: u64::MAX,
};

/// Returns the key of the lane (scheduling queue) for `tenant`'s mail to `domain`, in the class
/// `default`.
pub fn lane_key(tenant: &str, domain: &str) -> LaneKey {
    LaneKey {
        destination: destination(domain),
        class: "default".into(),
        tenant: tenant.into(),
    }
}

/// A simulated shard leader: a shard, its scheduler, and the lease grants that are proposed but not
/// yet applied.
pub struct TestLeader {
    pub shard: TestShard,
    pub scheduler: Scheduler,
    pub proposed: Vec<(LeaseSessionId, Vec<ItemId>)>,
    pub appended: u128,
    /// Number of item rows that the scheduler has read to find their tenant.
    pub lookups: usize,
    pub limits: ItemCacheLimits,
}

impl TestLeader {
    pub fn new(limits: ItemCacheLimits) -> TestLeader {
        let mut world = TestShard::new();
        let scheduler = Scheduler::start(&mut world.rows, limits);
        TestLeader {
            shard: world,
            scheduler,
            proposed: Vec::new(),
            appended: 0,
            lookups: 0,
            limits,
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(self.shard.now)
    }

    pub fn apply(&mut self, command: Command) -> Vec<Effect> {
        let effects = self.shard.apply(command);
        effects
            .iter()
            .for_each(|effect| self.scheduler.apply_effect(effect));
        effects
    }

    pub fn append(&mut self, domain: &str, class: &str, priority: i8) -> ItemId {
        let lane = LaneKey {
            class: class.into(),
            ..lane_key("default", domain)
        };
        self.append_with_options(&lane, priority, Vec::new())
    }

    pub fn append_to_lane(&mut self, lane: &LaneKey) -> ItemId {
        self.append_with_options(lane, 0, Vec::new())
    }

    /// Appends a one-item message to `lane` (a scheduling queue) and returns the item's ID. Every
    /// third message is sent by a different tenant than the one its item is scheduled under, as
    /// when a message has recipients of several tenants.
    pub fn append_with_options(
        &mut self,
        lane: &LaneKey,
        priority: i8,
        grant_to: Vec<AppendTimeLeaseGrant>,
    ) -> ItemId {
        self.appended += 1;
        let id = ulid(START_MS, self.appended);
        let mut facts = MessageEnvelope {
            class: lane.class.clone(),
            tenant: lane.tenant.clone(),
            priority,
            ..sample_envelope(id, &[(lane.destination.as_str(), 1)])
        };
        if self.appended.is_multiple_of(3) {
            let owner = MailOwner {
                tenant: std::mem::replace(&mut facts.tenant, "another".into()),
                class: lane.class.clone(),
                principal: "".into(),
            };
            facts.items[0].owner = Some(owner.into());
        }
        self.apply(Command::Append(Box::new(AppendCommand {
            express_grants: grant_to,
            ..append(facts, Timestamp(u64::MAX))
        })));
        ItemId {
            message: id,
            number: 0,
        }
    }

    pub fn open_session(&mut self, node: &str, classes: &[&str]) -> LeaseSessionId {
        let open = OpenSession {
            node: node.into(),
            incarnation: [0; 16],
            sequence: 0,
            boot_id: "boot".into(),
            final_dot_sent: Vec::new(),
            handed_back: Vec::new(),
            retry_at: self.now().plus_ms(60_000),
        };
        self.apply(Command::OpenSession(open));
        let session = LeaseSessionId(self.shard.index);
        self.scheduler.connect_session(
            session,
            queue::scheduler::MailSelection {
                classes: classes.iter().map(|class| (*class).into()).collect(),
                ..Default::default()
            },
        );
        session
    }

    pub fn load_scheduler(&mut self) {
        let now = self.now();
        let mut rows = CountingRows {
            rows: &mut self.shard.rows,
            item_lookups: &mut self.lookups,
        };
        while self.scheduler.load_waiting_items(&mut rows, now) {}
    }

    /// Advances time until the scheduler has finished its background scan of due items on disk.
    pub fn finish_background_scan(&mut self) {
        self.load_scheduler();
        while let Some(next) = self.scheduler.next_skipped_range_read_time() {
            self.shard.now = self.shard.now.max(next.0);
            self.load_scheduler();
        }
    }

    /// Simulates a leader change. The scheduler restarts from the rows and pending proposals are
    /// lost.
    pub fn fail_over(&mut self) {
        self.proposed.clear();
        self.scheduler = Scheduler::start(&mut self.shard.rows, self.limits);
    }

    pub fn lane_of(&mut self, item: ItemId) -> Option<LaneKey> {
        let row = self.shard.rows.items().get(&item)?;
        let message = self.shard.rows.messages().get(&item.message)?;
        Some(row.lane_key(&message))
    }

    /// Loads due items, leases up to `items` of them to `session` and settles them as delivered.
    /// Returns the lane (scheduling queue) of each picked item.
    pub fn run_delivery_round(&mut self, session: LeaseSessionId, items: usize) -> Vec<LaneKey> {
        self.load_scheduler();
        let picked = self.pick_items(session, items);
        let lanes = picked.iter().flat_map(|item| self.lane_of(*item)).collect();
        self.commit_oldest_grant();
        for grant in self.current_leases() {
            self.settle(grant, None);
        }
        lanes
    }

    pub fn pick_items(&mut self, session: LeaseSessionId, items: usize) -> Vec<ItemId> {
        let bytes = u64::MAX;
        self.pick_within_credit(session, DeliveryCapacity { items, bytes })
    }

    /// Picks items within `credit`, at [`CREDIT_BYTES_PER_ITEM`] bytes each.
    pub fn pick_within_credit(
        &mut self,
        session: LeaseSessionId,
        credit: DeliveryCapacity,
    ) -> Vec<ItemId> {
        let now = self.now();
        let picked = self
            .scheduler
            .pick_items_to_lease(now, session, credit, |_| CREDIT_BYTES_PER_ITEM);
        if !picked.is_empty() {
            self.proposed.push((session, picked.clone()));
        }
        picked
    }

    /// Applies the oldest lease grant that is proposed but not yet committed, if any.
    pub fn commit_oldest_grant(&mut self) {
        if self.proposed.is_empty() {
            return;
        }
        let (session, items) = self.proposed.remove(0);
        let deadline = self.now().plus_ms(600_000);
        let items = items.into_iter().map(|item| (item, deadline)).collect();
        self.apply(Command::LeaseBatch(LeaseBatch {
            grants: vec![LeaseGrantBatch { session, items }],
            ..LeaseBatch::default()
        }));
    }

    pub fn current_leases(&mut self) -> Vec<(ItemId, LeaseSessionId, LeaseToken)> {
        let rows = self.shard.rows.leased_index().range(None, usize::MAX);
        rows.into_iter()
            .map(|((session, item), row)| (item, session, row.token))
            .collect()
    }

    pub fn settle(
        &mut self,
        (item, session, token): (ItemId, LeaseSessionId, LeaseToken),
        retry: Option<Timestamp>,
    ) {
        let verdict = if retry.is_some() {
            DeliveryVerdict::Deferred
        } else {
            DeliveryVerdict::Delivered
        };
        self.apply(Command::Settle(vec![ItemDeliveryReport {
            item,
            token,
            session,
            release: false,
            results: vec![sample_recipient_result(0, verdict)],
            retry_at: retry,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        }]));
    }
}
