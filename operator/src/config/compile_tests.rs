//! Tests that rejected resources reach no node, and that a key signs only in the right phase.

use resource::{DkimKeyStatus, RelayClusterSpec, SubmissionAccount};
use serde_json::json;

use super::*;

fn sample_cluster() -> RelayCluster {
    let spec = json!({"access": {"networks": ["10.0.0.0/8"], "allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust"}});
    let spec: RelayClusterSpec = serde_json::from_value(spec).expect("good");
    let mut cluster = RelayCluster::new("postroad", spec);
    cluster.metadata.namespace = Some("mail".into());
    cluster.metadata.generation = Some(3);
    cluster
}

fn sample_domain(
    namespace: &str,
    name: &str,
    created: i64,
    spec: serde_json::Value,
) -> RelayDomain {
    let mut domain = RelayDomain::new(name, serde_json::from_value(spec).expect("good"));
    domain.metadata.namespace = Some(namespace.into());
    domain.metadata.generation = Some(1);
    let time = jiff::Timestamp::from_second(created).expect("in range");
    domain.metadata.creation_timestamp =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(time));
    domain
}

fn sample_dkim_key(domain: &RelayDomain, selector: &str, phase: KeyPhase) -> DkimKey {
    let spec = json!({
        "domainRef": {"name": domain.metadata.name}, "domain": domain.spec.domain, "selector": selector,
        "algorithm": "Ed25519", "secretName": selector, "source": "Generated",
    });
    let mut key = DkimKey::new(selector, serde_json::from_value(spec).expect("good"));
    key.metadata.namespace = domain.metadata.namespace.clone();
    key.status = Some(DkimKeyStatus {
        phase: Some(phase),
        ..DkimKeyStatus::default()
    });
    key
}

fn sample_encrypted_key() -> KeyEncryptionOutcome {
    KeyEncryptionOutcome::Sealed(SealedSecret {
        key_id: "1".into(),
        nonce: vec![0; 12].into(),
        sealed: vec![1; 48].into(),
    })
}

fn compile_domains(domains: &[&RelayDomain], keys: &[DkimKey]) -> CompiledConfig {
    compile_with_seal_outcome(domains, keys, sample_encrypted_key)
}

fn compile_with_seal_outcome(
    domains: &[&RelayDomain],
    keys: &[DkimKey],
    sealed: fn() -> KeyEncryptionOutcome,
) -> CompiledConfig {
    let keys: Vec<EncryptedDkimKey<'_>> = keys
        .iter()
        .map(|object| EncryptedDkimKey {
            object,
            sealed: sealed(),
        })
        .collect();
    let cluster = sample_cluster();
    let declared = CompileInput {
        cluster: &cluster,
        domains,
        domain_results: &validate_domains(
            cluster_access(&cluster),
            domains,
            &NamespaceLabels::new(),
        ),
        labels: &NamespaceLabels::new(),
        keys: &keys,
        accounts: &[],
        pools: &[],
        credentials: &SmartHostCredentialsBySecret::new(),
        issuer: None,
        has_sealing_key: true,
        postmaster: None,
    };
    compile(declared).expect("a good cluster")
}

fn document_keys(compiled: &CompiledConfig) -> Vec<String> {
    compiled
        .documents
        .iter()
        .map(|document| document.key.to_string())
        .collect()
}

#[test]
fn rejected_domain_and_its_keys_are_not_sent() {
    let first = sample_domain(
        "a",
        "first",
        10,
        json!({"domain": "gmail.test", "outbound": {}}),
    );
    let second = sample_domain(
        "b",
        "second",
        20,
        json!({"domain": "gmail.test", "inbound": {}, "outbound": {}}),
    );
    let wide = sample_domain(
        "b",
        "wide",
        5,
        json!({"domain": "wide.test", "outbound": {"networks": ["192.0.2.0/24"]}}),
    );
    let keys = [
        sample_dkim_key(&first, "one", KeyPhase::Active),
        sample_dkim_key(&second, "two", KeyPhase::Active),
        sample_dkim_key(&wide, "three", KeyPhase::Active),
    ];
    let compiled = compile_domains(&[&first, &second, &wide], &keys);
    assert_eq!(
        document_keys(&compiled),
        [
            "RelayCluster/mail/postroad",
            "RelayDomain/a/first",
            "DkimKey/a/one"
        ]
    );
    assert!(matches!(
        compiled.domain_outcomes[1],
        Err(DomainClaimRejection::DomainConflict { .. })
    ));
    assert!(matches!(
        compiled.domain_outcomes[2],
        Err(DomainClaimRejection::NetworkNotAllowed { .. })
    ));
    assert_eq!(compiled.keys, [Some("DkimKey/a/one".into()), None, None]);
}

