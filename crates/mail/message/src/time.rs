//! Formats header dates (RFC 5322 section 3.3), always in UTC.

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use jiff::tz::TimeZone;

/// Formats milliseconds since the Unix epoch as `Tue, 14 Nov 2023 22:13:20 +0000`. Times after the
/// year 9999 are formatted as the epoch.
pub fn format_rfc5322_date(unix_millis: u64) -> String {
    let timestamp = i64::try_from(unix_millis)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let zoned = timestamp
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .to_zoned(TimeZone::UTC);
    DateTimePrinter::new()
        .zoned_to_string(&zoned)
        .unwrap_or_else(|_| "Thu, 1 Jan 1970 00:00:00 +0000".to_owned())
}

#[cfg(test)]
mod tests {
    use super::format_rfc5322_date;

    #[test]
    fn formats_rfc_5322_dates() {
        assert_eq!(
            format_rfc5322_date(1_700_000_000_999),
            "Tue, 14 Nov 2023 22:13:20 +0000"
        );
        assert_eq!(format_rfc5322_date(0), "Thu, 1 Jan 1970 00:00:00 +0000");
        assert_eq!(format_rfc5322_date(u64::MAX), format_rfc5322_date(0));
    }
}
