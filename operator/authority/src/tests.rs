//! Tests CA imports and rotations with real certificates and the nodes' TLS loader.

use std::fs;
use std::time::{Duration, SystemTime};

use metrics_exporter_prometheus::PrometheusBuilder;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rpc::pki::{self, CertificateAndKey};
use rpc::tls::verify_leaf;
use rpc::{NodeTls, Role};

use crate::*;

const CLUSTER: &str = "postroad.mail";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a 90-day CA that was generated `age` days ago.
fn generated(age: u32) -> Ca {
    Ca::generate(CLUSTER, SystemTime::now() - DAY * age, DAY * 90).unwrap()
}

fn stable(signer: Ca) -> CaState {
    CaState {
        signer,
        phase: Phase::Stable,
        request: None,
    }
}

fn leaf_of(ca: &CertificateAndKey) -> CertificateAndKey {
    pki::make_leaf(ca, Role::Queue, "1", SystemTime::now(), DAY).unwrap()
}

fn entries(all: &[(&str, &str)]) -> SecretData {
    all.iter()
        .map(|&(name, text)| (name.to_owned(), text.as_bytes().to_vec()))
        .collect()
}

fn import(certificate: &str, key: &str) -> Result<Ca, crate::ImportError> {
    Ca::import(
        &entries(&[("ca.crt", certificate), ("ca.key", key)]),
        CLUSTER,
        SystemTime::now(),
    )
}

/// Returns a root CA and its intermediate.
fn root_and_intermediate() -> [CertificateAndKey; 2] {
    let [(root, root_key), (below, key)] = ["Root", "Mail"].map(|name| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        (
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap(),
        )
    });
    let first = CertificateAndKey {
        certificate: root.self_signed(&root_key).unwrap().pem(),
        key: root_key.serialize_pem(),
    };
    let signed = below.signed_by(&key, &Issuer::new(root, root_key)).unwrap();
    [
        first,
        CertificateAndKey {
            certificate: signed.pem(),
            key: key.serialize_pem(),
        },
    ]
}

/// Returns a node that has loaded these files while its Secret holds `stored`. With `older`, the
/// node reports no hashes.
fn node(bundle: &str, leaf: &CertificateAndKey, stored: &CertificateAndKey, older: bool) -> Node {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("ca.crt", bundle),
        ("tls.crt", leaf.certificate.as_str()),
        ("tls.key", leaf.key.as_str()),
    ] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let recorder = PrometheusBuilder::new().build_recorder();
    let tls = metrics::with_local_recorder(&recorder, || NodeTls::load(dir.path())).unwrap();
    assert_eq!(tls.identity().cluster, CLUSTER);
    let mut loaded = LoadedCerts::parse(&recorder.handle().render()).unwrap();
    if older {
        (loaded.bundle.hash, loaded.leaf.hash) = (None, None);
    }
    let mark = CertFingerprint::from_leaf_pem(stored.certificate.as_bytes()).unwrap();
    Node {
        name: "pod".into(),
        leaf: Some(Leaf {
            mark,
            by_signer: true,
        }),
        report: NodeReport::Loaded(loaded),
    }
}

/// Round-trips the state through its stored form, then decides the next step.
fn step(state: &CaState, node: Node) -> Step {
    let written = state
        .encode()
        .into_iter()
        .filter_map(|(name, text)| Some((name, text?)));
    let read = CaState::decode(&entries(&written.collect::<Vec<_>>())).unwrap();
    assert_eq!(read, *state);
    decide(&read, &Source::Generated, None, &[node], 0)
}

#[test]
fn each_step_waits_for_nodes_even_after_ca_expiry() {
    let [_, own] = root_and_intermediate();
    let wait = Step::Wait(vec![("pod".into(), Obstacle::NotLoaded)]);
    for next in [generated(0), import(&own.certificate, &own.key).unwrap()] {
        let before = stable(generated(100));
        let state = before.begin(next, Some("1"));
        let (old, both) = (leaf_of(&state.pair()), state.bundle());
        assert_eq!(
            first_certificate(&state.pair().certificate),
            before.bundle().trim()
        );
        for older in [false, true] {
            assert_eq!(
                step(&state, node(&before.bundle(), &old, &old, older)),
                wait
            );
            assert_eq!(step(&state, node(&both, &old, &old, older)), Step::Advance);
        }
        let state = state.advance();
        let new = leaf_of(&state.pair());
        assert_eq!(step(&state, node(&both, &old, &new, false)), wait);
        assert_eq!(step(&state, node(&both, &new, &new, false)), Step::Advance);
        let state = state.advance();
        assert_eq!(step(&state, node(&both, &new, &new, false)), wait);
        assert_eq!(
            step(&state, node(&state.bundle(), &new, &new, false)),
            Step::Advance
        );
        assert!(verify_leaf(&state.bundle(), &old.certificate, SystemTime::now()).is_err());
    }
}

