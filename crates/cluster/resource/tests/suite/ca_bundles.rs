//! Tests for which CA bundles are trusted for which server, and for how long.

use resource::encode::{ResourceId, ca_bundle};
use resource::{CaBundle, Catalog, Documents, Route, retire};
use serde_json::{Value, json};

use crate::definitions::create;
use crate::logins::{compile, domain_with_smart_host, pool_with_smart_host};

fn server(tls: &str, secret: &str) -> Value {
    json!({"host": "a.test", "tls": tls, "caSecretName": secret})
}

fn inbound(domain: &str, target: Value) -> Value {
    json!({"domain": domain, "inbound": {"targets": [target]}})
}

/// Returns a dummy bundle that identifies a namespace.
fn bundle(namespace: &str) -> CaBundle {
    [namespace.as_bytes().to_vec()].into()
}

/// Compiles the resources into a catalog, supplying a dummy CA bundle for every Secret they
/// reference.
fn catalog(resources: &[(&str, &str, Value)]) -> Catalog {
    let mut compiled = compile(resources).unwrap();
    for file in &mut compiled.ca_files {
        file.bundle = Some(bundle(&file.namespace));
    }
    compiled.catalog()
}

/// Returns the CA bundle used to verify the first next hop for mail from tenant `shop` to `domain`.
fn trusted_bundle(catalog: &Catalog, domain: &str) -> Option<CaBundle> {
    let name = match catalog.route_from(domain, 0, "shop", Some("shop.example")) {
        Route::Targets(targets) => targets[0].ca.clone(),
        Route::SmartHosts(hosts) => hosts[0].target.ca.clone(),
        Route::Mx => None,
    };
    catalog.ca_bundle(&name?).cloned()
}

#[test]
fn secrets_of_the_same_name_stay_in_their_namespaces() {
    let host = server("Required", "ca");
    let catalog = catalog(&[
        ("RelayDomain", "a", inbound("a.example", host.clone())),
        ("RelayDomain", "b", inbound("b.example", host.clone())),
        ("RelayDomain", "shop", domain_with_smart_host(host)),
        (
            "DeliveryPool",
            "mail",
            json!({"egress": {"caSecretName": "ca"}}),
        ),
    ]);
    assert_eq!(trusted_bundle(&catalog, "a.example"), Some(bundle("a")));
    assert_eq!(trusted_bundle(&catalog, "b.example"), Some(bundle("b")));
    assert_eq!(trusted_bundle(&catalog, "c.example"), Some(bundle("shop")));
    assert_eq!(catalog.delivery().ca.as_deref(), Some("mail/ca"));
    assert_eq!(catalog.pool_ca_bundles(), [bundle("mail")]);
}

#[test]
fn unused_or_cross_namespace_bundle_is_rejected() {
    for (kind, spec) in [
        (
            "RelayDomain",
            inbound("a.example", server("Encrypted", "ca")),
        ),
        (
            "DeliveryPool",
            pool_with_smart_host(json!({"host": "a.test", "caSecretName": "ca"})),
        ),
    ] {
        assert!(create(kind, spec.clone()).contains("caSecretName needs"));
        let error_text = compile(&[(kind, "a", spec)]).unwrap_err().to_string();
        assert!(
            error_text.contains("caSecretName: the server's certificate"),
            "{error_text}"
        );
    }
    for (kind, spec) in [
        (
            "RelayDomain",
            inbound("a.example", server("Required", "b/ca")),
        ),
        ("DeliveryPool", json!({"egress": {"caSecretName": "../ca"}})),
    ] {
        let error_text = compile(&[(kind, "a", spec)]).unwrap_err().to_string();
        assert!(
            error_text.contains("caSecretName: this is no name"),
            "{error_text}"
        );
    }
    assert_eq!(
        create(
            "DeliveryPool",
            pool_with_smart_host(server("Implicit", "ca"))
        ),
        ""
    );
}

#[test]
fn waiting_mail_keeps_the_bundles_of_a_removed_domain() {
    let mut spec = domain_with_smart_host(server("Required", "out"));
    spec["inbound"] = json!({"targets": [server("Required", "in")]});
    let resources = [("RelayDomain", "shop", spec)];
    let before = catalog(&resources);
    let after = Catalog::default().carry_over_from(&before, 1);
    assert_eq!(trusted_bundle(&after, "shop.example"), Some(bundle("shop")));
    assert_eq!(trusted_bundle(&after, "c.example"), Some(bundle("shop")));

    // A CA bundle is no longer trusted once its Secret is deleted, even if a resource still
    // references it.
    let mut compiled = compile(&resources).unwrap();
    assert_eq!(
        trusted_bundle(
            &compiled.catalog().carry_over_from(&after, 2),
            "shop.example"
        ),
        None
    );

    let document = compiled.documents.remove(0);
    let retired = retire(document.key, 0, &document.body, 1).unwrap();
    let kept: Vec<String> = retired
        .credentials
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(kept, ["CaBundle/shop/out", "CaBundle/shop/in"]);
}

#[test]
fn edges_trust_the_bundle_of_an_applied_pool_until_it_is_deleted() {
    let pool = json!({"egress": {"caSecretName": "ca"}});
    let mut sent = compile(&[("DeliveryPool", "mail", pool)])
        .unwrap()
        .pool_documents;
    for namespace in ["mail", "shop"] {
        let resource_id = ResourceId {
            namespace,
            name: "ca",
            generation: 0,
        };
        sent.push(ca_bundle(resource_id, &bundle(namespace), false));
    }
    let mut node = Documents::default();
    assert!(
        node.apply_changes(sent.into_iter().map(|one| (one.key, one.body)), [])
            .is_empty()
    );
    let trusted = |node: &Documents| node.catalog(&Catalog::default()).pool_ca_bundles();
    assert_eq!(trusted(&node), [bundle("mail")]);
    node.apply_changes([], ["CaBundle/mail/ca".parse().unwrap()]);
    assert!(trusted(&node).is_empty());
}
