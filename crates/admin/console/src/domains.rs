//! The Domains page: the declared domains, and the `postroad doctor` checks for one of them.

pub(super) mod resources;

use std::path::Path;

use admin_client::dns_check::{fill_from_catalog, load_from_directory, new_doctor};
use admin_client::tenant_restriction;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::routing::get;
use dns::Resolver;
use doctor::{CheckTarget, DkimSelector, Finding, Record, Verdict};
use maud::{Markup, html};
use resource::document::DomainBody;
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;
use crate::page::{error_notice, page_response, render_cli_text, shell_quote};
use crate::reports::paging::paginate_rows;
use resources::{DeclaredResources, admin_resource_dir, run_blocking};

pub(super) fn routes() -> Router<ConsoleState> {
    Router::new()
        .route("/domains", get(show_domains))
        .route("/domains/check", get(show_dns_check))
}

/// Returns ` -f DIR` for displayed commands if the console reads resources from a directory.
pub(super) fn files_flag(console: &ConsoleState) -> Option<String> {
    admin_resource_dir(console).map(|dir| format!(" -f {}", shell_quote(&dir.to_string_lossy())))
}

async fn show_domains(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let command = match files_flag(&console) {
        Some(flag) => format!("postroad check{flag}"),
        None => "postroad get relaydomains".to_owned(),
    };
    let content = match DeclaredResources::read(&console).await {
        Ok(resources) => Ok(domain_table(&resources, &FormParams::from_uri(&uri))),
        Err(failure @ Failure::Unreachable(_)) => Err(failure),
        Err(failure) => Ok(error_notice(&failure)),
    };
    let content = content.map(|table| html! { (render_dns_check_form("")) (table) });
    let mut page = Page::new("Domains", "/domains");
    // Show the equivalent command only to administrators, because tenants may not run `postroad
    // get`.
    if tenant_restriction(&console.client).is_none() {
        page = page.command(command);
    }
    page_response(&console, page, content)
}

fn render_dns_check_form(name: &str) -> Markup {
    html! {
        form.toolbar method="get" action="/domains/check" {
            label.grow {
                "Domain" input name="name" placeholder="example.com" value=(name) required;
            }
            button.primary { "Check DNS" }
        }
    }
}

fn domain_table(resources: &DeclaredResources, params: &FormParams) -> Markup {
    if resources.domains.is_empty() {
        let hint =
            html! { "Create a RelayDomain resource for each domain that sends or receives mail." };
        return web::empty("No domains", hint);
    }
    let (shown, pager) = paginate_rows(&resources.domains, params, "page", "/domains");
    let rows = html! {
        @for (_, body) in shown {
            @let name = body.domain.as_str();
            tr {
                td {
                    @if name.starts_with('*') {
                        (name)
                    } @else {
                        a href=(web::url_with_query("/domains/check", &[("name", name)])) { (name) }
                    }
                }
                td { (body.tenant) }
                td { (describe_mail_direction(body)) }
                td { (signing_badge(body, &resources.dkim_selectors(name))) }
            }
        }
    };
    html! {
        (web::table("Configured domains", &["Domain", "Tenant", "Mail", "DKIM"], rows))
        (pager)
        p.muted { "Open a domain to check its DNS records. For a wildcard domain, enter one of its \
             subdomains." }
    }
}

fn describe_mail_direction(body: &DomainBody) -> &'static str {
    match (&body.outbound, &body.inbound) {
        (Some(_), Some(_)) => "Sends and receives",
        (Some(_), None) => "Sends",
        (None, Some(_)) => "Receives",
        (None, None) => "None",
    }
}

fn signing_badge(body: &DomainBody, selectors: &[String]) -> Markup {
    let Some(signing) = body.outbound.as_ref().map(|outbound| outbound.signing()) else {
        return html! { span.muted { "Not needed" } };
    };
    if !signing.sign {
        web::badge(StatusTone::Neutral, "Off")
    } else if !selectors.is_empty() {
        html! { (web::badge(StatusTone::Good, "Key configured")) " " code { (selectors.join(", ")) } }
    } else if signing.defer_unsigned {
        web::badge(StatusTone::Bad, "No DKIM key, mail is deferred")
    } else {
        web::badge(StatusTone::Warn, "No DKIM key, mail is unsigned")
    }
}

async fn show_dns_check(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let name = params.get("name").unwrap_or_default();
    let page = Page::new("DNS check", "/domains");
    match run_dns_checks(&console, name).await {
        Ok((domain, findings)) => {
            let flag = files_flag(&console).unwrap_or_default();
            let page = page.command(format!("postroad doctor {}{flag}", shell_quote(&domain)));
            let content = html! { (render_dns_check_form(&domain)) (render_findings(&findings)) };
            page_response(&console, page, Ok(content))
        }
        Err(Failure::Usage(text)) => {
            let content = html! {
                (render_dns_check_form(name))
                (web::notice(StatusTone::Warn, render_cli_text(&text)))
            };
            page_response(&console, page.status(StatusCode::BAD_REQUEST), Ok(content))
        }
        Err(failure) => page_response(&console, page, Err(failure)),
    }
}

