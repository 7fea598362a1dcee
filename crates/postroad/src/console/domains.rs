//! The Domains page: the declared domains, and the `postroad doctor` checks for one of them.

pub(super) mod resources;

use std::path::Path;

use ::doctor::{CheckTarget, Doctor, Finding, Record, Selector, Verdict};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::routing::get;
use dns::Resolver;
use maud::{Markup, html};
use resource::document::DomainBody;
use web::{Page, Params, Tone};

use super::Console;
use super::page::{error_notice, render_cli_text, respond, shell_quote};
use super::reports::paging::paged;
use crate::admin::suppress::own_tenant;
use crate::doctor::subject::{fill_from_catalog, load_from_directory};
use crate::failure::Failure;
use resources::{Resources, directory, run_blocking};

pub(super) fn routes() -> Router<Console> {
    Router::new()
        .route("/domains", get(list))
        .route("/domains/check", get(check))
}

/// Returns ` -f DIR` for displayed commands if the console reads resources from a directory.
pub(super) fn files_flag(console: &Console) -> Option<String> {
    directory(console).map(|dir| format!(" -f {}", shell_quote(&dir.to_string_lossy())))
}

async fn list(State(console): State<Console>, uri: Uri) -> Response {
    let command = match files_flag(&console) {
        Some(flag) => format!("postroad check{flag}"),
        None => "postroad get relaydomains".to_owned(),
    };
    let content = match Resources::read(&console).await {
        Ok(resources) => Ok(domain_table(&resources, &Params::from_uri(&uri))),
        Err(failure @ Failure::Unreachable(_)) => Err(failure),
        Err(failure) => Ok(error_notice(&failure)),
    };
    let content = content.map(|table| html! { (check_form("")) (table) });
    let mut page = Page::new("Domains", "/domains");
    // Show the equivalent command only to administrators, because tenants may not run `postroad
    // get`.
    if own_tenant(&console.client).is_none() {
        page = page.command(command);
    }
    respond(&console, page, content)
}

fn check_form(name: &str) -> Markup {
    html! {
        form.toolbar method="get" action="/domains/check" {
            label.grow {
                "Domain" input name="name" placeholder="example.com" value=(name) required;
            }
            button.primary { "Check DNS" }
        }
    }
}

fn domain_table(resources: &Resources, params: &Params) -> Markup {
    if resources.domains.is_empty() {
        let hint = html! { "Declare a RelayDomain for each domain that sends or receives mail." };
        return web::empty("No domains", hint);
    }
    let (shown, pager) = paged(&resources.domains, params, "page", "/domains");
    let rows = html! {
        @for (_, body) in shown {
            @let name = body.domain.as_str();
            tr {
                td {
                    @if name.starts_with('*') {
                        (name)
                    } @else {
                        a href=(web::url("/domains/check", &[("name", name)])) { (name) }
                    }
                }
                td { (body.tenant) }
                td { (direction(body)) }
                td { (signing_badge(body, &resources.selectors(name))) }
            }
        }
    };
    html! {
        (web::table("Declared domains", &["Domain", "Tenant", "Mail", "DKIM"], rows))
        (pager)
        p.muted { "Open a domain to check its DNS records. For a wildcard, enter a name below it." }
    }
}

fn direction(body: &DomainBody) -> &'static str {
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
        web::badge(Tone::Neutral, "Off")
    } else if !selectors.is_empty() {
        html! { (web::badge(Tone::Good, "Key declared")) " " code { (selectors.join(", ")) } }
    } else if signing.defer_unsigned {
        web::badge(Tone::Bad, "No key, mail waits")
    } else {
        web::badge(Tone::Warn, "No key, unsigned")
    }
}

