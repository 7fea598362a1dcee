//! Parses the date formats used by providers and spreadsheets. A time without a zone is UTC.

use jiff::civil::{Date, Time, date};

use super::error::RowError;
use crate::entry::{DAY_MS, sanitize_single_line};

/// The serial number that spreadsheets give 1970-01-01.
const UNIX_EPOCH_SPREADSHEET_SERIAL: f64 = 25_569.0;
const MONTH_NAMES: &str =
    "january february march april may june july august september october november december";
const WEEKDAY_NAMES: &str = "monday tuesday wednesday thursday friday saturday sunday";

/// How to read a date such as 01/02/2024.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DayMonthOrder {
    /// Day before month: 01/02/2024 is 1 February.
    DayFirst,
    /// Month before day: 01/02/2024 is 2 January.
    MonthFirst,
}

/// Parses a date into ms since the Unix epoch. An ambiguous date is an error unless `order` is
/// given.
pub(super) fn parse(text: &str, order: Option<DayMonthOrder>) -> Result<u64, RowError> {
    let found = match order {
        Some(order) => parse_with_order(text, order),
        None => match parse_both_orders(text) {
            (Some(one), Some(other)) if one != other => {
                return Err(RowError::AmbiguousDate(text.to_owned()));
            }
            (one, other) => one.or(other),
        },
    };
    found.ok_or_else(|| RowError::InvalidDate(sanitize_single_line(text)))
}

/// Returns the day/month order of a date that is valid in only one order.
pub(super) fn detect_day_month_order(text: &str) -> Option<DayMonthOrder> {
    match parse_both_orders(text) {
        (Some(_), None) => Some(DayMonthOrder::DayFirst),
        (None, Some(_)) => Some(DayMonthOrder::MonthFirst),
        _ => None,
    }
}

pub(super) fn is_date(text: &str) -> bool {
    parse_both_orders(text) != (None, None)
}

fn parse_both_orders(text: &str) -> (Option<u64>, Option<u64>) {
    (
        parse_with_order(text, DayMonthOrder::DayFirst),
        parse_with_order(text, DayMonthOrder::MonthFirst),
    )
}

fn parse_with_order(text: &str, order: DayMonthOrder) -> Option<u64> {
    if let Some(ms) = parse_numeric_date(text) {
        return Some(ms);
    }
    let text = text.to_ascii_lowercase();
    let (day, (time, offset_ms)) = match text.split_once(':') {
        Some((before, _)) => {
            let day = before.trim_end_matches(|c: char| c.is_ascii_digit());
            (
                day.strip_suffix('t').unwrap_or(day),
                parse_time_and_offset(&text[day.len()..])?,
            )
        }
        None => (text.as_str(), (Time::midnight(), 0)),
    };
    let local = parse_calendar_date(day, order)?.to_datetime(time);
    let since_epoch = local.duration_since(date(1970, 1, 1).at(0, 0, 0, 0));
    u64::try_from(since_epoch.as_millis() - offset_ms).ok()
}

/// Parses a spreadsheet serial number, or Unix time in seconds or milliseconds, depending on the
/// digit count.
fn parse_numeric_date(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    if !whole
        .bytes()
        .chain(fraction.bytes())
        .all(|byte| byte.is_ascii_digit())
    {
        return None;
    }
    match whole.len() {
        5 => {
            let days = text.replace(',', ".").parse::<f64>().ok()? - UNIX_EPOCH_SPREADSHEET_SERIAL;
            (days > 0.0).then_some((days * (DAY_MS / 1000) as f64).round() as u64 * 1000)
        }
        9 | 10 => Some(whole.parse::<u64>().ok()? * 1000),
        13 => whole.parse().ok(),
        _ => None,
    }
}