async fn run_dns_checks(
    console: &ConsoleState,
    name: &str,
) -> Result<(String, Vec<Finding>), Failure> {
    let mut subject = CheckTarget {
        domain: resource::parse_domain(name).map_err(Failure::usage)?,
        ..CheckTarget::default()
    };
    let dir = admin_resource_dir(console).map(Path::to_owned);
    // A tenant cannot read the relay's pools and routes, so it gets only the checks that do not
    // need them.
    if tenant_restriction(&console.client).is_none() {
        let resources = DeclaredResources::read(console).await?;
        if !fill_from_catalog(&resources.catalog, &mut subject) {
            return Err(Failure::usage(
                "No RelayDomain matches this domain. Use `postroad doctor` to check any domain.",
            ));
        }
        if dir.is_none() {
            subject.selectors = dkim_selectors_to_check(&resources, &subject.domain);
        }
    }
    let (resolver, runtime) = (console.resolver.clone(), tokio::runtime::Handle::current());
    let work = move || {
        if let Some(dir) = dir {
            // Add the DKIM public keys, which are available only from a resource directory.
            load_from_directory(&dir, &mut subject)?;
        }
        let doctor = new_doctor(resolver.unwrap_or_else(Resolver::from_system_config), None)?;
        let findings = runtime.block_on(doctor.run_checks(&subject));
        Ok((subject.domain, findings))
    };
    run_blocking(work).await
}

fn dkim_selectors_to_check(resources: &DeclaredResources, domain: &str) -> Vec<DkimSelector> {
    let Some(sender) = resources.catalog.declared_outbound_domain(domain) else {
        return Vec::new();
    };
    let selector = |name: String| DkimSelector {
        name,
        domain: resource::strip_wildcard_prefix(sender).to_owned(),
        key: None,
    };
    resources
        .dkim_selectors(sender)
        .into_iter()
        .map(selector)
        .collect()
}

fn verdict_tone(verdict: Verdict) -> StatusTone {
    match verdict {
        Verdict::Pass => StatusTone::Good,
        Verdict::Warn | Verdict::Unknown => StatusTone::Warn,
        Verdict::Fail => StatusTone::Bad,
    }
}

fn render_findings(findings: &[Finding]) -> Markup {
    let worst = findings.iter().map(|one| one.verdict).max();
    let worst = worst.unwrap_or(Verdict::Pass);
    let count = findings.iter().filter(|one| one.verdict == worst).count();
    let outcome = match worst {
        Verdict::Pass => "passed",
        Verdict::Warn => "reported a warning",
        Verdict::Unknown => "got no response",
        Verdict::Fail => "failed",
    };
    let summary = html! { strong { (count) " of " (findings.len()) " checks " (outcome) "." } };
    let rows = html! {
        @for one in findings {
            tr {
                td { (one.check.as_str()) }
                td { (web::badge(verdict_tone(one.verdict), one.verdict.as_str())) }
                td { (one.name) }
                td.wide { (one.description) }
            }
        }
    };
    html! {
        (web::notice(verdict_tone(worst), summary))
        (web::table("Checks", &["Check", "Verdict", "Name", "Found"], rows))
        @if worst != Verdict::Pass { h2 { "What to do" } }
        @for one in findings {
            @if let Some(remedy) = &one.remedy {
                h3 { (one.check.as_str()) " for " (one.name) }
                p { (render_cli_text(remedy)) }
                @if let Some(file) = &one.policy_file {
                    p { "Serve this file at " (web::copyable(&file.url)) }
                    pre { (file.text) }
                }
                @for old in &one.remove { (render_dns_record("Remove", old)) }
                @for new in &one.publish { (render_dns_record("Publish", new)) }
            }
        }
    }
}

fn render_dns_record(verb: &str, record: &Record) -> Markup {
    html! {
        dl.facts {
            dt { (verb) } dd { (record.kind) " record" }
            dt { "Name" } dd { (web::copyable(&record.name)) }
            dt { "Value" } dd { (web::copyable(&record.value)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use ::doctor::CheckKind;

    use super::*;

    #[test]
    fn page_shows_worst_verdict_and_remedies() {
        let finding = |verdict, remedy: Option<&str>| Finding {
            check: CheckKind::Spf,
            name: "shop.example".into(),
            verdict,
            description: "<b>".into(),
            remedy: remedy.map(str::to_owned),
            remove: Vec::new(),
            publish: Vec::new(),
            policy_file: None,
        };
        let findings = [
            finding(Verdict::Pass, None),
            finding(Verdict::Fail, Some("publish a record")),
        ];
        let page = render_findings(&findings).into_string();
        for text in [
            "1 of 2 checks failed.",
            "<p>publish a record</p>",
            "&lt;b&gt;",
        ] {
            assert!(page.contains(text), "{page}");
        }
        assert!(!render_findings(&findings[..1]).0.contains("What to do"));
    }
}
