//! Adds, removes and imports suppressions. A failed form is shown again with its input.

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::{Markup, html};
use suppression::file::{self, Options};
use suppression::{
    Cause, DAY_MS, Entry, SuppressionTable, TEXT_BYTES_MAX, clean_text, normalize_tenant,
};
use util::clock::unix_ms;
use web::{Page, Params, Tone};

use crate::admin::suppress::{actor, merge, normalize, own_tenant, put_all};
use crate::console::Console;
use crate::console::domains::resources::run_blocking;
use crate::console::page::{respond, status};
use crate::failure::Failure;
use crate::settings::suppress::DAYS_MAX;

/// Maximum import problems listed on the page: one screen.
const PROBLEMS_SHOWN_MAX: usize = 20;
/// Names of the query parameters that carry an import's result counts.
const IMPORT_COUNTS: [&str; 4] = ["imported", "unchanged", "expired", "invalid"];

pub fn parse_cause(params: &Params) -> Result<Option<Cause>, Failure> {
    let named = |name: &str| {
        let found = Cause::ALL.into_iter().find(|cause| cause.as_str() == name);
        found.ok_or_else(|| Failure::usage("Unknown cause. Choose one from the list."))
    };
    params.get("cause").map(named).transpose()
}

pub fn cause_options(params: &Params) -> Markup {
    html! {
        @for name in Cause::ALL.map(Cause::as_str) {
            option selected[params.get("cause") == Some(name)] { (name) }
        }
    }
}

/// Renders the result notice after a redirect. Uses only known keywords and numbers from the query,
/// so that a link cannot inject text.
pub fn outcome_notice(params: &Params) -> Markup {
    let text = match params.get("done") {
        Some("added") => "The address is suppressed.".to_owned(),
        Some("removed") => "The entry was removed. Any entry below still applies.".to_owned(),
        Some("missing") => "The entry had already been removed.".to_owned(),
        Some("imported") => {
            let count = |name: &str| params.get(name).and_then(|text| text.parse::<u64>().ok());
            let [new, old, expired, invalid] =
                IMPORT_COUNTS.map(|name| web::format_number(count(name).unwrap_or(0)));
            format!("{new} imported, {old} already listed, {expired} expired, {invalid} invalid.")
        }
        _ => return html! {},
    };
    web::notice(Tone::Good, html! { (text) })
}

fn tenant_of(console: &Console, form: &Params) -> Result<String, Failure> {
    let own = own_tenant(&console.client);
    let name = own.as_deref().or(form.get("tenant")).unwrap_or("default");
    normalize_tenant(name).map_err(|error| Failure::Usage(error.to_string()))
}

fn tenant_field(console: &Console, form: &Params) -> Markup {
    let name = form.get("tenant").unwrap_or("default");
    html! {
        @if own_tenant(&console.client).is_none() {
            label { "Tenant" input name="tenant" size="12" value=(name) required; }
        }
    }
}

/// Redirects to the list of entries that now suppress `address`, with a result notice.
fn redirect(done: &str, tenant: &str, address: &str) -> Response {
    let fields = [("done", done), ("tenant", tenant), ("q", address)];
    Redirect::to(&web::url("/suppressions", &fields)).into_response()
}

fn form_page(console: &Console, page: Page, form: Markup, failure: Option<Failure>) -> Response {
    let Some(failure) = failure else {
        return respond(console, page, Ok(form));
    };
    let status = status(&failure);
    let text = failure.to_string();
    let notice = web::notice(
        Tone::Bad,
        html! { @for line in text.lines() { p { (line) } } },
    );
    respond(console, page.status(status), Ok(html! { (notice) (form) }))
}

pub async fn add_form(State(console): State<Console>, uri: Uri) -> Response {
    add_page(&console, &Params::from_uri(&uri), None)
}

