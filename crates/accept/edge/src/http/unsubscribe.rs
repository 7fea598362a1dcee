//! Serves unsubscribe links (RFC 8058). They need no login, because the encrypted token at the end
//! of a link proves that the client has the message.
//!
//! An edge node cannot decrypt a token, so on a POST it passes the token to a queue node. A GET
//! only shows a page with a button, because mail scanners fetch every link in a message.

use std::time::Instant;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};

use super::body::RequestBody;
use super::request::close_after;
use super::state::HttpState;
use super::waits;
use crate::acceptance::MailClient;

/// Maximum bytes of a form. The only field takes about 200 bytes as multipart/form-data.
const FORM_BYTES_MAX: u64 = 4 << 10;
/// Seconds after which a request that failed can be repeated. A change of leader takes about one.
const RETRY_AFTER_SECONDS: u32 = 5;

/// The HTML of the Unsubscribe button. The form has no `action`, so it posts to the page's own URL.
const CONFIRMATION_FORM: &str = "<p>Do you want to stop getting this kind of email?</p>\n\
    <form method=\"post\">\n\
    <input type=\"hidden\" name=\"List-Unsubscribe\" value=\"One-Click\">\n\
    <button>Unsubscribe</button>\n</form>";
const PAGE_STYLE: &str = ":root{color-scheme:light dark}\
    body{font:1.1rem/1.5 system-ui,sans-serif;max-width:32rem;margin:4rem auto;padding:0 1rem}\
    button{font:inherit;padding:.5rem 1.5rem}";
/// The response headers of every page. Anyone who learns the URL can unsubscribe the recipient, so
/// the page must not be cached, indexed, framed or named as a referrer.
const PAGE_HEADERS: [(&str, &str); 6] = [
    ("content-type", "text/html; charset=utf-8"),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-robots-tag", "noindex"),
    ("x-content-type-options", "nosniff"),
    (
        "content-security-policy",
        "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'",
    ),
];

/// Returns the response to a request for the link with this token.
pub(super) async fn respond(
    state: &HttpState,
    client: &MailClient,
    head: &Parts,
    token: &str,
    body: &mut RequestBody,
) -> Response<Bytes> {
    let mut response = match head.method {
        _ if !suppression::is_unsubscribe_token(token) => invalid_link_page(),
        Method::GET | Method::HEAD => page(StatusCode::OK, "Unsubscribe", CONFIRMATION_FORM),
        Method::POST => match read_form(body).await {
            Ok(form) if is_one_click_form(&form) => unsubscribe(state, client, token).await,
            Ok(_) => page(StatusCode::BAD_REQUEST, "Please confirm", CONFIRMATION_FORM),
            Err(error) => page(error.kind.status(), "Please confirm", CONFIRMATION_FORM),
        },
        _ => {
            let status = StatusCode::METHOD_NOT_ALLOWED;
            let mut response = page(status, "Please confirm", CONFIRMATION_FORM);
            let allowed = HeaderValue::from_static("GET, HEAD, POST");
            response.headers_mut().insert(header::ALLOW, allowed);
            response
        }
    };
    // Close the connection, so that anonymous clients cannot use up the listener's connections.
    close_after(&mut response);
    let status = response.status().as_str().to_owned();
    metrics::counter!("postroad_http_requests_total", "api" => "unsubscribe", "status" => status)
        .increment(1);
    response
}

async fn unsubscribe(state: &HttpState, client: &MailClient, token: &str) -> Response<Bytes> {
    let records = state.node.appender.queue.records_client();
    let Ok(_turn) = waits::take_turn(client, &state.unsubscribes).await else {
        return try_again_page();
    };
    match records.unsubscribe(token).await {
        Ok(true) => {
            let text = "<p>You will get no more of this kind of email.</p>";
            page(StatusCode::OK, "You are unsubscribed", text)
        }
        Ok(false) => invalid_link_page(),
        Err(error) => {
            if let Some(suppressed) = state.unsubscribe_failures.try_acquire(Instant::now()) {
                tracing::warn!(
                    %error,
                    suppressed,
                    "failed to store an unsubscribe request, so the client got status 503; check \
                     the queue with `postroad status`"
                );
            }
            try_again_page()
        }
    }
}

fn try_again_page() -> Response<Bytes> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let mut response = page(status, "That did not work. Try again", CONFIRMATION_FORM);
    let headers = response.headers_mut();
    headers.insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
    response
}

/// Reads the request body. Its limit is smaller than the connection's own buffer, so it is not
/// charged to the node's memory budget.
async fn read_form(body: &mut RequestBody) -> Result<Vec<u8>, api::ApiError> {
    body.limit_to(FORM_BYTES_MAX)?;
    let mut form = Vec::new();
    while let Some(piece) = body.next_piece().await? {
        form.extend_from_slice(&piece);
    }
    Ok(form)
}

/// Returns true if a form has the field of RFC 8058 section 3.1. Its name and value appear
/// literally in both form encodings. The field only shows intent, so the syntax around it is not
/// checked: refusing a sloppy request would keep a recipient subscribed.
fn is_one_click_form(form: &[u8]) -> bool {
    let text = String::from_utf8_lossy(form).to_ascii_lowercase();
    let text = text.replace("%2d", "-");
    let after_name = text.split_once("list-unsubscribe");
    after_name.is_some_and(|(_, rest)| rest.contains("one-click"))
}

fn invalid_link_page() -> Response<Bytes> {
    let text = "<p>Check that you copied the whole link, or ask the sender to unsubscribe you.</p>";
    page(StatusCode::NOT_FOUND, "This link is not valid", text)
}

/// Builds a page. Its texts are constants, so nothing from a request needs escaping.
fn page(status: StatusCode, title: &'static str, content: &'static str) -> Response<Bytes> {
    let html = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>{PAGE_STYLE}</style>\n\
         <main>\n<h1>{title}</h1>\n{content}\n</main>\n</html>\n"
    );
    let mut response = Response::new(Bytes::from(html));
    *response.status_mut() = status;
    for (name, value) in PAGE_HEADERS {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}
