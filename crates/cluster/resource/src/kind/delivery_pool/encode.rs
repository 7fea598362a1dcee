//! Validates a DeliveryPool and converts it to node settings and smart hosts.

use std::sync::Arc;

use crate::delivery_settings::DeliverySettings;
use crate::document::DocumentKind;
use crate::encode::{FieldError, FieldErrorCollector};
use crate::hostname::parse_hostname;
use crate::kind::DeliveryPoolSpec;
use crate::release::Additions;
use crate::route::SmartHost;
use crate::shared_limits;
use crate::smart_host;
use crate::source_address::parse_sources;
use crate::target::namespaced_secret_name;
use crate::validate::{check_bounds, parse_domain, parse_secret_name};

/// Maximum entries in `mtaStsExceptions`, so that even the longest names fit in an applied pool's
/// document.
const MTA_STS_EXCEPTIONS_MAX: usize = 100;

/// Validates a DeliveryPool and returns its node settings and smart hosts, in order. Secrets are
/// resolved in `namespace`.
///
/// # Errors
/// Returns all validation errors.
pub fn validate_delivery_pool(
    namespace: &str,
    spec: &DeliveryPoolSpec,
) -> Result<(DeliverySettings, Vec<SmartHost>), Vec<FieldError>> {
    let mut check = FieldErrorCollector::default();
    if let Some(autoscaling) = &spec.autoscaling {
        autoscaling.validate(&mut check);
    }
    let egress = &spec.egress;
    let several = &egress.smart_hosts;
    let mut smart_hosts =
        smart_host::parse_smart_hosts(&mut check, "spec.egress.smartHosts", namespace, several);
    if let Some(one) = &egress.smart_host {
        if !several.is_empty() {
            let text =
                "smartHost and smartHosts are mutually exclusive; list all hosts in smartHosts";
            check.add_error("spec.egress.smartHost", text);
        }
        smart_hosts.extend(smart_host::parse(
            &mut check,
            "spec.egress.smartHost",
            namespace,
            one,
        ));
    }
    let hostname = parse_hostname(spec.egress.hostname.as_deref().unwrap_or_default());
    check.ok_or_record("spec.egress.hostname", hostname);
    let (limits, timeouts) = (&spec.limits, &spec.timeouts);
    for (field, value, min, max) in [
        ("spec.limits.connections", limits.connections, 1, 10_000),
        (
            "spec.limits.connectionsPerSite",
            limits.connections_per_site,
            1,
            10_000,
        ),
        (
            "spec.limits.messagesPerConnection",
            limits.messages_per_connection,
            1,
            10_000,
        ),
        (
            "spec.timeouts.connectSeconds",
            timeouts.connect_seconds,
            1,
            300,
        ),
        (
            "spec.timeouts.replySeconds",
            timeouts.reply_seconds,
            10,
            3600,
        ),
        (
            "spec.timeouts.finalReplySeconds",
            timeouts.final_reply_seconds,
            600,
            3600,
        ),
        ("spec.drainSeconds", spec.drain_seconds, 10, 1800),
    ] {
        check.ok_or_record(field, check_bounds(value, min, max));
    }
    crate::pool_assignment::validate(&mut check, spec);
    shared_limits::validate_and_encode_limits(&mut check, "spec.poolLimits", &spec.pool_limits);
    let ca = egress.ca_secret_name.as_deref();
    let ca =
        ca.and_then(|name| check.ok_or_record("spec.egress.caSecretName", parse_secret_name(name)));
    let exceptions = check.parse_each(
        "spec.mtaStsExceptions",
        MTA_STS_EXCEPTIONS_MAX,
        &spec.mta_sts_exceptions,
        |text| parse_domain(text).map(Arc::<str>::from),
    );
    let additions = Additions::of_pool(DocumentKind::DeliveryPool, spec);
    for (n, host) in smart_hosts.iter_mut().enumerate() {
        host.additions = additions.part(|spec| spec.smart_hosts().nth(n));
    }
    let settings = DeliverySettings {
        additions,
        ca: ca.map(|secret| namespaced_secret_name(namespace, &secret)),
        mta_sts_exceptions: exceptions.into(),
        sources: parse_sources(&mut check, namespace, egress),
        ..DeliverySettings::new(spec)
    };
    check.into_result(Some((settings, smart_hosts)))
}
