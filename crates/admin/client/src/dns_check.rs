//! Finds the domain and relay setup for the DNS checks of `doctor` in the resources.

use std::path::Path;

use dns::Resolver;
use doctor::{CheckTarget, DkimSelector, Doctor};
use resource::{
    Catalog, DkimAlgorithm, HostnameCandidates, RewriteSender, Route, SealObstacle,
    strip_wildcard_prefix,
};
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

/// A domain that is never declared, used to look up the default route.
const UNDECLARED_DOMAIN: &str = "other.invalid";

/// Fills in the check target `subject` from the catalog (compiled config), except for its DKIM
/// keys. Returns whether the domain is declared.
pub fn fill_from_catalog(catalog: &Catalog, subject: &mut CheckTarget) -> bool {
    let domain = subject.domain.as_str();
    let sender = catalog.declared_outbound_domain(domain);
    let inbound = catalog.inbound_settings_for(domain);
    let takes_bounces = catalog.return_path_tenant(domain).is_some();
    let forwarding = inbound.and_then(|inbound| inbound.forwarding);
    subject.forwards = forwarding.is_some_and(|it| it.rewrite_sender != RewriteSender::Never);
    // Expect MX records that point at the relay only if the domain has inbound targets or forwards.
    // Otherwise the relay itself follows the MX records, so the mail would have nowhere to go.
    subject.inbound = inbound.map_or(takes_bounces, |inbound| {
        !inbound.targets.is_empty() || forwarding.is_some()
    });
    let name = |pool: Option<&str>| {
        let names = HostnameCandidates {
            pool,
            cluster: catalog.hostname(),
            ..HostnameCandidates::default()
        };
        pool.or(names.cluster)
            .map(|_| names.select_preferred().name.to_owned())
    };
    subject.ehlo = name(catalog.delivery_hostname());
    subject.mx = name(catalog.edge_hostname());
    let tenant = catalog.tenant_owning_domain(domain);
    let pools = catalog.delivery_pools().iter().filter(|pool| {
        let only = &pool.assignment.tenants;
        only.is_empty() || only.iter().any(|one| Some(one.as_str()) == tenant)
    });
    for pool in pools.clone() {
        let pool_name = name(pool.hostname.as_deref());
        subject
            .sources
            .extend(pool.settings.sources.iter().map(|source| {
                let own = source.hostname.as_ref().map(|own| own.as_str().to_owned());
                (source.address, own.or_else(|| pool_name.clone()))
            }));
    }
    subject.uses_only_sources =
        !subject.sources.is_empty() && pools.clone().all(|pool| !pool.settings.sources.is_empty());
    subject.indirect = match sender {
        Some(sender) => has_smart_host(catalog, sender, domain),
        None if subject.forwards => has_smart_host(catalog, domain, domain),
        None => inbound.is_some(),
    };
    let return_path = catalog
        .return_path_domains()
        .find(|(of, _)| Some(*of) == sender);
    let return_path = return_path.map(|(_, path)| path.to_owned());
    subject.return_path = return_path.filter(|path| path != domain);
    sender.is_some() || inbound.is_some() || takes_bounces
}

/// Fills in the check target `subject` from a resource directory, and returns the directory's
/// catalog (compiled config).
pub fn load_from_directory(dir: &Path, subject: &mut CheckTarget) -> Result<Catalog, Failure> {
    let (compiled, _) = config::compile_dir(dir).map_err(Failure::failed)?;
    let catalog = compiled.to_catalog();
    let domain = subject.domain.clone();
    if !fill_from_catalog(&catalog, subject) {
        print_warning(&format!(
            "{} has no RelayDomain for {domain}",
            dir.display()
        ));
    }
    let sender = catalog.declared_outbound_domain(&domain);
    for key in compiled
        .keys
        .iter()
        .filter(|key| Some(&*key.domain) == sender)
    {
        let public = config::read_dkim_key(dir, key).map(|(_, public)| public);
        let unread = |fault: &keys::FileError| {
            print_warning(&format!(
                "cannot compare the DNS record of DKIM selector {} with its private key: {fault}",
                key.selector
            ));
        };
        subject.selectors.push(DkimSelector {
            name: key.selector.clone(),
            domain: strip_wildcard_prefix(&key.domain).to_owned(),
            key: public.inspect_err(unread).ok(),
        });
    }
    if let Some(obstacle) = seal_obstacle(&catalog, subject) {
        print_warning(&format!("{domain}: {obstacle}"));
    }
    Ok(catalog)
}

