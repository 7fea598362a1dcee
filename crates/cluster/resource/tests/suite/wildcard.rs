//! Tests for what the wildcards `*.shop.example` and `*` match.

use std::collections::BTreeMap;
use std::net::IpAddr;

use resource::document::DomainBody;
use resource::{
    Access, AllowedNamespaces, Catalog, Cluster, ClusterRef, DomainClaim, DomainOwnership,
    NamespacesFrom, OutboundSpec, RelayDomainSpec, Route, compile_files_to_catalog,
    resolve_domain_claims,
};

fn relay_domain_yaml(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {spec}\n"
    )
}

fn load_catalog(documents: &[String]) -> Result<Catalog, String> {
    compile_files_to_catalog(vec![("a.yaml".into(), documents.concat())])
        .map_err(|error| error.to_string())
}

/// Returns the tenant for mail that client 10.1.2.3 sends from a domain.
fn sending_tenant<'c>(catalog: &'c Catalog, from: &str) -> Option<&'c str> {
    let client: IpAddr = "10.1.2.3".parse().unwrap();
    let principal = catalog.outbound_principal(client, Some(from));
    principal.map(|principal| &*principal.tenant)
}

const RELAY_CLUSTER_YAML: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: postroad, namespace: mail}\n\
                       spec: {access: {networks: [10.0.0.0/8], domainOwnership: Trust, allowedNamespaces: {from: All}}}\n";

#[test]
fn nearest_declaration_wins_without_crossing_tenants() {
    let catalog = load_catalog(&[
        RELAY_CLUSTER_YAML.into(),
        relay_domain_yaml("mail", "all", "{domain: '*', outbound: {networks: [10.0.0.0/8]}}"),
        relay_domain_yaml("mail", "own", "{domain: own.example, inbound: {}}"),
        relay_domain_yaml("shop", "below", "{domain: '*.shop.example', inbound: {targets: [{host: 192.0.2.1}]}, outbound: {networks: [10.0.0.0/8]}}"),
        relay_domain_yaml("shop", "news", "{domain: news.shop.example, inbound: {targets: [{host: 192.0.2.2}]}, outbound: {}}"),
        relay_domain_yaml("bank", "pay", "{domain: pay.shop.example, inbound: {}}"),
        relay_domain_yaml("bank", "bank", "{domain: bank.example, inbound: {}}"),
    ])
    .unwrap();
    for (from, tenant) in [
        ("else.example", Some("mail")),
        ("own.example", Some("mail")),
        ("a.shop.example", Some("shop")),
        ("b.a.shop.example", Some("shop")),
        ("news.shop.example", None),
        ("pay.shop.example", None),
        ("bank.example", None),
    ] {
        assert_eq!(sending_tenant(&catalog, from), tenant, "{from}");
    }
    let to = |domain: &str| {
        catalog
            .inbound_settings_for(domain)
            .map(|inbound| &*inbound.tenant)
    };
    assert_eq!(to("a.shop.example"), Some("shop"));
    assert_eq!(to("pay.shop.example"), Some("bank"));
    assert_eq!(to("shop.example"), None, "a wildcard is for what is below");
    assert_eq!(to("else.example"), None);
    let route = |domain: &str| match catalog.route(domain) {
        Route::Targets(targets) => targets[0].host.to_string(),
        other => format!("{other:?}"),
    };
    assert_eq!(route("a.shop.example"), "192.0.2.1");
    assert_eq!(route("news.shop.example"), "192.0.2.2");
    assert_eq!(route("else.example"), "Mx");
}

