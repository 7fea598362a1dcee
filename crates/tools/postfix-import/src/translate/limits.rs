//! Converts settings that are one number or name.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::domains::Domains;
use super::output::{DELIVERY_POOL, EDGE_POOL, Output, RELAY_CLUSTER, Singleton};
use crate::input::Postfix;
use crate::input::syntax::parse_seconds;
use crate::report::Outcome;

const RATE_DELAY: &str = "smtp_destination_rate_delay";
const RECIPIENT_LIMIT: &str = "smtp_destination_recipient_limit";
const SECONDS_PER_HOUR: u64 = 3600;

/// How a value is read.
#[derive(Clone, Copy)]
enum Unit {
    /// A limit on clients, for which 0 means none.
    ClientLimit,
    /// The same, for a field that is a quantity.
    Bytes,
    Count,
    /// A time, converted to seconds.
    Seconds,
    /// A time whose default unit is given, converted to hours.
    Hours(char),
}

/// A parameter, its unit, and its field with the permitted values.
type Number = (
    &'static str,
    Unit,
    Singleton,
    &'static str,
    RangeInclusive<u64>,
);

// A field comes after those that its validation depends on.
#[rustfmt::skip]
const NUMBERS: [Number; 9] = [
    ("message_size_limit", Unit::Bytes,
     EDGE_POOL, "limits.messageSize", 64 << 10..=128 << 20),
    ("smtpd_recipient_limit", Unit::ClientLimit,
     EDGE_POOL, "limits.recipients", 100..=10_000),
    ("smtpd_client_connection_count_limit", Unit::ClientLimit,
     EDGE_POOL, "limits.connectionsPerSource", 1..=100_000),
    ("smtp_destination_concurrency_limit", Unit::Count,
     DELIVERY_POOL, "limits.connectionsPerSite", 1..=10_000),
    ("smtp_connect_timeout", Unit::Seconds,
     DELIVERY_POOL, "timeouts.connectSeconds", 1..=300),
    ("minimal_backoff_time", Unit::Seconds,
     RELAY_CLUSTER, "retry.firstSeconds", 30..=3600),
    ("maximal_backoff_time", Unit::Seconds,
     RELAY_CLUSTER, "retry.maxSeconds", 30..=86_400),
    ("delay_warning_time", Unit::Hours('h'),
     RELAY_CLUSTER, "retry.delayNoticeAfterHours", 0..=720),
    ("maximal_queue_lifetime", Unit::Hours('d'),
     RELAY_CLUSTER, "retry.giveUpAfterHours", 1..=720),
];

pub(super) fn declare_numbers(postfix: &Postfix<'_>, output: &mut Output) {
    let (main, report) = (&postfix.main, &postfix.report);
    for (setting, unit, resource, field, range) in NUMBERS {
        let text = main.get(setting);
        if text.is_empty() {
            continue;
        }
        let is_restriction = matches!(unit, Unit::ClientLimit | Unit::Bytes);
        let (wanted, scale) = match unit {
            Unit::ClientLimit | Unit::Bytes if text == "0" => (Some(u64::MAX), 1),
            Unit::ClientLimit | Unit::Bytes | Unit::Count => (text.parse().ok(), 1),
            Unit::Seconds => (parse_seconds(text, 's'), 1),
            Unit::Hours(default) => (parse_seconds(text, default), SECONDS_PER_HOUR),
        };
        let loss = if is_restriction {
            Outcome::Restriction
        } else {
            Outcome::NotCarried
        };
        let place = format!("{field} of the {}", resource.0);
        let Some(wanted) = wanted else {
            report.add(loss, setting, format!("the value is invalid; set {place}"));
            continue;
        };
        let number = wanted.div_ceil(scale).clamp(*range.start(), *range.end());
        let value = match unit {
            Unit::Bytes => json!(number.to_string()),
            _ => json!(number),
        };
        if let Err(error) = output.set(resource, field, value) {
            report.add(loss, setting, format!("{error}; set {place}"));
        } else if number * scale != wanted {
            let is_looser = is_restriction && number > wanted;
            let outcome = if is_looser { loss } else { Outcome::Differs };
            let text = format!("{place} is {number}, the nearest value that it takes");
            report.add(outcome, setting, text);
        } else if main.written.contains(setting) {
            report.add(Outcome::Carried, setting, place);
        }
    }
}

pub(super) fn declare_names(postfix: &Postfix<'_>, domains: &Domains, output: &mut Output) {
    let (main, report) = (&postfix.main, &postfix.report);
    let mut set = |setting: &str, resource, field, value: &str| {
        if let Err(error) = output.set(resource, field, json!(value)) {
            report.not_carried(setting, error.to_string());
        }
    };
    set("myhostname", RELAY_CLUSTER, "hostname", &domains.hostname);
    let postmaster = format!("postmaster@{}", domains.origin);
    set("myorigin", EDGE_POOL, "postmaster", &postmaster);
    let helo = main.get("smtp_helo_name");
    if !helo.is_empty() && helo != main.get("myhostname") {
        set("smtp_helo_name", DELIVERY_POOL, "egress.hostname", helo);
    }
    if main.list("inet_protocols") == ["ipv4"] {
        set("inet_protocols", DELIVERY_POOL, "egress.ipFamily", "IPv4");
    }
    if !main.written.contains("myhostname") {
        let text = format!(
            "it is unset, so the name of this machine, {}, was used; if Postfix runs elsewhere, \
             add myhostname to the input",
            domains.hostname
        );
        report.differs("myhostname", text);
    }
    if main.is_yes("append_dot_mydomain") {
        let text = "mydomain is appended only to host names that the configuration mentions; let \
                    clients use full domain names";
        report.differs("append_dot_mydomain", text);
    }
}

/// Returns the `limits` of every smart host, or null.
pub(super) fn smart_host_limits(postfix: &Postfix<'_>) -> Value {
    let mut limits = Value::Null;
    let delay = parse_seconds(postfix.main.get(RATE_DELAY), 's');
    if let Some(per_hour) = delay.and_then(|delay| SECONDS_PER_HOUR.checked_div(delay)) {
        limits["messagesPerHour"] = json!(per_hour.max(1));
        limits["connections"] = json!(1);
    }
    if let Ok(count) = postfix.main.get(RECIPIENT_LIMIT).parse::<u32>() {
        limits["recipientsPerMessage"] = json!(count);
    }
    limits
}

/// Reports the settings that only a smart host can have, if mail goes by MX.
pub(super) fn report_smart_host_settings(postfix: &Postfix<'_>) {
    let advice = "for MX hosts, set limits in pacing.providers of the RelayCluster";
    for (setting, advice) in [
        (RATE_DELAY, advice),
        (RECIPIENT_LIMIT, advice),
        (super::router::FALLBACK, "mail that goes by MX stays queued"),
    ] {
        if !["", "0", "0s"].contains(&postfix.main.get(setting)) {
            let text = format!("it is carried over only for smart hosts; {advice}");
            postfix.report.not_carried(setting, text);
        }
    }
}
