//! Tests which certificate an edge pool gets, and the resulting status.

use resource::{EdgePoolStatus, RelayClusterSpec};
use serde_json::Value;

use super::*;

fn edge_pool_with_tls(tls: Value) -> EdgePool {
    let listener = json!({"name": "smtp", "protocol": "SMTP", "port": 25, "tls": tls});
    EdgePool::new(
        "front",
        serde_json::from_value(json!({"listeners": [listener]})).unwrap(),
    )
}

fn default_cluster() -> RelayCluster {
    RelayCluster::new("postroad", RelayClusterSpec::default())
}

#[test]
fn self_signed_cert_is_default_only_for_new_pools() {
    let mut plain = edge_pool_with_tls(Value::Null);
    plain.metadata.uid = Some("owner".into());
    assert!(wants_self_signed(&plain, None));
    for added in [None, Some("made")] {
        let built = edge::build_deployment(
            &pool_for_nodes(&plain, added),
            &default_cluster(),
            &edge::pool_identity(&plain, "mail"),
            "image:1",
            "q:7100",
        );
        let mounted = mounted_tls_secret_names(&serde_json::from_value(built).unwrap());
        assert_eq!(wants_self_signed(&plain, Some(&mounted)), added.is_some());
    }
    plain.status = Some(EdgePoolStatus {
        listeners: listener_statuses(&plain, &BTreeMap::new()),
        ..EdgePoolStatus::default()
    });
    assert!(
        !wants_self_signed(&plain, None),
        "its Deployment was deleted"
    );
    plain.spec.self_signed_certificate = Some(true);
    assert!(wants_self_signed(&plain, Some(&[])));
    plain.spec.self_signed_certificate = Some(false);
    assert!(!wants_self_signed(&plain, Some(&["made".into()])));
    assert!(!wants_self_signed(
        &edge_pool_with_tls(json!({"mode": "Disabled"})),
        None
    ));
    assert!(!wants_self_signed(
        &edge_pool_with_tls(json!({"secretNames": ["a"]})),
        None
    ));
    assert!(wants_self_signed(
        &edge_pool_with_tls(json!({"mode": "Required", "issuerRef": {"name": "ca"}})),
        Some(&[])
    ));
}

#[test]
fn nodes_get_secret_names_but_no_operator_only_fields() {
    let mut declared =
        edge_pool_with_tls(json!({"issuerRef": {"name": "ca"}, "secretNames": ["a"]}));
    declared.spec.self_signed_certificate = Some(true);
    let spec = json!(pool_for_nodes(&declared, Some("issued")).spec);
    assert_eq!(
        spec["listeners"][0]["tls"],
        json!({"secretNames": ["issued", "a"]})
    );
    assert!(spec.get("selfSignedCertificate").is_none());
    assert_eq!(
        pool_for_nodes(&edge_pool_with_tls(Value::Null), None),
        edge_pool_with_tls(Value::Null)
    );
}

#[test]
fn the_hostname_is_that_of_the_pool_the_cluster_or_the_service() {
    let (mut pool, mut cluster) = (edge_pool_with_tls(Value::Null), default_cluster());
    let name = edge::pool_identity(&pool, "mail");
    assert_eq!(
        certificate_host_names(&pool, &cluster, &name)[0],
        "front-edge.mail.svc"
    );
    cluster.spec.hostname = Some("Mail.Bücher.example.".into());
    assert_eq!(
        certificate_host_names(&pool, &cluster, &name)[0],
        "mail.xn--bcher-kva.example"
    );
    pool.spec.hostname = Some("mx.example.org".into());
    assert_eq!(
        certificate_host_names(&pool, &cluster, &name)[0],
        "mx.example.org"
    );
}

#[test]
fn listener_status_has_earliest_expiry() {
    let pool = edge_pool_with_tls(json!({"secretNames": ["a", "b", "gone"]}));
    let at = |second| Timestamp::from_second(second).expect("a time");
    let ends = [("a".to_owned(), at(86_400)), ("b".to_owned(), at(60))];
    let statuses = listener_statuses(&pool, &ends.into());
    assert_eq!(
        statuses[0].certificate_not_after.as_deref(),
        Some("1970-01-01T00:01:00Z")
    );
}

#[test]
fn status_names_missing_certificates() {
    let provided = |tls| ResolvedCertificates {
        pool: edge_pool_with_tls(tls),
        self_signed: None,
        pending_reason: None,
    };
    assert_eq!(
        certificates_ready_reason(&provided(Value::Null), &[]).0,
        Reason::SelfSigned
    );
    assert_eq!(
        certificates_ready_reason(&provided(json!({"mode": "Disabled"})), &[]).0,
        Reason::AsDeclared
    );
    let mut named = provided(json!({"secretNames": ["a"]}));
    assert_eq!(certificates_ready_reason(&named, &[]).0, Reason::AsDeclared);
    assert!(
        certificates_ready_reason(&named, &["a".into()])
            .1
            .ends_with(": a")
    );
    named.self_signed = Some("a".into());
    assert_eq!(certificates_ready_reason(&named, &[]).0, Reason::SelfSigned);
    named.pending_reason = Some("why".into());
    assert_eq!(
        certificates_ready_reason(&named, &[]).0,
        Reason::CertificateMissing
    );
}
