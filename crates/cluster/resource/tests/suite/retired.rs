//! Tests for removed domains, which accept no mail while queued mail keeps its route and signing.

use prost::Message;
use resource::document::{InboundBody, OutboundBody};
use resource::{
    Catalog, ConfigDocumentStore, Document, DocumentKey, DocumentKind, RETIREMENT_GRACE_MS, Route,
    compile_dir, compile_files_to_catalog, domain_of_key, retire_domain_document,
};

/// Returns the YAML of a RelayDomain.
fn domain_yaml(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {spec}\n"
    )
}

const SHOP_DOMAIN_SPEC: &str = "{domain: shop.example, inbound: {targets: [{host: 192.0.2.7}]}, outbound: {networks: [10.0.0.0/8]}}";

fn relay_domain_document(namespace: &str, name: &str, spec: &str) -> Document {
    let files = vec![("a.yaml".to_owned(), domain_yaml(namespace, name, spec))];
    let compiled = compile_dir(files).expect("good");
    compiled.documents.into_iter().next().expect("one")
}

fn retired_document(document: &Document) -> Document {
    let retired =
        retire_domain_document(document.key.clone(), 1, &document.body, 7).expect("it is read");
    assert_eq!(
        (retired.domain.as_str(), retired.since_ms),
        ("shop.example", 7)
    );
    retired.document
}

fn apply_documents(documents: &mut ConfigDocumentStore, all: &[&Document]) -> Catalog {
    let all = all.iter().map(|one| (one.key.clone(), one.body.clone()));
    let rejected = documents.apply_changes(all, []);
    assert!(rejected.is_empty(), "{rejected:?}");
    documents.build_catalog(&Catalog::default())
}

/// Returns the host of the first inbound target for mail to `domain` that was accepted before the
/// domain was removed.
fn first_inbound_target_host(catalog: &Catalog, domain: &str) -> Option<String> {
    match catalog.route_for_arrival_time(domain, 1) {
        Route::Targets(targets) => Some(targets[0].host.to_string()),
        _ => None,
    }
}

/// A retired (removed) domain accepts no new mail, but keeps its route and DKIM keys for queued
/// mail. Without the route, that mail would follow the domain's MX records, loop back to the relay
/// and bounce.
#[test]
fn retired_domain_only_routes_and_signs_queued_mail() {
    let live = relay_domain_document("a", "shop", SHOP_DOMAIN_SPEC);
    let mut documents = ConfigDocumentStore::default();
    let client = "10.0.0.1".parse().expect("an address");
    let catalog = apply_documents(&mut documents, &[&live]);
    assert!(
        catalog.inbound_settings_for("shop.example").is_some()
            && catalog.is_permitted_network(client)
    );
    let signed = catalog.dkim_settings().to_vec();

    let catalog = apply_documents(&mut documents, &[&retired_document(&live)]);
    assert!(catalog.relays_nothing() && !catalog.is_permitted_network(client));
    assert_eq!(catalog.inbound_settings_for("shop.example"), None);
    assert_eq!(
        first_inbound_target_host(&catalog, "shop.example").as_deref(),
        Some("192.0.2.7")
    );
    assert_eq!((catalog.dkim_settings(), signed.len()), (&*signed, 1));
    // Mail accepted after the grace period is routed by MX, because the removed domain may have a
    // new owner.
    let later = 7 + RETIREMENT_GRACE_MS + 1;
    assert_eq!(
        catalog.route_for_arrival_time("shop.example", later),
        Route::Mx
    );
    assert_eq!(catalog.route("shop.example"), Route::Mx);

    assert!(documents.document_keys().any(|key| *key == live.key));
    documents.apply_changes([], [live.key]);
    let catalog = documents.build_catalog(&Catalog::default());
    assert_eq!(
        (
            first_inbound_target_host(&catalog, "shop.example"),
            catalog.dkim_settings().len()
        ),
        (None, 0)
    );
}

/// A RelayDomain's config document as decoded by versions that do not support retired (removed)
/// domains.
#[derive(Clone, PartialEq, prost::Message)]
struct LegacyDomainBody {
    #[prost(string, tag = "1")]
    domain: String,
    #[prost(string, tag = "2")]
    tenant: String,
    #[prost(message, optional, tag = "3")]
    inbound: Option<InboundBody>,
    #[prost(message, optional, tag = "4")]
    outbound: Option<OutboundBody>,
}

#[test]
fn older_node_accepts_no_mail_for_retired_domain() {
    let document = retired_document(&relay_domain_document("a", "shop", SHOP_DOMAIN_SPEC));
    let body = LegacyDomainBody::decode(&*document.body).expect("it is read");
    assert_eq!((body.inbound, body.outbound), (None, None));
    assert_eq!(
        resource::parse_domain(&body.domain),
        Ok(body.domain.clone())
    );
    assert!(
        body.domain.ends_with(".retired.invalid"),
        "nobody's name: {}",
        body.domain
    );
    let again =
        retire_domain_document(document.key.clone(), 1, &document.body, 99).expect("it is read");
    assert_eq!(
        (again.since_ms, again.document),
        (7, document),
        "it is retired once"
    );
}

