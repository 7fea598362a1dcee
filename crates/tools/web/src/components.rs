//! The building blocks of pages.

use maud::{Markup, html};

/// The severity of a status. Selects a colour and a symbol; the text must also convey the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusTone {
    /// Healthy or successful.
    Good,
    /// Delayed, or needs attention.
    Warn,
    /// Failed.
    Bad,
    /// Neither good nor bad.
    Neutral,
}

impl StatusTone {
    pub(crate) fn css_class(self) -> &'static str {
        match self {
            StatusTone::Good => "good",
            StatusTone::Warn => "warn",
            StatusTone::Bad => "bad",
            StatusTone::Neutral => "neutral",
        }
    }
}

/// Renders a short status label.
pub fn badge(tone: StatusTone, text: &str) -> Markup {
    html! { span class={ "badge " (tone.css_class()) } { (text) } }
}

/// A highlighted message, such as a verdict, a problem or the result of an action.
pub fn notice(tone: StatusTone, content: Markup) -> Markup {
    html! { div class={ "notice " (tone.css_class()) } { (content) } }
}

/// Renders the empty state of a list. `hint` explains how to add rows.
pub fn empty(title: &str, hint: Markup) -> Markup {
    html! { div.empty { p.title { (title) } div { (hint) } } }
}

/// Renders code with a copy button, which appears only if JavaScript is enabled.
pub fn copyable(text: &str) -> Markup {
    html! { span.copyable { code { (text) } button type="button" data-copy hidden { "Copy" } } }
}

/// Renders a headline figure that links to the underlying rows. Group several in `div.stats`.
pub fn stat(label: &str, value: &str, href: &str) -> Markup {
    html! { a.stat href=(href) { span { (label) } strong { (value) } } }
}

/// A table that scrolls sideways on a narrow screen. `rows` are `tr` elements. A heading that
/// starts with `>` is aligned right, for cells with the class `num`.
pub fn table(label: &str, headings: &[&str], rows: Markup) -> Markup {
    html! {
        div.table role="region" aria-label=(label) tabindex="0" {
            table {
                thead { tr {
                    @for heading in headings {
                        th.num[heading.starts_with('>')] scope="col" { (heading.trim_start_matches('>')) }
                    }
                } }
                tbody { (rows) }
            }
        }
    }
}

/// Formats a number with thousands separators.
pub fn format_number(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Renders a time in UTC and relative to now. Both arguments are milliseconds since the Unix epoch.
pub fn time(at_ms: u64, now_ms: u64) -> Markup {
    let millis = i64::try_from(at_ms).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX);
    html! {
        time datetime=(at.to_string()) {
            (relative_time(at_ms, now_ms)) " "
            small { (at.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()) }
        }
    }
}

fn relative_time(at_ms: u64, now_ms: u64) -> String {
    let distance = match at_ms.abs_diff(now_ms) / 1000 {
        0 => return "now".into(),
        seconds @ ..60 => format!("{seconds} s"),
        seconds @ ..3600 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };
    if at_ms < now_ms {
        format!("{distance} ago")
    } else {
        format!("in {distance}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_readable() {
        assert_eq!(
            [0, 999, 1000, 1_234_567].map(format_number),
            ["0", "999", "1,000", "1,234,567"]
        );
        assert_eq!(relative_time(0, 90_000), "1 min ago");
        assert_eq!(relative_time(7_200_000, 0), "in 2 h");
        assert!(time(0, 0).0.contains("1970-01-01 00:00:00 UTC"));
    }
}
