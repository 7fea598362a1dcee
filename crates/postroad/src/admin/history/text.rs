//! Formats the parts of a history event as text. Callers must replace control characters with
//! `sanitize` before printing.

use events::{DeliveryAttempt, Event, EventDetail};

use crate::admin::table::format_time_span;

/// Formats Unix milliseconds as RFC 3339 in UTC, to the second.
pub fn format_time(ms: u64) -> String {
    let time = jiff::Timestamp::from_second((ms / 1_000) as i64);
    time.unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Formats a future time with its offset from now: `2026-11-03T14:00:00Z (in 5m 0s)`.
pub fn format_future_time(at_ms: u64, now_ms: u64) -> String {
    format!(
        "{} (in {})",
        format_time(at_ms),
        format_time_span(at_ms.saturating_sub(now_ms))
    )
}

/// Formats a duration, like `38ms`, `2.5s` or `12m 5s`.
pub fn format_duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..10_000 => format!("{:.1}s", ms as f64 / 1_000.0),
        _ => format_time_span(ms),
    }
}

/// The text, or `fallback` if it is empty.
pub fn non_empty_or<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Returns the host's reply, or the error if there was none.
pub fn format_reply(attempt: &DeliveryAttempt) -> String {
    let DeliveryAttempt {
        code,
        enhanced,
        text,
        ..
    } = attempt;
    match *code {
        0 => text.to_string(),
        _ if text.starts_with(&**enhanced) => format!("{code} {text}"),
        _ => format!("{code} {enhanced} {text}"),
    }
}

/// Describes an event's details, excluding its kind.
pub fn format_event_detail(event: &Event) -> String {
    match &event.detail {
        EventDetail::None => String::new(),
        EventDetail::AcceptanceDetails(it) if it.is_dsn => "a delivery report of this relay".into(),
        EventDetail::AcceptanceDetails(it) => it.principal.to_string(),
        EventDetail::Attempt(it) if it.supersedes_failure => {
            format!("{} (replaces the earlier failure)", format_reply(it))
        }
        EventDetail::Attempt(it) => format_reply(it),
        EventDetail::Action { actor, reason } => {
            let colon = if reason.is_empty() { "" } else { ": " };
            format!("by {}{colon}{reason}", non_empty_or(actor, "the relay"))
        }
        EventDetail::Feedback(it) => format!(
            "{} reported: {}",
            non_empty_or(&it.reporter, "a host"),
            non_empty_or(&it.text, &it.status)
        ),
        EventDetail::HistoryGap(it) => {
            let since = match it.since_ms {
                0 => String::new(),
                ms => format!(" from {}", format_time(ms)),
            };
            format!(
                "events of shard {} are missing{since} until {}: {}",
                event.id.shard,
                format_time(event.time_ms),
                it.cause
            )
        }
    }
}
