//! The scheduler operations that the property test generates.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use queue::LaneKey;
use queue::scheduler::{DeliveryCapacity, ItemCacheLimits};

use super::leader::{CREDIT_BYTES_PER_ITEM, lane_key};

const DOMAINS: &[&str] = &["a.example", "a.example", "b.example", "c.example"];
const MAIL_CLASSES: &[&str] = &["bulk", "default", "default"];
const TENANTS: &[&str] = &["bank", "news", "shop"];

/// Scheduler limits so small that the shard-wide limit on items in memory is often reached.
pub const SMALL_SHARD_CACHE_LIMITS: ItemCacheLimits = ItemCacheLimits {
    per_lane: 6,
    per_shard: 16,
};

/// Scheduler limits under which the per-lane limit on items in memory is often reached, but the
/// shard-wide limit never is.
pub const LARGE_SHARD_CACHE_LIMITS: ItemCacheLimits = ItemCacheLimits {
    per_lane: 4,
    per_shard: 1_000,
};

#[derive(Clone, Debug)]
pub enum SchedulerOp {
    Append(LaneKey, i8),
    /// Appends one message for each listed tenant, in order, with the lane's destination and class.
    Campaign(LaneKey, Vec<&'static str>),
    Express(usize, LaneKey),
    Open(usize),
    Expire(usize),
    Disconnect(usize),
    Pick(usize, DeliveryCapacity),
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
fn any_credit() -> impl Strategy<Value = DeliveryCapacity> {
    let bytes = prop_oneof![Just(u64::MAX), 1..CREDIT_BYTES_PER_ITEM * 12];
    (1..8usize, bytes).prop_map(|(items, bytes)| DeliveryCapacity { items, bytes })
}

fn any_lane() -> impl Strategy<Value = LaneKey> {
    let parts = (select(TENANTS), select(DOMAINS), select(MAIL_CLASSES));
    parts.prop_map(|(tenant, domain, class)| LaneKey {
        class: class.into(),
        ..lane_key(tenant, domain)
    })
}

pub fn any_scheduler_op() -> impl Strategy<Value = SchedulerOp> {
    let node = || 0..2usize;
    let parked_ms = prop_oneof![1 => Just(0), 2 => 0..200_000u64];
    prop_oneof![
        10 => (any_lane(), -2..3i8)
            .prop_map(|(lane, priority)| SchedulerOp::Append(lane, priority)),
        2 => (any_lane(), vec(select(TENANTS), 4..24))
            .prop_map(|(lane, tenants)| SchedulerOp::Campaign(lane, tenants)),
        3 => (node(), any_lane()).prop_map(|(node, lane)| SchedulerOp::Express(node, lane)),
        2 => node().prop_map(SchedulerOp::Open),
        1 => node().prop_map(SchedulerOp::Expire),
        1 => node().prop_map(SchedulerOp::Disconnect),
        6 => (node(), any_credit()).prop_map(|(node, credit)| SchedulerOp::Pick(node, credit)),
        2 => node().prop_map(SchedulerOp::Serve),
        5 => Just(SchedulerOp::Commit),
        1 => Just(SchedulerOp::Drop),
        5 => (0..99usize, prop::option::of(0..600_000u64))
            .prop_map(|(n, retry)| SchedulerOp::Settle { n, retry }),
        1 => (0..300_000u64).prop_map(SchedulerOp::DeferAll),
        2 => (0..99usize, 0..4u8).prop_map(|(n, action)| SchedulerOp::Admin { n, action }),
        1 => (node(), any_lane(), 0..4u32)
            .prop_map(|(node, lane, items)| SchedulerOp::Window(node, lane, items)),
        1 => (node(), any_lane(), 0..200_000u64)
            .prop_map(|(node, lane, ms)| SchedulerOp::Busy(node, lane, ms)),
        1 => any_lane().prop_map(SchedulerOp::EndBusy),
        4 => (node(), any_lane(), parked_ms)
            .prop_map(|(node, lane, ms)| SchedulerOp::Park(node, lane, ms)),
        4 => Just(SchedulerOp::Load),
        3 => prop_oneof![0..50u64, 0..150_000u64].prop_map(SchedulerOp::Sleep),
        2 => Just(SchedulerOp::NewLeader),
    ]
}
