//! Promise 4: DKIM keys, logins, source addresses and header rules serve only their own mail.

use super::routes::Routes;
use crate::config::Config;
use crate::finding::{Finding, Rule};
use crate::model::{Resource, items, text};
use crate::names::{MX_HOSTS, SMART_HOSTS, domain_of, normalize, reaches};
use crate::record::Record;
use crate::world::Arrival;

pub fn check(record: &Record, findings: &mut Vec<Finding>) {
    for (arrival, submission) in record.deliveries() {
        let routes = Routes::new(record, submission);
        for (circumstance, detail) in [check_domains(routes, arrival), check_pool(routes, arrival)]
            .into_iter()
            .flatten()
        {
            let detail = format!("{detail}, to {:?}", arrival.recipients);
            findings.push(Finding::new(
                Rule::ForeignIdentity,
                circumstance,
                &[&submission.mail.mark],
                detail,
            ));
        }
    }
    findings.extend(record.reports().filter_map(|it| check_report(record, it)));
}

/// A pool that serves only some tenants must not send another tenant's bounce to the internet.
fn check_report(record: &Record, report: &Arrival) -> Option<Finding> {
    let submission = record
        .submissions
        .iter()
        .find(|it| report.content.contains(&it.mail.mark))
        .filter(|_| MX_HOSTS.contains(&report.host) || SMART_HOSTS.contains(&report.host))?;
    let routes = Routes::new(record, submission);
    let tenants = [routes.tenants(None), routes.sender_tenants()].concat();
    let name = report.ehlo.split('.').next()?.trim_start_matches("pool-");
    let is_allowed = |pool: Resource| {
        !pool.has("serves/tenants") || tenants.iter().any(|it| pool.lists("serves/tenants", it))
    };
    let mut pools = record
        .configs
        .iter()
        .flat_map(|it| it.all("DeliveryPool"))
        .filter(|it| it.name() == name);
    (!tenants.is_empty() && !pools.any(is_allowed)).then(|| {
        let detail = format!("{} sent a report about mail of {tenants:?}", report.ehlo);
        Finding::new(
            Rule::ForeignIdentity,
            "pool-of-bounce",
            &[&submission.mail.mark],
            detail,
        )
    })
}

/// Returns the value of a tag of a DKIM or ARC field.
pub fn tag<'a>(field: &'a str, name: &str) -> &'a str {
    field
        .split(';')
        .find_map(|it| it.trim().strip_prefix(name))
        .unwrap_or_default()
}

/// Returns the tenant of a RelayDomain's resource name.
fn tenant_of(name: &str) -> &str {
    name.split('-').next().unwrap_or_default()
}

fn check_domains(routes: Routes, arrival: &Arrival) -> Option<(&'static str, String)> {
    let submitters = routes.submitters();
    let is_involved = |name: &str| routes.tenants(None).iter().any(|it| it == tenant_of(name));
    let authors = normalize(
        &[arrival.fields("From"), arrival.fields("Sender")]
            .concat()
            .join(" "),
    );
    for signature in arrival
        .fields("DKIM-Signature")
        .iter()
        .filter(|it| tag(it, "s=") != "client")
    {
        let (selector, domain) = (tag(signature, "s="), tag(signature, "d="));
        if !submitters.contains(&tenant_of(selector)) {
            let circumstance = if authors.contains("ok-fixed@") {
                "dkim-for-fixed-sender"
            } else {
                "dkim"
            };
            return Some((
                circumstance,
                format!("mail of {submitters:?} is signed by {selector}"),
            ));
        }
        if !authors.contains(domain) {
            return Some((
                "dkim-domain",
                format!("mail from {authors} is signed for {domain}"),
            ));
        }
    }
    if let Some(seal) = arrival
        .fields("ARC-Seal")
        .iter()
        .find(|it| !is_involved(tag(it, "s=")))
    {
        return Some(("seal", format!("sealed by {}", tag(seal, "s="))));
    }
    if let Some(rule) = arrival
        .fields("X-Rule")
        .iter()
        .find(|it| !submitters.contains(&tenant_of(it)))
    {
        return Some((
            "header-rule",
            format!("mail of {submitters:?} has a header field of {rule}"),
        ));
    }
    let login = arrival
        .login
        .as_deref()
        .filter(|it| !it.starts_with("pool-") && !is_involved(it))?;
    Some((
        "login",
        format!("mail of {submitters:?} used the login of {login}"),
    ))
}