#[test]
fn an_open_relay_cannot_be_declared_by_a_wildcard() {
    for (documents, error) in [
        (
            vec![relay_domain_yaml("a", "d", "{domain: '*', inbound: {}}")],
            "spec.inbound: domain `*` is allowed only for outbound mail",
        ),
        (
            vec![relay_domain_yaml(
                "a",
                "d",
                "{domain: '*.com', inbound: {}}",
            )],
            "spec.inbound.targets: accepting mail for a whole top-level domain",
        ),
        (
            vec![
                RELAY_CLUSTER_YAML.into(),
                relay_domain_yaml(
                    "a",
                    "d",
                    "{domain: '*', outbound: {networks: [10.0.0.0/8]}}",
                ),
            ],
            "spec.domain: the domain `*` is allowed only in the RelayCluster's own namespace, not in a; specify your domains by name",
        ),
        (
            vec![relay_domain_yaml(
                "a",
                "d",
                "{domain: '*', outbound: {networks: [0.0.0.0/0]}}",
            )],
            "matches every address and would create an open relay",
        ),
        (
            vec![relay_domain_yaml(
                "a",
                "d",
                "{domain: '*', outbound: {networks: [10.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s, secretName: k}]}}}",
            )],
            "DKIM keys cannot be imported for domain `*`",
        ),
    ] {
        let error_text = load_catalog(&documents).unwrap_err();
        assert!(error_text.contains(error), "{error_text}");
    }
}

/// Resolves competing domain ownership claims, given as (namespace, domain, creation time). Returns
/// `Ok` or the rejection reason for each.
fn resolve_domain_ownership(claims: &[(&str, &str, i64)]) -> Vec<Result<(), &'static str>> {
    let access = Access {
        allowed_namespaces: AllowedNamespaces {
            from: NamespacesFrom::All,
            selector: None,
        },
        domain_ownership: Some(DomainOwnership::Trust),
        ..Access::default()
    };
    let specs: Vec<RelayDomainSpec> = claims
        .iter()
        .map(|(_, domain, _)| RelayDomainSpec {
            cluster_ref: ClusterRef::default(),
            domain: (*domain).into(),
            inbound: None,
            aliases: None,
            outbound: Some(OutboundSpec::default()),
        })
        .collect();
    let labels = BTreeMap::new();
    let claims: Vec<DomainClaim<'_>> = claims
        .iter()
        .zip(&specs)
        .map(|((namespace, name, created), spec)| DomainClaim {
            namespace,
            name,
            created: *created,
            labels: &labels,
            spec,
            ownership_verified: false,
        })
        .collect();
    let cluster = Cluster {
        namespace: "mail",
        access: &access,
    };
    let answers = resolve_domain_claims(cluster, &claims).into_iter();
    answers
        .map(|answer| answer.map_err(|refusal| refusal.condition_reason()))
        .collect()
}

#[test]
fn wildcard_claims_respect_cluster_and_older_holders() {
    let answers = resolve_domain_ownership(&[
        ("mail", "*", 9),
        ("shop", "*", 1),
        ("shop", "shop.example", 2),
        ("thief", "*.shop.example", 3),
        ("shop", "*.shop.example", 4),
        ("bank", "pay.shop.example", 5),
        ("host", "*.host.example", 6),
        ("late", "host.example", 7),
    ]);
    let (admitted, conflict) = (Err("NamespaceNotAllowed"), Err("DomainConflict"));
    let expected = [
        Ok(()),
        admitted,
        Ok(()),
        conflict,
        Ok(()),
        Ok(()),
        Ok(()),
        Ok(()),
    ];
    assert_eq!(answers, expected);
}

/// Older nodes parse a document's domain as a plain name, so they reject wildcards with an error
/// instead of misinterpreting them.
#[test]
fn older_nodes_reject_wildcard_documents() {
    for declared in ["*.shop.example", "*"] {
        let text = relay_domain_yaml(
            "a",
            "d",
            &format!("{{domain: '{declared}', outbound: {{}}}}"),
        );
        let compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let body: DomainBody = prost::Message::decode(compiled.documents[0].body.clone()).unwrap();
        assert_eq!(body.domain, declared);
        assert!(resource::parse_domain(&body.domain).is_err());
    }
}