fn parse_calendar_date(text: &str, order: DayMonthOrder) -> Option<Date> {
    let words = text.split(|c: char| c.is_whitespace() || "-/.,年月日".contains(c));
    let words: Vec<&str> = words
        .filter(|word| {
            !matches!(*word, "" | "at")
                && position_of_abbreviated_name(WEEKDAY_NAMES, word).is_none()
        })
        .collect();
    let is_month = |word: &str| position_of_abbreviated_name(MONTH_NAMES, word).is_some();
    let (year, month, day) = match words[..] {
        [all] if all.len() == 8 && all.is_ascii() => (&all[..4], &all[4..6], &all[6..]),
        [month, day, year] if is_month(month) => (year, month, day),
        [year, month, day] if year.len() == 4 && year.parse::<u16>().is_ok() => (year, month, day),
        // Where dates are written with dots, the day comes first.
        [day, month, year]
            if is_month(month) || text.contains('.') || order == DayMonthOrder::DayFirst =>
        {
            (year, month, day)
        }
        [month, day, year] => (year, month, day),
        _ => return None,
    };
    let year = match year.len() {
        2 => 2000 + year.parse::<i16>().ok()?,
        4 => year.parse().ok()?,
        _ => return None,
    };
    let month = position_of_abbreviated_name(MONTH_NAMES, month).or_else(|| month.parse().ok())?;
    let day = ["st", "nd", "rd", "th"]
        .into_iter()
        .find_map(|end| day.strip_suffix(end))
        .unwrap_or(day);
    Date::new(year, month, day.parse().ok()?).ok()
}

/// Returns the 1-based position in the space-separated `names` (months or weekdays) of the name
/// that `word` abbreviates to at least three letters.
fn position_of_abbreviated_name(names: &str, word: &str) -> Option<i8> {
    if word.len() < 3 {
        return None;
    }
    names
        .split(' ')
        .position(|name| name.starts_with(word))
        .map(|at| at as i8 + 1)
}

/// Parses a time to the second. Also returns its UTC offset in milliseconds.
fn parse_time_and_offset(text: &str) -> Option<(Time, i128)> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || ":.,".contains(c));
    let clock = text[..text.len() - rest.len()].split(['.', ',']).next()?;
    let mut parts = clock.splitn(3, ':').map(|part| part.parse::<i8>().ok());
    let (hour, minute, second) = (
        parts.next()??,
        parts.next()??,
        parts.next().unwrap_or(Some(0))?,
    );
    let rest = rest.replace(|c: char| c.is_whitespace() || "().".contains(c), "");
    let (hour, zone) = match rest.split_at_checked(2) {
        Some(("am", zone)) if hour <= 12 => (hour % 12, zone),
        Some(("pm", zone)) if hour <= 12 => (hour % 12 + 12, zone),
        _ => (hour, rest.as_str()),
    };
    Some((
        Time::new(hour, minute, second, 0).ok()?,
        parse_utc_offset_ms(zone)?,
    ))
}

/// Parses a UTC offset. Zone names such as CST are ambiguous and accepted only after a numeric
/// offset.
fn parse_utc_offset_ms(zone: &str) -> Option<i128> {
    let zone = zone.trim_start_matches("utc").trim_start_matches("gmt");
    let (sign, digits) = match zone.split_at_checked(1) {
        Some(("+", digits)) => (1, digits),
        Some(("-", digits)) => (-1, digits),
        _ => return matches!(zone, "" | "z").then_some(0),
    };
    let digits = digits
        .trim_end_matches(char::is_alphabetic)
        .replace(':', "");
    let number: u16 = digits.parse().ok()?;
    let (hours, minutes) = if digits.len() <= 2 {
        (number, 0)
    } else {
        (number / 100, number % 100)
    };
    (hours < 24 && minutes < 60).then_some(sign * i128::from(hours * 60 + minutes) * 60_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::format_rfc3339;

    #[test]
    fn usual_forms_give_the_same_time() {
        let days = "2024-01-31|2024/1/31|20240131|31.01.24|31/01/2024|1/31/24|31-Jan-24|January 31st, 2024|45322|2024年1月31日";
        let times = "2024-01-31T18:00:00.123Z|2024-01-31 23:30:00+05:30|2024-01-31 18:00:00 +0000 UTC|1/31/2024 6:00\u{202f}PM|\
                     Wed, 31 Jan 2024 13:00:00 -0500|January 31, 2024 at 19:00 (UTC+1)|45322,75|1706724000|1706724000000";
        for (forms, expected) in [
            (days, "2024-01-31T00:00:00Z"),
            (times, "2024-01-31T18:00:00Z"),
        ] {
            for text in forms.split('|') {
                assert_eq!(
                    format_rfc3339(parse(text, None).unwrap()),
                    expected,
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn ambiguous_or_invalid_dates_are_rejected() {
        for text in "01/02/2024|2024-02-30|1.71E+09|5.1.1|2024|2024-01-31 18:00 CST|2024-01-31 25:00|:|ü:ü|####".split('|') {
            assert!(parse(text, None).is_err(), "{text}");
        }
    }
}