/// Ranks how specifically a pool names a tenant and class. `None` if it does not serve them.
fn rank(pool: Resource, tenant: &str, class: &str) -> Option<u8> {
    match (pool.has("serves/tenants"), pool.has("serves/classes")) {
        (false, false) => (!pool.has("serves")).then_some(0),
        (by_tenant, by_class) => {
            let matches = (!by_tenant || pool.lists("serves/tenants", tenant))
                && (!by_class || pool.lists("serves/classes", class));
            matches.then_some(2 * u8::from(by_tenant) + u8::from(by_class))
        }
    }
}

fn may_send(config: &Config, name: &str, tenant: &str, class: &str) -> bool {
    let best = config
        .all("DeliveryPool")
        .filter_map(|it| rank(it, tenant, class))
        .max();
    let mut chosen = config
        .all("DeliveryPool")
        .filter(|it| best.is_some() && rank(*it, tenant, class) == best);
    // A bounce that no pool serves may use any pool that is not reserved for other tenants.
    let is_open = |pool: Resource| {
        pool.name() == name && (!pool.has("serves/tenants") || pool.lists("serves/tenants", tenant))
    };
    class == "feedback"
        || class == "bounce" && best.is_none() && config.all("DeliveryPool").any(is_open)
        || chosen.any(|it| it.name() == name || it.get("overflowPool") == name)
}

fn check_pool(routes: Routes, arrival: &Arrival) -> Option<(&'static str, String)> {
    let Routes { record, submission } = routes;
    let owner = arrival.ehlo.split('.').next().unwrap_or_default();
    let name = owner.trim_start_matches("pool-");
    // Delivery nodes may load a configuration a little later than the edge.
    let configs = &record.configs[submission.version.saturating_sub(1)..];
    if arrival
        .login
        .as_ref()
        .is_some_and(|it| it.starts_with("pool-") && it != owner)
    {
        return Some((
            "pool-login",
            format!("{owner} logged in as {:?}", arrival.login),
        ));
    }
    let uses_sources = MX_HOSTS.contains(&arrival.host) || SMART_HOSTS.contains(&arrival.host);
    let has_source = configs
        .iter()
        .flat_map(|it| it.all("DeliveryPool"))
        .filter(|it| it.name() == name)
        .any(|pool| {
            let mut sources = items(pool.get("egress/sources"))
                .filter(|_| uses_sources)
                .peekable();
            sources.peek().is_none() && arrival.source == "127.0.0.1"
                || sources.any(|it| it["address"] == *arrival.source)
        });
    if !has_source {
        return Some((
            "source",
            format!("{} connected from {}", arrival.ehlo, arrival.source),
        ));
    }
    let mut events = record.events_of(&submission.mail.mark);
    events.retain(|it| reaches(text(&it["recipient"]), &arrival.recipients[0]));
    let is_served = |event: &&serde_json::Value| {
        // A bounce for the relay's own servers uses no address or login of its pool.
        event["class"] == "bounce" && !uses_sources
            || configs
                .iter()
                .any(|it| may_send(it, name, text(&event["tenant"]), text(&event["class"])))
    };
    let first = events.first().filter(|_| !events.iter().any(is_served))?;
    let domain = domain_of(&submission.mail.sender);
    let pools = |config: &Config| -> Vec<String> {
        let pools = config.all("DeliveryPool");
        pools.map(|it| it.name().to_owned()).collect()
    };
    let has_changed = configs.iter().any(|it| pools(it) != pools(&configs[0]));
    Some((
        if has_changed {
            "pool-after-change"
        } else {
            "pool"
        },
        format!(
            "{owner} sent mail from {domain} of tenant {} and class {}",
            first["tenant"], first["class"]
        ),
    ))
}
