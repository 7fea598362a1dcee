//! What a tenant may not declare.

use resource::{Accepted, Access, Claim, Cluster, RelayDomainSpec, judge, load_dir};
use serde_json::json;

fn resource(kind: &str, namespace: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: x, namespace: {namespace}}}\nspec: {{{spec}}}\n"
    )
}

/// What is wrong with a file; empty if nothing is.
fn problems(text: String) -> String {
    let loaded = load_dir(vec![("t.yaml".into(), text)]);
    loaded.err().map(|all| all.to_string()).unwrap_or_default()
}

#[test]
fn a_metadata_address_is_refused_where_it_is_declared() {
    for spec in [
        "domain: a.example, inbound: {targets: [{host: 169.254.169.254, port: 80}]}",
        "domain: a.example, outbound: {smartHosts: [{host: 'fd00:ec2::254'}]}",
    ] {
        let found = problems(resource("RelayDomain", "a", spec));
        assert!(found.contains("metadata service"), "{found}");
    }
}

#[test]
fn a_sender_that_is_still_declared_does_not_prolong_a_removed_wildcards_key() {
    let load = |text: String| load_dir(vec![("t.yaml".into(), text)]).unwrap();
    let kept = resource("RelayDomain", "a", "domain: eu.a.example, outbound: {}");
    let wildcard = resource("RelayDomain", "a", "domain: '*.a.example', outbound: {}");
    let before = load(kept.clone() + &wildcard.replace("name: x", "name: y"));
    let catalog = load(kept).after(&before, 1000);
    for (sender_domain, at_ms, is_signed) in [
        ("eu.a.example", 999, true),
        ("eu.a.example", 1001, false),
        ("us.a.example", 1001, true),
    ] {
        let accepted = Accepted {
            tenant: "a",
            at_ms,
            sender_domain,
        };
        let may_sign = catalog.may_sign("*.a.example", "us.a.example", accepted);
        assert_eq!(may_sign, is_signed, "{sender_domain} at {at_ms}");
    }
}
