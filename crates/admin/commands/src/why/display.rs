//! Formats a `postroad why` finding as text or JSON.

use admin_client::delay::{
    DelayFinding, QueueDrainForecast, RateSource, constraint_kind_name, describe_cause,
};
use delivery::SOURCES_SETTING_NAME;
use events::text::{format_future_time, non_empty_or};
use proto::v1::{Constraint, ConstraintKind, SharedLimit, SourceExplanation};
use serde_json::{Value, json};
use suppression::{SuppressionEntry, format_rfc3339};
use terminal::table::{format_time_span, sanitize_for_terminal};

/// Formats one line per label. Hosts and replies are untrusted, so each value goes through
/// [`sanitize_for_terminal`].
pub fn format_labelled_lines(lines: &[(&str, String)]) -> String {
    let mut format_finding = String::new();
    for (label, value) in lines {
        format_finding += &format!(
            "{label}: {}\n",
            sanitize_for_terminal(non_empty_or(value, "-"))
        );
    }
    format_finding
}

const RETRY_SETTING_NAME: &str = "the retry schedule (spec.retry of the RelayCluster)";
/// The setting that `postroad why` names as the cause when mail waits for a DeliveryPool.
pub const POOL_SETTING_NAME: &str = "the DeliveryPools (spec.serves)";
pub const POOL_WAIT_END: &str = "a node of a DeliveryPool that serves this mail is connected";

/// Formats a finding as nine labelled lines. If the destination has several routes, a line with
/// this route's senders comes first. A line for each source address follows.
pub fn text(finding: &DelayFinding, now: u64) -> String {
    let (set_by, describe_constraint_end) = match (&finding.binding, &finding.failures) {
        _ if finding.missing_pool().is_some() => (POOL_SETTING_NAME.into(), POOL_WAIT_END.into()),
        (Some(binding), _) => (binding.set_by.clone(), until(binding, now)),
        (None, Some(failures)) => {
            let next = failures.next_try_ms.map(|at| {
                let at = format_future_time(at.max(now), now);
                format!("the next retry at {at}; run `postroad queue retry` to retry now")
            });
            (RETRY_SETTING_NAME.to_owned(), next.unwrap_or_default())
        }
        (None, None) => Default::default(),
    };
    let last_error = finding.failures.as_ref().map(|it| it.last_error.clone());
    let mut all = Vec::new();
    if !finding.senders.is_empty() {
        all.push(("Mail from", finding.senders.join(", ")));
    }
    all.extend([
        ("Provider", describe_provider(finding)),
        ("Delayed by", describe_cause(finding)),
        ("Set by", set_by),
        ("Until", describe_constraint_end),
        ("Last error", last_error.unwrap_or_default()),
        ("Limits", describe_limits(finding)),
        ("Activity", describe_activity(finding)),
        ("Waiting", describe_waiting_mail(finding)),
        ("Queue empty", describe_forecast(finding, now)),
    ]);
    let sources = finding.sources.iter();
    all.extend(sources.map(|source| ("Source", describe_source(source, now))));
    format_labelled_lines(&all)
}

fn describe_source(source: &SourceExplanation, now: u64) -> String {
    let state = match &source.binding {
        None => "can send".to_owned(),
        Some(binding) if binding.left_ms == 0 => binding.text.clone(),
        Some(binding) => format!("{}; until {}", binding.text, until(binding, now)),
    };
    let (address, name, connections) = (&source.address, &source.hostname, source.connections);
    format!("{address} ({name}), {connections} connection(s): {state}")
}

/// Formats the output line for a suppression entry that covers the queried address.
pub fn format_suppression(entry: &SuppressionEntry) -> String {
    let (address, tenant, cause) = (&entry.address, &entry.tenant, entry.cause.as_str());
    let end = entry
        .expires_ms
        .map_or("the entry is removed".into(), format_rfc3339);
    let mail = match entry.class.as_str() {
        "" => "mail".to_owned(),
        class => format!("mail of the class {class}"),
    };
    let format_finding = format!(
        "{address} is on the suppression list of tenant {tenant} ({cause}) until {end}, so {mail} \
         from that tenant to this address is not sent; see `postroad suppress remove`"
    );
    format_labelled_lines(&[("Suppressed", format_finding)])
}