#[test]
fn key_distribution_follows_its_phase() {
    use resource::document::DkimKeyBody;
    let owner = sample_domain("a", "own", 1, json!({"domain": "own.test", "outbound": {}}));
    for (phase, expected) in [
        (KeyPhase::Pending, None),
        (KeyPhase::Published, Some(false)),
        (KeyPhase::Active, Some(true)),
        (KeyPhase::Retiring, None),
        (KeyPhase::Retired, None),
        (KeyPhase::Revoked, None),
        (KeyPhase::Failed, None),
    ] {
        let made = compile_domains(&[&owner], &[sample_dkim_key(&owner, "s", phase)]);
        let document = made
            .documents
            .iter()
            .find(|one| one.key.to_string() == "DkimKey/a/s");
        let active = document.map(|one| {
            let body: DkimKeyBody = prost::Message::decode(one.body.clone()).expect("its own");
            assert_eq!(one.audience, resource::DocumentAudience::Delivery);
            body.active
        });
        assert_eq!(active, expected, "{phase:?}");
    }
    let mut revoked = sample_dkim_key(&owner, "s", KeyPhase::Active);
    revoked.spec.revoked = Some(true);
    assert_eq!(
        compile_domains(&[&owner], &[revoked]).keys,
        [None],
        "before its phase says so"
    );
    let off = sample_domain(
        "a",
        "own",
        1,
        json!({"domain": "own.test", "outbound": {"dkim": {"mode": "Off"}}}),
    );
    assert_eq!(
        compile_domains(&[&off], &[sample_dkim_key(&off, "s", KeyPhase::Active)]).keys,
        [None]
    );
}

/// If the Secret with the cluster's sealing key (which encrypts DKIM keys for the nodes) is
/// deleted, nodes must keep their active DKIM keys.
#[test]
fn without_sealing_key_nodes_keep_only_live_keys() {
    let owner = sample_domain("a", "own", 1, json!({"domain": "own.test", "outbound": {}}));
    let mut revoked = sample_dkim_key(&owner, "r", KeyPhase::Active);
    revoked.spec.revoked = Some(true);
    let keys = [
        sample_dkim_key(&owner, "s", KeyPhase::Active),
        sample_dkim_key(&owner, "t", KeyPhase::Retiring),
        revoked,
    ];
    let made = compile_with_seal_outcome(&[&owner], &keys, || KeyEncryptionOutcome::KeepExisting);
    assert_eq!(
        document_keys(&made),
        ["RelayCluster/mail/postroad", "RelayDomain/a/own"]
    );
    let kept: Vec<&str> = made.kept_keys.iter().map(String::as_str).collect();
    assert_eq!(kept, ["DkimKey/a/s"]);
    assert_eq!(made.keys, [Some("DkimKey/a/s".into()), None, None]);
    let unreadable = compile_with_seal_outcome(&[&owner], &keys, || KeyEncryptionOutcome::Nothing);
    assert!(
        unreadable.kept_keys.is_empty(),
        "no other key signs in its place"
    );
    assert_eq!(unreadable.keys, [None, None, None]);
    assert!(compile_domains(&[&owner], &keys).kept_keys.is_empty());
}

#[test]
fn a_key_of_another_tenant_that_names_the_domain_is_not_sent() {
    let owner = sample_domain("a", "own", 1, json!({"domain": "own.test", "outbound": {}}));
    let mut stranger = sample_dkim_key(&owner, "s", KeyPhase::Active);
    stranger.metadata.namespace = Some("b".into());
    let mut liar = sample_dkim_key(&owner, "t", KeyPhase::Active);
    liar.spec.domain = "other.test".into();
    assert_eq!(
        compile_domains(&[&owner], &[stranger, liar]).keys,
        [None, None]
    );
}

