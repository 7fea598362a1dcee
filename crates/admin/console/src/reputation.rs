//! The Reputation page: senders' bounce and complaint rates, and the forms that end a hold.

use admin_client::senders::{NO_SENDERS_HINT, SenderRow, describe_thresholds, end_hold, load_rows};
use admin_client::tenant_restriction;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use maud::{Markup, html};
use proto::v1::AdminAction;
use resource::reputation::Sender;
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::page::{capitalized, render_cli_text};
use crate::{ConsoleState, page};

/// The spam rate in percent that Gmail asks senders to stay below
/// (<https://support.google.com/mail/answer/81126>).
const GMAIL_TARGET_PERCENT: f64 = 0.1;
/// The spam rate in percent that senders must not reach, at Gmail and at Yahoo
/// (<https://senders.yahooinc.com/best-practices/>).
const PROVIDER_LIMIT_PERCENT: f64 = 0.3;
/// Maximum senders on the page. Those with a problem come first.
const ROWS_MAX: usize = 500;

pub(super) fn routes() -> Router<ConsoleState> {
    Router::new()
        .route("/reputation", get(show_senders))
        .route("/reputation/end", post(handle_end_form))
}

fn reputation_page() -> Page {
    Page::new("Reputation", "/reputation").command("postroad reputation list")
}

async fn show_senders(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let rows = page::with_read_timeout(load_rows(&console.client, None)).await;
    let may_end_holds = tenant_restriction(&console.client).is_none();
    let text = match FormParams::from_uri(&uri).get("did") {
        Some("release") => Some("The hold has ended, and the held mail was released."),
        Some("drop") => Some("The hold has ended, and the held mail was dropped."),
        _ => None,
    };
    let head = text.map(|text| web::notice(StatusTone::Good, html! { (text) }));
    let head = head.unwrap_or_default();
    let content = rows.map(|rows| render_senders(&rows, may_end_holds));
    page::page_response_with_head(&console, reputation_page(), head, content)
}

async fn handle_end_form(State(console): State<ConsoleState>, body: Bytes) -> Response {
    let ended = async {
        let (sender, action, did) = parse_end_form(&FormParams::parse(&body))?;
        page::with_change_timeout(end_hold(&console.client, &sender, action)).await?;
        Ok(Redirect::to(&format!("/reputation?did={did}")).into_response())
    };
    ended
        .await
        .unwrap_or_else(|failure| page::page_response(&console, reputation_page(), Err(failure)))
}

fn parse_end_form(form: &FormParams) -> Result<(Sender, AdminAction, &'static str), Failure> {
    let sender = form.get("sender").unwrap_or_default();
    let sender = Sender::from_record_key("", sender.as_bytes())
        .ok_or_else(|| Failure::usage("Choose a sender on the Reputation page."))?;
    match (form.get("action"), form.get("confirm")) {
        (Some("release"), _) => Ok((sender, AdminAction::Release, "release")),
        (Some("drop"), Some(_)) => Ok((sender, AdminAction::Drop, "drop")),
        _ => Err(Failure::usage(
            "Dropping mail cannot be undone. Select the checkbox to confirm it.",
        )),
    }
}

fn render_senders(rows: &[SenderRow], may_end_holds: bool) -> Markup {
    let headings = [
        "Sender",
        ">Recipients",
        ">Bounce rate",
        ">Complaint rate",
        "Gmail and Yahoo",
        "State",
    ];
    let body = html! {
        @for row in rows.iter().take(ROWS_MAX) { (render_row(row, may_end_holds)) }
    };
    html! {
        p.muted {
            "Gmail asks for a complaint rate below " (GMAIL_TARGET_PERCENT) "%. Gmail and Yahoo "
            "require less than " (PROVIDER_LIMIT_PERCENT) "%. Gmail does not report complaints to "
            "senders, so also check its Postmaster Tools."
        }
        @if let Some(thresholds) = rows.iter().find_map(|row| row.thresholds) {
            p.muted { "On this relay, " (describe_thresholds(&thresholds)) "." }
        }
        @if rows.is_empty() {
            (web::empty("No senders", render_cli_text(NO_SENDERS_HINT)))
        } @else {
            (web::table("Rates of the last 24 hours", &headings, body))
        }
        @if rows.len() > ROWS_MAX {
            p.muted { "The command below lists all " (rows.len()) " senders." }
        }
    }
}

fn render_row(row: &SenderRow, may_end_holds: bool) -> Markup {
    let (state, cause) = row.state();
    let is_good = cause.is_empty();
    let tone = if is_good {
        StatusTone::Good
    } else {
        StatusTone::Bad
    };
    let complaints = row.day.complaint_percent();
    let (provider_tone, verdict) = if complaints >= PROVIDER_LIMIT_PERCENT {
        let text = format!("{PROVIDER_LIMIT_PERCENT}% or more");
        (StatusTone::Bad, text)
    } else if complaints >= GMAIL_TARGET_PERCENT {
        let text = format!("{GMAIL_TARGET_PERCENT}% or more");
        (StatusTone::Warn, text)
    } else {
        (StatusTone::Good, format!("Below {GMAIL_TARGET_PERCENT}%"))
    };
    let key = row.sender.record_key("");
    html! {
        tr {
            td { (row.sender.name) small { (row.sender.kind.as_str()) " of " (row.sender.tenant) } }
            td.num { (web::format_number(row.day.recipients)) }
            td.num { (format!("{:.2}%", row.day.bounce_percent())) }
            td.num { (format!("{complaints:.2}%")) }
            td { (web::badge(provider_tone, &verdict)) }
            td.wide {
                (web::badge(tone, &capitalized(state)))
                @if !is_good { small { (cause) } }
                @if row.hold.is_some() && may_end_holds {
                    form.toolbar method="post" action="/reputation/end" {
                        input type="hidden" name="sender" value=(key);
                        button name="action" value="release" formnovalidate
                            aria-label={ "Release the mail of " (row.sender) } { "Release" }
                        button.danger name="action" value="drop"
                            aria-label={ "Drop the mail of " (row.sender) } { "Drop" }
                        label {
                            input type="checkbox" name="confirm" required;
                            " Confirm the drop"
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drop_needs_confirmation() {
        let parse = |text: &str| parse_end_form(&FormParams::parse(text.as_bytes()));
        let (sender, action, _) = parse("sender=shop/account/a/b&action=release").unwrap();
        assert_eq!((&*sender.name, action), ("a/b", AdminAction::Release));
        assert!(parse("sender=shop/account/a&action=drop").is_err());
        assert!(parse("sender=shop/account/a&action=drop&confirm=on").is_ok());
        assert!(parse("sender=shop/other/a&action=release").is_err());
    }
}