pub fn suppression_json(entry: &SuppressionEntry) -> Value {
    json!({
        "tenant": entry.tenant, "address": entry.address, "cause": entry.cause.as_str(),
        "expires_ms": entry.expires_ms, "class": (!entry.class.is_empty()).then_some(&entry.class),
    })
}

fn describe_provider(finding: &DelayFinding) -> String {
    let names = finding.providers.join(", ");
    let names = non_empty_or(&names, "unknown");
    if finding.hosts.is_empty() {
        names.to_owned()
    } else {
        format!("{names} (hosts: {})", finding.hosts.join(", "))
    }
}

fn until(binding: &Constraint, now: u64) -> String {
    if binding.left_ms > 0 {
        return format_future_time(now.saturating_add(binding.left_ms), now);
    }
    let format_finding = match binding.kind() {
        ConstraintKind::Paused => "delivery is resumed with `postroad resume`",
        ConstraintKind::HostsDown if binding.set_by == SOURCES_SETTING_NAME => {
            "one of the source addresses below can send again"
        }
        ConstraintKind::HostsDown => "one of the destination's hosts accepts mail again",
        ConstraintKind::NoAllocator => "the queue cluster elects a leader; see `postroad status`",
        ConstraintKind::SlowedDown => "the provider stops throttling",
        ConstraintKind::Rate | ConstraintKind::Connections => {
            "the backlog shrinks or the limit is raised"
        }
        ConstraintKind::WarmUp => "the allowance is renewed; see `postroad warm-up`",
        ConstraintKind::ProviderPause | ConstraintKind::Unspecified => "unknown",
    };
    format_finding.to_owned()
}

fn describe_limits(finding: &DelayFinding) -> String {
    if finding.responding_nodes == 0 {
        return "unknown".into();
    }
    let all: Vec<String> = finding.limits.iter().filter_map(limit).collect();
    non_empty_or(&all.join("; "), "none").to_owned()
}

/// Formats a cluster-wide rate or connection limit. Returns `None` if all its values are unlimited.
fn limit(format_limit: &SharedLimit) -> Option<String> {
    let numbers = [
        (format_limit.connections, "connection(s)"),
        (format_limit.per_second, "a second"),
        (format_limit.per_minute, "a minute"),
        (format_limit.per_hour, "an hour"),
    ];
    let set = numbers.into_iter().filter(|(number, _)| *number > 0);
    let set: Vec<String> = set
        .map(|(number, unit)| format!("{number} {unit}"))
        .collect();
    let field = match format_limit.field.as_str() {
        "" => String::new(),
        field => format!(" ({field})"),
    };
    (!set.is_empty()).then(|| format!("{}: {}{field}", format_limit.key, set.join(", ")))
}

fn describe_activity(finding: &DelayFinding) -> String {
    if finding.responding_nodes == 0 {
        return "unknown".into();
    }
    let mut format_finding = format!(
        "{} connection(s), {:.1} messages per second, on {} delivery node(s)",
        finding.connections,
        finding.measured_per_second(),
        finding.responding_nodes
    );
    if finding.unresponsive_nodes > 0 {
        format_finding += &format!(
            "; {} more node(s) did not respond",
            finding.unresponsive_nodes
        );
    }
    format_finding
}

fn describe_waiting_mail(finding: &DelayFinding) -> String {
    let least = |is_cut: bool| if is_cut { "at least " } else { "" };
    let (count, destination) = (finding.waiting, &finding.request.destination);
    let mut format_finding = format!(
        "{}{count} message(s) for {destination}",
        least(finding.is_sampled)
    );
    if finding.has_all_tenants {
        format_finding += ", across all tenants and traffic classes";
    }
    if finding.held > 0 {
        format_finding += &format!("; {} more on hold until released", finding.held);
    }
    if finding.provider_waiting > count {
        let (least, all) = (least(finding.is_lower_bound), finding.provider_waiting);
        format_finding += &format!("; {least}{all} across all domains of this provider");
    }
    format_finding
}

