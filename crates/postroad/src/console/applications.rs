//! The Applications page: accounts with their SMTP settings, and webhooks.

mod webhooks;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use maud::{Markup, html};
use resource::{AuthUse, Catalog, ListenerSettings, TlsMode};
use web::{Page, Params, Tone};

use super::Console;
use super::domains::files_flag;
use super::domains::resources::Resources;
use super::page::{error_notice, respond, with_read_timeout};
use super::reports::paging::paged;
use crate::admin::suppress::own_tenant;
use crate::failure::Failure;

pub(super) fn routes() -> Router<Console> {
    Router::new().route("/applications", get(list)).route(
        "/applications/webhook",
        get(webhooks::show).post(webhooks::act),
    )
}

async fn list(State(console): State<Console>, uri: Uri) -> Response {
    let params = Params::from_uri(&uri);
    let accounts_command = match files_flag(&console) {
        Some(flag) => format!("postroad account list{flag}"),
        None => "postroad get submissionaccounts".to_owned(),
    };
    let page = Page::new("Applications", "/applications")
        .command(format!("{accounts_command}; postroad sink list"));
    if own_tenant(&console.client).is_some() {
        let resources = Resources::read(&console).await;
        let content = resources.map(|resources| tenant_view(&resources, &params));
        let page = Page::new("Applications", "/applications");
        return respond(&console, page, content);
    }
    let sinks = with_read_timeout(webhooks::list(&console, &params));
    let parts = tokio::join!(Resources::read(&console), sinks);
    let content = match parts {
        (Err(failure @ Failure::Unreachable(_)), Err(_)) => Err(failure),
        (resources, sinks) => {
            let accounts = resources.map(|resources| accounts(&resources, &params));
            Ok(html! {
                h2 { "Accounts" }
                (accounts.unwrap_or_else(|failure| error_notice(&failure)))
                h2 { "Webhooks" }
                (sinks.unwrap_or_else(|failure| error_notice(&failure)))
            })
        }
    };
    respond(&console, page, content)
}

/// Renders a tenant's view. Omits webhook state, because with `allTenants` it reflects other
/// tenants' mail.
fn tenant_view(resources: &Resources, params: &Params) -> Markup {
    let (shown, pager) = paged(&resources.webhooks, params, "webhooks", "/applications");
    let rows = html! { @for key in shown { tr { td { (key.name) } } } };
    html! {
        h2 { "Accounts" }
        (accounts(resources, params))
        h2 { "Webhooks" }
        @if resources.webhooks.is_empty() {
            (webhooks::empty_state())
        } @else {
            (web::table("Webhooks", &["Webhook"], rows))
            (pager)
            p.muted { "An administrator can see their lag and dead letters, and replay events." }
        }
    }
}

fn accounts(resources: &Resources, params: &Params) -> Markup {
    if resources.accounts.is_empty() {
        let hint = html! { "Create one with " code { "postroad account add" } "." };
        return web::empty("No accounts", hint);
    }
    let (shown, pager) = paged(&resources.accounts, params, "accounts", "/applications");
    let rows = html! {
        @for (key, body) in shown {
            tr {
                td { (key.name) small { (key.namespace) } }
                td { (web::copyable(&body.username)) }
                td.wide {
                    (body.senders.join(", "))
                    @if !body.networks.is_empty() { small { "from " (body.networks.join(", ")) } }
                }
                td {
                    @if body.suspended {
                        (web::badge(Tone::Warn, "Suspended"))
                    } @else {
                        (web::badge(Tone::Good, "Active"))
                    }
                }
            }
        }
    };
    html! {
        (web::table("Accounts", &["Account", "User name", "May send as", "State"], rows))
        (pager)
        h3 { "SMTP settings" }
        (smtp_settings(&resources.catalog))
    }
}

/// Renders the SMTP settings. Flags and Kubernetes pools also set names and ports, which the
/// console cannot see.
fn smtp_settings(catalog: &Catalog) -> Markup {
    let listeners = catalog.edge().into_iter().flat_map(|edge| &edge.listeners);
    let listeners: Vec<&ListenerSettings> =
        listeners.filter(|one| one.auth != AuthUse::Off).collect();
    html! {
        dl.facts {
            dt { "Host" }
            dd {
                @if let Some(host) = catalog.edge_hostname().or(catalog.hostname()) {
                    (web::copyable(host))
                } @else {
                    "The address of the relay's machine or Service."
                }
            }
            dt { "Port" }
            dd {
                @for one in &listeners {
                    div { (web::copyable(&one.declared_port.to_string())) " " (encryption(one)) }
                }
                @if listeners.is_empty() {
                    "The relay's submission port, usually 587, with STARTTLS."
                }
            }
            dt { "Password" }
            dd {
                "Shown only once, when it is created. "
                code { "postroad account password" } " creates another."
            }
        }
    }
}

fn encryption(listener: &ListenerSettings) -> &'static str {
    match listener.tls {
        TlsMode::Disabled => "without encryption",
        TlsMode::Optional | TlsMode::Required => "with STARTTLS",
        TlsMode::Implicit => "with implicit TLS",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_shown_without_its_password_hash() {
        let verifier = sasl::Verifier::from_password("p", [1; sasl::SALT_BYTES]).to_string();
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\n\
             spec: {{domain: shop.example, outbound: {{}}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {{name: web}}\n\
             spec: {{senders: [ann@shop.example], state: Suspended, verifiers: [{verifier}]}}\n"
        );
        let compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let page = accounts(&Resources::from_files(&compiled), &Params::default()).into_string();
        for shown in ["<code>web@default</code>", "ann@shop.example", "Suspended"] {
            assert!(page.contains(shown), "{page}");
        }
        assert!(!page.contains(&verifier));
    }
}
