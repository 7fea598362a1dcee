//! Adds, removes and imports suppressions. A failed form is shown again with its input.

use admin_client::suppressions::{
    author_name, merge_entries, normalize_address_arg, put_entries, remove_expired,
};
use admin_client::tenant_restriction;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::{Markup, html};
use settings::suppress::SUPPRESSION_DAYS_MAX;
use suppression::file::{self, ImportOptions};
use suppression::{
    DAY_MS, SuppressionCause, SuppressionEntry, SuppressionTable, TEXT_BYTES_MAX, normalize_class,
    normalize_tenant, sanitize_single_line,
};
use terminal::Failure;
use util::clock::unix_ms;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;
use crate::domains::resources::run_blocking;
use crate::page::{http_status_for_failure, page_response};

/// Maximum import problems listed on the page: one screen.
const PROBLEMS_SHOWN_MAX: usize = 20;
/// Names of the query parameters that carry an import's result counts.
const IMPORT_COUNT_PARAMS: [&str; 4] = ["imported", "unchanged", "expired", "invalid"];

pub fn parse_cause(params: &FormParams) -> Result<Option<SuppressionCause>, Failure> {
    let named = |name: &str| {
        let found = SuppressionCause::ALL
            .into_iter()
            .find(|cause| cause.as_str() == name);
        found.ok_or_else(|| Failure::usage("Unknown suppression cause. Choose one from the list."))
    };
    params.get("cause").map(named).transpose()
}

/// Returns the form's traffic class, or an empty text for all classes.
fn parse_class(params: &FormParams) -> Result<String, Failure> {
    let class = params.get("class").map(normalize_class).transpose();
    Ok(class
        .map_err(|error| Failure::Usage(error.to_string()))?
        .unwrap_or_default())
}

pub fn cause_options(params: &FormParams) -> Markup {
    html! {
        @for name in SuppressionCause::ALL.map(SuppressionCause::as_str) {
            option selected[params.get("cause") == Some(name)] { (name) }
        }
    }
}

/// Renders the result notice after a redirect. Uses only known keywords and numbers from the query,
/// so that a link cannot inject text.
pub fn outcome_notice(params: &FormParams) -> Markup {
    let text = match params.get("done") {
        Some("added") => "The address was added to the suppression list.".to_owned(),
        Some("removed") => {
            "The entry was removed from the suppression list. Any entries listed below still \
             apply."
                .to_owned()
        }
        Some("missing") => "The entry had already been removed.".to_owned(),
        Some("imported") => {
            let count = |name: &str| params.get(name).and_then(|text| text.parse::<u64>().ok());
            let [new, old, expired, invalid] =
                IMPORT_COUNT_PARAMS.map(|name| web::format_number(count(name).unwrap_or(0)));
            format!("{new} imported, {old} already listed, {expired} expired, {invalid} invalid.")
        }
        _ => return html! {},
    };
    web::notice(StatusTone::Good, html! { (text) })
}

fn selected_tenant(console: &ConsoleState, form_params: &FormParams) -> Result<String, Failure> {
    let own = tenant_restriction(&console.client);
    let name = own
        .as_deref()
        .or(form_params.get("tenant"))
        .unwrap_or("default");
    normalize_tenant(name).map_err(|error| Failure::Usage(error.to_string()))
}

fn tenant_field(console: &ConsoleState, form_params: &FormParams) -> Markup {
    let name = form_params.get("tenant").unwrap_or("default");
    html! {
        @if tenant_restriction(&console.client).is_none() {
            label { "Tenant" input name="tenant" size="12" value=(name) required; }
        }
    }
}

/// Redirects to the list of entries that now suppress `address`, with a result notice.
fn redirect_to_list(done: &str, tenant: &str, address: &str) -> Response {
    let fields = [("done", done), ("tenant", tenant), ("q", address)];
    Redirect::to(&web::url_with_query("/suppressions", &fields)).into_response()
}

