//! Tests for restrictions on what tenants may declare.

use std::collections::BTreeMap;

use resource::{
    Access, Cluster, DomainClaim, MessageAcceptance, RelayDomainSpec, compile_files_to_catalog,
    resolve_domain_claims,
};
use serde_json::json;

fn resource_yaml(kind: &str, namespace: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: x, namespace: {namespace}}}\nspec: {{{spec}}}\n"
    )
}

/// Loads `text` as a resource YAML file and returns the validation errors, or an empty string if it
/// is valid.
fn validation_error_text(text: String) -> String {
    let loaded = compile_files_to_catalog(vec![("t.yaml".into(), text)]);
    loaded.err().map(|all| all.to_string()).unwrap_or_default()
}

#[test]
fn a_smart_hosts_sender_is_not_in_another_tenants_domain() {
    for (sender, is_refused) in [
        ("ceo@a.example", true),
        ("ceo@EU.A.example", true),
        ("app@b.a.example", false),
        ("app@provider.example", false),
    ] {
        let own = format!(
            "domain: b.a.example, outbound: {{smartHosts: [{{host: h.test, sender: {sender}}}]}}"
        );
        let other = resource_yaml("RelayDomain", "a", "domain: a.example, inbound: {}");
        let found = validation_error_text(other + &resource_yaml("RelayDomain", "b", &own));
        let text = "spec.outbound.smartHosts[0].sender";
        assert_eq!(
            (found.contains(text), found.is_empty()),
            (is_refused, !is_refused),
            "{found}"
        );
    }
}

#[test]
fn foreign_sender_is_rejected_only_for_older_domain() {
    let spec = |json| serde_json::from_value::<RelayDomainSpec>(json).unwrap();
    let hosts = json!([{"host": "h.test", "sender": "ceo@a.example"}]);
    let a = spec(json!({"domain": "a.example", "inbound": {}}));
    let b = spec(json!({"domain": "b.example", "outbound": {"smartHosts": hosts}}));
    let access = json!({"allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust"});
    let access: Access = serde_json::from_value(access).unwrap();
    let labels = BTreeMap::new();
    let claim = |namespace, created, spec| DomainClaim {
        namespace,
        name: "x",
        created,
        labels: &labels,
        spec,
        ownership_verified: false,
    };
    let cluster = Cluster {
        namespace: "mail",
        access: &access,
    };
    for (created, is_accepted) in [(1, false), (3, true)] {
        let judged = resolve_domain_claims(cluster, &[claim("a", created, &a), claim("b", 2, &b)]);
        assert_eq!((judged[0].is_ok(), judged[1].is_ok()), (true, is_accepted));
    }
}

#[test]
fn a_metadata_address_is_refused_where_it_is_declared() {
    for spec in [
        "domain: a.example, inbound: {targets: [{host: 169.254.169.254, port: 80}]}",
        "domain: a.example, outbound: {smartHosts: [{host: 'fd00:ec2::254'}]}",
    ] {
        let found = validation_error_text(resource_yaml("RelayDomain", "a", spec));
        assert!(found.contains("cloud metadata address"), "{found}");
    }
}

#[test]
fn absent_networks_restrict_only_other_namespaces() {
    let open = "allowedNamespaces: {from: All}, domainOwnership: Trust";
    let domain = "domain: a.example, outbound: {networks: [10.0.0.0/8]}";
    for (networks, namespace, is_allowed) in [
        ("", "mail", true),
        ("", "a", false),
        (", networks: []", "mail", false),
        (", networks: [10.1.0.0/16]", "mail", false),
    ] {
        let cluster = resource_yaml(
            "RelayCluster",
            "mail",
            &format!("access: {{{open}{networks}}}"),
        );
        let found =
            validation_error_text(cluster + &resource_yaml("RelayDomain", namespace, domain));
        assert_eq!(
            found.is_empty(),
            is_allowed,
            "{networks} {namespace}: {found}"
        );
    }
}

#[test]
fn declared_sender_gets_no_grace_for_removed_wildcard_key() {
    let load = |text: String| compile_files_to_catalog(vec![("t.yaml".into(), text)]).unwrap();
    let kept = resource_yaml("RelayDomain", "a", "domain: eu.a.example, outbound: {}");
    let wildcard = resource_yaml("RelayDomain", "a", "domain: '*.a.example', outbound: {}");
    let before = load(kept.clone() + &wildcard.replace("name: x", "name: y"));
    let catalog = load(kept).carry_over_from(&before, 1000);
    for (sender_domain, at_ms, is_signed) in [
        ("eu.a.example", 999, true),
        ("eu.a.example", 1001, false),
        ("us.a.example", 1001, true),
    ] {
        let accepted = MessageAcceptance {
            tenant: "a",
            at_ms,
            sender_domain,
        };
        let may_sign = catalog.may_dkim_sign("*.a.example", "us.a.example", accepted);
        assert_eq!(may_sign, is_signed, "{sender_domain} at {at_ms}");
    }
}

#[test]
fn max_token_lifetime_defaults_to_one_day() {
    let cluster =
        |access: &str| resource_yaml("RelayCluster", "mail", &format!("access: {{{access}}}"));
    for (access, seconds) in [("", 86_400), ("maxTokenLifetimeSeconds: 3600", 3600)] {
        let catalog = compile_files_to_catalog(vec![("t.yaml".into(), cluster(access))]).unwrap();
        assert_eq!(catalog.token_lifetime_max().as_secs(), seconds);
    }
    let found = validation_error_text(cluster("maxTokenLifetimeSeconds: 599"));
    assert!(found.contains("maxTokenLifetimeSeconds"), "{found}");
}
