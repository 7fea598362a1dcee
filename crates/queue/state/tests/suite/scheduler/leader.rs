//! A test leader for the scheduler tests: a shard and its pending proposals.

use queue::scheduler::{Credit, Limits, Scheduler};
use queue::*;

use super::counted::CountingRows;
use crate::common::{START_MS, TestShard, append, destination, message, result, ulid};

/// Bytes that each item charges to the credit.
pub const SIZE: u64 = 100;

/// Credit that never runs out.
pub const AMPLE: Credit = Credit {
    items: 10_000,
    bytes: u64::MAX,
};

/// A tenant's lane of the class `default`.
pub fn lane(tenant: &str, domain: &str) -> LaneKey {
    LaneKey {
        destination: destination(domain),
        class: "default".into(),
        tenant: tenant.into(),
    }
}

/// A leader: a shard, its scheduler, and grants that are proposed and not applied yet.
pub struct Leader {
    pub world: TestShard,
    pub scheduler: Scheduler,
    pub proposed: Vec<(LeaseSessionId, Vec<ItemId>)>,
    pub appended: u128,
    /// Rows whose tenant the scheduler has looked up.
    pub lookups: usize,
    pub limits: Limits,
}

impl Leader {
    pub fn new(limits: Limits) -> Leader {
        let mut world = TestShard::new();
        let scheduler = Scheduler::start(&mut world.rows, limits);
        Leader {
            world,
            scheduler,
            proposed: Vec::new(),
            appended: 0,
            lookups: 0,
            limits,
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(self.world.now)
    }

    pub fn apply(&mut self, command: Command) -> Vec<Effect> {
        let effects = self.world.apply(command);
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

    pub fn append_to(&mut self, lane: &LaneKey) -> ItemId {
        self.append_with(lane, 0, Vec::new())
    }

    /// In every third message the item has an owner of its own, as when a message has recipients of
    /// several tenants.
    pub fn append_with(
        &mut self,
        lane: &LaneKey,
        priority: i8,
        grant_to: Vec<ExpressGrant>,
    ) -> ItemId {
        self.appended += 1;
        let id = ulid(START_MS, self.appended);
        let mut facts = MessageFacts {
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
            grant_to,
            ..append(facts, Timestamp(u64::MAX))
        })));
        ItemId {
            message: id,
            number: 0,
        }
    }

    pub fn open(&mut self, node: &str, classes: &[&str]) -> LeaseSessionId {
        let open = OpenSession {
            node: node.into(),
            incarnation: [0; 16],
            sequence: 0,
            boot_id: "boot".into(),
            past_dot: Vec::new(),
            handed_back: Vec::new(),
            retry: self.now().plus(60_000),
        };
        self.apply(Command::OpenSession(open));
        let session = LeaseSessionId(self.world.index);
        self.scheduler.connect(
            session,
            classes.iter().map(|class| (*class).into()).collect(),
        );
        session
    }

    pub fn load(&mut self) {
        let now = self.now();
        let mut rows = CountingRows {
            rows: &mut self.world.rows,
            items: &mut self.lookups,
        };
        while self.scheduler.load(&mut rows, now) {}
    }

    /// Lets time pass until the survey has ended.
    pub fn survey(&mut self) {
        self.load();
        while let Some(next) = self.scheduler.next_survey() {
            self.world.now = self.world.now.max(next.0);
            self.load();
        }
    }

    /// Simulates a leader change. The scheduler restarts from the rows and pending proposals are
    /// lost.
    pub fn fail_over(&mut self) {
        self.proposed.clear();
        self.scheduler = Scheduler::start(&mut self.world.rows, self.limits);
    }

    pub fn lane_of(&mut self, item: ItemId) -> Option<LaneKey> {
        let row = self.world.rows.items().get(&item)?;
        let message = self.world.rows.messages().get(&item.message)?;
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

    /// Picks items within `credit`, at [`SIZE`] bytes each.
    pub fn pick_within(&mut self, session: LeaseSessionId, credit: Credit) -> Vec<ItemId> {
        let now = self.now();
        let picked = self.scheduler.pick(now, session, credit, |_| SIZE);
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
        let rows = self.world.rows.inflight().range(None, usize::MAX);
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
            retry,
            give_up: false,
            reports: Vec::new(),
        }]));
    }
}