#[test]
fn an_older_node_cannot_acknowledge_a_ca_with_the_same_expiry() {
    let now = SystemTime::now();
    let [first, second] = [(); 2].map(|()| Ca::generate(CLUSTER, now, DAY).unwrap());
    let before = stable(first);
    let leaf = leaf_of(&before.pair());
    let found = step(
        &before.begin(second, None),
        node(&before.bundle(), &leaf, &leaf, true),
    );
    assert_eq!(found, Step::Wait(vec![("pod".into(), Obstacle::Ambiguous)]));
}

#[test]
fn time_a_new_request_or_another_source_starts_a_rotation() {
    let mut state = stable(generated(0));
    state.request = Some("1".into());
    let with_days_left = |days: i64, request: Option<&str>| {
        decide(
            &state,
            &Source::Generated,
            request,
            &[],
            state.signer.not_after - days * 86_400,
        )
    };
    assert_eq!(with_days_left(31, None), Step::Rest);
    assert_eq!(with_days_left(31, Some("1")), Step::Rest);
    assert_eq!(with_days_left(31, Some("2")), Step::Generate);
    assert_eq!(with_days_left(30, None), Step::Generate);
    let [root, _] = root_and_intermediate();
    let own = import(&root.certificate, &root.key).unwrap();
    let source = Source::Imported(own.clone());
    assert_eq!(
        decide(&state, &source, None, &[], 0),
        Step::Import(own.clone())
    );
    let state = stable(own);
    for kept in [source, Source::Unusable(String::new())] {
        assert_eq!(decide(&state, &kept, Some("2"), &[], i64::MAX), Step::Rest);
    }
    assert_eq!(
        decide(&state, &Source::Generated, None, &[], 0),
        Step::Generate
    );
}

#[test]
fn importing_a_chain_trusts_only_the_intermediate() {
    let [root, own] = root_and_intermediate();
    let plain = import(&own.certificate, &own.key).unwrap();
    let chain = format!("\u{feff}{}{}", root.certificate, own.certificate).replace('\n', "\r\n");
    let secret = entries(&[
        ("tls.crt", chain.as_str()),
        ("tls.key", own.key.as_str()),
        ("ca.crt", root.certificate.as_str()),
    ]);
    assert_eq!(
        Ca::import(&secret, CLUSTER, SystemTime::now()).unwrap(),
        plain
    );
    let stranger = leaf_of(&stable(import(&root.certificate, &root.key).unwrap()).pair());
    assert!(verify_leaf(&plain.certificate, &stranger.certificate, SystemTime::now()).is_err());
}

#[test]
fn a_ca_that_cannot_be_used_is_refused_with_the_cause() {
    let (good, expired) = (generated(0), generated(100));
    let early = Ca::generate(CLUSTER, SystemTime::now() + DAY, DAY).unwrap();
    let leaf = leaf_of(&stable(good.clone()).pair());
    for (outcome, cause) in [
        (
            Ca::import(&SecretData::new(), CLUSTER, SystemTime::now()),
            "needs tls.crt",
        ),
        (import(&good.key, &good.key), "ca.crt: "),
        (import(&good.certificate, ""), "ca.key: "),
        (
            import(&good.certificate, &expired.key),
            "belongs to no certificate",
        ),
        (import(&leaf.certificate, &leaf.key), "is not a CA"),
        (import(&expired.certificate, &expired.key), "has expired"),
        (import(&early.certificate, &early.key), "not valid yet"),
    ] {
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn self_signed_cert_renews_on_name_change_or_near_expiry() {
    let names = ["mail.example.org".to_owned(), "postroad-edge".to_owned()];
    let made = self_signed::generate(&names, SystemTime::now()).unwrap();
    let pem = made.certificate.as_bytes();
    let end = pki::not_after(pem).unwrap();
    assert!(self_signed::is_current(pem, &names, end - 91 * 86_400));
    assert!(!self_signed::is_current(pem, &names, end - 89 * 86_400));
    assert!(!self_signed::is_current(pem, &names[1..], 0));
}

#[test]
fn the_self_signed_pair_holds_an_ecdsa_and_an_rsa_certificate() {
    let names = ["mail.example.org".to_owned()];
    let made = self_signed::generate(&names, SystemTime::now()).unwrap();
    let private = keys::private_keys(made.key.as_bytes());
    let kinds: Vec<_> = private.iter().map(keys::PrivateKey::kind).collect();
    assert_eq!(
        kinds,
        [keys::KeyAlgorithm::Ec, keys::KeyAlgorithm::Rsa(2048)]
    );
    let certificates = keys::certificates(made.certificate.as_bytes()).unwrap();
    assert_eq!(certificates.len(), 2);
    for certificate in certificates {
        assert!(certificate.is_self_signed() && certificate.names == names);
    }
}
