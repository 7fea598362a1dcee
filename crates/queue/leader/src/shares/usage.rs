//! Counts how much of a node's disk each tenant's mail and idempotency keys take.
//!
//! Every replica counts in memory, so a new leader already has the numbers. After a start, the
//! stored messages are counted page by page in ID order. Effects apply only to those that are
//! counted, because a later page sees the others as they are then.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use message::Ulid;
use queue::space::{Charge, IDEMPOTENCY_KEY_BYTES, Share, read_charges};
use queue::{Effect, IDEMPOTENCY_WINDOW_MS, Rows};

/// Keys stored within this time stop counting together, which bounds the memory for them.
const KEY_PERIOD: Duration = Duration::from_secs(600);

/// Bytes by tenant and share.
#[derive(Default, Debug)]
pub(super) struct SpaceTable {
    /// Indexed by share. The bytes of a whole share leave out those of its dormant part.
    tenants: BTreeMap<Arc<str>, [u64; Share::ALL.len()]>,
    total: u64,
}

impl SpaceTable {
    pub(super) fn add(&mut self, charge: &Charge) {
        let shares = self.tenants.entry(charge.tenant.clone()).or_default();
        shares[charge.share as usize] += charge.bytes;
        self.total += charge.bytes;
    }

    pub(super) fn subtract(&mut self, charge: &Charge) {
        let Some(shares) = self.tenants.get_mut(&charge.tenant) else {
            return;
        };
        let bytes = &mut shares[charge.share as usize];
        debug_assert!(*bytes >= charge.bytes, "{charge:?} was never added");
        *bytes = bytes.saturating_sub(charge.bytes);
        self.total = self.total.saturating_sub(charge.bytes);
        if shares.iter().all(|bytes| *bytes == 0) {
            self.tenants.remove(&charge.tenant);
        }
    }

    /// Returns the bytes in a share, with those of its dormant part.
    pub(super) fn get(&self, tenant: &str, share: Share) -> u64 {
        let Some(shares) = self.tenants.get(tenant) else {
            return 0;
        };
        let parts = Share::ALL.into_iter().filter(|it| share.includes(*it));
        parts.map(|part| shares[part as usize]).sum()
    }

    pub(super) fn tenants(&self) -> impl Iterator<Item = &Arc<str>> {
        self.tenants.keys()
    }
}

/// What is stored in all shards that have a replica on this node.
#[derive(Default, Debug)]
pub struct StoredSpace {
    mail: SpaceTable,
    /// For each Raft group that is still being counted, the first message that is not.
    uncounted: BTreeMap<u32, Ulid>,
    /// Bytes of all bodies when counting began. It stands in for the total until that is known.
    bytes_at_start: u64,
    /// A key's row does not name its tenant, so only the keys since the node's start are here.
    keys: SpaceTable,
    /// The same keys, by the start of the period in which they were stored.
    key_periods: VecDeque<(Instant, SpaceTable)>,
}

impl StoredSpace {
    /// Starts counting anew. Call it with the rows of all groups whenever a replica's rows are
    /// loaded, replaced or removed.
    pub fn recount<'a>(&mut self, groups: impl Iterator<Item = (u32, &'a (impl Rows + 'a))>) {
        (self.mail, self.bytes_at_start) = Default::default();
        self.uncounted.clear();
        for (group, rows) in groups.filter(|(_, rows)| rows.shard_state().messages > 0) {
            self.uncounted.insert(group, Ulid::nil());
            self.bytes_at_start += rows.shard_state().bytes;
        }
    }

    /// Returns the groups for which [`StoredSpace::count_page`] has work left.
    pub fn uncounted_groups(&self) -> impl Iterator<Item = u32> {
        self.uncounted.keys().copied()
    }

    /// Counts about `items` more items of a group.
    pub fn count_page(&mut self, group: u32, rows: &mut impl Rows, items: usize) {
        let Some(from) = self.uncounted.remove(&group) else {
            return;
        };
        let (charges, next) = read_charges(rows, from, items);
        charges.iter().for_each(|charge| self.mail.add(charge));
        self.uncounted.extend(next.map(|next| (group, next)));
    }

    pub(super) fn apply_effect(&mut self, group: u32, effect: &Effect, now: Instant) {
        let is_counted = |id| self.uncounted.get(&group).is_none_or(|next| id < next);
        match effect {
            Effect::SpaceTaken { message, charge } if is_counted(message) => self.mail.add(charge),
            Effect::SpaceFreed { message, charge } if is_counted(message) => {
                self.mail.subtract(charge);
            }
            Effect::KeyStored { tenant } => self.add_key(tenant, now),
            _ => {}
        }
    }

    fn add_key(&mut self, tenant: &Arc<str>, now: Instant) {
        let last = self.key_periods.back();
        if last.is_none_or(|(start, _)| now >= *start + KEY_PERIOD) {
            self.key_periods.push_back((now, SpaceTable::default()));
        }
        let charge = key_charge(tenant, IDEMPOTENCY_KEY_BYTES);
        self.keys.add(&charge);
        if let Some((_, period)) = self.key_periods.back_mut() {
            period.add(&charge);
        }
    }

    pub(super) fn expire_keys(&mut self, now: Instant) {
        let lifetime = Duration::from_millis(IDEMPOTENCY_WINDOW_MS) + KEY_PERIOD;
        while let Some((start, period)) = self.key_periods.front()
            && now >= *start + lifetime
        {
            for tenant in period.tenants() {
                let bytes = period.get(tenant, Share::Outbound);
                self.keys.subtract(&key_charge(tenant, bytes));
            }
            self.key_periods.pop_front();
        }
    }

    pub(super) fn get(&self, tenant: &str, share: Share) -> u64 {
        self.mail.get(tenant, share) + self.keys.get(tenant, share)
    }

    pub(super) fn total(&self) -> u64 {
        let at_least = self.uncounted_groups().next().map(|_| self.bytes_at_start);
        self.mail.total.max(at_least.unwrap_or(0)) + self.keys.total
    }

    /// Returns the tenants that have anything stored, some of them twice.
    pub(super) fn tenants(&self) -> impl Iterator<Item = &Arc<str>> {
        self.mail.tenants().chain(self.keys.tenants())
    }
}

fn key_charge(tenant: &Arc<str>, bytes: u64) -> Charge {
    Charge {
        tenant: tenant.clone(),
        share: Share::Outbound,
        bytes,
    }
}
