//! What a receiver's response means.

use std::time::Duration;

use hyper::StatusCode;

/// The longest `Retry-After` that is obeyed, so that one wrong header does not stop a sink for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The pause after 410. The sink is not disabled, because a wrong route would then cost events.
const GONE_PAUSE: Duration = Duration::from_secs(600);
/// The pause after a 429 that names none.
const THROTTLED_PAUSE: Duration = Duration::from_secs(1);
/// Characters of an explanation: it must fit into a record beside an event.
const TEXT_CHARS_MAX: usize = 300;

/// The result of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Accepted,
    /// The content may be the cause.
    Refused,
    /// The size is the cause.
    TooLarge,
    /// The content is not the cause.
    Unavailable,
}

/// A verdict with its explanation.
pub(crate) struct Outcome {
    pub verdict: Verdict,
    /// One short line.
    pub text: String,
    /// How long the receiver wants no requests.
    pub pause: Duration,
}

impl Outcome {
    /// There was no response.
    pub fn unavailable(reason: &str) -> Outcome {
        Outcome {
            verdict: Verdict::Unavailable,
            text: one_line(reason),
            pause: Duration::ZERO,
        }
    }

    /// Interprets a response.
    pub fn from_response(
        status: StatusCode,
        retry_after: Option<&str>,
        body: &[u8],
        now_ms: u64,
    ) -> Outcome {
        let requested_pause = retry_after.and_then(|text| parse_retry_after(text.trim(), now_ms));
        let (verdict, pause) = match (status.as_u16(), requested_pause) {
            (200..=299, _) => (Verdict::Accepted, Duration::ZERO),
            (_, Some(pause)) => (Verdict::Unavailable, pause.min(RETRY_AFTER_MAX)),
            (410, _) => (Verdict::Unavailable, GONE_PAUSE),
            (429, _) => (Verdict::Unavailable, THROTTLED_PAUSE),
            (413, _) => (Verdict::TooLarge, Duration::ZERO),
            // Firewalls answer 403 or 406 to content, and a handler that crashes on an event answers 500.
            (400 | 403 | 406 | 409 | 422 | 500, _) => (Verdict::Refused, Duration::ZERO),
            _ => (Verdict::Unavailable, Duration::ZERO),
        };
        let detail = match String::from_utf8_lossy(body).trim() {
            _ if status.is_redirection() => {
                "; redirects are not followed, so declare the final URL".to_owned()
            }
            "" => String::new(),
            body => format!(": {body}"),
        };
        let text = one_line(&format!("the receiver answered {status}{detail}"));
        Outcome {
            verdict,
            text,
            pause,
        }
    }
}

/// The header holds seconds or a date.
fn parse_retry_after(text: &str, now_ms: u64) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = jiff::fmt::rfc2822::parse(text).ok()?;
    let at_ms = u64::try_from(date.timestamp().as_millisecond()).ok()?;
    Some(Duration::from_millis(at_ms.saturating_sub(now_ms)))
}

/// Makes a text fit for a record.
pub(crate) fn one_line(text: &str) -> String {
    let chars = text.chars().take(TEXT_CHARS_MAX);
    chars
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    #[test]
    fn outcome_depends_on_status_and_retry_after() {
        for (status, header, verdict, seconds) in [
            (204, Some("5"), Accepted, 0),
            (302, None, Unavailable, 0),
            (401, None, Unavailable, 0),
            (410, None, Unavailable, 600),
            (413, None, TooLarge, 0),
            (422, None, Refused, 0),
            (429, Some("soon"), Unavailable, 1),
            (429, Some("999999999999"), Unavailable, 3600),
            (500, Some("7"), Unavailable, 7),
            (503, Some("Thu, 01 Jan 1970 00:02:00 GMT"), Unavailable, 90),
            (503, Some("Thu, 01 Jan 1970 00:00:01 GMT"), Unavailable, 0),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let outcome = Outcome::from_response(status, header, b"a\nb", 30_000);
            let found = (outcome.verdict, outcome.pause.as_secs());
            assert_eq!(found, (verdict, seconds), "{status} {header:?}");
            assert!(!outcome.text.contains('\n'));
        }
    }
}
