//! The Queue page's list of manual delivery pauses, and the forms to pause and resume.

use admin_client::pauses::{pause_request, request_pause};
use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use events::text::non_empty_or;
use maud::{Markup, html};
use proto::v1::{ManualPause, PauseRequest};
use settings::pacing::Pause;
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::flags::FormFlags;
use crate::page::text_field;
use crate::{ConsoleState, page};

pub(super) async fn fetch_pauses(console: &ConsoleState) -> Result<Vec<ManualPause>, Failure> {
    let answer =
        page::with_read_timeout(request_pause(&console.client, PauseRequest::default())).await?;
    Ok(answer.pauses)
}

pub(super) async fn handle_pause_form(
    State(console): State<ConsoleState>,
    body: Bytes,
) -> Response {
    submit_pause_or_resume(&console, &FormParams::parse(&body), false).await
}

pub(super) async fn handle_resume_form(
    State(console): State<ConsoleState>,
    body: Bytes,
) -> Response {
    submit_pause_or_resume(&console, &FormParams::parse(&body), true).await
}

async fn submit_pause_or_resume(
    console: &ConsoleState,
    params: &FormParams,
    resume: bool,
) -> Response {
    let answer = match parse_pause_request(params, resume) {
        Ok(request) => page::with_change_timeout(request_pause(&console.client, request)).await,
        Err(failure) => Err(failure),
    };
    match answer {
        Ok(answer) if resume && !answer.changed => {
            Redirect::to("/queue?did=no-resume").into_response()
        }
        Ok(_) if resume => Redirect::to("/queue?did=resume").into_response(),
        Ok(_) => Redirect::to("/queue?did=pause").into_response(),
        Err(failure) => {
            let head = if resume {
                html! {}
            } else {
                form(params)
            };
            page::page_response_with_head(
                console,
                Page::new("Pauses", "/queue"),
                head,
                Err(failure),
            )
        }
    }
}

fn parse_pause_request(params: &FormParams, resume: bool) -> Result<PauseRequest, Failure> {
    let flags = FormFlags::from_params(params, &["tenant", "class", "source", "for", "reason"]);
    let settings: Pause = flags.with_positional(params.get("provider")).parse()?;
    let request = pause_request(&settings);
    if request.pause.is_none() {
        return Err(Failure::usage(
            "Specify a provider or domain, a tenant, a traffic class, or a source address.",
        ));
    }
    Ok(PauseRequest { resume, ..request })
}

/// Renders a notice with the result of the pause or resume that redirected to this page, if any.
pub(super) fn outcome_notice(params: &FormParams) -> Markup {
    let text = match params.get("did") {
        Some("pause") => {
            "Delivery is paused. Matching mail is still accepted, and can still expire in the \
             queue."
        }
        Some("resume") => "The pause was removed.",
        Some("no-resume") => {
            let text = html! { "Nothing changed, because no matching pause exists." };
            return web::notice(StatusTone::Warn, text);
        }
        _ => return html! {},
    };
    web::notice(StatusTone::Good, html! { (text) })
}

fn form(params: &FormParams) -> Markup {
    html! {
        form.toolbar method="post" action="/queue/pause" {
            (text_field(params, "provider", "Provider or domain", "gmail"))
            (text_field(params, "tenant", "Tenant", "any"))
            (text_field(params, "class", "Traffic class", "any"))
            (text_field(params, "source", "Source address", "any"))
            (text_field(params, "for", "For", "30m, or leave empty"))
            (text_field(params, "reason", "Reason", "optional"))
            button { "Pause" }
        }
    }
}

pub(super) fn render_pauses_section(pauses: &[ManualPause], now: u64) -> Markup {
    let rows = html! {
        @for one in pauses {
            tr {
                td { (non_empty_or(&one.provider, "Any")) }
                td { (non_empty_or(&one.tenant, "Any")) }
                td { (non_empty_or(&one.class, "Any")) }
                td { (non_empty_or(&one.source_address, "Any")) }
                td { @if one.until_ms == 0 { "Until resumed" } @else { (web::time(one.until_ms, now)) } }
                td.wide { (one.reason) small { "by " (one.actor) } }
                td {
                    form.inline method="post" action="/queue/resume" {
                        input type="hidden" name="provider" value=(one.provider);
                        input type="hidden" name="tenant" value=(one.tenant);
                        input type="hidden" name="class" value=(one.class);
                        input type="hidden" name="source" value=(one.source_address);
                        button { "Resume" }
                    }
                }
            }
        }
    };
    let headings = [
        "Provider", "Tenant", "Class", "Source", "Until", "Reason", "Action",
    ];
    html! {
        @if pauses.is_empty() {
            p.muted { "Nothing is paused." }
        } @else {
            (web::table("Pauses", &headings, rows))
        }
        (form(&FormParams::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_needs_a_selection_and_a_valid_duration() {
        let parse_request =
            |body: &str| parse_pause_request(&FormParams::parse(body.as_bytes()), false);
        let gmail = parse_request("provider=GMail&tenant=&for=1m&reason=-blocked").unwrap();
        assert_eq!(gmail.for_ms, 60_000);
        let pause = gmail.pause.unwrap();
        assert_eq!(
            (pause.provider.as_str(), pause.reason.as_str()),
            ("gmail", "-blocked")
        );
        assert!(parse_request("provider=&tenant=&for=1m").is_err());
        assert!(parse_request("provider=gmail&for=0s").is_err());
        let source = parse_request("source=2001:DB8:0::1").unwrap().pause;
        assert_eq!(source.unwrap().source_address, "2001:db8::1");
    }
}
