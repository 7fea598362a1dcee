//! Every field of every resource is either drawn by the whole-relay test, or listed here with the
//! reason why not. A new feature therefore cannot stay outside the test unnoticed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;
use whole_relay::{Config, Ports, Recipe};

/// Reasons, each with the fields that it excuses. An entry includes the fields below it, and `*`
/// stands for any kind. The three places of a smart host count as the kind `SmartHost`.
const NOT_DRAWN: &[(&str, &[&str])] = &[
    (
        "only the Kubernetes operator reads it",
        &[
            "DkimKey",
            "QueuePool",
            "*.autoscaling",
            "*.clusterRef",
            "*.replicas",
            "*.template",
            "DeliveryPool.egress.proxy",
            "EdgePool.drain",
            "EdgePool.listeners.containerPort",
            "EdgePool.listeners.tls.issuerRef",
            "EdgePool.selfSignedCertificate",
            "EdgePool.service",
            "RelayCluster.access.allowedNamespaces.selector",
            "RelayCluster.access.maxTokenLifetimeSeconds",
            "RelayCluster.deletionPolicy",
            "RelayCluster.dns.delegationZone",
            "RelayCluster.dns.keyCheck",
            "RelayCluster.dns.publishZones",
            "RelayCluster.image",
            "RelayCluster.imagePullSecrets",
            "RelayCluster.internalTLS",
            "RelayCluster.maintenanceWindows",
            "RelayCluster.networkPolicy",
            "RelayCluster.paused",
            "RelayCluster.tracing",
            "RelayDomain.inbound.targets.serviceRef",
            "RelayDomain.outbound.dkim.algorithms",
            "RelayDomain.outbound.dkim.retireAfterDays",
            "RelayDomain.outbound.dkim.rotateAfterDays",
            "RelayDomain.outbound.dkim.selectorPrefix",
            "RelayDomain.outbound.dns",
            "SubmissionAccount.serviceAccountName",
        ],
    ),
    (
        "it changes when mail is sent or how long something is kept, not where mail goes",
        &[
            "*.drainSeconds",
            "DeliveryPool.egress.sources.warmUp.maxDeferralPercent",
            "DeliveryPool.poolLimits",
            "DeliveryPool.timeouts",
            "EventSink.batch",
            "RelayCluster.events",
            "RelayCluster.pacing.providers",
            "RelayCluster.pacing.replies.provider",
            "RelayCluster.pacing.tenants",
            "RelayCluster.suppression.days",
            "SmartHost.limits.messagesPerHour",
            "SmartHost.limits.messagesPerMinute",
            "SmartHost.limits.messagesPerSecond",
        ],
    ),
    (
        "it only refuses clients before any mail is accepted",
        &[
            "EdgePool.blockLists",
            "EdgePool.greetingPauseSeconds",
            "EdgePool.limits.connections",
            "EdgePool.limits.connectionsPerSource",
            "EdgePool.listeners.allowedSources",
        ],
    ),
    (
        "it only changes or narrows what is reported",
        &[
            "EdgePool.authenticationId",
            "EventSink.classes",
            "EventSink.events",
            "EventSink.suspended",
            "RelayCluster.blockListChecks",
        ],
    ),
    (
        "it only decides whether a connection is trusted; a failure is a deferral like any other",
        &[
            "DeliveryPool.dane",
            "DeliveryPool.egress.caSecretName",
            "DeliveryPool.mtaSts",
            "DeliveryPool.mtaStsExceptions",
            "EdgePool.listeners.tls.secretNames",
            "RelayDomain.inbound.targets.caSecretName",
        ],
    ),
    (
        "it is another form of a credential that is drawn",
        &[
            "RelayCluster.access.privateTokenEndpoints",
            "SmartHost.auth.clientCertificate",
            "SmartHost.auth.oauth",
            "SubmissionAccount.apiKeyHashes",
            "SubmissionAccount.verifiers",
        ],
    ),
    (
        "the test's network is IPv4 loopback with its own name server, without proxies or NAT",
        &[
            "DeliveryPool.egress.ipFamily",
            "DeliveryPool.egress.sources.bindAddress",
            "DeliveryPool.egress.sources.gateway",
            "EdgePool.clientAddress",
            "EdgePool.http.trustedProxies",
            "EdgePool.proxyProtocol",
            "RelayCluster.dns.resolvers",
        ],
    ),
    (
        "it shows all tenants' mail in one place on purpose",
        &["EventSink.allTenants", "RelayCluster.delivery.catch"],
    ),
];

fn child_path(path: &str, name: &str) -> String {
    if name.starts_with("smartHost") {
        "SmartHost".to_owned()
    } else {
        format!("{path}.{name}")
    }
}

fn collect_declared(schema: &Value, path: &str, fields: &mut BTreeSet<String>) {
    let schema = schema.get("items").unwrap_or(schema);
    match schema["properties"].as_object() {
        Some(properties) => {
            for (name, schema) in properties {
                collect_declared(schema, &child_path(path, name), fields);
            }
        }
        None => drop(fields.insert(path.to_owned())),
    }
}

fn collect_drawn(value: &Value, path: &str, fields: &mut BTreeSet<String>) {
    fields.insert(path.to_owned());
    for item in value.as_array().into_iter().flatten() {
        collect_drawn(item, path, fields);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        collect_drawn(value, &child_path(path, name), fields);
    }
}

fn declared_fields() -> BTreeSet<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../charts/postroad/definitions");
    let mut fields = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap() {
        let definition: Value =
            serde_saphyr::from_str(&fs::read_to_string(entry.unwrap().path()).unwrap()).unwrap();
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        for version in definition["spec"]["versions"].as_array().unwrap() {
            collect_declared(
                &version["schema"]["openAPIV3Schema"]["properties"]["spec"],
                kind,
                &mut fields,
            );
        }
    }
    fields
}

fn drawn_fields() -> BTreeSet<String> {
    let ports = Ports {
        hops: 1,
        http: 2,
        login: 3,
        milter: 4,
        webhooks: 5,
    };
    let mut fields = BTreeSet::new();
    for seed in 0..100 {
        for resource in Config::draw(&Recipe::new(seed, None), 0, ports).resources {
            collect_drawn(
                &resource["spec"],
                resource["kind"].as_str().unwrap(),
                &mut fields,
            );
        }
    }
    fields
}

fn excuses(entry: &str, field: &str) -> bool {
    let kind = field.split('.').next().unwrap();
    format!("{field}.").starts_with(&format!("{}.", entry.replace('*', kind)))
}

#[test]
fn every_field_is_drawn_or_excused() {
    let (declared, drawn) = (declared_fields(), drawn_fields());
    let entries: Vec<&str> = NOT_DRAWN
        .iter()
        .flat_map(|(_, entries)| entries.iter().copied())
        .collect();
    let mut outside: Vec<&String> = declared.difference(&drawn).collect();

    let is_stale = |entry: &&&str| {
        !outside.iter().any(|field| excuses(entry, field))
            || drawn.iter().any(|field| excuses(entry, field))
    };
    let stale: Vec<&&str> = entries.iter().filter(is_stale).collect();
    assert!(
        stale.is_empty(),
        "remove these from NOT_DRAWN, because they are drawn or do not exist: {stale:#?}"
    );

    outside.retain(|field| !entries.iter().any(|entry| excuses(entry, field)));
    assert!(
        outside.is_empty(),
        "draw these in src/config, or give a reason in NOT_DRAWN: {outside:#?}"
    );
}