/// A rejected domain's name must stay reserved. Otherwise the wildcard domain `*` could send as a
/// domain that was rejected only for a wrong network.
#[test]
fn rejected_domain_is_reserved_against_wildcards() {
    use resource::document::DomainBody;
    let all = sample_domain(
        "mail",
        "all",
        9,
        json!({"domain": "*", "outbound": {"networks": ["10.0.0.0/8"]}}),
    );
    let wide = sample_domain(
        "b",
        "wide",
        5,
        json!({"domain": "wide.test", "outbound": {"networks": ["192.0.2.0/24"]}}),
    );
    let made = compile_domains(&[&all, &wide], &[]);
    let held = made
        .documents
        .iter()
        .find(|one| is_domain_reservation(&one.key));
    let body: DomainBody =
        prost::Message::decode(held.expect("it is sent").body.clone()).expect("its own");
    assert_eq!(
        (body.domain.as_str(), body.tenant.as_str()),
        ("wide.test", "b")
    );
    assert!(body.inbound.is_none() && body.outbound.is_none());
    assert!(made.domain_outcomes[0].is_ok() && made.domain_outcomes[1].is_err());
}

/// The placeholder document that reserves a rejected domain's name must not replace the document
/// that still routes and signs its queued mail.
#[test]
fn queued_mail_of_rejected_domain_keeps_route_and_signature() {
    use resource::{Catalog, ConfigDocumentStore, Route, retire_domain_document};
    let all = sample_domain(
        "mail",
        "all",
        9,
        json!({"domain": "*", "outbound": {"networks": ["10.0.0.0/8"]}}),
    );
    let of_networks = |networks: serde_json::Value| {
        let inbound = json!({"targets": [{"host": "192.0.2.7"}]});
        let outbound = json!({"networks": networks});
        let spec = json!({"domain": "shop.test", "inbound": inbound, "outbound": outbound});
        sample_domain("b", "shop", 5, spec)
    };
    let good = compile_domains(&[&all, &of_networks(json!(["10.1.0.0/16"]))], &[]);
    let live = good.documents.iter();
    let mut live = live.filter(|one| one.key.to_string() == "RelayDomain/b/shop");
    let live = live.next().expect("it is sent");
    let bad = compile_domains(&[&all, &of_networks(json!(["192.0.2.0/24"]))], &[]);
    assert!(bad.domain_outcomes[1].is_err());
    // Simulate the config sync, which keeps a document that is no longer declared as "retired" for
    // queued mail.
    assert!(bad.documents.iter().all(|one| one.key != live.key));
    let retired = retire_domain_document(live.key.clone(), 2, &live.body, 7).expect("it is read");
    let mut documents = ConfigDocumentStore::default();
    let sent = bad.documents.iter().chain([&retired.document]);
    let rejected = documents.apply_changes(sent.map(|one| (one.key.clone(), one.body.clone())), []);
    assert!(rejected.is_empty(), "{rejected:?}");
    let catalog = documents.build_catalog(&Catalog::default());
    assert!(matches!(
        catalog.route_for_arrival_time("shop.test", 1),
        Route::Targets(_)
    ));
    assert!(
        catalog
            .dkim_settings()
            .iter()
            .any(|one| &*one.domain == "shop.test")
    );
    assert!(catalog.inbound_settings_for("shop.test").is_none());
}

#[test]
fn accepted_credentials_are_sent_and_unreadable_ones_kept() {
    let host = |secret: &str| json!([{"host": "smtp.test", "auth": {"secretName": secret}}]);
    let of = |namespace: &str, name: &str, networks: serde_json::Value| {
        let outbound = json!({"smartHosts": host(name), "networks": networks});
        let spec = json!({"domain": format!("{name}.test"), "outbound": outbound});
        sample_domain(namespace, name, 1, spec)
    };
    let good = of("a", "good", json!([]));
    let refused = of("a", "refused", json!(["192.0.2.0/24"]));
    let spec = json!({"egress": {"smartHosts": host("pool")}});
    let mut pool = DeliveryPool::new("out", serde_json::from_value(spec).expect("good"));
    pool.metadata.namespace = Some("mail".into());
    let KeyEncryptionOutcome::Sealed(sealed) = sample_encrypted_key() else {
        unreachable!("it is sealed");
    };
    let found = |found: SecretValue<SealedSecret>, has_seal: bool| {
        let name = |namespace: &str, secret: &str| (namespace.to_owned(), secret.to_owned());
        let credentials = SmartHostCredentialsBySecret::from([
            (name("a", "good"), SecretValue::Valid(sealed.clone())),
            (name("a", "refused"), SecretValue::Valid(sealed.clone())),
            (name("mail", "pool"), found),
        ]);
        let cluster = sample_cluster();
        let declared = CompileInput {
            cluster: &cluster,
            domains: &[&good, &refused],
            domain_results: &validate_domains(
                cluster_access(&cluster),
                &[&good, &refused],
                &NamespaceLabels::new(),
            ),
            labels: &NamespaceLabels::new(),
            keys: &[],
            accounts: &[],
            pools: &[&pool],
            credentials: &credentials,
            issuer: None,
            has_sealing_key: has_seal,
            postmaster: None,
        };
        let compiled = compile(declared).expect("a good cluster");
        let sent = document_keys(&compiled).into_iter();
        let sent: Vec<String> = sent.filter(|key| key.starts_with("Credential")).collect();
        let kept: Vec<String> = compiled.kept_keys.iter().cloned().collect();
        (sent, kept, compiled.lacks_sealing_key)
    };
    let (own, of_pool) = (
        "Credential/a/good".to_owned(),
        "Credential/mail/pool".to_owned(),
    );
    let both = vec![own.clone(), of_pool.clone()];
    assert_eq!(
        found(SecretValue::Valid(sealed.clone()), true),
        (both, vec![], false)
    );
    let unread = SecretValue::Unreadable("no".into(), None);
    assert_eq!(
        found(unread.clone(), true),
        (vec![own.clone()], vec![of_pool.clone()], false)
    );
    assert_eq!(
        found(unread, false),
        (vec![own.clone()], vec![of_pool], true)
    );
    assert_eq!(
        found(SecretValue::Missing("no".into()), true),
        (vec![own], vec![], false)
    );
}

