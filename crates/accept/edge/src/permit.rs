//! Limits connections in total, per source, and per tenant and account. An address that may be a
//! load balancer's does not count as a source.
//!
//! A connection has no owner until its client has logged in or named a sender. A full node closes
//! the oldest such connection to admit a new one, so idle strangers cannot keep anybody out.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use crate::shares::{Fraction, Ledger, Owner, Shares};

/// The shares of the connections. Of 1,000, one account can have 907 and one tenant 937.
const CONNECTION_SHARES: Shares = Shares {
    tenant: Fraction(15, 16),
    account: Fraction(31, 32),
};
/// How long after the greeting a connection without an owner is safe on a full node. Enough for
/// TLS and a login across an ocean.
pub(crate) const OWNERLESS_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Counts a node's SMTP sessions and HTTP connections.
#[derive(Debug, Default)]
pub(crate) struct SessionLimiter {
    counts: Mutex<SessionCounts>,
}

#[derive(Debug, Default)]
struct SessionCounts {
    total: usize,
    sources: HashMap<IpAddr, usize>,
    owners: Ledger,
    /// The connections without an owner by ID, and so the oldest first. Each has the end of its
    /// grace period and the token that closes it.
    ownerless: BTreeMap<u64, (Instant, CancellationToken)>,
    last_id: u64,
}

/// The session limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExceededSessionLimit {
    Total,
    Source,
    /// The share of a tenant, of an account, or of all strangers.
    Share,
}

impl ExceededSessionLimit {
    /// Returns the label used in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            ExceededSessionLimit::Total => "total",
            ExceededSessionLimit::Source => "source",
            ExceededSessionLimit::Share => "share",
        }
    }

    /// Counts a refusal in the metrics.
    pub fn count(self) {
        metrics::counter!("postroad_refused_sessions_total", "limit" => self.as_str()).increment(1);
    }
}

/// One connection's count against the limits. Released on drop.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    permits: Arc<SessionLimiter>,
    /// The client's IPv4 address or IPv6 /64 prefix that the session is counted against, once
    /// known.
    source: Option<IpAddr>,
    id: u64,
    owner: Mutex<Option<Owner>>,
    /// Cancelled when the connection must close to make room for another.
    pub evicted: CancellationToken,
}

impl SessionLimiter {
    /// Counts a new session, which cannot be evicted before `safe_until`. Fails if `total` sessions
    /// are open and none can be evicted. The limit `total` may differ between calls.
    pub fn try_acquire(
        self: &Arc<SessionLimiter>,
        total: usize,
        now: Instant,
        safe_until: Instant,
    ) -> Result<SessionPermit, ExceededSessionLimit> {
        let mut counts = self.counts();
        if counts.total >= total {
            let oldest = counts.ownerless.first_entry();
            let oldest = oldest.filter(|oldest| oldest.get().0 <= now);
            let (_, evicted) = oldest.ok_or(ExceededSessionLimit::Total)?.remove();
            evicted.cancel();
            ExceededSessionLimit::Total.count();
        }
        counts.total += 1;
        counts.last_id += 1;
        let (id, evicted) = (counts.last_id, CancellationToken::new());
        counts.ownerless.insert(id, (safe_until, evicted.clone()));
        metrics::gauge!("postroad_open_sessions").set(counts.total as f64);
        Ok(SessionPermit {
            permits: self.clone(),
            source: None,
            id,
            owner: Mutex::default(),
            evicted,
        })
    }

    fn counts(&self) -> MutexGuard<'_, SessionCounts> {
        self.counts.lock()
    }
}

impl SessionPermit {
    /// Counts the session against the limit for its client address, once that is known. Fails if
    /// the source already has `per_source` sessions.
    pub fn count_for_source(
        &mut self,
        client: IpAddr,
        per_source: usize,
    ) -> Result<(), ExceededSessionLimit> {
        let source = source(client);
        let mut counts = self.permits.counts();
        let own = counts.sources.entry(source).or_default();
        if *own >= per_source {
            return Err(ExceededSessionLimit::Source);
        }
        *own += 1;
        drop(counts);
        self.source = Some(source);
        Ok(())
    }

