//! Validates an EdgePool and converts it to the settings of its nodes.

use std::time::Duration;

use super::drain::ACCEPT_SECONDS_MAX;
use super::source::validate_allowed_sources;
use crate::document::DocumentKind;
use crate::edge_settings::{EdgeSettings, HttpSettings, ListenerSettings};
use crate::encode::{FieldError, FieldErrorCollector};
use crate::filters;
use crate::hostname::parse_hostname;
use crate::kind::{AuthUse, ClientAddress, EdgePoolSpec, Listener, ListenerProtocol, TlsMode};
use crate::release::Additions;
use crate::validate::{
    check_bounds, parse_bounded_quantity, parse_domain, parse_mail_address, parse_private_network,
    parse_proxy_network,
};

/// Minimum configurable message size in bytes. RFC 5321 section 4.5.3.1.7 requires 64 KiB.
const MESSAGE_SIZE_MIN: u64 = 64 << 10;
/// Maximum configurable message size in bytes. The queue takes 256 chunks of 1 MiB per message, and
/// an edge must be able to send many of those chunks partly filled.
const MESSAGE_SIZE_MAX: u64 = 128 << 20;
/// Maximum trusted proxy networks: ample for one pool, and few enough to scan at each connection.
const PROXY_NETWORKS_MAX: usize = 64;
/// Maximum greeting delay in seconds. SMTP clients must wait five minutes (RFC 5321 section
/// 4.5.3.2.1), but a person who is sending mail will not.
const GREETING_PAUSE_SECONDS_MAX: u32 = 60;

/// Maximum cleartext login networks per listener.
const CLEARTEXT_LOGIN_NETWORKS_MAX: usize = 16;