async fn check(State(console): State<Console>, uri: Uri) -> Response {
    let params = Params::from_uri(&uri);
    let name = params.get("name").unwrap_or_default();
    let page = Page::new("DNS check", "/domains");
    match run_dns_checks(&console, name).await {
        Ok((domain, findings)) => {
            let flag = files_flag(&console).unwrap_or_default();
            let page = page.command(format!("postroad doctor {}{flag}", shell_quote(&domain)));
            let content = html! { (check_form(&domain)) (render_findings(&findings)) };
            respond(&console, page, Ok(content))
        }
        Err(Failure::Usage(text)) => {
            let content =
                html! { (check_form(name)) (web::notice(Tone::Warn, render_cli_text(&text))) };
            respond(&console, page.status(StatusCode::BAD_REQUEST), Ok(content))
        }
        Err(failure) => respond(&console, page, Err(failure)),
    }
}

async fn run_dns_checks(console: &Console, name: &str) -> Result<(String, Vec<Finding>), Failure> {
    let mut subject = CheckTarget {
        domain: resource::parse_domain(name).map_err(Failure::usage)?,
        ..CheckTarget::default()
    };
    let dir = directory(console).map(Path::to_owned);
    // A tenant cannot read the relay's pools and routes, so it gets only the checks that do not
    // need them.
    if own_tenant(&console.client).is_none() {
        let resources = Resources::read(console).await?;
        if !fill_from_catalog(&resources.catalog, &mut subject) {
            return Err(Failure::usage(
                "No RelayDomain covers this domain. `postroad doctor` checks any domain.",
            ));
        }
        if dir.is_none() {
            subject.selectors = selectors(&resources, &subject.domain);
        }
    }
    let (resolver, runtime) = (console.resolver.clone(), tokio::runtime::Handle::current());
    let work = move || {
        if let Some(dir) = dir {
            // Add the DKIM public keys, which are available only from a resource directory.
            load_from_directory(&dir, &mut subject)?;
        }
        let doctor = Doctor {
            resolver: resolver.unwrap_or_else(Resolver::system),
            tls: net::tls::TlsClients::new(None).map_err(Failure::failed)?,
            proxies: net::http::Proxies::from_env(),
            policy_port: net::sts::HTTPS_PORT,
        };
        let findings = runtime.block_on(doctor.run_checks(&subject));
        Ok((subject.domain, findings))
    };
    run_blocking(work).await
}

fn selectors(resources: &Resources, domain: &str) -> Vec<Selector> {
    let Some(sender) = resources.catalog.outbound_declaration(domain) else {
        return Vec::new();
    };
    let selector = |name: String| Selector {
        name,
        domain: resource::apex(sender).to_owned(),
        key: None,
    };
    resources
        .selectors(sender)
        .into_iter()
        .map(selector)
        .collect()
}

fn tone(verdict: Verdict) -> Tone {
    match verdict {
        Verdict::Pass => Tone::Good,
        Verdict::Warn | Verdict::Unknown => Tone::Warn,
        Verdict::Fail => Tone::Bad,
    }
}

fn render_findings(findings: &[Finding]) -> Markup {
    let worst = findings.iter().map(|one| one.verdict).max();
    let worst = worst.unwrap_or(Verdict::Pass);
    let count = findings.iter().filter(|one| one.verdict == worst).count();
    let outcome = match worst {
        Verdict::Pass => "passed",
        Verdict::Warn => "gave a warning",
        Verdict::Unknown => "got no answer",
        Verdict::Fail => "failed",
    };
    let summary = html! { strong { (count) " of " (findings.len()) " checks " (outcome) "." } };
    let rows = html! {
        @for one in findings {
            tr {
                td { (one.check.as_str()) }
                td { (web::badge(tone(one.verdict), one.verdict.as_str())) }
                td { (one.name) }
                td.wide { (one.description) }
            }
        }
    };
    html! {
        (web::notice(tone(worst), summary))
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
                @for old in &one.remove { (record("Remove", old)) }
                @for new in &one.publish { (record("Publish", new)) }
            }
        }
    }
}

fn record(verb: &str, record: &Record) -> Markup {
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
    use ::doctor::Check;

    use super::*;

    #[test]
    fn page_shows_worst_verdict_and_remedies() {
        let finding = |verdict, remedy: Option<&str>| Finding {
            check: Check::Spf,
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