    /// Counts the session against the share that `owner` has of `total` sessions, instead of its
    /// previous owner's. Fails and changes nothing if that share is used up.
    pub fn charge_to(
        &self,
        owner: &Owner,
        total: impl FnOnce() -> usize,
    ) -> Result<(), ExceededSessionLimit> {
        let mut current = self.owner.lock();
        if current.as_ref() == Some(owner) {
            return Ok(());
        }
        let (total, mut counts) = (total(), self.permits.counts());
        if let Some(previous) = &*current {
            counts.owners.remove(previous, 1);
        } else if !counts.ownerless.contains_key(&self.id) {
            // The session was evicted a moment ago, and must not begin anything.
            return Err(ExceededSessionLimit::Total);
        }
        let has_room = counts.owners.room(owner, total, CONNECTION_SHARES) > 0;
        if has_room {
            *current = Some(owner.clone());
            counts.ownerless.remove(&self.id);
        }
        if let Some(owner) = &*current {
            counts.owners.add(owner, 1);
        }
        has_room.then_some(()).ok_or(ExceededSessionLimit::Share)
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.permits.counts();
        counts.total -= 1;
        counts.ownerless.remove(&self.id);
        if let Some(owner) = self.owner.get_mut() {
            counts.owners.remove(owner, 1);
        }
        metrics::gauge!("postroad_open_sessions").set(counts.total as f64);
        let Some(source) = self.source else {
            return;
        };
        if let Some(own) = counts.sources.get_mut(&source) {
            *own -= 1;
            if *own == 0 {
                counts.sources.remove(&source);
            }
        }
    }
}

/// Returns the key for per-source limits: an IPv4 address itself, or the /64 prefix of an IPv6
/// address, because one customer holds a whole /64 (RFC 6177 section 2).
pub(crate) fn source(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64)),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts a session that stays within its grace period.
    fn acquire(
        permits: &Arc<SessionLimiter>,
        total: usize,
    ) -> Result<SessionPermit, ExceededSessionLimit> {
        let now = Instant::now();
        permits.try_acquire(total, now, now + test_support::NEVER)
    }

    #[test]
    fn no_account_or_tenant_gets_all_connections() {
        let (permits, mut open) = (Arc::default(), Vec::new());
        let mut open_all = |owner: Owner| {
            let next = || {
                let permit = acquire(&permits, 1000).unwrap();
                permit.charge_to(&owner, || 1000).ok().map(|()| permit)
            };
            let before = open.len();
            open.extend(std::iter::from_fn(next));
            open.len() - before
        };
        assert_eq!(open_all(Owner::new("a", "1")), 907);
        assert_eq!(open_all(Owner::new("a", "2")), 29);
        assert_eq!(open_all(Owner::default()), 58);
        assert_eq!(open_all(Owner::new("b", "1")), 4);
    }

    #[test]
    fn a_full_node_evicts_only_old_connections_without_an_owner() {
        let (permits, start) = (Arc::<SessionLimiter>::default(), Instant::now());
        let connect = |now| permits.try_acquire(3, now, now + OWNERLESS_GRACE_PERIOD);
        let open = [(); 3].map(|()| connect(start).unwrap());
        open[0].charge_to(&Owner::default(), || 3).unwrap();
        assert_eq!(connect(start).unwrap_err(), ExceededSessionLimit::Total);
        let _new = connect(start + OWNERLESS_GRACE_PERIOD).unwrap();
        let evicted = open.each_ref().map(|it| it.evicted.is_cancelled());
        assert_eq!(evicted, [false, true, false]);
        assert!(open[1].charge_to(&Owner::new("a", "1"), || 3).is_err());
    }

    #[test]
    fn permits_are_counted_per_source_and_released() {
        let permits = Arc::new(SessionLimiter::default());
        let take = |client: &str| -> Result<SessionPermit, ExceededSessionLimit> {
            let mut permit = acquire(&permits, 3)?;
            permit.count_for_source(client.parse().unwrap(), 2)?;
            Ok(permit)
        };
        let first = take("192.0.2.1").unwrap();
        let _second = take("::ffff:192.0.2.1").unwrap();
        assert_eq!(take("192.0.2.1").unwrap_err(), ExceededSessionLimit::Source);
        let _third = take("2001:db8::1").unwrap();
        assert_eq!(
            take("2001:db8:0:1::1").unwrap_err(),
            ExceededSessionLimit::Total
        );
        drop(first);
        let _fourth = take("2001:db8::2").unwrap();
        drop(_second);
        assert_eq!(
            take("2001:db8::3").unwrap_err(),
            ExceededSessionLimit::Source,
            "the same /64"
        );
        let _fifth = take("192.0.2.1").unwrap();
        assert_eq!(
            acquire(&permits, 3).unwrap_err(),
            ExceededSessionLimit::Total
        );
        drop(_fourth);
        assert!(
            acquire(&permits, 3).is_ok(),
            "nobody's sessions count in all only"
        );
    }
}
