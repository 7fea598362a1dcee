//! The Queue page's list of manual delivery pauses, and the forms to pause and resume.

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use proto::v1::{ManualPause, PauseRequest};
use web::{Page, Params, Tone};

use super::Console;
use super::flags::Flags;
use super::page::{self, text_field};
use crate::admin::history::text::or_fallback;
use crate::admin::pause::{request_pause, selected_pause};
use crate::failure::Failure;
use crate::settings::pacing::Pause;

pub(super) async fn list(console: &Console) -> Result<Vec<ManualPause>, Failure> {
    let answer =
        page::with_read_timeout(request_pause(&console.client, PauseRequest::default())).await?;
    Ok(answer.pauses)
}

pub(super) async fn pause(State(console): State<Console>, body: Bytes) -> Response {
    submit(&console, &Params::parse(&body), false).await
}

pub(super) async fn resume(State(console): State<Console>, body: Bytes) -> Response {
    submit(&console, &Params::parse(&body), true).await
}

async fn submit(console: &Console, params: &Params, resume: bool) -> Response {
    let answer = match request(params, resume) {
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
            page::respond_below(console, Page::new("Pauses", "/queue"), head, Err(failure))
        }
    }
}

fn request(params: &Params, resume: bool) -> Result<PauseRequest, Failure> {
    let flags = Flags::from_params(params, &["tenant", "class", "for", "reason"]);
    let settings: Pause = flags.positional(params.get("provider")).parse()?;
    let mut pause = selected_pause(&settings.selector)
        .ok_or_else(|| Failure::usage("Name a provider or domain, a tenant or a class."))?;
    pause.reason = settings.reason.unwrap_or_default();
    Ok(PauseRequest {
        pause: Some(pause),
        for_ms: settings.for_ms.unwrap_or(0),
        resume,
    })
}

/// Renders a notice with the result of the pause or resume that redirected to this page, if any.
pub(super) fn outcome_notice(params: &Params) -> Markup {
    let text = match params.get("did") {
        Some("pause") => {
            "The pause is in effect. Paused mail is still accepted, and still expires."
        }
        Some("resume") => "The pause has ended.",
        Some("no-resume") => {
            let text = html! { "Nothing changed, because no such pause is in effect." };
            return web::notice(Tone::Warn, text);
        }
        _ => return html! {},
    };
    web::notice(Tone::Good, html! { (text) })
}

fn form(params: &Params) -> Markup {
    html! {
        form.toolbar method="post" action="/queue/pause" {
            (text_field(params, "provider", "Provider or domain", "gmail"))
            (text_field(params, "tenant", "Of tenant", "any"))
            (text_field(params, "class", "In class", "any"))
            (text_field(params, "for", "For", "30m, or no end"))
            (text_field(params, "reason", "Reason", "optional"))
            button { "Pause" }
        }
    }
}

pub(super) fn section(pauses: &[ManualPause], now: u64) -> Markup {
    let rows = html! {
        @for one in pauses {
            tr {
                td { (or_fallback(&one.provider, "Any")) }
                td { (or_fallback(&one.tenant, "Any")) }
                td { (or_fallback(&one.class, "Any")) }
                td { @if one.until_ms == 0 { "No end" } @else { (web::time(one.until_ms, now)) } }
                td.wide { (one.reason) small { "by " (one.actor) } }
                td {
                    form.inline method="post" action="/queue/resume" {
                        input type="hidden" name="provider" value=(one.provider);
                        input type="hidden" name="tenant" value=(one.tenant);
                        input type="hidden" name="class" value=(one.class);
                        button { "Resume" }
                    }
                }
            }
        }
    };
    let headings = ["Provider", "Tenant", "Class", "Until", "Reason", "Action"];
    html! {
        @if pauses.is_empty() {
            p.muted { "Nothing is paused." }
        } @else {
            (web::table("Pauses", &headings, rows))
        }
        (form(&Params::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_needs_a_selection_and_a_valid_duration() {
        let parse_request = |body: &str| request(&Params::parse(body.as_bytes()), false);
        let gmail = parse_request("provider=GMail&tenant=&for=1m&reason=-blocked").unwrap();
        assert_eq!(gmail.for_ms, 60_000);
        let pause = gmail.pause.unwrap();
        assert_eq!(
            (pause.provider.as_str(), pause.reason.as_str()),
            ("gmail", "-blocked")
        );
        assert!(parse_request("provider=&tenant=&for=1m").is_err());
        assert!(parse_request("provider=gmail&for=0s").is_err());
    }
}
