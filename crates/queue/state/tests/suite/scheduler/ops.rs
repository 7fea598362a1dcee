//! The scheduler operations that the property test generates.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use queue::LaneKey;
use queue::scheduler::{CacheLimits, Credit};

use super::leader::{ITEM_BYTES, lane};

const DOMAINS: &[&str] = &["a.example", "a.example", "b.example", "c.example"];
const CLASSES: &[&str] = &["bulk", "default", "default"];
const TENANTS: &[&str] = &["bank", "news", "shop"];

/// Scheduler limits so small that the shard-wide limit on items in memory is often reached.
pub const TIGHT_LIMITS: CacheLimits = CacheLimits {
    per_lane: 6,
    per_shard: 16,
};

/// Scheduler limits under which the per-lane limit on items in memory is often reached, but the
/// shard-wide limit never is.
pub const ROOMY_LIMITS: CacheLimits = CacheLimits {
    per_lane: 4,
    per_shard: 1_000,
};

#[derive(Clone, Debug)]
pub enum Op {
    Append(LaneKey, i8),
    /// Appends one message for each listed tenant, in order, with the lane's destination and class.
    Campaign(LaneKey, Vec<&'static str>),
    Express(usize, LaneKey),
    Open(usize),
    Expire(usize),
    Disconnect(usize),
    Pick(usize, Credit),
    /// Finishes the background scan of due items, then picks items for the node with unlimited
    /// credit.
    Serve(usize),
    Commit,
    Drop,
    Settle {
        n: usize,
        retry: Option<u64>,
    },
    DeferAll(u64),
    Admin {
        n: usize,
        action: u8,
    },
    /// Sets how many unsettled items the node accepts for the lane's destination. Like `Busy` and
    /// `EndBusy`, it applies to the whole destination.
    Window(usize, LaneKey, u32),
    Busy(usize, LaneKey, u64),
    EndBusy(LaneKey),
    Park(usize, LaneKey, u64),
    Load,
    Sleep(u64),
    NewLeader,
}

/// Generates flow-control credit, sometimes with so few bytes that each lane can get only one or
/// two items.
fn credit() -> impl Strategy<Value = Credit> {
    let bytes = prop_oneof![Just(u64::MAX), 1..ITEM_BYTES * 12];
    (1..8usize, bytes).prop_map(|(items, bytes)| Credit { items, bytes })
}

fn any_lane() -> impl Strategy<Value = LaneKey> {
    let parts = (select(TENANTS), select(DOMAINS), select(CLASSES));
    parts.prop_map(|(tenant, domain, class)| LaneKey {
        class: class.into(),
        ..lane(tenant, domain)
    })
}

pub fn op() -> impl Strategy<Value = Op> {
    let node = || 0..2usize;
    let parked_ms = prop_oneof![1 => Just(0), 2 => 0..200_000u64];
    prop_oneof![
        10 => (any_lane(), -2..3i8).prop_map(|(lane, priority)| Op::Append(lane, priority)),
        2 => (any_lane(), vec(select(TENANTS), 4..24)).prop_map(|(lane, tenants)| Op::Campaign(lane, tenants)),
        3 => (node(), any_lane()).prop_map(|(node, lane)| Op::Express(node, lane)),
        2 => node().prop_map(Op::Open),
        1 => node().prop_map(Op::Expire),
        1 => node().prop_map(Op::Disconnect),
        6 => (node(), credit()).prop_map(|(node, credit)| Op::Pick(node, credit)),
        2 => node().prop_map(Op::Serve),
        5 => Just(Op::Commit),
        1 => Just(Op::Drop),
        5 => (0..99usize, prop::option::of(0..600_000u64)).prop_map(|(n, retry)| Op::Settle { n, retry }),
        1 => (0..300_000u64).prop_map(Op::DeferAll),
        2 => (0..99usize, 0..4u8).prop_map(|(n, action)| Op::Admin { n, action }),
        1 => (node(), any_lane(), 0..4u32).prop_map(|(node, lane, items)| Op::Window(node, lane, items)),
        1 => (node(), any_lane(), 0..200_000u64).prop_map(|(node, lane, ms)| Op::Busy(node, lane, ms)),
        1 => any_lane().prop_map(Op::EndBusy),
        4 => (node(), any_lane(), parked_ms).prop_map(|(node, lane, ms)| Op::Park(node, lane, ms)),
        4 => Just(Op::Load),
        3 => prop_oneof![0..50u64, 0..150_000u64].prop_map(Op::Sleep),
        2 => Just(Op::NewLeader),
    ]
}
