//! The Suppressions page, which searches the list. `change.rs` adds, removes and imports entries.

mod change;

use admin_client::tenant_restriction;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::routing::{get, post};
use maud::{Markup, html};
use suppression::{
    SuppressionCause, SuppressionEntry, SuppressionTable, normalize_address, normalize_tenant,
};
use terminal::Failure;
use util::clock::unix_ms;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;
use crate::page::{page_response, shell_quote, with_read_timeout};
use crate::reports::paging::ROWS_PER_PAGE;

/// Maximum records per shard scanned for one search page. Mail processing waits during the scan.
const RECORDS_SCANNED_PER_SHARD_MAX: u32 = 2_000;

pub(super) fn routes() -> Router<ConsoleState> {
    Router::new()
        .route("/suppressions", get(show_suppressions))
        .route(
            "/suppressions/add",
            get(change::show_add_form).post(change::handle_add_form),
        )
        .route(
            "/suppressions/import",
            get(change::show_import_form).post(change::handle_import_form),
        )
        .route("/suppressions/remove", post(change::remove))
}

/// The criteria of a suppression search.
struct SuppressionSearch {
    /// The tenant whose list is searched, or `None` for all tenants.
    tenant: Option<String>,
    cause: Option<SuppressionCause>,
    /// A part of an address, or `@DOMAIN`, in lower case.
    text: String,
    /// The normalized search text, if it is a complete address.
    address: Option<String>,
}

impl SuppressionSearch {
    fn from_params(params: &FormParams, own: Option<&str>) -> Result<SuppressionSearch, Failure> {
        let mut text = params.get("q").unwrap_or_default().to_lowercase();
        if let Some(Ok(domain)) = text.strip_prefix('@').map(resource::parse_domain) {
            text = format!("@{domain}");
        }
        let tenant = own.or(params.get("tenant")).map(normalize_tenant);
        Ok(SuppressionSearch {
            tenant: tenant
                .transpose()
                .map_err(|error| Failure::Usage(error.to_string()))?,
            cause: change::parse_cause(params)?,
            address: normalize_address(&text).ok(),
            text,
        })
    }

    fn matches(&self, entry: &SuppressionEntry) -> bool {
        let has_text = match &self.address {
            Some(address) => entry.suppresses_address(address),
            None if self.text.starts_with('@') => entry.address.ends_with(&self.text),
            None => entry.address.contains(&self.text),
        };
        has_text && self.cause.is_none_or(|cause| cause == entry.cause)
    }

    fn is_filtered(&self) -> bool {
        !self.text.is_empty() || self.cause.is_some()
    }

    /// Filters the scanned entries down to one page of matches, and returns it with the cursor of
    /// the next page.
    fn select_page(
        &self,
        mut entries: Vec<SuppressionEntry>,
        has_more: bool,
    ) -> (Vec<SuppressionEntry>, Option<String>) {
        let cursor = SuppressionEntry::cursor;
        let mut next = entries.last().filter(|_| has_more).map(cursor);
        entries.retain(|entry| self.matches(entry));
        if entries.len() > ROWS_PER_PAGE {
            entries.truncate(ROWS_PER_PAGE);
            next = entries.last().map(cursor);
        }
        (entries, next)
    }

    fn page_url(&self, after: &str) -> String {
        let fields = [
            ("q", self.text.as_str()),
            ("tenant", self.tenant.as_deref().unwrap_or_default()),
            ("cause", self.cause.map_or("", SuppressionCause::as_str)),
            ("after", after),
        ];
        web::url_with_query("/suppressions", &fields)
    }

    fn equivalent_cli_command(&self) -> String {
        let mut command = match &self.tenant {
            Some(tenant) => format!("postroad suppress list --tenant {}", shell_quote(tenant)),
            None => "postroad suppress list --all-tenants".to_owned(),
        };
        if let Some(cause) = self.cause {
            command += &format!(" --cause {}", cause.as_str());
        }
        if self.address.is_some() || self.text.starts_with('@') {
            command += &format!(" {}", shell_quote(&self.text));
        } else if !self.text.is_empty() {
            command += &format!(" --limit 1000000 | grep -F -e {}", shell_quote(&self.text));
        }
        command
    }
}

async fn find_entries(
    console: &ConsoleState,
    search: &SuppressionSearch,
    after: Option<&str>,
) -> Result<(Vec<SuppressionEntry>, Option<String>), Failure> {
    let lists = SuppressionTable::open(&console.client).await?;
    let tenant = search.tenant.as_deref();
    if let (Some(tenant), Some(address)) = (tenant, &search.address) {
        let entries = lists.entries_covering_address(tenant, address).await?;
        return Ok(search.select_page(entries, false));
    }
    let per_shard = if search.is_filtered() {
        RECORDS_SCANNED_PER_SHARD_MAX
    } else {
        ROWS_PER_PAGE as u32 + 1
    };
    let (entries, has_more) = lists.list_page(tenant, after, per_shard).await?;
    Ok(search.select_page(entries, has_more))
}

async fn show_suppressions(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let own = tenant_restriction(&console.client);
    let page = Page::new("Suppressions", "/suppressions");
    let form = search_form(&params, own.is_none());
    let search = match SuppressionSearch::from_params(&params, own.as_deref()) {
        Ok(search) => search,
        Err(failure) => {
            let content =
                html! { (form) (web::notice(StatusTone::Bad, html! { (failure.to_string()) })) };
            return page_response(&console, page.status(StatusCode::BAD_REQUEST), Ok(content));
        }
    };
    let after = params.get("after");
    let found = with_read_timeout(find_entries(&console, &search, after)).await;
    let content = found.map(|(entries, next)| {
        html! {
            (change::outcome_notice(&params))
            (form)
            @if entries.is_empty() {
                (render_no_results(&search, after.is_some(), next.is_some()))
            } @else {
                (entry_table(&entries))
            }
            div.toolbar {
                @if after.is_some() { a.button href=(search.page_url("")) { "First page" } }
                @if let Some(next) = &next {
                    a.button href=(search.page_url(next)) {
                        @if entries.len() < ROWS_PER_PAGE { "Continue searching" } @else { "Next" }
                    }
                }
            }
        }
    });
    page_response(
        &console,
        page.command(search.equivalent_cli_command()),
        content,
    )
}