/// Validates an EdgePool and returns its node settings.
///
/// # Errors
/// Returns all validation errors.
pub fn validate_edge_pool(spec: &EdgePoolSpec) -> Result<EdgeSettings, Vec<FieldError>> {
    let mut check = FieldErrorCollector::default();
    if let Some(autoscaling) = &spec.autoscaling {
        autoscaling.validate(&mut check);
    }
    let limits = &spec.limits;
    check.ok_or_record(
        "spec.limits.connections",
        check_bounds(limits.connections, 1, 100_000),
    );
    check.ok_or_record(
        "spec.limits.connectionsPerSource",
        check_bounds(limits.connections_per_source, 1, 100_000),
    );
    check.ok_or_record(
        "spec.limits.recipients",
        check_bounds(limits.recipients, 100, 10_000),
    );
    check.ok_or_record(
        "spec.drainSeconds",
        check_bounds(spec.drain_seconds, 5, 3600),
    );
    let accept = check_bounds(spec.shutdown_accept_seconds(), 0, ACCEPT_SECONDS_MAX);
    check.ok_or_record("spec.drain.acceptSeconds", accept);
    let size = parse_bounded_quantity(&limits.message_size, MESSAGE_SIZE_MIN, MESSAGE_SIZE_MAX);
    let size = check.ok_or_record("spec.limits.messageSize", size);
    let pause = check_bounds(spec.greeting_pause_seconds, 0, GREETING_PAUSE_SECONDS_MAX);
    let pause = check.ok_or_record("spec.greetingPauseSeconds", pause);
    let postmaster = spec
        .postmaster
        .as_deref()
        .map(parse_mail_address)
        .transpose();
    let postmaster = check.ok_or_record("spec.postmaster", postmaster);
    let trusted = spec.proxy_protocol.as_ref();
    let trusted = trusted.map_or(&[][..], |protocol| &protocol.trusted_networks);
    let field = "spec.proxyProtocol.trustedNetworks";
    let proxies = check.parse_each(field, PROXY_NETWORKS_MAX, trusted, |text| {
        parse_proxy_network(text)
    });
    if spec.client_address == Some(ClientAddress::ProxyProtocol) && trusted.is_empty() {
        let text = "`ProxyProtocol` requires proxyProtocol.trustedNetworks; set it to the networks of your proxies";
        check.add_error("spec.clientAddress", text);
    }
    let forwarders = spec.http.as_ref();
    let forwarders = forwarders.map_or(&[][..], |http| &http.trusted_proxies);
    let field = "spec.http.trustedProxies";
    let forwarders = check.parse_each(field, PROXY_NETWORKS_MAX, forwarders, |text| {
        parse_proxy_network(text)
    });
    let hostname = parse_hostname(spec.hostname.as_deref().unwrap_or_default());
    check.ok_or_record("spec.hostname", hostname);
    let issuers: Vec<_> = spec
        .listeners
        .iter()
        .filter_map(Listener::certificate_issuer)
        .collect();
    if issuers.iter().any(|issuer| *issuer != issuers[0]) {
        let text = "all listeners of a pool share one certificate, so they must have the same tls.issuerRef; use one issuer, or create another EdgePool";
        check.add_error("spec.listeners", text);
    }
    let numbered = spec.listeners.iter().enumerate();
    let listeners: Vec<ListenerSettings> = numbered
        .map(|(n, one)| validate_listener(&mut check, &format!("spec.listeners[{n}]"), one))
        .collect();
    let id = spec.authentication_id.as_deref().map(parse_domain);
    let id = check.ok_or_record("spec.authenticationId", id.transpose());
    let milters = filters::parse_milters(&mut check, &spec.milters);
    let block_lists = filters::parse_block_lists(&mut check, &spec.block_lists);
    let settings = (|| {
        Some(EdgeSettings {
            postmaster: postmaster?,
            greeting_pause: Duration::from_secs(pause?.into()),
            disabled_extensions: spec.disabled_extensions.clone(),
            client_address: spec.effective_client_address(),
            proxies: proxies.into_iter().collect(),
            http: HttpSettings {
                trusted_proxies: forwarders.into_iter().collect(),
                read_access: spec.http.as_ref().and_then(|http| http.read_access),
            },
            listeners,
            authentication_id: id?.map(Into::into),
            milters,
            block_lists,
            additions: Additions::of_pool(DocumentKind::EdgePool, spec),
            ..EdgeSettings::new(limits, size?, spec.drain_seconds)
        })
    })();
    check.into_result(settings)
}

fn validate_listener(
    check: &mut FieldErrorCollector,
    field: &str,
    spec: &Listener,
) -> ListenerSettings {
    if spec.protocol == ListenerProtocol::HTTP {
        if matches!(spec.tls_mode(), TlsMode::Optional | TlsMode::Required) {
            let text = "HTTP has no STARTTLS; use Implicit for HTTPS, or Disabled for plain HTTP";
            check.add_error(format!("{field}.tls.mode"), text);
        }
        if spec.auth() != AuthUse::Required {
            let text = "an HTTP listener always requires an API key or token; remove this field";
            check.add_error(format!("{field}.auth"), text);
        }
    }
    let sources = format!("{field}.allowedSources");
    let allowed_networks = validate_allowed_sources(check, &sources, &spec.allowed_sources);
    let networks = &spec.clear_text_login_networks;
    let field = format!("{field}.clearTextLoginNetworks");
    let clear_networks = check.parse_each(&field, CLEARTEXT_LOGIN_NETWORKS_MAX, networks, |text| {
        parse_private_network(text)
    });
    let auth = spec.auth();
    if auth == AuthUse::Off && !networks.is_empty() {
        let text = "this field has no effect because authentication is disabled on this listener; set \
             `auth: Optional` or remove the networks";
        check.add_error(field, text);
    }
    ListenerSettings {
        name: spec.name.as_str().into(),
        port: spec.container_port(),
        declared_port: spec.port,
        protocol: spec.protocol,
        submission: spec.protocol != ListenerProtocol::SMTP,
        tls: spec.tls_mode(),
        auth,
        cleartext_login_networks: clear_networks,
        allowed_networks,
    }
}
