//! Describes accounts, listeners and smart host logins.

use prost::Message;
use resource::document::DomainBody;
use resource::{
    Account, AuthUse, Catalog, CompiledResources, DocumentKind, ListenerSettings, OAuthCredential,
    Route, SmartHost, TlsMode,
};
use sasl::api_key::ApiKeyHash;
use serde_json::{Value, json};

use super::summary::{UNDECLARED_DOMAIN, describe_target};
use crate::account::describe_api_keys;

/// Returns the sender domains that have their own smart hosts, each with a description of those
/// hosts.
pub fn domain_smart_hosts(
    compiled: &CompiledResources,
    catalog: &Catalog,
) -> Vec<(String, String)> {
    let documents = compiled.documents.iter();
    let domains = documents.filter(|one| one.key.kind == DocumentKind::RelayDomain);
    let routes = domains.filter_map(|one| {
        let body = DomainBody::decode(&*one.body).ok()?;
        let has_own =
            |outbound: &resource::document::OutboundBody| !outbound.smart_hosts.is_empty();
        body.outbound
            .as_ref()
            .filter(|outbound| has_own(outbound))?;
        let (tenant, domain) = (&body.tenant, Some(body.domain.as_str()));
        match catalog.route_for_sender(UNDECLARED_DOMAIN, u64::MAX, tenant, domain) {
            Route::SmartHosts(hosts) => Some((body.domain.clone(), describe_smart_hosts(&hosts))),
            _ => None,
        }
    });
    routes.collect()
}

/// Describes the smart hosts in order, with their credentials.
pub fn describe_smart_hosts(hosts: &[SmartHost]) -> String {
    let host = |host: &SmartHost| {
        let login = match &host.login {
            None => String::new(),
            Some(login) => {
                let way = login.oauth.as_ref().map_or("", |_| " via OAuth");
                let with = match login.oauth.as_ref().map(|oauth| oauth.credential) {
                    Some(OAuthCredential::WorkloadIdentity) => "the node's workload identity",
                    _ => &*login.credential,
                };
                let only = login.mechanism.map(|only| format!(" ({only} only)"));
                format!(
                    ", authenticating{way} with {with}{}",
                    only.unwrap_or_default()
                )
            }
        };
        let sender = host.sender.as_ref();
        let sender = sender.map_or(String::new(), |sender| {
            format!(", using sender address {sender}")
        });
        format!("{}{login}{sender}", describe_target(&host.target))
    };
    let hosts: Vec<String> = hosts.iter().map(host).collect();
    let title = if hosts.len() == 1 {
        "the smart host"
    } else {
        "the smart hosts"
    };
    format!("{title} {}", hosts.join(", then "))
}

fn allowed_senders(account: &Account) -> Vec<String> {
    account.sender_patterns().map(ToString::to_string).collect()
}

fn api_key_fingerprints(account: &Account) -> Vec<String> {
    account
        .api_keys
        .iter()
        .map(ApiKeyHash::fingerprint)
        .collect()
}

/// Describes an account as text.
pub fn describe_account(account: &Account) -> String {
    let mut senders = allowed_senders(account).join(", ");
    if account.send_on_behalf {
        senders += ", also on behalf of others";
    }
    let caveat = match (
        account.suspended,
        account.verifiers.is_empty() && account.api_keys.is_empty(),
    ) {
        (true, _) => "; the account is suspended",
        (_, true) => "; the account has no password yet",
        _ => "",
    };
    let keys = describe_api_keys(&api_key_fingerprints(account));
    format!(
        "{} may log in and send as {senders} (tenant {}, class {}{keys}){caveat}",
        account.username, account.tenant, account.class
    )
}

/// Describes an account as JSON.
pub fn account_json(account: &Account) -> Value {
    json!({ "username": &*account.username, "tenant": &*account.tenant, "class": &*account.class,
            "senders": allowed_senders(account), "suspended": account.suspended, "passwords": account.verifiers.len(),
            "api_keys": api_key_fingerprints(account), "send_on_behalf": account.send_on_behalf,
            "networks": account.networks.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "messages_per_hour": account.messages_per_hour, "recipients_per_hour": account.recipients_per_hour })
}

/// Describes a listener as text.
pub fn describe_listener(listener: &ListenerSettings) -> String {
    let logins = match listener.auth {
        _ if listener.is_http() && listener.tls == TlsMode::Implicit => "API requests by HTTPS",
        _ if listener.is_http() => "API requests by HTTP without TLS",
        AuthUse::Off => "no logins",
        AuthUse::Optional => "logins",
        AuthUse::Required => "only authenticated clients",
    };
    format!("port {} accepts {logins}", listener.declared_port)
}

/// Describes a listener as JSON.
pub fn listener_json(listener: &ListenerSettings) -> Value {
    json!({ "name": &*listener.name, "port": listener.declared_port, "submission": listener.submission,
            "protocol": listener.protocol, "auth": listener.auth,
            "clear_networks": listener.cleartext_login_networks.iter().map(ToString::to_string).collect::<Vec<_>>() })
}
