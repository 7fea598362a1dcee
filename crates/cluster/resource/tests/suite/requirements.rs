//! Tests for detecting settings that need newer nodes, and for what older nodes receive.

use prost::Message;
use resource::document::ClusterBody;
use resource::{
    DeliveryPoolSpec, FeatureLevelRequirement, Release, delivery_pool_for_release, encode,
};
use serde_json::{Value, json};

use crate::logins::{
    compile_resources, domain_with_smart_host, oauth_settings_json, pool_with_smart_host,
    smart_host_with_auth,
};

fn feature_level_requirement(kind: &str, spec: Value) -> Option<FeatureLevelRequirement> {
    let compiled = compile_resources(&[(kind, "shop", spec)]).unwrap();
    let mut all = compiled.documents.iter().chain(&compiled.pool_documents);
    all.find_map(FeatureLevelRequirement::for_document)
}

#[test]
fn next_hop_settings_need_release_3_and_are_left_out_of_older_pool_files() {
    let target = json!({"host": "a.test", "tls": "Required", "caSecretName": "ca"});
    let domain = |side: &str, spec: Value| json!({"domain": "a.example", side: spec});
    let mut cases = vec![
        (
            "RelayDomain",
            "caSecretName",
            domain("inbound", json!({"targets": [target]})),
        ),
        (
            "RelayDomain",
            "signHeaders",
            domain("outbound", json!({"dkim": {"signHeaders": ["X-A"]}})),
        ),
        (
            "DeliveryPool",
            "caSecretName",
            json!({"egress": {"caSecretName": "ca"}}),
        ),
        (
            "DeliveryPool",
            "mtaStsExceptions",
            json!({"mtaStsExceptions": ["a.example"]}),
        ),
    ];
    for (field, host) in [
        ("caSecretName", target),
        (
            "recipientsPerMessage",
            json!({"host": "a.test", "limits": {"recipientsPerMessage": 9}}),
        ),
        (
            "mechanism",
            smart_host_with_auth(json!({"secretName": "s", "mechanism": "LOGIN"})),
        ),
        (
            "credential",
            smart_host_with_auth(
                json!({"secretName": "s", "oauth": oauth_settings_json("RefreshToken")}),
            ),
        ),
    ] {
        cases.push(("RelayDomain", field, domain_with_smart_host(host.clone())));
        cases.push((
            "DeliveryPool",
            field,
            json!({"egress": {"smartHosts": [host]}}),
        ));
        cases.push(("DeliveryPool", field, pool_with_smart_host(host)));
    }
    for (kind, field, spec) in cases {
        let needs =
            feature_level_requirement(kind, spec.clone()).unwrap_or_else(|| panic!("{spec}"));
        assert!(needs.field.ends_with(field), "{needs:?}");
        assert_eq!(needs.feature_level, 6);
        if kind == "DeliveryPool" {
            let older = json!(delivery_pool_for_release(
                &serde_json::from_value(spec).unwrap(),
                Release::Two
            ));
            assert!(!older.to_string().contains(field), "{older}");
        }
    }
}

#[test]
fn presets_and_defaults_need_no_newer_nodes() {
    let mut host = smart_host_with_auth(
        json!({"secretName": "s", "oauth": oauth_settings_json("ClientSecret")}),
    );
    host["provider"] = json!("AmazonSES");
    assert_eq!(
        feature_level_requirement("RelayDomain", domain_with_smart_host(host.clone())),
        None
    );
    assert_eq!(
        feature_level_requirement("DeliveryPool", pool_with_smart_host(host.clone())),
        None
    );
    let spec: DeliveryPoolSpec = serde_json::from_value(pool_with_smart_host(host)).unwrap();
    assert_eq!(delivery_pool_for_release(&spec, Release::Two), spec);
    assert!(!json!(spec).to_string().contains("credential"));
}

#[test]
fn older_nodes_wait_instead_of_logging_in_with_the_wrong_credential() {
    for auth in [
        json!({"secretName": "s", "oauth": oauth_settings_json("RefreshToken")}),
        json!({"username": "a@shop.example", "oauth": oauth_settings_json("WorkloadIdentity")}),
    ] {
        let spec =
            serde_json::from_value(pool_with_smart_host(smart_host_with_auth(auth))).unwrap();
        let (_, hosts) =
            encode::validate_delivery_pool("mail", &delivery_pool_for_release(&spec, Release::Two))
                .unwrap();
        let login = hosts[0].login.as_ref().unwrap();
        assert_eq!(&*login.credential, "mail/needs_a_newer_node");
    }
}

#[test]
fn catch_needs_release_3_and_blocks_delivery_on_older_nodes() {
    let mut spec = json!({"delivery": {"catch": {"host": "inbox.test"}}});
    let needs = feature_level_requirement("RelayCluster", spec.clone()).unwrap();
    assert_eq!((&*needs.field, needs.feature_level), ("delivery.catch", 6));

    let compiled = compile_resources(&[("RelayCluster", "shop", spec.clone())]).unwrap();
    let body = ClusterBody::decode(&*compiled.documents[0].body).unwrap();
    assert_eq!(body.only_to, ["nobody@catch.invalid"]);
    assert!(body.declared_only_to().is_empty());

    spec["delivery"]["redirectTo"] = json!("qa@shop.example");
    assert!(compile_resources(&[("RelayCluster", "shop", spec)]).is_err());
}

#[test]
fn send_ahead_exceptions_need_level_7() {
    let spec = json!({"reputation": {}, "pacing": {"sendAheadExceptions": ["mx.example"]}});
    let needs = feature_level_requirement("RelayCluster", spec).unwrap();
    assert_eq!(
        (&*needs.field, needs.feature_level),
        ("pacing.sendAheadExceptions", 7)
    );
    let spec = json!({"pacing": {"builtInReplies": "Disabled"}});
    assert_eq!(feature_level_requirement("RelayCluster", spec), None);
}

#[test]
fn queue_limits_need_level_7() {
    let spec = json!({"queueLimits": [{"tenant": "shop", "size": "5Gi"}]});
    let needs = feature_level_requirement("RelayCluster", spec).unwrap();
    assert_eq!((&*needs.field, needs.feature_level), ("queueLimits", 7));
}
