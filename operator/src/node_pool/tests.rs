//! Tests of the objects built for edge and delivery pools.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use resource::{DeliveryPool, EdgePool, RelayCluster, RelayClusterSpec};
use serde_json::{Value, json};

use super::{delivery, edge, write_replica_status};
use crate::conditions::{ConditionsBuilder, find};
use crate::names;
use crate::pool::build;
use crate::pool::tests::assert_restricted_pod_security;

pub fn edge_pool(spec: Value) -> EdgePool {
    let mut pool = EdgePool::new("front", serde_json::from_value(spec).expect("a good spec"));
    pool.metadata.namespace = Some("mail".into());
    pool.metadata.uid = Some("u".into());
    pool
}

pub fn default_cluster() -> RelayCluster {
    RelayCluster::new("postroad", RelayClusterSpec::default())
}

fn container_flag_value(deployment: &Value, flag: &str) -> Option<String> {
    let args = deployment["spec"]["template"]["spec"]["containers"][0]["args"].as_array()?;
    let at = args.iter().position(|arg| arg == flag)?;
    Some(args.get(at + 1)?.as_str()?.to_owned())
}

#[test]
fn starttls_mode_is_independent_of_other_listeners_certificates() {
    let pool = |mode: &str| {
        let plain = json!({"name": "smtp", "protocol": "SMTP", "port": 25, "tls": {"mode": mode}});
        let implicit = json!({"name": "smtps", "protocol": "Submissions", "port": 465, "tls": {"secretNames": ["a"]}});
        edge_pool(json!({"listeners": [plain, implicit]}))
    };
    for (mode, wanted) in [
        ("Disabled", Some("--no-starttls")),
        ("Required", Some("--require-starttls")),
        ("Optional", None),
    ] {
        let pool = pool(mode);
        let name = edge::pool_identity(&pool, "mail");
        let deployment =
            edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
        let args = deployment["spec"]["template"]["spec"]["containers"][0]["args"].to_string();
        for flag in ["--no-starttls", "--require-starttls"] {
            assert_eq!(args.contains(flag), wanted == Some(flag), "{mode}: {args}");
        }
    }
}

#[test]
fn http_listeners_get_ports_but_leave_starttls_alone() {
    let build = |read_access: bool| {
        let pool = edge_pool(json!({"http": {"readAccess": read_access}, "listeners": [
            {"name": "smtp", "protocol": "SMTP", "port": 25, "tls": {"secretNames": ["a"]}},
            {"name": "http", "protocol": "HTTP", "port": 80, "tls": {"mode": "Disabled"}},
            {"name": "https", "protocol": "HTTP", "port": 443},
        ]}));
        let name = edge::pool_identity(&pool, "mail");
        (
            edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100"),
            edge::build_service(&pool, &name, edge::ServiceExposure::Now),
        )
    };
    let (deployment, service) = build(false);
    let flag = |name| container_flag_value(&deployment, name).expect("the flag is set");
    assert!(flag("--listen").ends_with(":2580") && flag("--listen-tls").ends_with(":2943"));
    assert!(!deployment.to_string().contains("--no-starttls"));
    let protocols = [0, 1, 2].map(|n| service["spec"]["ports"][n]["appProtocol"].as_str());
    assert_eq!(protocols, [None, Some("http"), Some("https")]);
    let pod = |deployment: &Value| deployment["spec"]["template"].clone();
    assert_ne!(pod(&build(true).0), pod(&deployment), "pods must restart");
}

#[test]
fn edge_uses_unprivileged_ports_and_has_time_to_drain() {
    let pool = edge_pool(json!({
        "replicas": 3, "drainSeconds": 30,
        "listeners": [
            {"name": "smtp", "protocol": "SMTP", "port": 25, "tls": {"secretNames": ["a", "b"]}},
            {"name": "smtps", "protocol": "Submissions", "port": 465, "tls": {"secretNames": ["b"]}},
        ],
    }));
    let name = edge::pool_identity(&pool, "mail");
    let deployment = edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
    assert_eq!(deployment["metadata"]["name"], "front-edge");
    assert_eq!(deployment["spec"]["replicas"], 3);
    assert_eq!(
        container_flag_value(&deployment, "--listen"),
        Some(build::wildcard_listen_address(2525))
    );
    assert_eq!(
        container_flag_value(&deployment, "--listen-tls"),
        Some(build::wildcard_listen_address(2965))
    );
    assert_eq!(
        container_flag_value(&deployment, "--tls-default").as_deref(),
        Some("a")
    );
    let pod = &deployment["spec"]["template"];
    assert_restricted_pod_security(pod);
    assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 45);
    let selector = &deployment["spec"]["selector"]["matchLabels"];
    for (label, value) in selector.as_object().expect("labels") {
        assert_eq!(&pod["metadata"]["labels"][label], value);
    }
    let service = edge::build_service(&pool, &name, edge::ServiceExposure::Now);
    assert_eq!(service["spec"]["ports"][0]["port"], 25);
    assert!(
        service["spec"]["externalTrafficPolicy"].is_null(),
        "a ClusterIP has none"
    );
}