#[test]
fn redeclared_domain_takes_precedence_over_retired() {
    let former = relay_domain_document("a", "shop", SHOP_DOMAIN_SPEC);
    let mut documents = ConfigDocumentStore::default();
    apply_documents(&mut documents, &[&former]);
    let next = "{domain: shop.example, inbound: {targets: [{host: 192.0.2.8}]}}";
    let next = relay_domain_document("b", "store", next);
    let catalog = apply_documents(&mut documents, &[&retired_document(&former), &next]);
    assert_eq!(
        first_inbound_target_host(&catalog, "shop.example").as_deref(),
        Some("192.0.2.8")
    );
    assert_eq!(
        &*catalog
            .inbound_settings_for("shop.example")
            .expect("declared")
            .tenant,
        "b"
    );
    assert_eq!(
        &*catalog.dkim_settings()[0].tenant,
        "a",
        "its mail is still signed"
    );
    // Declare RelayDomain `a/shop` again with DKIM off. This must drop the signing settings kept
    // from its removed version.
    let back = "{domain: store.example, outbound: {networks: [10.0.0.0/8], dkim: {mode: 'Off'}}}";
    let catalog = apply_documents(&mut documents, &[&relay_domain_document("a", "shop", back)]);
    assert!(catalog.dkim_settings().is_empty());
}

#[test]
fn dkim_key_belongs_to_domain_with_longest_name_prefix() {
    let key = |kind, name: &str| DocumentKey::new(kind, "a", name);
    let domains = ["shop", "shop-eu"].map(|name| key(DocumentKind::RelayDomain, name));
    let domain_for_key = |name: &str| {
        let key = key(DocumentKind::DkimKey, name);
        domain_of_key(&key, &domains).map(|domain| domain.name.as_str())
    };
    assert_eq!(domain_for_key("shop-pr20260101a"), Some("shop"));
    assert_eq!(domain_for_key("shop-eu-pr20260101a"), Some("shop-eu"));
    assert_eq!(domain_for_key("shopping-pr20260101a"), None);
}

#[test]
fn domain_removed_from_directory_keeps_its_route() {
    let load = |spec: &str| {
        let files = vec![("a.yaml".to_owned(), domain_yaml("default", "d", spec))];
        compile_files_to_catalog(files).expect("good")
    };
    let first = load(SHOP_DOMAIN_SPEC);
    let other = || load("{domain: other.example, inbound: {targets: [{host: 192.0.2.9}]}}");
    let next = other().carry_over_from(&first, 7);
    assert_eq!(next.inbound_settings_for("shop.example"), None);
    assert!(!next.is_permitted_network("10.0.0.1".parse().expect("an address")));
    assert_eq!(
        first_inbound_target_host(&next, "shop.example").as_deref(),
        Some("192.0.2.7")
    );
    assert_eq!(next.route("shop.example"), Route::Mx);
    assert_eq!(next.dkim_settings(), first.dkim_settings());
    let third = other().carry_over_from(&next, 8);
    assert_eq!(
        first_inbound_target_host(&third, "shop.example").as_deref(),
        Some("192.0.2.7")
    );
    let back = "{domain: shop.example, inbound: {targets: [{host: 192.0.2.8}]}}";
    let back = load(back).carry_over_from(&third, 9);
    assert_eq!(
        first_inbound_target_host(&back, "shop.example").as_deref(),
        Some("192.0.2.8")
    );
    assert!(
        back.dkim_settings().is_empty(),
        "it says itself what is signed"
    );
    let gone = other().carry_over_from(&back, 10);
    assert_eq!(
        first_inbound_target_host(&gone, "shop.example").as_deref(),
        Some("192.0.2.8")
    );
}

#[test]
fn queued_mail_does_not_follow_a_domain_to_another_tenant() {
    let spec = |host: u8| SHOP_DOMAIN_SPEC.replace("192.0.2.7", &format!("192.0.2.{host}"));
    let load = |tenant, host| {
        let files = vec![("a.yaml".to_owned(), domain_yaml(tenant, "d", &spec(host)))];
        compile_files_to_catalog(files).expect("good")
    };
    let reloaded = load("new", 9).carry_over_from(&load("old", 7), 7);
    let retired = retired_document(&relay_domain_document("old", "d", &spec(7)));
    let live = relay_domain_document("new", "d", &spec(9));
    let applied = apply_documents(&mut ConfigDocumentStore::default(), &[&retired, &live]);
    let late = 8 + RETIREMENT_GRACE_MS;
    for catalog in [reloaded, applied] {
        for (tenant, arrived_ms, expected) in [
            ("old", 1, "192.0.2.7"),
            ("old", 8, "192.0.2.7"),
            ("third", 1, "192.0.2.7"),
            ("third", 8, "192.0.2.9"),
            ("new", 1, "192.0.2.9"),
            ("old", late, "192.0.2.9"),
        ] {
            let route = catalog.route_for_sender("shop.example", arrived_ms, tenant, None);
            let Route::Targets(targets) = route else {
                panic!("{route:?}");
            };
            assert_eq!(
                targets[0].host.to_string(),
                expected,
                "{tenant} {arrived_ms}"
            );
        }
        assert!(!catalog.has_lost_route("shop.example", 1, "old"));
        assert!(catalog.has_lost_sender_domain("old", "shop.example"));
        assert!(!catalog.has_lost_sender_domain("new", "shop.example"));
    }
    let restarted = load("new", 9);
    assert!(restarted.has_lost_route("shop.example", 1, "old"));
    let renamed = load("new", 7).carry_over_from(&load("old", 7), 7);
    assert!(!renamed.has_lost_sender_domain("old", "shop.example"));
}