fn search_form(params: &FormParams, chooses_tenant: bool) -> Markup {
    let tenant = params.get("tenant");
    let of_tenant = [("tenant", tenant.unwrap_or_default())];
    html! {
        form.toolbar method="get" action="/suppressions" role="search" {
            label.grow {
                "Address, partial address or @domain"
                input type="search" name="q" value=[params.get("q")];
            }
            @if chooses_tenant {
                label { "Tenant" input name="tenant" size="12" placeholder="all" value=[tenant]; }
            }
            label {
                "Cause"
                select name="cause" { option value="" { "any" } (change::cause_options(params)) }
            }
            button.primary { "Search" }
            a.button href=(web::url_with_query("/suppressions/add", &of_tenant)) { "Add" }
            a.button href=(web::url_with_query("/suppressions/import", &of_tenant)) { "Import" }
        }
    }
}

fn render_no_results(search: &SuppressionSearch, is_continued: bool, has_more: bool) -> Markup {
    let (title, hint) = if has_more {
        (
            "No matches in this part of the list",
            "Continue searching, or enter a full address and its tenant to look it up directly.",
        )
    } else if is_continued {
        ("No more entries", "This is the end of the list.")
    } else if search.is_filtered() {
        (
            "No matching entries",
            "Try a partial address, or remove a filter.",
        )
    } else {
        (
            "No suppressed addresses",
            "Add an address, or import the suppression list from your email provider.",
        )
    };
    web::empty(title, html! { (hint) })
}

fn entry_table(entries: &[SuppressionEntry]) -> Markup {
    let now = unix_ms();
    let rows = html! { @for entry in entries { (render_entry_row(entry, now)) } };
    let headings = [
        "Address", "Tenant", "Cause", "Source", "Added", "Expires", "Action",
    ];
    web::table("Suppressed addresses", &headings, rows)
}

fn render_entry_row(entry: &SuppressionEntry, now: u64) -> Markup {
    let tone = match entry.cause {
        SuppressionCause::Bounce | SuppressionCause::Complaint => StatusTone::Bad,
        SuppressionCause::Manual | SuppressionCause::Unsubscribe => StatusTone::Neutral,
    };
    let (address, tenant) = (entry.address.as_str(), entry.tenant.as_str());
    let field = match address.strip_prefix("*@") {
        Some(domain) => ("domain", domain),
        None => ("q", address),
    };
    html! {
        tr {
            td {
                a href=(web::url_with_query("/messages", &[field, ("tenant", tenant)])) {
                    (address)
                }
                @if !entry.class.is_empty() { small { "only the class " (entry.class) } }
            }
            td { (tenant) }
            td { (web::badge(tone, entry.cause.as_str())) }
            td.wide {
                (entry.note)
                small {
                    @if !entry.actor.is_empty() { "by " (entry.actor) " " }
                    @if let Some(event) = &entry.event { "after event " (event.to_string()) }
                }
            }
            td { @if let Some(at) = entry.created_ms { (web::time(at, now)) } @else { "unknown" } }
            td { @if let Some(at) = entry.expires_ms { (web::time(at, now)) } @else { "never" } }
            td {
                form.inline method="post" action="/suppressions/remove" {
                    input type="hidden" name="tenant" value=(tenant);
                    input type="hidden" name="address" value=(address);
                    input type="hidden" name="class" value=(entry.class);
                    button.danger aria-label={ "Remove " (address) } { "Remove" }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search_from_query(query: &str) -> SuppressionSearch {
        SuppressionSearch::from_params(&FormParams::parse(query.as_bytes()), None).unwrap()
    }

    fn sample_entry(address: &str) -> SuppressionEntry {
        SuppressionEntry {
            tenant: "shop".into(),
            address: address.into(),
            ..SuppressionEntry::default()
        }
    }

    #[test]
    fn a_search_finds_addresses_domains_and_parts() {
        let entries = ["ann@a.example", "*@a.example", "joann@a.example.org"].map(sample_entry);
        for (query, expected) in [
            ("q=Ann@A.example", [true, true, false]),
            ("q=@a.example", [true, true, false]),
            ("q=ann", [true, false, true]),
            ("cause=bounce", [false; 3]),
        ] {
            let search = search_from_query(query);
            assert_eq!(
                entries.each_ref().map(|one| search.matches(one)),
                expected,
                "{query}"
            );
        }
    }

    #[test]
    fn a_tenant_searches_its_own_list() {
        let search =
            SuppressionSearch::from_params(&FormParams::parse(b"tenant=bank"), Some("shop"))
                .unwrap();
        assert_eq!(search.tenant.as_deref(), Some("shop"));
    }

    #[test]
    fn next_page_starts_after_last_shown_or_scanned_entry() {
        let entries: Vec<SuppressionEntry> = (10..70)
            .map(|n| sample_entry(&format!("{n}@a.example")))
            .collect();
        let next = |query, has_more| {
            search_from_query(query)
                .select_page(entries.clone(), has_more)
                .1
        };
        assert_eq!(next("", false).as_deref(), Some("shop/59@a.example"));
        assert_eq!(next("q=zoe", true).as_deref(), Some("shop/69@a.example"));
        assert_eq!(next("q=11", false), None);
    }
}
