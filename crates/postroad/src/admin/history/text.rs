//! Formats the parts of an event as text. Callers must replace control characters with `plain`
//! before printing.

use events::{Attempt, Detail, Event};

use crate::admin::table::format_span;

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
        format_span(at_ms.saturating_sub(now_ms))
    )
}

/// Formats a duration, like `38ms`, `2.5s` or `12m 5s`.
pub fn format_duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..10_000 => format!("{:.1}s", ms as f64 / 1_000.0),
        _ => format_span(ms),
    }
}

/// The text, or `fallback` if it is empty.
pub fn or_fallback<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Returns the host's reply, or the error if there was none.
pub fn format_reply(attempt: &Attempt) -> String {
    let Attempt {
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
pub fn format_detail(event: &Event) -> String {
    match &event.detail {
        Detail::None => String::new(),
        Detail::Acceptance(it) if it.is_dsn => "a delivery report of this relay".into(),
        Detail::Acceptance(it) => it.principal.to_string(),
        Detail::Attempt(it) if it.supersedes_failure => {
            format!("{} (replaces the earlier failure)", format_reply(it))
        }
        Detail::Attempt(it) => format_reply(it),
        Detail::Action { actor, reason } => {
            let colon = if reason.is_empty() { "" } else { ": " };
            format!("by {}{colon}{reason}", or_fallback(actor, "the relay"))
        }
        Detail::Feedback(it) => format!(
            "{} reported: {}",
            or_fallback(&it.reporter, "a host"),
            or_fallback(&it.text, &it.status)
        ),
        Detail::Gap(it) => {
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
