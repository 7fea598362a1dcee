//! Webhooks: their state, their dead letters, and the actions of `postroad sink`.

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::{Markup, html};
use util::clock::unix_ms;
use web::{Page, Params, Tone};
use webhook::stored::{Action, DeadLetter, Shard};

use crate::admin::sink::list::{Summary, summaries};
use crate::admin::sink::{list_dead_letters, send_request, send_request_to_all, webhook_shards};
use crate::admin::table::format_span;
use crate::console::Console;
use crate::console::page::{respond, shell_quote, status, with_read_timeout};
use crate::console::reports::paging::paged;
use crate::failure::Failure;
use crate::settings::Moment;

const PATH: &str = "/applications/webhook";

fn link(name: &str) -> String {
    web::url(PATH, &[("name", name)])
}

fn state_badge(sink: &Summary) -> Markup {
    let tone = match sink.state() {
        "ok" => Tone::Good,
        "suspended" => Tone::Neutral,
        "behind" => Tone::Warn,
        _ => Tone::Bad,
    };
    web::badge(tone, sink.state())
}

pub fn empty_state() -> Markup {
    let hint = html! { "Declare an EventSink to have events posted to your application." };
    web::empty("No webhooks", hint)
}

/// Renders the table of all webhooks.
pub async fn list(console: &Console, params: &Params) -> Result<Markup, Failure> {
    let shards = webhook_shards(&console.client).await?;
    let sinks: Vec<(String, Summary)> = summaries(&shards).await?.into_iter().collect();
    if sinks.is_empty() {
        return Ok(empty_state());
    }
    let (shown, pager) = paged(&sinks, params, "webhooks", "/applications");
    let rows = html! {
        @for (name, sink) in shown {
            tr {
                td { a href=(link(name)) { (name) } }
                td { (state_badge(sink)) }
                td.num { (format_span(sink.lag_ms)) }
                td.num { (web::format_number(sink.sent)) }
                td.num { a href=(link(name)) { (web::format_number(sink.dead_letters as u64)) } }
                td.wide { (sink.problem.as_deref().unwrap_or_default()) }
            }
        }
    };
    let headings = [
        "Webhook",
        "State",
        ">Lag",
        ">Sent",
        ">Dead letters",
        "Problem",
    ];
    Ok(html! { (web::table("Webhooks", &headings, rows)) (pager) })
}

async fn find(console: &Console, name: &str) -> Result<(Vec<Shard>, Summary), Failure> {
    let shards = webhook_shards(&console.client).await?;
    let sink = summaries(&shards).await?.remove(name).ok_or_else(|| {
        Failure::usage("There is no such webhook. The page Applications lists those that run.")
    })?;
    Ok((shards, sink))
}

fn page(name: &str) -> Page {
    let command = format!("postroad sink dead-letters {}", shell_quote(name));
    Page::new("Webhook", "/applications").command(command)
}

pub async fn show(State(console): State<Console>, uri: Uri) -> Response {
    let params = Params::from_uri(&uri);
    let name = params.get("name").unwrap_or_default();
    let content = with_read_timeout(details(&console, name, &params, outcome(&params))).await;
    respond(&console, page(name), content)
}

fn outcome(params: &Params) -> Markup {
    let text = match params.get("done") {
        Some("test") => "The receiver accepted the test event.",
        Some("replay") => "The events will be sent again. The lag shows the progress.",
        Some("redeliver") => "The dead letters were sent again.",
        _ => return html! {},
    };
    web::notice(Tone::Good, html! { (text) })
}