fn form_page_response(
    console: &ConsoleState,
    page: Page,
    form_params: Markup,
    failure: Option<Failure>,
) -> Response {
    let Some(failure) = failure else {
        return page_response(console, page, Ok(form_params));
    };
    let status = http_status_for_failure(&failure);
    let text = failure.to_string();
    let notice = web::notice(
        StatusTone::Bad,
        html! { @for line in text.lines() { p { (line) } } },
    );
    page_response(
        console,
        page.status(status),
        Ok(html! { (notice) (form_params) }),
    )
}

pub async fn show_add_form(State(console): State<ConsoleState>, uri: Uri) -> Response {
    add_form_response(&console, &FormParams::from_uri(&uri), None)
}

fn add_form_response(
    console: &ConsoleState,
    form: &FormParams,
    failure: Option<Failure>,
) -> Response {
    let content = html! {
        p.muted {
            "Mail from the tenant to this address will no longer be sent. "
            code { "*@example.com" } " suppresses an entire domain. An existing entry for the address is replaced."
        }
        form method="post" action="/suppressions/add" {
            div.toolbar {
                label.grow { "Address" input name="address" value=[form.get("address")] required; }
                (tenant_field(console, form))
                label {
                    "Class"
                    input name="class" size="12" placeholder="all" value=[form.get("class")];
                }
                label { "Cause" select name="cause" { (cause_options(form)) } }
                label {
                    "Expires after (days)"
                    input type="number" name="days" min="1" max=(SUPPRESSION_DAYS_MAX) placeholder="never"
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
    form_page_response(
        console,
        page.command("postroad suppress add ADDRESS"),
        content,
        failure,
    )
}

fn parse_entry(
    form_params: &FormParams,
    tenant: String,
    now: u64,
) -> Result<SuppressionEntry, Failure> {
    let note = form_params.get("note").unwrap_or_default();
    if note.len() > TEXT_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "The note is too long. The maximum is {TEXT_BYTES_MAX} bytes."
        )));
    }
    let expiry = |text: &str| match text.parse::<i64>() {
        Ok(days @ 1..=SUPPRESSION_DAYS_MAX) => Ok(now + days.unsigned_abs() * DAY_MS),
        _ => Err(Failure::Usage(format!(
            "Enter 1 to {SUPPRESSION_DAYS_MAX} days, or leave the field empty."
        ))),
    };
    Ok(SuppressionEntry {
        tenant,
        address: normalize_address_arg(form_params.get("address").unwrap_or_default())?,
        class: parse_class(form_params)?,
        cause: parse_cause(form_params)?.unwrap_or_default(),
        event: None,
        actor: author_name(),
        note: sanitize_single_line(note),
        created_ms: Some(now),
        expires_ms: form_params.get("days").map(expiry).transpose()?,
    })
}

pub async fn handle_add_form(State(console): State<ConsoleState>, body: Bytes) -> Response {
    let form_params = FormParams::parse(&body);
    let added = try_add(&console, &form_params).await;
    added.unwrap_or_else(|failure| add_form_response(&console, &form_params, Some(failure)))
}

async fn try_add(console: &ConsoleState, form_params: &FormParams) -> Result<Response, Failure> {
    let entry = parse_entry(
        form_params,
        selected_tenant(console, form_params)?,
        unix_ms(),
    )?;
    put_entries(&console.client, std::slice::from_ref(&entry)).await?;
    Ok(redirect_to_list("added", &entry.tenant, &entry.address))
}

pub async fn remove(State(console): State<ConsoleState>, body: Bytes) -> Response {
    let removed = try_remove(&console, &FormParams::parse(&body)).await;
    let page = Page::new("Suppressions", "/suppressions");
    removed.unwrap_or_else(|failure| page_response(&console, page, Err(failure)))
}

async fn try_remove(console: &ConsoleState, form_params: &FormParams) -> Result<Response, Failure> {
    let tenant = selected_tenant(console, form_params)?;
    let address = normalize_address_arg(form_params.get("address").unwrap_or_default())?;
    let lists = SuppressionTable::open(&console.client).await?;
    let removed = lists
        .remove(&tenant, &address, &parse_class(form_params)?)
        .await?;
    let done = if removed.is_some() {
        "removed"
    } else {
        "missing"
    };
    Ok(redirect_to_list(done, &tenant, &address))
}

pub async fn show_import_form(State(console): State<ConsoleState>, uri: Uri) -> Response {
    import_form_response(&console, &FormParams::from_uri(&uri), None)
}

