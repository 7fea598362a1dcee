//! Which limit keeps a site's mail waiting, for people.

use std::time::{Duration, Instant};

use proto::v1;
use v1::ConstraintKind as Kind;

use super::site::Site;
use crate::key::{Key, Keys};
use crate::{hourly, millis, rate_text};

/// A limit that kept mail waiting so lately still binds: it lets go for a moment with each message.
const LATELY: Duration = Duration::from_secs(1);

/// `closed_for`: what is left of a new allocator's wait.
pub(super) fn of(
    site: &Site,
    keys: &Keys,
    closed_for: Duration,
    now: Instant,
) -> Option<v1::Constraint> {
    let waiting = site.demand.flows.iter().filter(|flow| flow.waiting > 0);
    let names = waiting.flat_map(|flow| site.keys_of(flow));
    let keys: Vec<&Key> = names.filter_map(|name| keys.get(name)).collect();
    if !keys.is_empty() && !closed_for.is_zero() {
        return Some(v1::Constraint {
            kind: Kind::NoAllocator.into(),
            text: "the control group has a new leader, which waits until the shares of the previous one have ended".into(),
            left_ms: millis(closed_for).into(),
            ..Default::default()
        });
    }
    let lately = |at: Option<Instant>| at.is_some_and(|at| now < at + LATELY);
    let by_rate = keys.iter().filter(|key| hourly(&key.limit).is_some());
    let by_rate = by_rate.filter(|key| lately(key.rate_bound) || key.due(now) != Some(now));
    if let Some(key) = by_rate.max_by_key(|key| key.interval()) {
        let per_hour = hourly(&key.limit).unwrap_or_default();
        return Some(v1::Constraint {
            per_hour,
            ..constraint(key, Kind::Rate, &rate_text(per_hour))
        });
    }
    let key = keys.iter().find(|key| lately(key.slots_bound))?;
    let amount = match key.slots() {
        1 => "1 connection".to_owned(),
        slots => format!("{slots} connections"),
    };
    Some(constraint(key, Kind::Connections, &amount))
}

fn constraint(key: &Key, kind: Kind, amount: &str) -> v1::Constraint {
    let (kind, text) = match (key.is_learned, key.paused_until) {
        (true, Some(_)) => (
            Kind::SlowedDown,
            format!("the provider asked for patience and gets {amount}; that grows with success"),
        ),
        (true, None) => (
            kind,
            format!("the provider gets {amount} so far; that grows with success"),
        ),
        (false, _) => (
            kind,
            format!(
                "{} is limited to {amount}",
                crate::provider_name(&key.limit.key)
            ),
        ),
    };
    v1::Constraint {
        kind: kind.into(),
        text,
        set_by: key.limit.field.clone(),
        ..Default::default()
    }
}