/// Returns why the domain's forwarded mail will be unsealed, given the keys that were read.
fn seal_obstacle(catalog: &Catalog, subject: &CheckTarget) -> Option<SealObstacle> {
    let forwarding = catalog.inbound_settings_for(&subject.domain)?.forwarding?;
    let mut keys = subject.selectors.iter().map(|selector| &selector.key);
    let only_ed25519 = !subject.selectors.is_empty()
        && keys.all(|key| key.as_ref().map(|key| key.algorithm) == Some(DkimAlgorithm::Ed25519));
    let unusable = (forwarding.seal && only_ed25519).then_some(SealObstacle::NoKey);
    catalog.seal_obstacle(&subject.domain).or(unusable)
}

/// Returns whether mail from `domain`, covered by the RelayDomain `sender`, goes to a smart host.
fn has_smart_host(catalog: &Catalog, sender: &str, domain: &str) -> bool {
    // Check the route for every tenant: a domain's own smart hosts apply only to its tenant, while
    // the delivery pool's smart hosts apply to all.
    let networks = catalog
        .permitted_sender_networks()
        .filter(|(of, ..)| *of == sender);
    let networks = networks.map(|(.., principal)| &*principal.tenant);
    let accounts = catalog.accounts().map(|account| &*account.tenant);
    let forwarder = catalog.inbound_settings_for(domain).map(|it| &*it.tenant);
    let mut tenants = networks.chain(accounts).chain(forwarder).chain([""]);
    tenants.any(|tenant| {
        let route = catalog.route_for_sender(UNDECLARED_DOMAIN, u64::MAX, tenant, Some(domain));
        matches!(route, Route::SmartHosts(_))
    })
}

fn print_warning(text: &str) {
    eprintln!(
        "warning: {}",
        sanitize_for_terminal(&keys::redact_keys(text))
    );
}

/// Returns a doctor that looks up names with `resolver`, and also trusts the CA file `tls_ca`.
pub fn new_doctor(resolver: Resolver, tls_ca: Option<&Path>) -> Result<Doctor, Failure> {
    Ok(Doctor {
        resolver,
        tls: net::tls::TlsClientConfigs::new(tls_ca).map_err(Failure::failed)?,
        proxies: net::http::ProxyConfig::from_env(),
        policy_port: net::sts::HTTPS_PORT,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inbound_domain_without_targets_needs_no_mx_to_relay() {
        for (inbound, expected) in [("{}", false), ("{targets: [{host: mx.internal}]}", true)] {
            let dir = tempfile::tempdir().unwrap();
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\nspec: {{domain: shop.example, inbound: {inbound}}}\n"
            );
            std::fs::write(dir.path().join("shop.yaml"), text).unwrap();
            let mut subject = CheckTarget {
                domain: "shop.example".into(),
                ..CheckTarget::default()
            };
            assert!(load_from_directory(dir.path(), &mut subject).is_ok());
            assert_eq!(subject.inbound, expected, "{inbound}");
        }
    }

    #[test]
    fn source_addresses_come_with_their_ehlo_names() {
        let dir = tempfile::tempdir().unwrap();
        let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
             spec: {domain: shop.example, outbound: {dkim: {mode: 'Off'}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
             spec: {egress: {hostname: pool.example, sources: [{address: 192.0.2.1}, \
             {address: 192.0.2.2, hostname: two.example}]}}\n";
        std::fs::write(dir.path().join("all.yaml"), text).unwrap();
        let mut subject = CheckTarget {
            domain: "shop.example".into(),
            ..CheckTarget::default()
        };
        assert!(load_from_directory(dir.path(), &mut subject).is_ok());
        let expected = [("192.0.2.1", "pool.example"), ("192.0.2.2", "two.example")];
        let expected = expected.map(|(ip, name)| (ip.parse().unwrap(), Some(name.to_owned())));
        assert_eq!(subject.sources, expected);
        assert!(subject.uses_only_sources && !subject.indirect);
    }

    #[test]
    fn forwarding_domain_needs_mx_spf_and_a_key() {
        for (inbound, forwards, obstacle) in [
            ("{}", true, Some(SealObstacle::NoKey)),
            (
                "{verification: 'Off'}",
                true,
                Some(SealObstacle::NotVerified),
            ),
            (
                "{forwarding: {rewriteSender: Never, seal: false}}",
                false,
                None,
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\n\
                 spec: {{domain: shop.example, inbound: {inbound}, \
                 aliases: {{catchAll: [ann@else.example]}}}}\n"
            );
            std::fs::write(dir.path().join("shop.yaml"), text).unwrap();
            let mut subject = CheckTarget {
                domain: "shop.example".into(),
                ..CheckTarget::default()
            };
            let catalog = load_from_directory(dir.path(), &mut subject).ok().unwrap();
            assert!(subject.inbound, "{inbound}");
            assert_eq!((subject.forwards, subject.indirect), (forwards, !forwards));
            assert_eq!(seal_obstacle(&catalog, &subject), obstacle, "{inbound}");
        }
    }
}
