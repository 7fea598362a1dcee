//! Tests pools created before and after the `clientAddress` field existed.

use jiff::Timestamp;
use resource::{ConditionStatus, EdgePool};

use super::*;
use crate::node_pool::edge::{self, Exposure};
use crate::node_pool::tests::{cluster, edge_pool};

fn pool(service: &str, more: Value) -> EdgePool {
    let mut spec = json!({
        "listeners": [{"name": "smtp", "protocol": "SMTP", "port": 25}],
        "service": {"type": service},
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    edge_pool(spec)
}

/// The result of one reconcile: the pool's address source, Deployment, status and event.
struct Reconciled {
    source: AddressSource,
    deployment: Deployment,
    status: EdgePoolStatus,
    event: Option<String>,
}

fn reconcile(pool: &EdgePool, running: Option<&Deployment>, status: &EdgePoolStatus) -> Reconciled {
    let missing = Missing::detect(running, status);
    let source = AddressSource::resolve(&pool.spec, missing).behind_balancer(&pool.spec, None);
    let mut deployment = legacy_deployment_json(pool);
    source.write(&pool.spec, missing, running, false, &mut deployment);
    let mut conditions = Conditions::new(&status.conditions, Some(1), Timestamp::UNIX_EPOCH);
    let event = source.set_condition(None, &mut conditions);
    Reconciled {
        source,
        deployment: serde_json::from_value(deployment).expect("a Deployment"),
        status: EdgePoolStatus {
            conditions: conditions.finish(&[CONDITION]),
            ..EdgePoolStatus::default()
        },
        event,
    }
}

/// Returns a Deployment as created by operators that predate the field.
fn legacy_deployment_json(pool: &EdgePool) -> Value {
    let name = edge::name(pool, "mail");
    edge::build(pool, &cluster(), &name, "image:1", "q:7100")
}

fn legacy_deployment(pool: &EdgePool) -> Deployment {
    serde_json::from_value(legacy_deployment_json(pool)).expect("a Deployment")
}

fn pod(deployment: &Deployment) -> Pod {
    let template = &deployment.spec.as_ref().expect("a spec").template;
    Pod {
        metadata: template.metadata.clone().unwrap_or_default(),
        spec: template.spec.clone(),
        status: None,
    }
}

#[test]
fn a_pool_that_is_made_without_the_field_permits_no_network_and_says_so() {
    for service in ["ClusterIP", "LoadBalancer", "NodePort"] {
        let pool = pool(service, json!({}));
        let first = reconcile(&pool, None, &EdgePoolStatus::default());
        assert_eq!(first.source, AddressSource::Missing, "{service}");
        assert!(distrusts_connection_address(&pod(&first.deployment)));
        let reported = &first.status.conditions[0];
        assert_eq!(reported.status, ConditionStatus::False);
        assert!(
            reported.message.contains("spec.clientAddress"),
            "{reported:?}"
        );
        assert!(first.event.is_some());
        // Later reconciles read the annotation, regardless of the status.
        let again = reconcile(&pool, Some(&first.deployment), &EdgePoolStatus::default());
        assert_eq!(again.source, AddressSource::Missing, "{service}");
    }
}

#[test]
fn legacy_pool_assumes_address_or_defers_clients() {
    for (service, source, status) in [
        (
            "ClusterIP",
            AddressSource::Assumed,
            ConditionStatus::Unknown,
        ),
        (
            "LoadBalancer",
            AddressSource::Deferred,
            ConditionStatus::False,
        ),
        ("NodePort", AddressSource::Deferred, ConditionStatus::False),
    ] {
        let pool = pool(service, json!({}));
        let mut last = reconcile(
            &pool,
            Some(&legacy_deployment(&pool)),
            &EdgePoolStatus::default(),
        );
        for _ in 0..3 {
            assert_eq!(last.source, source, "{service}");
            assert_eq!(last.status.conditions[0].status, status);
            let event = last.event.as_ref().expect("a warning");
            assert!(event.contains("spec.clientAddress"), "{event}");
            last = reconcile(&pool, Some(&last.deployment), &EdgePoolStatus::default());
        }
        // The Deployment is deleted and recreated.
        assert_eq!(
            reconcile(&pool, None, &last.status).source,
            source,
            "{service}"
        );
    }
}

#[test]
fn legacy_pool_is_exposed_only_after_nodes_update() {
    let inside = pool("ClusterIP", json!({}));
    let old = reconcile(
        &inside,
        Some(&legacy_deployment(&inside)),
        &EdgePoolStatus::default(),
    );
    assert!(!distrusts_connection_address(&pod(&old.deployment)));
    let outside = pool("LoadBalancer", json!({}));
    let new = reconcile(&outside, Some(&old.deployment), &old.status);
    assert_eq!(new.source, AddressSource::Deferred);
    assert!(!new.source.trusts_connection_address());
    assert!(distrusts_connection_address(&pod(&new.deployment)));

    let name = edge::name(&outside, "mail");
    let type_ = |opening| edge::service(&outside, &name, opening)["spec"]["type"].clone();
    let present = edge::service(&inside, &name, Exposure::Now);
    let present = serde_json::from_value(present).expect("a Service");
    assert_eq!(type_(Exposure::later(Some(&present))), "ClusterIP");
    assert_eq!(type_(Exposure::later(None)), "ClusterIP");
    assert_eq!(type_(Exposure::Now), "LoadBalancer");
    // An exposed Service stays exposed until its nodes are updated. Switching to ClusterIP takes
    // effect immediately.
    let open = edge::service(&outside, &name, Exposure::Now);
    let open = serde_json::from_value(open).expect("a Service");
    assert_eq!(type_(Exposure::later(Some(&open))), "LoadBalancer");
    let closed = edge::service(&inside, &name, Exposure::later(Some(&open)));
    assert_eq!(closed["spec"]["type"], "ClusterIP");
}

#[test]
fn no_service_replaces_addresses_before_every_node_knows() {
    let service = |policy: &str| json!({"service": {"type": "LoadBalancer", "externalTrafficPolicy": policy}, "clientAddress": "Connection"});
    let (local, replacing) = (pool("", service("Local")), pool("", service("Cluster")));
    let policy = |pool: &EdgePool, opening| {
        let name = edge::name(pool, "mail");
        edge::service(pool, &name, opening)["spec"]["externalTrafficPolicy"].clone()
    };
    let looked = |pool: &EdgePool| {
        reconcile(
            pool,
            Some(&legacy_deployment(pool)),
            &EdgePoolStatus::default(),
        )
    };
    assert!(!distrusts_connection_address(&pod(
        &looked(&local).deployment
    )));
    assert!(distrusts_connection_address(&pod(
        &looked(&replacing).deployment
    )));
    assert_eq!(looked(&replacing).source, AddressSource::Replaced);
    let later = Exposure::Later(ServiceType::LoadBalancer);
    assert_eq!(policy(&replacing, later), "Local");
    assert_eq!(policy(&replacing, Exposure::Now), "Cluster");
    assert_eq!(policy(&local, Exposure::Now), "Local");
}

#[test]
fn older_versions_get_no_unknown_settings() {
    let trusted = json!({"clientAddress": "ProxyProtocol", "proxyProtocol": {"trustedNetworks": ["10.0.0.0/8", "fd00::/8"]}});
    let stated = pool("ClusterIP", trusted);
    let file = json!(for_nodes(&stated.spec)).to_string();
    assert!(
        !file.contains("clientAddress") && !file.contains("proxyProtocol"),
        "{file}"
    );
    let made = json!(reconcile(&stated, None, &EdgePoolStatus::default()).deployment);
    let container = &made["spec"]["template"]["spec"]["containers"][0];
    let variables = container["env"].to_string();
    assert!(variables.contains("10.0.0.0/8,fd00::/8"), "{variables}");
    assert!(variables.contains(r#""ProxyProtocol""#), "{variables}");
    assert!(!container["args"].to_string().contains("client-address"));

    // Nodes that keep their image for now do not get the new variables.
    let inside = pool("ClusterIP", json!({}));
    let (running, mut held) = (legacy_deployment(&inside), legacy_deployment_json(&inside));
    let missing = Missing::AsBefore;
    AddressSource::Assumed.write(&inside.spec, missing, Some(&running), true, &mut held);
    assert_eq!(
        held["spec"]["template"],
        legacy_deployment_json(&inside)["spec"]["template"]
    );
    let old = pool("LoadBalancer", json!({}));
    let mut held = legacy_deployment_json(&old);
    let running = legacy_deployment(&old);
    AddressSource::Deferred.write(
        &old.spec,
        Missing::AsBefore,
        Some(&running),
        true,
        &mut held,
    );
    let container = &held["spec"]["template"]["spec"]["containers"][0];
    assert!(!container["env"].to_string().contains(SOURCE_ENV));
    // Nodes that already have the variables keep them.
    let running = reconcile(&old, Some(&running), &EdgePoolStatus::default()).deployment;
    AddressSource::Deferred.write(
        &old.spec,
        Missing::AsBefore,
        Some(&running),
        true,
        &mut held,
    );
    let kept: Deployment = serde_json::from_value(held).expect("a Deployment");
    assert!(distrusts_connection_address(&pod(&kept)));
}

/// Older versions ignore the variable, so without the flag they would relay for everyone while the
/// status reports 451.
#[test]
fn older_nodes_behind_a_balancer_permit_no_network() {
    for service in ["LoadBalancer", "NodePort"] {
        let pool = pool(service, json!({}));
        let look = reconcile(
            &pool,
            Some(&legacy_deployment(&pool)),
            &EdgePoolStatus::default(),
        );
        assert_eq!(look.source, AddressSource::Deferred);
        let template = look
            .deployment
            .spec
            .as_ref()
            .expect("a spec")
            .template
            .clone();
        let container = &template.spec.as_ref().expect("a pod").containers[0];
        let args = container.args.as_ref().expect("arguments");
        assert!(
            args.iter().any(|arg| arg == CLIENTS_HIDDEN_FLAG),
            "{args:?}"
        );
        // The variable alone proves nothing, because an older version may ignore it.
        let mut pod = pod(&look.deployment);
        let container = &mut pod.spec.as_mut().expect("a spec").containers[0];
        container.args = None;
        assert!(
            source(pod.spec.as_ref().expect("a spec")).is_some()
                && !distrusts_connection_address(&pod)
        );
    }
    let reported = |image| {
        let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
        AddressSource::Deferred
            .set_condition(image, &mut conditions)
            .expect("a warning")
    };
    assert!(!reported(None).contains("550"));
    let text = reported(Some("postroad:1"));
    assert!(
        text.contains("keep the image postroad:1 answer 550"),
        "{text}"
    );
}

#[test]
fn connection_is_not_trusted_behind_nlb_annotations_without_a_class() {
    let annotations =
        json!({"service.beta.kubernetes.io/aws-load-balancer-nlb-target-type": "instance"});
    let looked = |address: &str, class: Option<&str>| {
        let service =
            json!({"type": "LoadBalancer", "loadBalancerClass": class, "annotations": annotations});
        let pool = pool("", json!({"service": service, "clientAddress": address}));
        reconcile(&pool, None, &EdgePoolStatus::default())
    };
    let classic = looked("Connection", None);
    let node = pod(&classic.deployment);
    assert!(distrusts_connection_address(&node));
    assert_eq!(source(node.spec.as_ref().unwrap()), Some("Unknown"));
    assert_eq!(classic.status.conditions[0].status, ConditionStatus::False);
    assert!(classic.event.unwrap().contains("loadBalancerClass"));

    let nlb = looked("Connection", Some("service.k8s.aws/nlb"));
    assert!(!distrusts_connection_address(&pod(&nlb.deployment)));
    let proxied = looked("ProxyProtocol", None).source;
    assert_eq!(proxied, AddressSource::Stated(ClientAddress::ProxyProtocol));
}