#[test]
fn only_delivery_pods_get_the_sealing_key() {
    let pool = edge_pool(json!({"listeners": [{"name": "smtp", "protocol": "SMTP", "port": 25}]}));
    let name = edge::pool_identity(&pool, "mail");
    let edges =
        edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100").to_string();
    assert!(!edges.contains(&names::sealing_key_secret_name("postroad")));

    let mut pool = DeliveryPool::new(
        "out",
        serde_json::from_value(json!({})).expect("all defaults"),
    );
    pool.metadata.uid = Some("u".into());
    let name = delivery::pool_identity(&pool, "mail");
    let named = edge_pool(json!({"hostname": "mx.example.org"}));
    let edges = [edge_pool(json!({})), named];
    let deployment = delivery::build_deployment(
        &pool,
        &default_cluster(),
        &name,
        "image:1",
        "q:7100",
        &edges,
    );
    // Check `--own-names`, the only way for delivery nodes to learn the edge pools' host names.
    let own = container_flag_value(&deployment, "--own-names");
    assert_eq!(own.as_deref(), Some("front-edge.mail.svc,mx.example.org"));
    let alone =
        delivery::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100", &[]);
    assert_eq!(container_flag_value(&alone, "--own-names"), None);
    assert!(
        deployment
            .to_string()
            .contains(&names::sealing_key_secret_name("postroad"))
    );
    assert_restricted_pod_security(&deployment["spec"]["template"]);
}

/// An unknown field would stop delivery nodes with an older image from starting.
#[test]
fn older_versions_can_read_the_delivery_pool_file() {
    let made = |egress: Value| {
        let spec = serde_json::from_value(json!({"egress": egress})).expect("a good spec");
        let pool = DeliveryPool::new("out", spec);
        let name = delivery::pool_identity(&pool, "mail");
        let deployment =
            delivery::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100", &[]);
        let env = deployment["spec"]["template"]["spec"]["containers"][0]["env"].to_string();
        (
            json!(delivery::spec_for_nodes(&pool.spec))["egress"].clone(),
            env,
        )
    };
    let (file, env) = made(json!({
        "ipFamily": "IPv4", "smartHost": {"host": "mx.test", "port": 25, "tls": "Encrypted"},
    }));
    assert!(file.get("ipFamily").is_none(), "{file}");
    assert_eq!(file["smartHost"]["tls"], "Required", "never in clear");
    for variable in ["POSTROAD_IPV4_ONLY", "POSTROAD_SMART_HOST_ANY_CERTIFICATE"] {
        assert!(env.contains(variable), "{env}");
    }
    // Settings that older versions support do not change the pod.
    let (file, env) =
        made(json!({"smartHost": {"host": "mx.test", "port": 25, "tls": "Required"}}));
    assert_eq!(file["smartHost"]["tls"], "Required");
    assert!(
        !env.contains("POSTROAD_IPV4") && !env.contains("CERTIFICATE"),
        "{env}"
    );
}

#[test]
fn a_single_node_has_no_disruption_budget() {
    let pool = edge_pool(json!({}));
    let name = edge::pool_identity(&pool, "mail");
    assert!(build::disruption_budget(&name, &json!([]), 1).is_none());
    assert!(build::disruption_budget(&name, &json!([]), 2).is_some());
}

#[test]
fn default_resource_requests_can_be_overridden() {
    let resources = |spec: Value| {
        let pool = edge_pool(spec);
        let name = edge::pool_identity(&pool, "mail");
        let deployment =
            edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
        deployment["spec"]["template"]["spec"]["containers"][0]["resources"].clone()
    };
    let usual = json!({"requests": {"cpu": "100m", "memory": "128Mi"}});
    assert_eq!(resources(json!({})), usual);
    let own = json!({"limits": {"memory": "1Gi"}});
    assert_eq!(resources(json!({"template": {"resources": own}})), own);
    assert_eq!(resources(json!({"template": {"resources": {}}})), json!({}));
}

