//! Declares routes as the smart hosts of the pool and of sender domains.

use std::collections::{BTreeMap, BTreeSet};

use resource::{MATCH_ALL_WILDCARD, read_ca_bundle, wildcards_of};
use serde_json::{Value, json};

use super::Model;
use super::address::{Address, sample_domain};
use super::limits::smart_host_limits;
use super::output::{DELIVERY_POOL, Output, validate_in_domain};
use super::router::{Hop, Route, SENDER_SETTINGS};
use super::smtp_client::Server;
use crate::input::Postfix;
use crate::report::{Origin, Outcome};

/// The most smart hosts that a pool or domain takes, and the most domains that one takes.
const SMART_HOSTS_MAX: usize = 4;
const RECIPIENT_DOMAINS_MAX: usize = 64;
/// The CA bundles of operating systems, which Postroad trusts by itself.
const SYSTEM_BUNDLES: [&str; 4] = [
    "ca-certificates.crt",
    "ca-bundle.crt",
    "ca-bundle.trust.crt",
    "ca-bundle.pem",
];
const SYSTEM_CA_DIRS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// A smart host, and the recipient domains that it is limited to.
#[derive(Clone, PartialEq)]
struct SmartHost {
    server: Server,
    recipient_domains: Vec<String>,
}

/// Declares the pool's smart hosts, and returns those of each sender domain that has its own.
/// `inbound` lists the domains that have their own targets.
pub(super) fn declare_smart_hosts(
    model: &Model<'_>,
    inbound: &BTreeSet<&str>,
    output: &mut Output,
) -> BTreeMap<String, Value> {
    let named = model.router.routed_domains().chain(model.domains.listed());
    let named = named.filter(|name| !inbound.contains(name.as_str()));
    let mut routed: Vec<&str> = named.map(String::as_str).collect();
    // Postroad tries every host that matches, in order, so the most specific must come first.
    routed.sort_by_key(|name| (name.starts_with('*'), usize::MAX - name.len(), *name));
    routed.dedup();

    let general = model.general_route(None);
    if general.hop == Hop::Blocked {
        let is_open = |name: &&&str| {
            let route = model.router.route(&sample_domain(name), None);
            route.hop != Hop::Blocked
        };
        let open = routed.iter().chain(inbound).filter(is_open);
        let open = open.map(|name| (*name).to_owned()).collect();
        output.restrict_recipients(model.report, &general.origin, &open);
    }
    let pool = smart_hosts(model, None, &mut routed);
    if !pool.is_empty() {
        let hosts = to_json(model, &pool, output);
        if let Err(error) = output.set(DELIVERY_POOL, "egress.smartHosts", hosts) {
            model.report.restriction(&general.origin, error.to_string());
        }
    }

    let maps = model.router.sender_maps();
    let mut senders: BTreeSet<&String> = maps.flat_map(|map| map.keys.domains()).collect();
    let own = model.domains.listed().chain([&model.domains.origin]);
    senders.extend(own.filter(|name| model.domains.is_own(name)));
    let any = MATCH_ALL_WILDCARD.to_owned();
    let mut by_domain = BTreeMap::new();
    for domain in senders.into_iter().chain([&any]) {
        let sender = representative_sender(model, domain);
        let hosts = smart_hosts(model, Some(&sender), &mut routed.clone());
        let route = model.general_route(Some(&sender));
        if matches!(route.hop, Hop::Mx | Hop::Blocked) && route.hop != general.hop {
            let (outcome, text) = if route.hop == Hop::Mx {
                let text = "one sender domain cannot bypass the pool's smart host; move that host \
                            to outbound.smartHosts of the other domains";
                (Outcome::NotCarried, text)
            } else {
                let text = "this sender's mail is not stopped; declare its domain without networks";
                (Outcome::Restriction, text)
            };
            model.report.add(outcome, &route.origin, text);
        }
        // Without its own RelayDomain, the domain would get the hosts of `*`.
        let differs_from_any = model.general_route(Some(&Address::sample(&any))).hop != route.hop;
        if hosts != pool || differs_from_any {
            by_domain.insert(domain.clone(), to_json(model, &hosts, output));
        }
    }
    for setting in SENDER_SETTINGS {
        let is_off = ["", "no"].contains(&model.postfix.main.get(setting));
        if !is_off && !by_domain.is_empty() {
            let text = "Postroad chooses outbound.smartHosts by the domain in From, and Postfix by \
                        the envelope sender; and mail for inbound domains never uses them";
            model.report.differs(setting, text);
        }
    }
    by_domain
}

