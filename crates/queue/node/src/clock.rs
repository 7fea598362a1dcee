//! The wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// The wall clock in milliseconds since the epoch; a clock before it counts as 0.
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}