#[test]
fn user_labels_do_not_override_selector_labels() {
    let pool = edge_pool(
        json!({"template": {"podLabels": {(names::POOL_LABEL): "other", "team": "mail"}}}),
    );
    let name = edge::pool_identity(&pool, "mail");
    let deployment = edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    assert_eq!(
        (&labels[names::POOL_LABEL], &labels["team"]),
        (&json!("front"), &json!("mail"))
    );
}

/// Users must not override the image annotation, because the pools that upgrade later read it to
/// decide when to start.
#[test]
fn image_annotation_cannot_be_overridden() {
    let template = json!({"podAnnotations": {(names::IMAGE): "other", "team": "mail"}});
    let pool = edge_pool(json!({"template": template}));
    let name = edge::pool_identity(&pool, "mail");
    let deployment = edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
    let annotations = &deployment["spec"]["template"]["metadata"]["annotations"];
    let wanted = json!({(names::IMAGE): "image:1", "team": "mail"});
    assert_eq!(*annotations, wanted);
}

#[test]
fn status_reports_why_deployment_cannot_create_pods() {
    let full = "pods \"front-edge-1\" is forbidden: exceeded quota: mail";
    let deployment: Deployment = serde_json::from_value(json!({
        "metadata": {"generation": 1},
        "status": {"observedGeneration": 1, "conditions": [
            {"type": "Available", "status": "False", "message": "too few"},
            {"type": "ReplicaFailure", "status": "True", "message": full},
        ]},
    }))
    .expect("a Deployment");
    let mut conditions = ConditionsBuilder::new(&[], Some(1), Timestamp::UNIX_EPOCH);
    write_replica_status(&deployment, 2, &mut json!({}), &mut conditions);
    let conditions = conditions.finish(&["Ready"]);
    let ready = find(&conditions, "Ready").expect("it is said");
    assert!(ready.message.starts_with("0 of 2 pods are ready"));
    assert!(ready.message.ends_with(full), "{}", ready.message);
}

#[test]
fn terminating_edge_accepts_until_load_balancer_removes_it() {
    for (type_, declared, sleep, grace) in [
        ("ClusterIP", None, Some(5), 75),
        ("NodePort", None, Some(30), 100),
        ("LoadBalancer", None, Some(60), 130),
        ("LoadBalancer", Some(200), Some(200), 270),
        ("LoadBalancer", Some(0), None, 70),
    ] {
        let pool =
            edge_pool(json!({"service": {"type": type_}, "drain": {"acceptSeconds": declared}}));
        let name = edge::pool_identity(&pool, "mail");
        let deployment =
            edge::build_deployment(&pool, &default_cluster(), &name, "image:1", "q:7100");
        let pod = &deployment["spec"]["template"]["spec"];
        let hook = &pod["containers"][0]["lifecycle"]["preStop"];
        assert_eq!(hook["sleep"]["seconds"].as_u64(), sleep, "{type_}");
        assert_eq!(pod["terminationGracePeriodSeconds"], grace);
        let file = json!(super::client_address::spec_for_nodes(&pool.spec));
        assert!(file.get("drain").is_none(), "older nodes refuse it");
    }
}

#[test]
fn a_new_service_is_dual_stack_and_an_existing_one_changes_on_request() {
    let existing = serde_json::from_value(json!({"spec": {"ipFamilyPolicy": "SingleStack"}}));
    let existing: k8s_openapi::api::core::v1::Service = existing.unwrap();
    let pool = edge_pool(json!({}));
    assert_eq!(edge::ip_family_policy(&pool, None), "PreferDualStack");
    assert_eq!(
        edge::ip_family_policy(&pool, Some(&existing)),
        "SingleStack"
    );
    let pool = edge_pool(json!({"service": {"ipFamilyPolicy": "RequireDualStack"}}));
    assert_eq!(
        edge::ip_family_policy(&pool, Some(&existing)),
        "RequireDualStack"
    );
    let file = super::client_address::spec_for_nodes(&pool.spec);
    assert_eq!(file.service.ip_family_policy, None, "older nodes refuse it");
}