fn describe_forecast(finding: &DelayFinding, now: u64) -> String {
    let after = |pause_ms: u64| match pause_ms {
        0 => String::new(),
        ms => format!(", after a pause of {}", format_time_span(ms)),
    };
    let format_finding = match finding.forecast() {
        QueueDrainForecast::Empty => return "now".into(),
        QueueDrainForecast::NoNode => return "unknown, because no delivery node responded".into(),
        QueueDrainForecast::BlockedIndefinitely => {
            return "unknown, because delivery is stopped with no known end time".into();
        }
        QueueDrainForecast::Failing => {
            return "unknown, because delivery attempts are failing".into();
        }
        QueueDrainForecast::NoRate { pause_ms } => {
            format!(
                "unknown{}: no rate limit is configured and no delivery rate is currently measured",
                after(pause_ms)
            )
        }
        QueueDrainForecast::In {
            total_ms,
            pause_ms,
            per_hour,
            basis,
        } => format!(
            "{} {}{}, at the {} rate of {}",
            if finding.is_lower_bound {
                "not before"
            } else {
                "about"
            },
            format_future_time(now.saturating_add(total_ms), now),
            after(pause_ms),
            rate_source_name(basis),
            format_rate(per_hour)
        ),
    };
    format!("{format_finding}; deferred messages still wait for their next retry")
}

/// Formats a rate: per second with at most one decimal if that is at least 1, otherwise per hour.
fn format_rate(per_hour: u64) -> String {
    match per_hour {
        0..3_600 => format!("{per_hour} an hour"),
        _ => format!("{} a second", (per_hour as f64 / 360.0).round() / 10.0),
    }
}

fn rate_source_name(basis: RateSource) -> &'static str {
    match basis {
        RateSource::Constraint => "allowed",
        RateSource::Measured => "measured",
        RateSource::Declared => "configured",
    }
}

/// Returns the finding as JSON. Times are milliseconds since the Unix epoch, or null if unknown.
pub fn to_json(finding: &DelayFinding, now: u64) -> Value {
    let constraint = finding.binding.as_ref().map(|binding| {
        let until_ms = (binding.left_ms > 0).then_some(now.saturating_add(binding.left_ms));
        json!({
            "kind": constraint_kind_name(binding), "text": binding.text,
            "set_by": binding.set_by, "until_ms": until_ms, "per_hour": binding.per_hour,
            "nodes": finding.constrained_nodes,
        })
    });
    let retry = finding.failures.as_ref().map(|failed| {
        json!({
            "kind": "retry", "text": failed.last_error, "set_by": RETRY_SETTING_NAME,
            "until_ms": failed.next_try_ms, "per_hour": 0, "nodes": 0,
        })
    });
    let pool = finding.missing_pool().map(|reason| {
        json!({
            "kind": "pool", "text": reason, "set_by": POOL_SETTING_NAME, "until_ms": null,
            "per_hour": 0, "nodes": 0,
        })
    });
    let constraint = pool.or(constraint).or(retry);
    let last_error = finding.failures.as_ref().map(|failed| &failed.last_error);
    let one = |format_limit: &SharedLimit| {
        json!({
            "key": format_limit.key, "field": format_limit.field, "connections": format_limit.connections,
            "per_second": format_limit.per_second, "per_minute": format_limit.per_minute, "per_hour": format_limit.per_hour,
        })
    };
    let limits: Vec<Value> = finding.limits.iter().map(one).collect();
    let sources = finding.sources.iter().map(|source| {
        let binding = source.binding.as_ref();
        let constraint =
            binding.map(|it| json!({ "kind": constraint_kind_name(it), "text": it.text }));
        json!({
            "address": source.address, "hostname": source.hostname,
            "connections": source.connections, "constraint": constraint,
        })
    });
    let empty_ms = match finding.forecast() {
        QueueDrainForecast::Empty => Some(now),
        QueueDrainForecast::In { total_ms, .. } => Some(now.saturating_add(total_ms)),
        QueueDrainForecast::NoNode
        | QueueDrainForecast::BlockedIndefinitely
        | QueueDrainForecast::Failing
        | QueueDrainForecast::NoRate { .. } => None,
    };
    json!({
        "destination": finding.request.destination, "providers": finding.providers, "hosts": finding.hosts,
        "constraint": constraint, "limits": limits, "nodes": finding.responding_nodes, "silent_nodes": finding.unresponsive_nodes,
        "connections": finding.connections, "per_second": finding.measured_per_second(),
        "waiting": finding.waiting, "held": finding.held, "at_least": finding.is_lower_bound, "empty_ms": empty_ms,
        "provider_waiting": finding.provider_waiting, "last_error": last_error, "senders": finding.senders,
        "sources": sources.collect::<Vec<_>>(),
    })
}
