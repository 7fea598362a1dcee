//! The clock of a delivery node.

use std::time::Instant;

/// Returns the current monotonic time from tokio's clock, which tests can advance.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
