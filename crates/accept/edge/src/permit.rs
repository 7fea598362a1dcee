//! Limits SMTP sessions in total and per source. An address that may be a load balancer's does not
//! count as a source.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Counts SMTP sessions by source.
#[derive(Debug, Default)]
pub(crate) struct Permits {
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    sources: HashMap<IpAddr, usize>,
}

/// The session limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Total,
    Source,
}

impl Exceeded {
    /// For metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Exceeded::Total => "total",
            Exceeded::Source => "source",
        }
    }
}

/// A slot for one SMTP session, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    permits: Arc<Permits>,
    /// The source that the session is counted against.
    source: Option<IpAddr>,
}

impl Permits {
    /// Acquires a session slot. The limit `total` may differ between calls.
    pub fn take(self: &Arc<Permits>, total: usize) -> Result<Permit, Exceeded> {
        let mut counts = self.counts();
        if counts.total >= total {
            return Err(Exceeded::Total);
        }
        counts.total += 1;
        metrics::gauge!("postroad_open_sessions").set(counts.total as f64);
        Ok(Permit {
            permits: self.clone(),
            source: None,
        })
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }
}

impl Permit {
    /// Counts the session for its client, once it is known.
    pub fn count_for(&mut self, client: IpAddr, per_source: usize) -> Result<(), Exceeded> {
        let source = source(client);
        let mut counts = self.permits.counts();
        let own = counts.sources.entry(source).or_default();
        if *own >= per_source {
            return Err(Exceeded::Source);
        }
        *own += 1;
        drop(counts);
        self.source = Some(source);
        Ok(())
    }
}

impl Drop for Permit {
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

/// One customer holds a /64 of IPv6 addresses (RFC 6177 section 2), so that is one source.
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
        let permits = Arc::new(Permits::default());
        let take = |client: &str| -> Result<Permit, Exceeded> {
            let mut permit = permits.take(3)?;
            permit.count_for(client.parse().unwrap(), 2)?;
            Ok(permit)
        };
        let first = take("192.0.2.1").unwrap();
        let _second = take("::ffff:192.0.2.1").unwrap();
        assert_eq!(take("192.0.2.1").unwrap_err(), Exceeded::Source);
        let _third = take("2001:db8::1").unwrap();
        assert_eq!(take("2001:db8:0:1::1").unwrap_err(), Exceeded::Total);
        drop(first);
        let _fourth = take("2001:db8::2").unwrap();
        drop(_second);
        assert_eq!(
            take("2001:db8::3").unwrap_err(),
            Exceeded::Source,
            "the same /64"
        );
        let _fifth = take("192.0.2.1").unwrap();
        assert_eq!(permits.take(3).unwrap_err(), Exceeded::Total);
        drop(_fourth);
        assert!(
            permits.take(3).is_ok(),
            "nobody's sessions count in all only"
        );
    }
}
