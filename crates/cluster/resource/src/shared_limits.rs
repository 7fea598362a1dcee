//! Limits that all delivery nodes share: of a provider, a tenant or a pool.

use std::fmt;

use crate::document::SharedLimitsBody;
use crate::encode::FieldErrorCollector;
use crate::kind::SharedLimitsSpec;
use crate::validate::check_bounds;

/// Maximum shared connection limit: a hundred nodes, each at its own maximum.
const SHARED_CONNECTIONS_MAX: u32 = 1_000_000;
/// Maximum messages per second: far above real throughput, and an hour's worth still fits in 32
/// bits.
pub(crate) const PER_SECOND_MAX: u32 = 1_000_000;
const _: () = assert!(PER_SECOND_MAX.checked_mul(3600).is_some());

/// Limits shared by all delivery nodes. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SharedLimits {
    /// Maximum open connections, or 0 for no limit.
    pub connections: u32,
    /// Messages per second.
    pub per_second: u32,
    /// Messages per hour.
    pub per_hour: u32,
}

impl SharedLimits {
    /// Returns true if no limit is set.
    pub fn is_none(&self) -> bool {
        *self == SharedLimits::default()
    }

    /// Overrides each limit that is set in `written`, including to 0.
    pub(crate) fn with_overrides(self, written: Option<SharedLimitsBody>) -> SharedLimits {
        let written = written.unwrap_or_default();
        SharedLimits {
            connections: written.connections.unwrap_or(self.connections),
            per_second: written.messages_per_second.unwrap_or(self.per_second),
            per_hour: written.messages_per_hour.unwrap_or(self.per_hour),
        }
    }
}

/// Formats as `5 connections, 1 message a second`, or `no limit`.
impl fmt::Display for SharedLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_none() {
            return f.write_str("no limit");
        }
        let mut separator = "";
        for (limit, noun, period) in [
            (self.connections, "connection", ""),
            (self.per_second, "message", " a second"),
            (self.per_hour, "message", " an hour"),
        ] {
            if limit > 0 {
                let plural = if limit == 1 { "" } else { "s" };
                write!(f, "{separator}{limit} {noun}{plural}{period}")?;
                separator = ", ";
            }
        }
        Ok(())
    }
}

/// Encodes the limits, or returns `None` if none is set.
pub(crate) fn encode_limits(spec: &SharedLimitsSpec) -> Option<SharedLimitsBody> {
    (!spec.is_none()).then_some(SharedLimitsBody {
        connections: spec.connections,
        messages_per_second: spec.messages_per_second,
        messages_per_hour: spec.messages_per_hour,
    })
}

/// Validates and encodes the limits, recording errors in `check`.
pub(crate) fn validate_and_encode_limits(
    check: &mut FieldErrorCollector,
    field: &str,
    spec: &SharedLimitsSpec,
) -> Option<SharedLimitsBody> {
    for (name, value, max) in [
        ("connections", spec.connections, SHARED_CONNECTIONS_MAX),
        (
            "messagesPerSecond",
            spec.messages_per_second,
            PER_SECOND_MAX,
        ),
    ] {
        let value = check_bounds(value.unwrap_or_default(), 0, max);
        check.ok_or_record(&format!("{field}.{name}"), value);
    }
    encode_limits(spec)
}
