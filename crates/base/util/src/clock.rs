//! The system's wall clock as Unix time.
//!
//! These functions ignore tokio's paused clock, and the result can jump when the system time is
//! set. Measure durations with an `Instant` instead. Pure crates take the time as an argument.

use std::time::{Duration, UNIX_EPOCH};

/// Returns the milliseconds since the Unix epoch, or 0 if the clock is set before it.
pub fn unix_ms() -> u64 {
    duration_since_epoch().as_millis() as u64
}

/// Returns the seconds since the Unix epoch, or 0 if the clock is set before it.
pub fn unix_seconds() -> u64 {
    duration_since_epoch().as_secs()
}

/// Formats a duration for messages, such as `90 s` or `3 days`, rounded down to one unit.
pub fn format_seconds(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

fn duration_since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
