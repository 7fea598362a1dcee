//! Tests of HTTP listeners, API keys and `recordSubject`, in files and at the API server.

use resource::{FeatureLevelRequirement, TlsMode, compile_dir};
use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};
use serde_json::{Value, json};

use crate::definitions::create;

/// Compiles a resource as `shop/web`, beside a domain of that namespace.
fn compile(kind: &str, spec: &Value) -> Result<resource::CompiledResources, String> {
    let resource = |kind: &str, name: &str, spec: &Value| {
        let metadata = json!({"name": name, "namespace": "shop"});
        let all = json!({"apiVersion": resource::API_VERSION, "kind": kind, "metadata": metadata, "spec": spec});
        (format!("{name}.yaml"), all.to_string())
    };
    let domain = json!({"domain": "shop.example", "outbound": {}});
    let files = vec![
        resource("RelayDomain", "shop", &domain),
        resource(kind, "web", spec),
    ];
    compile_dir(files).map_err(|errors| errors.to_string())
}

fn key_of(namespace: &str) -> ApiKey {
    ApiKey::generate(AccountTag::new(namespace, "web"), [1; RANDOM_BYTES])
}

fn account_with(hashes: &[&str]) -> Value {
    json!({"senders": ["shop.example"], "apiKeyHashes": hashes})
}

fn pool_with(more: Value) -> Value {
    let mut listener = json!({"name": "api", "protocol": "HTTP", "port": 443});
    for (field, value) in more.as_object().unwrap() {
        listener[field] = value.clone();
    }
    json!({"listeners": [{"name": "smtp", "protocol": "SMTP", "port": 25}, listener]})
}

#[test]
fn an_http_listener_is_https_and_gives_no_read_access_by_default() {
    let edge = compile("EdgePool", &pool_with(json!({})))
        .unwrap()
        .edge
        .unwrap();
    assert!(!edge.listeners[0].is_http() && edge.listeners[1].is_http());
    assert_eq!(edge.listeners[1].tls, TlsMode::Implicit);
    assert!(edge.http.read_access.is_none() && edge.http.trusted_proxies.is_empty());
}

#[test]
fn files_and_the_api_server_agree_on_what_is_valid() {
    let tls = |mode| pool_with(json!({"tls": {"mode": mode}}));
    let proxies = |network| {
        let mut pool = pool_with(json!({}));
        pool["http"] = json!({"trustedProxies": [network]});
        pool
    };
    let key = key_of("shop");
    let hash = key.to_hash().to_string();
    let mut with_secret = account_with(&[&hash]);
    with_secret["secretName"] = json!("web");
    for (kind, spec, error) in [
        ("EdgePool", tls("Implicit"), None),
        ("EdgePool", tls("Disabled"), None),
        ("EdgePool", tls("Optional"), Some("HTTP has no STARTTLS")),
        (
            "EdgePool",
            pool_with(json!({"auth": "Off"})),
            Some("always requires an API key"),
        ),
        ("EdgePool", proxies("10.0.0.0/8"), None),
        ("EdgePool", proxies("0.0.0.0/0"), Some("/0")),
        ("SubmissionAccount", account_with(&[&hash]), None),
        ("SubmissionAccount", account_with(&[]), None),
        ("SubmissionAccount", with_secret, None),
        (
            "SubmissionAccount",
            account_with(&[key.expose()]),
            Some("key itself"),
        ),
    ] {
        let in_files = compile(kind, &spec).err().unwrap_or_default();
        assert!(!in_files.contains(key.expose()), "{in_files}");
        for found in [in_files, create(kind, spec.clone())] {
            match error {
                Some(error) => assert!(found.contains(error), "{spec}: {found}"),
                None => assert_eq!(found, "", "{spec}"),
            }
        }
    }
}

#[test]
fn a_hash_copied_from_another_tenant_is_refused() {
    let copied = key_of("bank").to_hash().to_string();
    let error = compile("SubmissionAccount", &account_with(&[&copied])).unwrap_err();
    assert!(error.contains("generated for another account"), "{error}");
}

#[test]
fn subjects_are_recorded_only_for_the_domain_and_tenant_that_opt_in() {
    let spec = json!({"domain": "*.news.example", "outbound": {"recordSubject": true}});
    let catalog = compile("RelayDomain", &spec).unwrap().to_catalog();
    assert!(catalog.records_subject("shop", "de.news.example"));
    assert!(!catalog.records_subject("bank", "de.news.example"));
    assert!(!catalog.records_subject("shop", "shop.example"));
}

#[test]
fn each_http_setting_needs_release_3() {
    let hash = key_of("shop").to_hash().to_string();
    let domain = |record| json!({"domain": "a.example", "outbound": {"recordSubject": record}});
    let sink = |event| json!({"url": "https://a.example/", "secretName": "s", "events": [event]});
    for (kind, spec, level) in [
        ("EdgePool", pool_with(json!({})), Some(6)),
        ("EdgePool", json!({"http": {"readAccess": true}}), Some(6)),
        ("EdgePool", json!({}), None),
        ("SubmissionAccount", account_with(&[&hash]), Some(6)),
        ("SubmissionAccount", account_with(&[]), None),
        ("RelayDomain", domain(true), Some(6)),
        ("RelayDomain", domain(false), None),
        ("EventSink", sink("unsubscribed"), Some(6)),
        ("EventSink", sink("bounced"), None),
    ] {
        let compiled = compile(kind, &spec).unwrap();
        let mut all = compiled.documents.iter().chain(&compiled.pool_documents);
        let needed = all.find_map(FeatureLevelRequirement::for_document);
        assert_eq!(needed.map(|one| one.feature_level), level, "{spec}");
    }
}
