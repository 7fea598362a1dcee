//! Parses a point in time given on the command line, such as the value of `--since`.

use std::str::FromStr;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

/// A point in time on the command line: an age such as `2d` or `1h30m`, a date, or a time. A date
/// or time without an offset is in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeArgument {
    /// Milliseconds before now.
    Ago(u64),
    /// Milliseconds since the Unix epoch.
    At(u64),
}

impl TimeArgument {
    /// Resolves this point in time to milliseconds since the Unix epoch, given the current time.
    pub fn to_unix_ms(self, now_ms: u64) -> u64 {
        match self {
            TimeArgument::Ago(ms) => now_ms.saturating_sub(ms),
            TimeArgument::At(ms) => ms,
        }
    }
}

impl FromStr for TimeArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TimeArgument, Self::Err> {
        let text = text.trim();
        let in_utc = |_| TimeZone::UTC.to_timestamp(text.parse::<DateTime>()?);
        if let Ok(time) = text.parse::<Timestamp>().or_else(in_utc) {
            return Ok(TimeArgument::At(
                time.as_millisecond().try_into().unwrap_or(0),
            ));
        }
        text.parse::<Span>()
            .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
            .map(|age| TimeArgument::Ago(age.unsigned_abs().as_millis() as u64))
            .map_err(|_| "expected an age such as 30m, 12h or 7d, a date such as 2026-11-03, or a time such as 2026-11-03T14:00:00+01:00")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ages_dates_and_times() {
        const MINUTE_MS: u64 = 60_000;
        for (text, expected) in [
            ("1h30m", TimeArgument::Ago(90 * MINUTE_MS)),
            ("2d", TimeArgument::Ago(2_880 * MINUTE_MS)),
            ("1 week ago", TimeArgument::Ago(10_080 * MINUTE_MS)),
            ("1970-01-02", TimeArgument::At(1_440 * MINUTE_MS)),
            ("1970-01-01 02:00", TimeArgument::At(120 * MINUTE_MS)),
            (
                "1970-01-01T02:00:00+01:00",
                TimeArgument::At(60 * MINUTE_MS),
            ),
            ("1969-01-01", TimeArgument::At(0)),
        ] {
            assert_eq!(text.parse::<TimeArgument>(), Ok(expected), "{text}");
        }
        for wrong in ["", "7", "1 month", "03/11/2026", "2026-02-30"] {
            assert!(wrong.parse::<TimeArgument>().is_err(), "{wrong}");
        }
    }
}
