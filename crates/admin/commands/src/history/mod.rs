//! `postroad trace`, `log` and `report`: queries of the event history.

use std::time::Duration;

mod accounts;
pub mod json;
pub mod log;
pub mod report;
pub mod timeline;
pub mod trace;

const HOUR_MS: u64 = 3_600_000;
/// Delay after reading from a replica that lags behind the previously queried one.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(200);

fn warn_of_unknown_account(message: message::Ulid) {
    eprintln!(
        "postroad: warning: some events cannot be attributed to an account because the history \
         has no `accepted` event for their message (for example, message {message})"
    );
}
