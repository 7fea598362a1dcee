//! The Applications page: accounts with their SMTP settings, and webhooks.

mod webhooks;

use admin_client::tenant_restriction;
use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use maud::{Markup, html};
use resource::{AuthUse, Catalog, ListenerSettings, TlsMode};
use terminal::Failure;
use web::{FormParams, Page, StatusTone};

use crate::ConsoleState;
use crate::domains::files_flag;
use crate::domains::resources::DeclaredResources;
use crate::page::{error_notice, page_response, with_read_timeout};
use crate::reports::paging::paginate_rows;

pub(super) fn routes() -> Router<ConsoleState> {
    Router::new()
        .route("/applications", get(show_applications))
        .route(
            "/applications/webhook",
            get(webhooks::show_webhook).post(webhooks::handle_action_form),
        )
}

async fn show_applications(State(console): State<ConsoleState>, uri: Uri) -> Response {
    let params = FormParams::from_uri(&uri);
    let accounts_command = match files_flag(&console) {
        Some(flag) => format!("postroad account list{flag}"),
        None => "postroad get submissionaccounts".to_owned(),
    };
    let page = Page::new("Applications", "/applications")
        .command(format!("{accounts_command}; postroad webhook list"));
    if tenant_restriction(&console.client).is_some() {
        let resources = DeclaredResources::read(&console).await;
        let content = resources.map(|resources| render_tenant_view(&resources, &params));
        let page = Page::new("Applications", "/applications");
        return page_response(&console, page, content);
    }
    let sinks = with_read_timeout(webhooks::render_webhook_table(&console, &params));
    let parts = tokio::join!(DeclaredResources::read(&console), sinks);
    let content = match parts {
        (Err(failure @ Failure::Unreachable(_)), Err(_)) => Err(failure),
        (resources, sinks) => {
            let accounts = resources.map(|resources| render_accounts(&resources, &params));
            Ok(html! {
                h2 { "Accounts" }
                (accounts.unwrap_or_else(|failure| error_notice(&failure)))
                h2 { "Webhooks" }
                (sinks.unwrap_or_else(|failure| error_notice(&failure)))
            })
        }
    };
    page_response(&console, page, content)
}

/// Renders a tenant's view. Omits webhook state, because with `allTenants` it reflects other
/// tenants' mail.
fn render_tenant_view(resources: &DeclaredResources, params: &FormParams) -> Markup {
    let (shown, pager) = paginate_rows(&resources.webhooks, params, "webhooks", "/applications");
    let rows = html! { @for key in shown { tr { td { (key.name) } } } };
    html! {
        h2 { "Accounts" }
        (render_accounts(resources, params))
        h2 { "Webhooks" }
        @if resources.webhooks.is_empty() {
            (webhooks::empty_state())
        } @else {
            (web::table("Webhooks", &["Webhook"], rows))
            (pager)
            p.muted { "An administrator can see each webhook's lag and dead letters (events that \
             its endpoint rejected), and can replay events." }
        }
    }
}

fn render_accounts(resources: &DeclaredResources, params: &FormParams) -> Markup {
    if resources.accounts.is_empty() {
        let hint = html! { "Create one with " code { "postroad account add" } "." };
        return web::empty("No accounts", hint);
    }
    let (shown, pager) = paginate_rows(&resources.accounts, params, "accounts", "/applications");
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
                        (web::badge(StatusTone::Warn, "Suspended"))
                    } @else {
                        (web::badge(StatusTone::Good, "Active"))
                    }
                }
            }
        }
    };
    html! {
        (web::table("Accounts", &["Account", "User name", "May send as", "State"], rows))
        (pager)
        h3 { "SMTP settings" }
        (render_smtp_settings(&resources.catalog))
    }
}

/// Renders the SMTP settings from the declared config. Node flags and Kubernetes pools can also set
/// host names and ports, but the console cannot see those.
fn render_smtp_settings(catalog: &Catalog) -> Markup {
    let listeners = catalog
        .edge_settings()
        .into_iter()
        .flat_map(|edge| &edge.listeners);
    let listeners: Vec<&ListenerSettings> = listeners
        .filter(|one| one.auth != AuthUse::Off && !one.is_http())
        .collect();
    html! {
        dl.facts {
            dt { "Host" }
            dd {
                @if let Some(host) = catalog.edge_hostname().or(catalog.hostname()) {
                    (web::copyable(host))
                } @else {
                    "The address of the relay's host or Kubernetes Service."
                }
            }
            dt { "Port" }
            dd {
                @for one in &listeners {
                    div { (web::copyable(&one.declared_port.to_string())) " " (describe_encryption(one)) }
                }
                @if listeners.is_empty() {
                    "The relay's submission port, usually 587, with STARTTLS."
                }
            }
            dt { "Password" }
            dd {
                "The password is shown only once, when it is created. "
                code { "postroad account password" } " generates a new password."
            }
        }
    }
}

fn describe_encryption(listener: &ListenerSettings) -> &'static str {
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
        let verifier = sasl::ScramVerifier::from_password("p", [1; sasl::SALT_BYTES]).to_string();
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\n\
             spec: {{domain: shop.example, outbound: {{}}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {{name: web}}\n\
             spec: {{senders: [ann@shop.example], state: Suspended, verifiers: [{verifier}]}}\n"
        );
        let compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let page = render_accounts(
            &DeclaredResources::from_files(&compiled),
            &FormParams::default(),
        )
        .into_string();
        for shown in ["<code>web@default</code>", "ann@shop.example", "Suspended"] {
            assert!(page.contains(shown), "{page}");
        }
        assert!(!page.contains(&verifier));
    }
}