#[test]
fn login_of_a_gateway_is_sent_to_the_nodes() {
    let gateway =
        json!({"protocol": "SOCKS5", "host": "gw.test", "port": 1080, "secretName": "gw"});
    let spec = json!({"egress": {"sources": [{"address": "192.0.2.1", "gateway": gateway}]}});
    let mut pool = DeliveryPool::new("out", serde_json::from_value(spec).expect("good"));
    pool.metadata.namespace = Some("mail".into());
    let KeyEncryptionOutcome::Sealed(sealed) = sample_encrypted_key() else {
        unreachable!("it is sealed");
    };
    let name = ("mail".to_owned(), "gw".to_owned());
    let declared = CompileInput {
        cluster: &sample_cluster(),
        domains: &[],
        domain_results: &[],
        labels: &NamespaceLabels::new(),
        keys: &[],
        accounts: &[],
        pools: &[&pool],
        credentials: &SmartHostCredentialsBySecret::from([(name, SecretValue::Valid(sealed))]),
        issuer: None,
        has_sealing_key: true,
        postmaster: None,
    };
    let compiled = compile(declared).expect("a good cluster");
    let mut keys = document_keys(&compiled).into_iter();
    assert!(keys.any(|key| key == "Credential/mail/gw"));
}

#[test]
fn token_issuer_is_sent_and_kept_while_unreadable() {
    let spec = json!({"serviceAccountName": "web", "senders": ["own.test"]});
    let mut account = SubmissionAccount::new("web", serde_json::from_value(spec).expect("good"));
    account.metadata.namespace = Some("a".into());
    let own = sample_domain("a", "own", 1, json!({"domain": "own.test", "outbound": {}}));
    let made = |issuer: Option<&SecretValue<ServiceAccountTokenIssuer>>| {
        let cluster = sample_cluster();
        let declared = CompileInput {
            cluster: &cluster,
            domains: &[&own],
            domain_results: &validate_domains(
                cluster_access(&cluster),
                &[&own],
                &NamespaceLabels::new(),
            ),
            labels: &NamespaceLabels::new(),
            keys: &[],
            accounts: &[(&account, None)],
            pools: &[],
            credentials: &SmartHostCredentialsBySecret::new(),
            issuer,
            has_sealing_key: true,
            postmaster: None,
        };
        compile(declared).expect("a good cluster")
    };
    let key = "TokenIssuer/mail/postroad".to_owned();
    let jwks = json!({"keys": [{"kty": "RSA", "kid": "1", "n": "AQAB", "e": "AQAB"}]});
    let issuer = ServiceAccountTokenIssuer {
        name: "https://kubernetes.default.svc".into(),
        jwks: jwks.to_string(),
    };
    let good = made(Some(&SecretValue::Valid(issuer)));
    assert!(document_keys(&good).contains(&key) && good.kept_keys.is_empty());
    assert_eq!(good.accounts[0].fault, None);
    let unknown = made(Some(&SecretValue::Unreadable("no answer".into(), None)));
    assert!(!document_keys(&unknown).contains(&key) && unknown.kept_keys.contains(&key));
    let fault = unknown.accounts[0].fault.as_ref().expect("it is said");
    assert_eq!(fault.1, "no answer");
    assert!(!unknown.lacks_sealing_key);
}