fn add_page(console: &Console, form: &Params, failure: Option<Failure>) -> Response {
    let content = html! {
        p.muted {
            "Mail of the tenant to this address is no longer sent. "
            code { "*@example.com" } " covers a whole domain. An existing entry is replaced."
        }
        form method="post" action="/suppressions/add" {
            div.toolbar {
                label.grow { "Address" input name="address" value=[form.get("address")] required; }
                (tenant_field(console, form))
                label { "Cause" select name="cause" { (cause_options(form)) } }
                label {
                    "Expires after days"
                    input type="number" name="days" min="1" max=(DAYS_MAX) placeholder="never"
                        value=[form.get("days")];
                }
            }
            div.toolbar {
                label.grow { "Note" input name="note" value=[form.get("note")]; }
                button.primary { "Suppress" }
                a.button href="/suppressions" { "Cancel" }
            }
        }
    };
    let page = Page::new("Suppress an address", "/suppressions");
    form_page(
        console,
        page.command("postroad suppress add ADDRESS"),
        content,
        failure,
    )
}

fn parse_entry(form: &Params, tenant: String, now: u64) -> Result<Entry, Failure> {
    let note = form.get("note").unwrap_or_default();
    if note.len() > TEXT_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "Shorten the note to {TEXT_BYTES_MAX} bytes."
        )));
    }
    let expiry = |text: &str| match text.parse::<i64>() {
        Ok(days @ 1..=DAYS_MAX) => Ok(now + days.unsigned_abs() * DAY_MS),
        _ => Err(Failure::Usage(format!(
            "Enter 1 to {DAYS_MAX} days, or leave the field empty."
        ))),
    };
    Ok(Entry {
        tenant,
        address: normalize(form.get("address").unwrap_or_default())?,
        cause: parse_cause(form)?.unwrap_or_default(),
        event: None,
        actor: actor(),
        note: clean_text(note),
        created_ms: Some(now),
        expires_ms: form.get("days").map(expiry).transpose()?,
    })
}

pub async fn add(State(console): State<Console>, body: Bytes) -> Response {
    let form = Params::parse(&body);
    let added = try_add(&console, &form).await;
    added.unwrap_or_else(|failure| add_page(&console, &form, Some(failure)))
}

async fn try_add(console: &Console, form: &Params) -> Result<Response, Failure> {
    let entry = parse_entry(form, tenant_of(console, form)?, unix_ms())?;
    put_all(&console.client, std::slice::from_ref(&entry)).await?;
    Ok(redirect("added", &entry.tenant, &entry.address))
}

pub async fn remove(State(console): State<Console>, body: Bytes) -> Response {
    let removed = try_remove(&console, &Params::parse(&body)).await;
    let page = Page::new("Suppressions", "/suppressions");
    removed.unwrap_or_else(|failure| respond(&console, page, Err(failure)))
}

async fn try_remove(console: &Console, form: &Params) -> Result<Response, Failure> {
    let tenant = tenant_of(console, form)?;
    let address = normalize(form.get("address").unwrap_or_default())?;
    let lists = SuppressionTable::open(&console.client).await?;
    let removed = lists.remove(&tenant, &address).await?;
    let done = if removed.is_some() {
        "removed"
    } else {
        "missing"
    };
    Ok(redirect(done, &tenant, &address))
}

pub async fn import_form(State(console): State<Console>, uri: Uri) -> Response {
    import_page(&console, &Params::from_uri(&uri), None)
}

fn import_page(console: &Console, form: &Params, failure: Option<Failure>) -> Response {
    let content = html! {
        p.muted {
            "Paste one address per line, rows of a spreadsheet, or CSV or JSON from SES, SendGrid "
            "or Postmark. For more than 1 MB, use the command below."
        }
        form method="post" action="/suppressions/import" {
            div.toolbar {
                label.grow {
                    "List"
                    textarea.mono name="list" rows="14" spellcheck="false" required {
                        (form.all("list").next().unwrap_or_default())
                    }
                }
            }
            @if failure.is_some() {
                p { label {
                    input type="checkbox" name="force";
                    " Accept the warnings and skip invalid rows"
                } }
            }
            div.toolbar {
                (tenant_field(console, form))
                label {
                    "Cause of rows that name none"
                    select name="cause" { option value="" { "automatic" } (cause_options(form)) }
                }
                button.primary { "Import" }
                a.button href="/suppressions" { "Cancel" }
            }
        }
    };
    let page = Page::new("Import suppressions", "/suppressions");
    form_page(
        console,
        page.command("postroad suppress import FILE"),
        content,
        failure,
    )
}