fn import_form_response(
    console: &ConsoleState,
    form: &FormParams,
    failure: Option<Failure>,
) -> Response {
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
                        (form.get_all("list").next().unwrap_or_default())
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
                    "Suppression cause for rows that do not specify one"
                    select name="cause" { option value="" { "automatic" } (cause_options(form)) }
                }
                button.primary { "Import" }
                a.button href="/suppressions" { "Cancel" }
            }
        }
    };
    let page = Page::new("Import suppressions", "/suppressions");
    form_page_response(
        console,
        page.command("postroad suppress import FILE"),
        content,
        failure,
    )
}

/// Parses the pasted list. Any warning stops the import unless the user has accepted it.
fn parse_pasted_list(
    form_params: &FormParams,
    tenant: &str,
) -> Result<file::ImportResult, Failure> {
    let options = ImportOptions {
        tenant,
        only_this_tenant: true,
        cause: parse_cause(form_params)?,
        ..ImportOptions::default()
    };
    let text = form_params.get_all("list").next().unwrap_or_default();
    let found = file::parse_suppression_list(text.as_bytes(), options)
        .map_err(|error| Failure::Usage(error.to_string()))?;
    let domains = found
        .entries
        .iter()
        .filter(|entry| entry.covers_whole_domain());
    let mut problems = found.warnings.clone();
    problems.extend(domains.map(|entry| format!("{} suppresses an entire domain", entry.address)));
    problems.extend(found.invalid.iter().cloned());
    if problems.is_empty() || form_params.get("force").is_some() {
        return Ok(found);
    }
    let count = problems.len();
    problems.truncate(PROBLEMS_SHOWN_MAX);
    Err(Failure::Usage(format!(
        "Nothing was imported because of {count} problem(s). Fix them, or select the checkbox to \
         import anyway.\n{}",
        problems.join("\n")
    )))
}

pub async fn handle_import_form(State(console): State<ConsoleState>, body: Bytes) -> Response {
    let form_params = FormParams::parse(&body);
    let imported = try_import(&console, &form_params).await;
    imported.unwrap_or_else(|failure| import_form_response(&console, &form_params, Some(failure)))
}

async fn try_import(console: &ConsoleState, form_params: &FormParams) -> Result<Response, Failure> {
    let tenant = selected_tenant(console, form_params)?;
    let input = (form_params.clone(), tenant.clone());
    let found = run_blocking(move || parse_pasted_list(&input.0, &input.1)).await?;
    let (mut entries, invalid) = (found.entries, found.invalid.len());
    let expired = remove_expired(&mut entries);
    let imported = merge_entries(&console.client, &mut entries).await?;
    let counts = [imported, entries.len() - imported, expired, invalid];
    let counts = counts.map(|count| count.to_string());
    let mut fields = vec![("done", "imported"), ("tenant", tenant.as_str())];
    fields.extend(
        IMPORT_COUNT_PARAMS
            .into_iter()
            .zip(counts.iter().map(String::as_str)),
    );
    Ok(Redirect::to(&web::url_with_query("/suppressions", &fields)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(text: &str) -> FormParams {
        FormParams::parse(text.as_bytes())
    }

    #[test]
    fn entry_form_is_validated() {
        let entry = |text: &str| parse_entry(&form(text), "shop".into(), 5);
        let good = entry("address=Ann@A.example&days=2&cause=bounce").unwrap();
        assert_eq!(good.address, "ann@a.example");
        assert_eq!(
            (good.cause, good.expires_ms),
            (SuppressionCause::Bounce, Some(5 + 2 * DAY_MS))
        );
        assert!(entry("address=@a.example").is_err());
        for wrong in ["days=0", "days=-1", "days=3651", "cause=x", "class=a+b"] {
            assert!(
                entry(&format!("address=a@a.example&{wrong}")).is_err(),
                "{wrong}"
            );
        }
    }

    #[test]
    fn import_with_warnings_needs_confirmation() {
        let list = "list=address%0D%0Aann@a.example%0D%0A";
        let read = |rest: &str| parse_pasted_list(&form(&format!("{list}{rest}")), "shop");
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