/// Returns the sender whose route stands for the whole domain, and reports those that differ.
fn representative_sender(model: &Model<'_>, domain: &str) -> Address {
    let (domains, any) = (model.domains, Address::sample(domain));
    let is_own = domains.is_own(domain);
    let maps = || model.router.sender_maps();
    let locals = maps().flat_map(|map| map.keys.local_parts(domain, is_own));
    let locals: BTreeSet<&String> = locals.collect();
    let common = model.general_route(Some(&any)).hop;
    let exceptions: Vec<(Address, Hop)> = locals
        .into_iter()
        .map(|local| Address::new(local, &any.domain))
        .map(|sender| (sender.clone(), model.general_route(Some(&sender)).hop))
        .filter(|(_, hop)| *hop != common)
        .collect();
    // In a provider's domain such as gmail.com, the one listed address is usually the only sender.
    let is_only_route = !is_own
        && ![&*domains.parent, MATCH_ALL_WILDCARD].contains(&domain)
        && maps().all(|map| map.lookup(&any, false).is_none())
        && exceptions.windows(2).all(|pair| pair[0].1 == pair[1].1);
    for (sender, hop) in &exceptions {
        let (outcome, text) = if *hop == Hop::Blocked {
            let text = "this sender's mail is not stopped; refuse it with a milter";
            (Outcome::Restriction, text.to_owned())
        } else if is_only_route {
            let text = format!(
                "Postroad routes by sender domain, so all mail from {domain} uses this host and \
                 login"
            );
            (Outcome::Differs, text)
        } else {
            let text = "Postroad routes by sender domain, so this sender uses its domain's host \
                        and login; send from a subdomain with its own outbound.smartHosts";
            (Outcome::NotCarried, text.to_owned())
        };
        for (_, origin) in maps().filter_map(|map| map.lookup(sender, is_own)) {
            model.report.add(outcome, origin, text.clone());
        }
    }
    match exceptions.into_iter().next() {
        Some((sender, Hop::Servers(_))) if is_only_route => sender,
        _ => any,
    }
}

/// Returns the smart hosts for one sender. Removes the domains from `routed` that need no smart
/// host of their own or cannot have one, so that no later call examines them again.
fn smart_hosts(
    model: &Model<'_>,
    sender: Option<&Address>,
    routed: &mut Vec<&str>,
) -> Vec<SmartHost> {
    let report = model.report;
    let general = model.general_route(sender);
    let mut general_hosts = Vec::new();
    if let Hop::Servers(servers) = &general.hop {
        let fallback = model.router.fallback_servers(sender);
        for server in servers.iter().chain(&fallback) {
            if general_hosts.len() < SMART_HOSTS_MAX && is_usable(model, server, &general.origin) {
                general_hosts.push(SmartHost {
                    server: server.clone(),
                    recipient_domains: Vec::new(),
                });
            } else {
                let text = format!("{} is left out of the smart hosts", server.host);
                report.not_carried(&general.origin, text);
            }
        }
    }
    if general_hosts.is_empty() && !matches!(general.hop, Hop::Mx | Hop::Blocked) {
        report_lost_route(model, &general.origin);
    }
    let wildcards = routed.iter().filter(|name| name.starts_with('*'));
    let wildcards: BTreeSet<String> = wildcards.map(|name| (*name).to_owned()).collect();
    let mut hosts: Vec<SmartHost> = Vec::new();
    routed.retain(|name| {
        let domain = sample_domain(name);
        let Route { hop, origin } = model.router.route(&domain, sender);
        let mut wider = wildcards_of(&domain).filter(|one| one != name && wildcards.contains(one));
        let is_shadowed =
            wider.any(|one| model.router.route(&sample_domain(&one), sender).hop != hop);
        let servers = match hop {
            // Another sender's general route may differ from this domain's own line.
            _ if hop == general.hop && !is_shadowed => return origin != general.origin,
            Hop::Servers(servers) => servers,
            Hop::Blocked => {
                let text = "mail to this domain is not stopped; list the permitted domains in \
                            delivery.onlyTo of the RelayCluster, or refuse it with a milter";
                report.restriction(&origin, text);
                return false;
            }
            Hop::Mx => {
                let text = "one domain cannot bypass a smart host and go by MX; add its MX host to \
                            smartHosts with recipientDomains";
                report.not_carried(&origin, text);
                return false;
            }
            // The lack of mailboxes is reported for each class of domains.
            Hop::Mailbox if model.domains.class_of(&domain).is_some() => return false,
            Hop::Mailbox | Hop::Unsupported => {
                report_lost_route(model, &origin);
                return false;
            }
        };
        if is_shadowed {
            let text = format!(
                "a wildcard in recipientDomains also matches {name}, so its mail may go to that \
                 host too; replace the wildcard by the domains that you need"
            );
            report.differs(&origin, text);
        }
        let mut is_routed = false;
        for server in servers {
            let has_room = |host: &&mut SmartHost| {
                host.server == server && host.recipient_domains.len() < RECIPIENT_DOMAINS_MAX
            };
            let is_full = hosts.len() + general_hosts.len() >= SMART_HOSTS_MAX;
            if let Some(host) = hosts.iter_mut().find(has_room) {
                host.recipient_domains.push((*name).to_owned());
            } else if is_full {
                let text = format!(
                    "{} is beyond the limit of {SMART_HOSTS_MAX} smart hosts; if anyone may send \
                     to {name}, declare it with inbound.targets",
                    server.host
                );
                report.not_carried(&origin, text);
                continue;
            } else if is_usable(model, &server, &origin) {
                let recipient_domains = vec![(*name).to_owned()];
                hosts.push(SmartHost {
                    server,
                    recipient_domains,
                });
            } else {
                continue;
            }
            is_routed = true;
        }
        if !is_routed {
            report_lost_route(model, &origin);
        }
        is_routed
    });
    hosts.extend(general_hosts);
    hosts
}

