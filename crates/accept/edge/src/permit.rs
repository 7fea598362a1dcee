//! Limits SMTP sessions in total and per source. An address that may be a load balancer's does not
//! count as a source.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Counts SMTP sessions by source.
#[derive(Debug, Default)]
pub(crate) struct SessionLimiter {
    counts: Mutex<SessionCounts>,
}

#[derive(Debug, Default)]
struct SessionCounts {
    total: usize,
    sources: HashMap<IpAddr, usize>,
}

/// The session limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExceededSessionLimit {
    Total,
    Source,
}

impl ExceededSessionLimit {
    /// Returns the label used in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            ExceededSessionLimit::Total => "total",
            ExceededSessionLimit::Source => "source",
        }
    }
}

/// One SMTP session's count against the total and per-source session limits. Released on drop.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    permits: Arc<SessionLimiter>,
    /// The client's IPv4 address or IPv6 /64 prefix that the session is counted against, once
    /// known.
    source: Option<IpAddr>,
}

impl SessionLimiter {
    /// Counts a new session, or fails if `total` sessions are already open. The limit `total` may
    /// differ between calls.
    pub fn try_acquire(
        self: &Arc<SessionLimiter>,
        total: usize,
    ) -> Result<SessionPermit, ExceededSessionLimit> {
        let mut counts = self.counts();
        if counts.total >= total {
            return Err(ExceededSessionLimit::Total);
        }
        counts.total += 1;
        metrics::gauge!("postroad_open_sessions").set(counts.total as f64);
        Ok(SessionPermit {
            permits: self.clone(),
            source: None,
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
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.permits.counts();
        counts.total -= 1;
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

    #[test]
    fn permits_are_counted_per_source_and_released() {
        let permits = Arc::new(SessionLimiter::default());
        let take = |client: &str| -> Result<SessionPermit, ExceededSessionLimit> {
            let mut permit = permits.try_acquire(3)?;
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
            permits.try_acquire(3).unwrap_err(),
            ExceededSessionLimit::Total
        );
        drop(_fourth);
        assert!(
            permits.try_acquire(3).is_ok(),
            "nobody's sessions count in all only"
        );
    }
}