/// Parses the pasted list. Any warning stops the import unless the user has accepted it.
fn read_list(form: &Params, tenant: &str) -> Result<file::Import, Failure> {
    let options = Options {
        tenant,
        only_this_tenant: true,
        cause: parse_cause(form)?,
        ..Options::default()
    };
    let text = form.all("list").next().unwrap_or_default();
    let found = file::import(text.as_bytes(), options)
        .map_err(|error| Failure::Usage(error.to_string()))?;
    let domains = found.entries.iter().filter(|entry| entry.is_domain());
    let mut problems = found.warnings.clone();
    problems.extend(domains.map(|entry| format!("{} suppresses a whole domain", entry.address)));
    problems.extend(found.invalid.iter().cloned());
    if problems.is_empty() || form.get("force").is_some() {
        return Ok(found);
    }
    let count = problems.len();
    problems.truncate(PROBLEMS_SHOWN_MAX);
    Err(Failure::Usage(format!(
        "Nothing was imported because of {count} problem(s). Correct or accept them.\n{}",
        problems.join("\n")
    )))
}

pub async fn import(State(console): State<Console>, body: Bytes) -> Response {
    let form = Params::parse(&body);
    let imported = try_import(&console, &form).await;
    imported.unwrap_or_else(|failure| import_page(&console, &form, Some(failure)))
}

async fn try_import(console: &Console, form: &Params) -> Result<Response, Failure> {
    let tenant = tenant_of(console, form)?;
    let input = (form.clone(), tenant.clone());
    let found = run_blocking(move || read_list(&input.0, &input.1)).await?;
    let (total, invalid, now) = (found.entries.len(), found.invalid.len(), unix_ms());
    let mut entries = found.entries;
    entries.retain(|entry| entry.expires_ms.is_none_or(|end| end > now));
    let imported = merge(&console.client, &mut entries).await?;
    let counts = [
        imported,
        entries.len() - imported,
        total - entries.len(),
        invalid,
    ];
    let counts = counts.map(|count| count.to_string());
    let mut fields = vec![("done", "imported"), ("tenant", tenant.as_str())];
    fields.extend(
        IMPORT_COUNTS
            .into_iter()
            .zip(counts.iter().map(String::as_str)),
    );
    Ok(Redirect::to(&web::url("/suppressions", &fields)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(text: &str) -> Params {
        Params::parse(text.as_bytes())
    }

    #[test]
    fn entry_form_is_validated() {
        let entry = |text: &str| parse_entry(&form(text), "shop".into(), 5);
        let good = entry("address=Ann@A.example&days=2&cause=bounce").unwrap();
        assert_eq!(good.address, "ann@a.example");
        assert_eq!(
            (good.cause, good.expires_ms),
            (Cause::Bounce, Some(5 + 2 * DAY_MS))
        );
        assert!(entry("address=@a.example").is_err());
        for wrong in ["days=0", "days=-1", "days=3651", "cause=x"] {
            assert!(
                entry(&format!("address=a@a.example&{wrong}")).is_err(),
                "{wrong}"
            );
        }
    }

    #[test]
    fn import_with_warnings_needs_confirmation() {
        let list = "list=address%0D%0Aann@a.example%0D%0A";
        let read = |rest: &str| read_list(&form(&format!("{list}{rest}")), "shop");
        assert_eq!(read("").unwrap().entries.len(), 1);
        assert!(read("*@b.example").is_err());
        assert!(read("bob@@b.example").is_err());
        let found = read("bob@@b.example&force=on").unwrap();
        assert_eq!((found.entries.len(), found.invalid.len()), (1, 1));
    }

    #[test]
    fn notice_does_not_echo_query_text() {
        assert_eq!(outcome_notice(&form("done=call+us")).0, "");
        let notice = outcome_notice(&form("done=imported&imported=1200&invalid=call+us")).0;
        assert!(
            notice.contains("1,200 imported") && !notice.contains("call"),
            "{notice}"
        );
    }
}
