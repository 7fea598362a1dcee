//! `postroad trace`, `log` and `report`: queries of the event history.

use std::time::Duration;

use events::EventFilter;
pub use events::text;
use settings::TimeArgument;
use settings::history::Search;
use terminal::Failure;
use util::clock::unix_ms;

mod accounts;
pub mod log;
pub mod report;
pub mod timeline;
pub mod trace;

const HOUR_MS: u64 = 3_600_000;
/// Delay after reading from a replica that lags behind the previously queried one.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(200);

/// Builds the event filter from the command-line search flags.
pub fn event_filter_from_flags(search: Search) -> Result<EventFilter, Failure> {
    let (since_ms, until_ms) = time_range_unix_ms(search.since, search.until)?;
    Ok(EventFilter {
        recipient: search.to,
        sender: search.from,
        tenant: search.tenant,
        tag: search.tag,
        since_ms,
        until_ms,
        ..EventFilter::default()
    })
}

/// Converts `--since` and `--until` to Unix milliseconds. 0 means unbounded.
pub fn time_range_unix_ms(
    since: Option<TimeArgument>,
    until: Option<TimeArgument>,
) -> Result<(u64, u64), Failure> {
    let now = unix_ms();
    let since_ms = since.map_or(0, |since| since.to_unix_ms(now));
    let until_ms = until.map(|until| until.to_unix_ms(now));
    if since_ms > now {
        return Err(Failure::usage(
            "--since is in the future; times without a UTC offset are interpreted as UTC",
        ));
    }
    if until_ms.is_some_and(|until_ms| until_ms <= since_ms) {
        return Err(Failure::usage(
            "--until must be later than --since, as in --since 2d --until 1d",
        ));
    }
    Ok((since_ms, until_ms.unwrap_or(0)))
}

fn warn_of_unknown_account(message: message::Ulid) {
    eprintln!(
        "postroad: warning: some events cannot be attributed to an account because the history \
         has no `accepted` event for their message (for example, message {message})"
    );
}
