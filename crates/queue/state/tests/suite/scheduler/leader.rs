//! A test leader for the scheduler tests: a shard and its pending proposals.

use queue::scheduler::{CacheLimits, Credit, Scheduler};
use queue::*;

use super::counted::CountingRows;
use crate::common::{START_MS, TestShard, append, destination, message, result, ulid};

/// Bytes that each test item consumes from a delivery node's flow-control credit.
pub const ITEM_BYTES: u64 = 100;

/// Flow-control credit that is large enough never to limit a pick.
pub const AMPLE_CREDIT: Credit = Credit {
    items: 10_000,
    bytes: u64::MAX,
};

/// Returns the key of the lane (scheduling queue) for `tenant`'s mail to `domain`, in the class
/// `default`.
pub fn lane(tenant: &str, domain: &str) -> LaneKey {
    LaneKey {
        destination: destination(domain),
        class: "default".into(),
        tenant: tenant.into(),
    }
}

/// A leader: a shard, its scheduler, and grants that are proposed and not applied yet.
pub struct Leader {
    pub shard: TestShard,
    pub scheduler: Scheduler,
    pub proposed: Vec<(LeaseSessionId, Vec<ItemId>)>,
    pub appended: u128,
    /// Number of item rows that the scheduler has read to find their tenant.
    pub lookups: usize,
    pub limits: CacheLimits,
}

impl Leader {
    pub fn new(limits: CacheLimits) -> Leader {
        let mut world = TestShard::new();
        let scheduler = Scheduler::start(&mut world.rows, limits);
        Leader {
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
            .for_each(|effect| self.scheduler.observe(effect));
        effects
    }

    pub fn append(&mut self, domain: &str, class: &str, priority: i8) -> ItemId {
        let lane = LaneKey {
            class: class.into(),
            ..lane("default", domain)
        };
        self.append_with(&lane, priority, Vec::new())
    }

    pub fn append_to_lane(&mut self, lane: &LaneKey) -> ItemId {
        self.append_with(lane, 0, Vec::new())
    }

    /// Appends a one-item message to `lane`. In every third message the item's owner differs from
    /// the message's tenant, as when a message has recipients of several tenants.
    pub fn append_with(
        &mut self,
        lane: &LaneKey,
        priority: i8,
        grant_to: Vec<ExpressGrant>,
    ) -> ItemId {
        self.appended += 1;
        let id = ulid(START_MS, self.appended);
        let mut facts = MessageEnvelope {
            class: lane.class.clone(),
            tenant: lane.tenant.clone(),
            priority,
            ..message(id, &[(lane.destination.as_str(), 1)])
        };
        if self.appended.is_multiple_of(3) {
            let owner = Owner {
                tenant: std::mem::replace(&mut facts.tenant, "another".into()),
                class: lane.class.clone(),
                principal: "".into(),
            };
            facts.items[0].owner = Some(owner.into());
        }
        self.apply(Command::Append(Box::new(Append {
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
            retry_at: self.now().plus(60_000),
        };
        self.apply(Command::OpenSession(open));
        let session = LeaseSessionId(self.shard.index);
        self.scheduler.connect(
            session,
            classes.iter().map(|class| (*class).into()).collect(),
        );
        session
    }

    pub fn load(&mut self) {
        let now = self.now();
        let mut rows = CountingRows {
            rows: &mut self.shard.rows,
            item_lookups: &mut self.lookups,
        };
        while self.scheduler.load(&mut rows, now) {}
    }

    /// Advances time until the scheduler has finished its background scan of due items on disk.
    pub fn finish_survey(&mut self) {
        self.load();
        while let Some(next) = self.scheduler.next_survey() {
            self.shard.now = self.shard.now.max(next.0);
            self.load();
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
        Some(row.lane(&message))
    }

    /// Runs one round of loading, picking and delivering. Returns the lanes of the delivered items.
    pub fn deliver(&mut self, session: LeaseSessionId, items: usize) -> Vec<LaneKey> {
        self.load();
        let picked = self.pick(session, items);
        let lanes = picked.iter().flat_map(|item| self.lane_of(*item)).collect();
        self.commit();
        for grant in self.leased() {
            self.settle(grant, None);
        }
        lanes
    }

    pub fn pick(&mut self, session: LeaseSessionId, items: usize) -> Vec<ItemId> {
        let bytes = u64::MAX;
        self.pick_within(session, Credit { items, bytes })
    }

    /// Picks items within `credit`, at [`ITEM_BYTES`] bytes each.
    pub fn pick_within(&mut self, session: LeaseSessionId, credit: Credit) -> Vec<ItemId> {
        let now = self.now();
        let picked = self.scheduler.pick(now, session, credit, |_| ITEM_BYTES);
        if !picked.is_empty() {
            self.proposed.push((session, picked.clone()));
        }
        picked
    }

    /// Applies the oldest proposed grant.
    pub fn commit(&mut self) {
        if self.proposed.is_empty() {
            return;
        }
        let (session, items) = self.proposed.remove(0);
        let deadline = self.now().plus(600_000);
        let items = items.into_iter().map(|item| (item, deadline)).collect();
        self.apply(Command::LeaseBatch(LeaseBatch {
            grants: vec![GrantBatch { session, items }],
            ..LeaseBatch::default()
        }));
    }

    pub fn leased(&mut self) -> Vec<(ItemId, LeaseSessionId, LeaseToken)> {
        let rows = self.shard.rows.inflight().range(None, usize::MAX);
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
            Verdict::Deferred
        } else {
            Verdict::Delivered
        };
        self.apply(Command::Settle(vec![SettleItem {
            item,
            token,
            session,
            release: false,
            results: vec![result(0, verdict)],
            retry_at: retry,
            give_up: false,
            reports: Vec::new(),
        }]));
    }
}
