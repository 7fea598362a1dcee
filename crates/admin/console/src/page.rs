//! Helpers shared by the pages: timeouts, error states and small pieces of markup.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;

pub(super) use terminal::table::shell_quote;

/// How long a console page waits for a read from the queue. The queue client itself would retry for
/// 15 s or more.
const QUEUE_READ_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for queue calls that change state. Longer than for reads, because a timeout leaves the
/// outcome unknown.
const QUEUE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the HTTP response for a page, showing either its content or the error.
pub(super) fn page_response(
    console: &ConsoleState,
    page: Page,
    content: Result<Markup, Failure>,
) -> Response {
    page_response_with_head(console, page, html! {}, content)
}

/// Returns the HTTP response for a page, with `head` (such as a search form) above the content or
/// the error.
pub(super) fn page_response_with_head(
    console: &ConsoleState,
    page: Page,
    head: Markup,
    content: Result<Markup, Failure>,
) -> Response {
    let (page, content) = match content {
        Ok(content) => (page, content),
        Err(failure) => (
            page.status(http_status_for_failure(&failure)),
            error_notice(&failure),
        ),
    };
    page.render(&console.site, html! { (head) (content) })
}

/// Renders an error in place of a page or section that failed to load.
pub(super) fn error_notice(failure: &Failure) -> Markup {
    let (_, tone, title) = classify_failure(failure);
    let text = failure.to_string();
    web::notice(
        tone,
        html! { p { strong { (title) } } p { (render_cli_text(&keys::redact_keys(&text))) } },
    )
}

pub(super) fn is_forbidden(failure: &Failure) -> bool {
    matches!(failure, Failure::Forbidden(_))
}

pub(super) fn http_status_for_failure(failure: &Failure) -> StatusCode {
    classify_failure(failure).0
}

fn classify_failure(failure: &Failure) -> (StatusCode, StatusTone, &'static str) {
    match failure {
        Failure::Forbidden(_) => (
            StatusCode::FORBIDDEN,
            StatusTone::Neutral,
            "Your role does not allow this action.",
        ),
        Failure::Usage(_) => (
            StatusCode::BAD_REQUEST,
            StatusTone::Warn,
            "Check your input.",
        ),
        Failure::Unreachable(_) => (
            StatusCode::SERVICE_UNAVAILABLE,
            StatusTone::Bad,
            "The queue is not responding.",
        ),
        Failure::Failed(_) => (
            StatusCode::BAD_GATEWAY,
            StatusTone::Bad,
            "The request failed.",
        ),
    }
}

/// Awaits a read-only queue call, failing with advice after the console's read timeout.
pub(super) async fn with_read_timeout<T, E: Into<Failure>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    let advice = "Check that the queue nodes are running. If they are, narrow the query or use the command \
         line.";
    with_timeout(QUEUE_READ_TIMEOUT, advice, call).await
}

/// Awaits a queue call that changes state, failing with advice after the console's timeout for
/// changes.
pub(super) async fn with_change_timeout<T, E: Into<Failure>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    let advice = "The change may have been partly or fully applied. It is safe to try again.";
    with_timeout(QUEUE_WRITE_TIMEOUT, advice, call).await
}

async fn with_timeout<T, E: Into<Failure>>(
    timeout: Duration,
    advice: &'static str,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(timeout, call).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(Failure::Unreachable(format!(
            "No response within {} s. {advice}",
            timeout.as_secs()
        ))),
    }
}

/// Renders CLI text, turning backtick-quoted spans into code elements.
pub(super) fn render_cli_text(text: &str) -> Markup {
    if !text.matches('`').count().is_multiple_of(2) {
        return html! { (text) };
    }
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at.is_multiple_of(2) { (part) } @else { code { (part) } }
        }
    }
}

pub(super) fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).collect()
}

/// Formats a count with its noun: `1 item`, `2,000 items`.
pub(super) fn pluralize(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", web::format_number(number))
}

/// The badge for a kind of event, a recipient's status or an item's state.
pub(super) fn status_badge(status: &str) -> Markup {
    let status = status.to_ascii_lowercase().replace('_', " ");
    let tone = match status.as_str() {
        "delivered" | "relayed" => StatusTone::Good,
        "deferred" | "waiting" | "held" | "suppressed" => StatusTone::Warn,
        "bounced" | "expired" | "dropped" | "late bounce" | "complained" => StatusTone::Bad,
        _ => StatusTone::Neutral,
    };
    web::badge(tone, &capitalized(&status))
}

/// A labelled text field that shows its value from the query.
pub(super) fn text_field(params: &FormParams, name: &str, label: &str, example: &str) -> Markup {
    html! {
        label {
            (label)
            input name=(name) value=[params.get(name)] placeholder=(example) size="14";
        }
    }
}

/// Renders a labelled drop-down list. A value from the query that is not among `options` is added
/// as an extra option.
pub(super) fn select(params: &FormParams, name: &str, label: &str, options: &[&str]) -> Markup {
    let chosen = params.get(name);
    let other = chosen.filter(|chosen| !options.contains(chosen));
    html! {
        label {
            (label)
            select name=(name) {
                option value="" { "Any" }
                @for value in options.iter().copied().chain(other) {
                    option value=(value) selected[chosen == Some(value)] {
                        (capitalized(&value.replace('_', " ").replace(',', ", ")))
                    }
                }
            }
        }
    }
}

/// Builds a URL for `path` that keeps the query parameters listed in `names` and adds those in
/// `more`.
pub(super) fn url_keeping_params(
    path: &str,
    params: &FormParams,
    names: &[&str],
    more: &[(&str, &str)],
) -> String {
    let mut fields: Vec<(&str, &str)> = Vec::new();
    for &name in names {
        fields.push((name, params.get(name).unwrap_or_default()));
    }
    fields.extend_from_slice(more);
    web::url_with_query(path, &fields)
}

#[cfg(test)]
mod tests {
    use rpc::CallError;

    use super::*;

    #[test]
    fn each_failure_has_its_status() {
        let status = |error: CallError| classify_failure(&error.into()).0.as_u16();
        let declined = |text: &str| CallError::Declined { text: text.into() };
        let refused = CallError::Forbidden { text: "no".into() };
        let silent = CallError::TimedOut {
            seconds: 1,
            last: String::new(),
        };
        assert_eq!((status(refused), status(silent)), (403, 503));
        assert_eq!(status(declined("ask an administrator")), 502);
        assert_eq!(status(declined("the history is turned off")), 502);
    }

    #[test]
    fn only_paired_backticks_become_code() {
        assert_eq!(
            render_cli_text("run `<b>`.").0,
            "run <code>&lt;b&gt;</code>."
        );
        assert_eq!(render_cli_text("a ` b").0, "a ` b");
    }
}