async fn details(
    console: &Console,
    name: &str,
    params: &Params,
    notice: Markup,
) -> Result<Markup, Failure> {
    let (shards, sink) = find(console, name).await?;
    // Reading all dead letters is bounded, because delivery nodes limit their number in each shard.
    let found = list_dead_letters(&shards, name).await?;
    let newest_first = found.into_iter().rev();
    let dead: Vec<DeadLetter> = newest_first.map(|(_, letter)| letter.value).collect();
    let (shown, pager) = paged(&dead, params, "page", &link(name));
    let since = params.get("since").unwrap_or("1h");
    let replay = html! {
        label { "Send again since" input name="since" size="20" value=(since) required; }
        button { "Replay" }
    };
    Ok(html! {
        (notice)
        dl.facts {
            dt { "Name" } dd { (name) }
            dt { "State" } dd { (state_badge(&sink)) }
            dt { "Lag" } dd { (format_span(sink.lag_ms)) }
            dt { "Events sent" } dd { (web::format_number(sink.sent)) }
            @if let Some(problem) = &sink.problem { dt { "Problem" } dd { (problem) } }
        }
        (form(name, "test", html! { button { "Send a test event" } }))
        h2 { "Replay" }
        p.muted {
            "Enter an age such as 2h, a date, or a time in UTC. The receiver gets every event "
            "since then, including those that it has already accepted."
        }
        (form(name, "replay", replay))
        h2 { "Dead letters" }
        @if dead.is_empty() {
            (web::empty("No dead letters", html! { "Events that the receiver refuses go here." }))
        } @else {
            (dead_letter_table(shown))
            (pager)
            (form(name, "redeliver", html! { button { "Redeliver all " (dead.len()) } }))
        }
    })
}

fn form(name: &str, action: &str, fields: Markup) -> Markup {
    html! {
        form.toolbar method="post" action=(PATH) {
            input type="hidden" name="name" value=(name);
            input type="hidden" name="do" value=(action);
            (fields)
        }
    }
}

fn dead_letter_table(shown: &[DeadLetter]) -> Markup {
    let now = unix_ms();
    let rows = html! {
        @for letter in shown {
            tr {
                @if let Ok(event) = letter.to_event() {
                    td {
                        a href=(format!("/messages/{}", event.message)) { (event.kind.as_str()) }
                        small { (event.id.to_string()) }
                    }
                    td { (event.recipient.to_string()) }
                } @else {
                    td colspan="2" { "This version cannot read the event." }
                }
                td { (web::time(letter.time_ms, now)) }
                td.wide { (letter.response) }
            }
        }
    };
    web::table(
        "Dead letters",
        &["Event", "Recipient", "Set aside", "Response"],
        rows,
    )
}

fn parse_action(form: &Params, now: u64) -> Result<Action, Failure> {
    match form.get("do") {
        Some("test") => Ok(Action::Test(())),
        Some("redeliver") => Ok(Action::Redeliver(())),
        Some("replay") => {
            let since = form.get("since").unwrap_or_default().parse::<Moment>();
            let since_ms = since.map_err(Failure::usage)?.at_ms(now);
            if since_ms > now {
                return Err(Failure::usage(
                    "The start lies in the future. Enter an earlier time.",
                ));
            }
            Ok(Action::Replay(since_ms))
        }
        _ => Err(Failure::usage("Unknown action. Use a button on this page.")),
    }
}

async fn perform(console: &Console, name: &str, form: &Params) -> Result<(), Failure> {
    let action = parse_action(form, unix_ms())?;
    let (shards, _) = find(console, name).await?;
    match action {
        // `shards` is not empty, because the webhook was found in one.
        Action::Test(()) => send_request(&shards[0], name, action).await.map(drop),
        Action::Replay(_) | Action::Redeliver(()) => {
            send_request_to_all(&shards, name, action).await
        }
    }
}

pub async fn act(State(console): State<Console>, body: Bytes) -> Response {
    let form = Params::parse(&body);
    let name = form.get("name").unwrap_or_default();
    let Err(failure) = perform(&console, name, &form).await else {
        let fields = [("name", name), ("done", form.get("do").unwrap_or_default())];
        return Redirect::to(&web::url(PATH, &fields)).into_response();
    };
    let status = status(&failure);
    let notice = web::notice(Tone::Bad, html! { (failure.to_string()) });
    let content = with_read_timeout(details(&console, name, &form, notice)).await;
    respond(&console, page(name).status(status), content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_needs_a_start_in_the_past() {
        let action = |text: &str| parse_action(&Params::parse(text.as_bytes()), 100_000);
        assert!(matches!(
            action("do=replay&since=1m"),
            Ok(Action::Replay(40_000))
        ));
        for wrong in ["do=replay", "do=replay&since=2030-01-01", "do=discard", ""] {
            assert!(matches!(action(wrong), Err(Failure::Usage(_))), "{wrong}");
        }
    }
}