/// Reports mail that would leave by another route, although Postfix may have kept it in the house.
fn report_lost_route(model: &Model<'_>, origin: &Origin) {
    let text = "this route is missing, so its mail goes to another smart host or by MX; add a \
                smart host or target for it, or set delivery.onlyTo of the RelayCluster";
    model.report.restriction(origin, text);
}

/// Returns true if the server can be a smart host, and reports it otherwise.
fn is_usable(model: &Model<'_>, server: &Server, origin: &Origin) -> bool {
    let host = json!({"outbound": {"smartHosts": [{"host": server.host}]}});
    let text = match validate_in_domain(host) {
        Err(error) => error.to_string(),
        Ok(()) if server.is_lmtp => "a smart host cannot use LMTP; if anyone may send to the \
                                     domain, declare it with inbound.targets"
            .to_owned(),
        Ok(()) => {
            if server.tls == "Off" {
                let text = format!("Postroad uses STARTTLS if {} offers it", server.host);
                model.report.differs(origin, text);
            }
            return true;
        }
    };
    model.report.not_carried(origin, text);
    false
}

fn to_json(model: &Model<'_>, hosts: &[SmartHost], output: &mut Output) -> Value {
    let limits = smart_host_limits(model.postfix);
    let convert = |host: &SmartHost| {
        let Server { port, tls, .. } = host.server;
        let tls = if tls == "Off" { "Opportunistic" } else { tls };
        let mut value = json!({"host": host.server.host, "port": port, "tls": tls});
        if let Some(login) = &host.server.login {
            value["auth"] = json!({"secretName": output.add_login(login)});
        }
        if !host.recipient_domains.is_empty() {
            value["recipientDomains"] = json!(host.recipient_domains);
        }
        if !limits.is_null() {
            value["limits"] = limits.clone();
        }
        value
    };
    hosts.iter().map(convert).collect()
}

/// Carries over the private CAs and DANE.
pub(super) fn declare_trust(postfix: &Postfix<'_>, output: &mut Output) {
    let (main, report) = (&postfix.main, &postfix.report);
    let level = "smtp_tls_security_level";
    if main.get(level).starts_with("dane")
        && let Err(error) = output.set(DELIVERY_POOL, "dane", json!("TrustResolver"))
    {
        report.restriction(level, error.to_string());
    }
    let setting = "smtp_tls_CApath";
    let dir = main.get(setting).trim_end_matches('/');
    if !dir.is_empty() && !SYSTEM_CA_DIRS.contains(&dir) {
        let text = "Postroad trusts the public CAs instead; put any private CA of this directory \
                    in the Secret of egress.caSecretName";
        report.not_carried(setting, text);
    }
    let setting = "smtp_tls_CAfile";
    let path = main.get(setting);
    if path.is_empty() || SYSTEM_BUNDLES.iter().any(|name| path.ends_with(name)) {
        return;
    }
    let text = postfix.read_text(path).unwrap_or_default();
    if read_ca_bundle(Some(text.as_bytes())).is_ok()
        && (output.set(DELIVERY_POOL, "egress.caSecretName", json!("ca"))).is_ok()
    {
        output.add_file("secrets/ca/ca.crt".to_owned(), text);
        let text = "the CAs are in egress.caSecretName, and Postroad trusts the public CAs too";
        report.differs(setting, text);
    } else {
        let text = "the file is unreadable or is not a short list of certificates; put any private \
                    CA in the Secret of egress.caSecretName";
        report.not_carried(setting, text);
    }
}
