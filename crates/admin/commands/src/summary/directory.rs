//! Summarizes a resource directory as text and JSON.

use std::collections::BTreeMap;

use admin_client::senders;
use resource::dkim::{PublicKey, dns_record_name};
use resource::pacing::{PacingConfig, SharedLimits};
use resource::{
    AuthUse, Catalog, CompiledResources, Dane, DeliverySettings, DkimKeyFile, EdgeSettings,
    ListenerSettings, MATCH_ALL_WILDCARD, MtaSts, ResourceSettings, Route, TlsMode, Verification,
    additions_in_document,
};
use serde_json::{Value, json};
use terminal::table::{format_size, format_time_span};

use super::next_hop::{describe_route, describe_smart_hosts};
use super::{
    account, cluster, describe_additions, filters, merge, pools, rewriting, sinks, to_strings,
};

/// A DKIM signing key with the public key that its DNS record must contain.
pub struct SigningKeyInfo<'a> {
    pub key: &'a DkimKeyFile,
    pub public: PublicKey,
}

/// A domain that is never declared, used to look up the default route.
const UNDECLARED_DOMAIN: &str = "other.invalid";

/// Returns the summary as JSON.
pub fn summary_json(
    compiled: &CompiledResources,
    signing: &[SigningKeyInfo<'_>],
    warnings: &[String],
) -> Value {
    let catalog = compiled.to_catalog();
    let senders = catalog
        .permitted_sender_networks()
        .map(|(domain, network, principal)| {
            json!({ "domain": domain, "network": network.to_string(),
                "tenant": &*principal.tenant, "class": &*principal.class })
        });
    let receivers = catalog.inbound_domains().map(|(domain, inbound)| {
        json!({ "domain": domain, "tenant": &*inbound.tenant,
                "next_hop": describe_next_hop(&catalog, domain),
                "verification": inbound.verification })
    });
    let keys = signing.iter().map(|one| {
        let (domain, selector) = (&one.key.domain, &one.key.selector);
        json!({ "domain": domain, "selector": selector,
                "record_name": dns_record_name(selector, domain),
                "record": one.public.to_txt_record() })
    });
    let domain_routes = domain_smart_hosts(compiled, &catalog).into_iter();
    let domain_routes =
        domain_routes.map(|(domain, route)| json!({ "domain": domain, "next_hop": route }));
    let retry = catalog.retry_schedule();
    let accounts = catalog.accounts().map(|it| {
        let limits = account::hourly_limits_json(it.messages_per_hour, it.recipients_per_hour);
        let names = json!({ "tenant": &*it.tenant, "class": &*it.class });
        merge(merge(account::account_json(it), limits), names)
    });
    let sinks: Vec<Value> = catalog
        .event_sinks()
        .map(|sink| sinks::to_json(sink))
        .collect();
    let delivery_pools = compiled.delivery_pools.iter().map(|pool| {
        let mut all = pools::assignment_json(&pool.assignment);
        all["smart_hosts"] = json!(pools::describe_pool_smart_hosts(pool));
        all["nodes"] = delivery_pool_json(&pool.settings, pool.hostname.as_deref());
        all
    });
    let return_paths = BTreeMap::from_iter(catalog.return_path_domains());
    let unsubscribe: BTreeMap<&str, Value> = catalog
        .unsubscribe_domains()
        .map(|(domain, it)| (domain, json!({ "url": it.url, "classes": it.classes })))
        .collect();
    let edge = compiled.edge.as_ref();
    let delivery = compiled.delivery.as_ref();
    let own = json!({
        "inbound_domains": catalog.domain_and_network_counts().0,
        "receivers": receivers.collect::<Vec<_>>(),
        "senders": senders.collect::<Vec<_>>(),
        "warnings": warnings,
        "rewriting": BTreeMap::from_iter(rewriting::summaries(compiled)),
        "other_domains": describe_next_hop(&catalog, UNDECLARED_DOMAIN),
        "smart_hosts_of_domains": domain_routes.collect::<Vec<_>>(),
        "accounts": accounts.collect::<Vec<_>>(),
        "retry": {
            "first_seconds": retry.initial_delay.as_secs(),
            "max_seconds": retry.max_delay.as_secs(),
            "give_up_after_seconds": retry.give_up_after.as_secs(),
            "delay_notice_after_seconds": retry.delay_notice_after.map(|after| after.as_secs()),
        },
        "signing_keys": keys.collect::<Vec<_>>(),
        "hostname": catalog.hostname(),
        "events": cluster::events_json(catalog.event_history_settings()),
        "suppression": cluster::suppression_json(catalog.suppression_settings()),
        "sinks": sinks,
        "return_paths": return_paths,
        "unsubscribe": unsubscribe,
        "pacing": pacing_json(catalog.rate_limit_settings()),
        "edge": edge.map(|edge| edge_pool_json(edge, catalog.edge_hostname())),
        "delivery_pools": delivery_pools.collect::<Vec<_>>(),
        "block_list_checks": catalog.block_list_plan().as_ref().map(pools::block_list_plan_json),
        "delivery": delivery.map(|pool| delivery_pool_json(pool, catalog.delivery_hostname())),
        "additions": additions(compiled),
    });
    merge(cluster::cluster_json(catalog.cluster()), own)
}

/// Returns the added fields of each resource that sets some, by the key of its document.
fn additions(compiled: &CompiledResources) -> BTreeMap<String, Value> {
    (compiled.documents.iter().chain(&compiled.pool_documents))
        .filter_map(|one| {
            Some((
                one.key.to_string(),
                additions_in_document(one.key.kind, &one.body)?,
            ))
        })
        .collect()
}

/// Returns the sender domains that have their own smart hosts, each with a description of those
/// hosts.
fn domain_smart_hosts(compiled: &CompiledResources, catalog: &Catalog) -> Vec<(String, String)> {
    let routes = compiled.documents.iter().filter_map(|one| {
        let ResourceSettings::Domain(it) = ResourceSettings::decode(&one.key, &one.body)? else {
            return None;
        };
        it.outbound.as_ref()?.smart_hosts.first()?;
        match catalog.route_for_sender(UNDECLARED_DOMAIN, u64::MAX, &it.tenant, Some(&it.domain)) {
            Route::SmartHosts(hosts) => Some((it.domain.to_string(), describe_smart_hosts(&hosts))),
            _ => None,
        }
    });
    routes.collect()
}

/// Describes a listener as text.
fn describe_listener(listener: &ListenerSettings) -> String {
    let logins = match listener.auth {
        _ if listener.is_http() && listener.tls == TlsMode::Implicit => "API requests by HTTPS",
        _ if listener.is_http() => "API requests by HTTP without TLS",
        AuthUse::Off => "no logins",
        AuthUse::Optional => "logins",
        AuthUse::Required => "only authenticated clients",
    };
    let mut text = format!("port {} accepts {logins}", listener.declared_port);
    if !listener.allowed_networks.is_empty() {
        let networks = to_strings(&listener.allowed_networks).join(", ");
        text += &format!(", only from {networks}");
    }
    text
}

/// Describes a listener as JSON.
fn listener_json(listener: &ListenerSettings) -> Value {
    json!({ "name": &*listener.name, "port": listener.declared_port, "submission": listener.submission,
            "protocol": listener.protocol, "auth": listener.auth,
            "clear_networks": to_strings(&listener.cleartext_login_networks) })
}

fn edge_pool_json(edge: &EdgeSettings, hostname: Option<&str>) -> Value {
    json!({ "hostname": hostname, "postmaster": edge.postmaster.as_deref(),
            "client_address": edge.client_address,
            "listeners": edge.listeners.iter().map(listener_json).collect::<Vec<_>>(),
            "proxy_networks": to_strings(edge.proxies.iter()),
            "http": { "read_access": edge.http.read_access == Some(true),
                      "trusted_proxies": to_strings(edge.http.trusted_proxies.iter()) },
            "disabled_extensions": edge.disabled_extensions, "authentication_id": edge.authentication_id.as_deref(),
            "milters": edge.milters.iter().map(filters::milter_json).collect::<Vec<_>>(),
            "block_lists": edge.block_lists.iter().map(filters::block_list_json).collect::<Vec<_>>(),
            "greeting_pause_seconds": edge.greeting_pause.as_secs(), "message_size": edge.message_size,
            "recipients": edge.recipients, "connections": edge.connections,
            "connections_per_source": edge.connections_per_source, "drain_seconds": edge.drain_timeout.as_secs() })
}

fn delivery_pool_json(pool: &DeliverySettings, hostname: Option<&str>) -> Value {
    let sources = pool.sources.iter().map(|one| {
        let name = one.hostname.as_ref().map(|name| name.as_str()).or(hostname);
        json!({ "address": one.address, "hostname": name, "says": one.to_string() })
    });
    json!({ "sources": sources.collect::<Vec<_>>(),
            "hostname": hostname, "ipv4_only": pool.ipv4_only, "connections": pool.connections,
            "mta_sts": pool.mta_sts, "dane": pool.dane, "ca": pool.ca.as_deref(),
            "mta_sts_exceptions": pool.mta_sts_exceptions.iter().map(|one| &**one).collect::<Vec<_>>(),
            "connections_per_site": pool.connections_per_site,
            "messages_per_connection": pool.messages_per_connection, "pool_limits": limits_json(pool.pool_limits),
            "connect_seconds": pool.connect_timeout.as_secs(), "reply_seconds": pool.reply_timeout.as_secs(),
            "final_reply_seconds": pool.final_reply_timeout.as_secs(), "drain_seconds": pool.drain_timeout.as_secs() })
}

/// Returns the limits as JSON. 0 means no limit.
fn limits_json(limits: SharedLimits) -> Value {
    json!({ "connections": limits.connections, "messages_per_second": limits.per_second, "messages_per_hour": limits.per_hour })
}

/// Returns the effective config of delivery rate limits and reply rules as JSON, including the
/// built-in providers and rules.
fn pacing_json(pacing: &PacingConfig) -> Value {
    let providers = pacing.providers().map(|one| {
        let mx: Vec<&str> = one.mx.iter().map(|suffix| &**suffix).collect();
        json!({ "name": &*one.name, "mx": mx, "limits": limits_json(one.limits),
                "messages_per_connection": one.messages_per_connection })
    });
    let tenants = pacing.tenants().map(|(name, one)| {
        let limits = limits_json(one.limits);
        json!({ "name": name, "weight": one.weight, "limits": limits })
    });
    let replies = pacing.reply_rules().iter().map(|rule| {
        let pause = rule.pause.as_secs();
        json!({ "name": &*rule.name, "action": rule.action, "pause_seconds": pause,
                "built_in": rule.built_in })
    });
    json!({ "providers": providers.collect::<Vec<_>>(), "tenants": tenants.collect::<Vec<_>>(),
            "replies": replies.collect::<Vec<_>>() })
}

/// Returns the summary as text lines. Pools and timings appear only if they are declared.
pub fn summary_lines(compiled: &CompiledResources, signing: &[SigningKeyInfo<'_>]) -> Vec<String> {
    let catalog = compiled.to_catalog();
    let (inbound, networks) = catalog.domain_and_network_counts();
    let mut lines = vec![format!(
        "configuration is valid: accepts inbound mail for {inbound} domain(s), and outbound mail from {networks} network(s) and {} account(s)",
        catalog.accounts().count()
    )];
    let mut add_line = |text: String| lines.push(format!("  {text}"));
    if let Some(rule) = cluster::describe_restrictions(&catalog.cluster().recipient_restrictions) {
        add_line(format!("{rule}; this rule applies before the routes below"));
    }
    if let Some(thresholds) = catalog.reputation() {
        add_line(senders::describe_thresholds(thresholds));
    }
    for (domain, inbound) in catalog.inbound_domains() {
        let verified = match inbound.verification {
            Verification::Off => "; sender verification is off",
            Verification::Report => "",
            Verification::Enforce => "; DMARC is enforced",
        };
        add_line(format!(
            "mail to @{domain} goes to {}{verified}",
            describe_next_hop(&catalog, domain)
        ));
    }
    add_line(format!(
        "mail to other domains goes to {}",
        describe_next_hop(&catalog, UNDECLARED_DOMAIN)
    ));
    for (domain, route) in domain_smart_hosts(compiled, &catalog) {
        add_line(format!(
            "mail from @{domain} to other domains goes to {route}"
        ));
    }
    for (domain, summary) in rewriting::summaries(compiled) {
        add_line(format!("{domain}: {}", summary.describe()));
    }
    for account in catalog.accounts() {
        add_line(account::describe_account(account));
    }
    for (domain, network, principal) in catalog.permitted_sender_networks() {
        let sender_description = match domain {
            MATCH_ALL_WILDCARD => {
                "from any domain that is not configured in another namespace".to_owned()
            }
            domain => format!("as @{domain}"),
        };
        add_line(format!(
            "{network} may send {sender_description} (tenant {}, class {})",
            principal.tenant, principal.class
        ));
    }
    for SigningKeyInfo { key, public } in signing {
        add_line(format!(
            "mail from {} is signed with selector {}, whose TXT record {} must be: {}",
            key.domain,
            key.selector,
            dns_record_name(&key.selector, &key.domain),
            public.to_txt_record()
        ));
    }
    for (sender, domain) in catalog.return_path_domains() {
        add_line(format!(
            "mail from {sender} uses the return path domain {domain}, whose MX record must point to this relay"
        ));
    }
    for (sender, links) in catalog.unsubscribe_domains() {
        add_line(format!(
            "mail from {sender} of class {} gets unsubscribe links at {}, which must reach an HTTP \
             listener of this relay",
            links.classes.join(" or "),
            links.url
        ));
    }
    for sink in catalog.event_sinks() {
        add_line(sinks::describe_sink(sink));
    }
    if compiled.has_relay_cluster() {
        describe_cluster(&catalog)
            .into_iter()
            .for_each(&mut add_line);
        describe_pacing(catalog.rate_limit_settings())
            .into_iter()
            .for_each(&mut add_line);
    }
    if let Some(edge) = &compiled.edge {
        add_line(describe_edge_pool(edge, catalog.edge_hostname()));
        edge.block_lists
            .iter()
            .map(filters::describe_block_list)
            .for_each(&mut add_line);
        edge.milters
            .iter()
            .map(filters::describe_milter)
            .for_each(&mut add_line);
    }
    if let Some(plan) = catalog.block_list_plan() {
        let checks = pools::describe_block_list_plan(&plan);
        checks.into_iter().for_each(&mut add_line);
    }
    for declared in &compiled.delivery_pools {
        if catalog.pool_assignments().divides_mail() {
            add_line(pools::describe_assignment(declared));
        }
        let pool = &declared.settings;
        add_line(describe_delivery_pool(pool, declared.hostname.as_deref()));
    }
    for (key, additions) in additions(compiled) {
        add_line(format!(
            "{key} sets {}",
            describe_additions(&additions).join(", ")
        ));
    }
    lines
}

fn describe_cluster(catalog: &Catalog) -> Vec<String> {
    let retry = catalog.retry_schedule();
    let ms = |time: std::time::Duration| time.as_millis() as u64;
    let notice = match retry.delay_notice_after {
        Some(after) => format!(
            "delay notifications are sent after {}",
            format_time_span(ms(after))
        ),
        None => "delay notifications are disabled".into(),
    };
    let resolvers: Vec<String> = catalog
        .dns_servers()
        .iter()
        .map(ToString::to_string)
        .collect();
    let resolvers = if resolvers.is_empty() {
        "system default".to_owned()
    } else {
        resolvers.join(", ")
    };
    let name = match catalog.hostname() {
        Some(name) => format!("the relay's hostname is {name}"),
        None => "no hostname is configured, so each node uses its --hostname flag or the system \
         hostname"
            .into(),
    };
    vec![
        format!(
            "{name}; DNS servers: {resolvers}; addresses in logs: {:?}",
            catalog.address_log_detail()
        ),
        format!(
            "deferred mail is first retried after {}, then at intervals of up to {}, and bounces after {}; {notice}",
            format_time_span(ms(retry.initial_delay)),
            format_time_span(ms(retry.max_delay)),
            format_time_span(ms(retry.give_up_after))
        ),
    ]
}

/// Describes the delivery rate limits and reply rules that differ from the built-in ones.
fn describe_pacing(pacing: &PacingConfig) -> Vec<String> {
    let built_in = PacingConfig::default();
    let mut lines = Vec::new();
    for one in pacing.providers() {
        if built_in.provider(&one.name) == Some(one) {
            continue;
        }
        let each = match one.messages_per_connection {
            Some(messages) => format!("; {messages} message(s) per connection"),
            None => String::new(),
        };
        let mx = one.mx.join(", ");
        lines.push(format!(
            "provider {} (MX hosts under {mx}): {}{each}",
            one.name, one.limits
        ));
    }
    for (name, one) in pacing.tenants() {
        lines.push(format!(
            "tenant {name}: weight {}, {}",
            one.weight, one.limits
        ));
    }
    for rule in pacing.reply_rules().iter().filter(|rule| !rule.built_in) {
        let pause = match rule.pause.as_secs() {
            0 => String::new(),
            seconds => format!(", with a pause of {seconds} s"),
        };
        let action = rule.action;
        lines.push(format!("reply rule {}: {action:?}{pause}", rule.name));
    }
    if !pacing.reply_rules().iter().any(|rule| rule.built_in) {
        lines.push("built-in reply rules are disabled".into());
    }
    lines
}

fn describe_edge_pool(edge: &EdgeSettings, hostname: Option<&str>) -> String {
    let mut parts = Vec::new();
    parts.extend(hostname.map(|name| format!("hostname {name}")));
    parts.extend(
        edge.postmaster
            .as_ref()
            .map(|who| format!("mail to Postmaster goes to {who}")),
    );
    parts.extend(
        edge.client_address
            .map(|from| format!("clientAddress {from:?}")),
    );
    parts.extend(edge.listeners.iter().map(describe_listener));
    if !edge.proxies.is_empty() {
        let proxies: Vec<String> = edge.proxies.iter().map(ToString::to_string).collect();
        parts.push(format!("trusted proxies: {}", proxies.join(", ")));
    }
    if !edge.http.trusted_proxies.is_empty() {
        let proxies = edge.http.trusted_proxies.iter().map(ToString::to_string);
        let proxies = proxies.collect::<Vec<_>>().join(", ");
        parts.push(format!("trusted HTTP proxies: {proxies}"));
    }
    parts.extend(edge.http.read_access.map(|is_allowed| match is_allowed {
        true => "HTTP clients may look up and cancel messages and manage suppressions".into(),
        false => "HTTP clients may only send".into(),
    }));
    if !edge.disabled_extensions.is_empty() {
        let names = edge
            .disabled_extensions
            .iter()
            .map(|one| one.ehlo_keyword());
        parts.push(format!(
            "disabled SMTP extensions: {}",
            names.collect::<Vec<_>>().join(", ")
        ));
    }
    if let Some(id) = &edge.authentication_id {
        parts.push(format!("Authentication-Results ID {id}"));
    }
    if !edge.greeting_pause.is_zero() {
        parts.push(format!(
            "greeting delay {} s",
            edge.greeting_pause.as_secs()
        ));
    }
    parts.push(format!(
        "limits: {} per message, {} recipients per message, {} connections, {} connections per \
         client address",
        format_size(edge.message_size),
        edge.recipients,
        edge.connections,
        edge.connections_per_source
    ));
    format!("edge nodes: {}", parts.join("; "))
}

fn describe_delivery_pool(pool: &DeliverySettings, hostname: Option<&str>) -> String {
    let mut parts = Vec::new();
    parts.extend(hostname.map(|name| format!("hostname {name}")));
    parts.extend(pool.sources.iter().map(|one| format!("sends from {one}")));
    if pool.ipv4_only {
        parts.push("IPv4 only".into());
    }
    parts.extend(pool.ca.as_ref().map(|name| format!("trusted CA {name}")));
    if pool.mta_sts == MtaSts::Disabled {
        parts.push("MTA-STS disabled".into());
    }
    if !pool.mta_sts_exceptions.is_empty() {
        let domains = pool.mta_sts_exceptions.join(", ");
        parts.push(format!("MTA-STS is not enforced for {domains}"));
    }
    if pool.dane == Dane::TrustResolver {
        parts.push("DANE enabled, trusting the DNS servers' DNSSEC validation".into());
    }
    parts.push(format!(
        "limits: {} connections, {} connections per next hop, {} messages per connection",
        pool.connections, pool.connections_per_site, pool.messages_per_connection
    ));
    if !pool.pool_limits.is_none() {
        parts.push(format!("pool-wide limits: {}", pool.pool_limits));
    }
    format!("delivery nodes: {}", parts.join("; "))
}

fn describe_next_hop(catalog: &Catalog, domain: &str) -> String {
    describe_route(&catalog.route(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: postroad}
spec:
  pacing:
    providers: [{name: partner, mx: [mx.partner.example], limits: {connections: 1, messagesPerSecond: 10}, messagesPerConnection: 20}]
    tenants: [{name: shop, weight: 3}]
    replies: [{name: busy, codes: [421], action: PauseProvider}]
    builtInReplies: Disabled
    sendAheadExceptions: [mx.test]
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec: {poolLimits: {messagesPerHour: 50000}}
";

    const FILTER_RESOURCES_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, inbound: {targets: [{host: a.test}], verification: Enforce}}
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: in}
spec:
  authenticationId: mx.shop.example
  milters: [{name: rspamd, address: 'unix:/run/m.sock', mail: Inbound, onFailure: Hold}]
  blockLists: [{zone: bl.example}, {zone: bl.test, action: Mark, answers: [127.0.0.2, 127.0.0.3]}]
---
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec: {mtaSts: Disabled, dane: TrustResolver}
";

    #[test]
    fn verification_filters_and_tls_policies_are_shown() {
        let compiled =
            resource::compile_dir(vec![("a.yaml".into(), FILTER_RESOURCES_YAML.into())]).unwrap();
        let summary = summary_lines(&compiled, &[]).join("\n");
        for line in [
            "mail to @shop.example goes to a.test:25; DMARC is enforced",
            "Authentication-Results ID mx.shop.example",
            "milter rspamd at unix:/run/m.sock checks each inbound message with a timeout of 30 s; if the milter fails, the message is held",
            "mail from clients on the DNS block list bl.example is rejected",
            "mail from clients on the DNS block list bl.test (DNS answers: 127.0.0.2, 127.0.0.3) \
             is accepted with a warning header",
            "MTA-STS disabled; DANE enabled",
        ] {
            assert!(summary.contains(line), "{summary}\n  without\n{line}");
        }
        let all = summary_json(&compiled, &[], &[]);
        assert_eq!(all["receivers"][0]["verification"], "Enforce");
        assert_eq!(all["edge"]["milters"][0]["on_failure"], "Hold");
        assert_eq!(all["edge"]["block_lists"][1]["answers"][1], "127.0.0.3");
        assert_eq!(all["delivery"]["dane"], "TrustResolver");
    }

    #[test]
    fn text_shows_declared_pacing_and_json_shows_all() {
        let compiled = resource::compile_dir(vec![("a.yaml".into(), DIR.into())]).unwrap();
        let summary = summary_lines(&compiled, &[]).join("\n");
        for line in [
            "provider partner (MX hosts under mx.partner.example): 1 connection, 10 messages a second; 20 message(s) per connection",
            "tenant shop: weight 3, no limit",
            "reply rule busy: PauseProvider, with a pause of 300 s",
            "built-in reply rules are disabled",
            "RelayCluster/default/postroad sets pacing.sendAheadExceptions: [\"mx.test\"]",
            "pool-wide limits: 50000 messages an hour",
        ] {
            assert!(summary.contains(line), "{summary}\n  without\n{line}");
        }
        assert!(!summary.contains("gmail"), "{summary}");
        let all = summary_json(&compiled, &[], &[]);
        assert_eq!(all["delivery"]["pool_limits"]["messages_per_hour"], 50_000);
        assert_eq!(all["pacing"]["replies"][0]["action"], "PauseProvider");
        let providers = all["pacing"]["providers"].as_array().unwrap();
        assert!(providers.iter().any(|one| one["name"] == "gmail"));
    }
}
