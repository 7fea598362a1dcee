//! Tests for matching TLSA records against certificate chains, and for the precedence of DANE over
//! MTA-STS.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls_pki_types::{CertificateDer, UnixTime};
use tls_policy::dane::{Dane, DaneMismatch, Tlsa};
use tls_policy::sts::Policy;
use tls_policy::{TlsRequirement, TlsaStatus};

type TestCertificate = CertifiedIssuer<'static, KeyPair>;

fn issue_certificate(name: &str, is_ca: bool, by: Option<&TestCertificate>) -> TestCertificate {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let key = KeyPair::generate().unwrap();
    match by {
        Some(by) => CertifiedIssuer::signed_by(params, key, by).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

fn tlsa_record(usage: u8, selector: u8, matching: u8, data: &[u8]) -> Tlsa {
    Tlsa {
        usage,
        selector,
        matching,
        data: data.to_vec(),
    }
}

fn tlsa_for_certificate(usage: u8, certificate: &TestCertificate) -> Tlsa {
    tlsa_record(usage, 0, 1, digest(&SHA256, certificate.der()).as_ref())
}

fn verify_chain(records: &[Tlsa], chain: &[&TestCertificate]) -> Result<(), DaneMismatch> {
    let chain: Vec<CertificateDer> = chain.iter().map(|one| one.der().clone()).collect();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
    let dane = Dane::new("mx.a.test", "a.test", records.to_vec()).unwrap();
    dane.verify(&chain[0], &chain[1..], now)
}

#[test]
fn an_issuer_counts_only_with_a_valid_chain_to_it() {
    let root = issue_certificate("root.test", true, None);
    let middle = issue_certificate("middle.test", true, Some(&root));
    let own = issue_certificate("*.a.test", false, Some(&middle));
    let by_root = [tlsa_for_certificate(2, &root)];
    assert_eq!(verify_chain(&by_root, &[&own, &root, &middle]), Ok(()));
    assert_eq!(
        verify_chain(&[tlsa_for_certificate(2, &middle)], &[&own, &middle]),
        Ok(())
    );
    assert_eq!(
        verify_chain(&by_root, &[&own, &middle]),
        Err(DaneMismatch::NoMatch)
    );
    assert_eq!(
        verify_chain(&[tlsa_record(2, 0, 0, root.der())], &[&own, &middle]),
        Ok(())
    );

    let impostor = issue_certificate("root.test", true, None);
    let customer = issue_certificate("else.test", false, Some(&root));
    for issuer in [&impostor, &customer] {
        let forged = issue_certificate("mx.a.test", false, Some(issuer));
        let found = verify_chain(&by_root, &[&forged, issuer, &root]);
        assert!(matches!(found, Err(DaneMismatch::Chain(_))), "{found:?}");
    }
}

#[test]
fn each_usage_matches_only_its_chain_position() {
    let root = issue_certificate("root.test", true, None);
    let own = issue_certificate("mx.a.test", false, Some(&root));
    for record in [
        tlsa_for_certificate(3, &root),
        tlsa_for_certificate(2, &own),
    ] {
        assert_eq!(
            verify_chain(&[record], &[&own, &root]),
            Err(DaneMismatch::NoMatch)
        );
    }
}

#[test]
fn valid_stronger_digest_supersedes_weaker_of_same_kind() {
    let own = issue_certificate("else.test", false, None);
    let beside = |other| verify_chain(&[tlsa_for_certificate(3, &own), other], &[&own]);
    assert_eq!(
        beside(tlsa_record(3, 0, 2, &[0; 64])),
        Err(DaneMismatch::NoMatch)
    );
    assert_eq!(beside(tlsa_record(3, 0, 2, &[0; 63])), Ok(()));
    assert_eq!(beside(tlsa_record(3, 1, 2, &[0; 64])), Ok(()));
    assert_eq!(
        verify_chain(
            &[
                tlsa_record(3, 0, 0, own.der()),
                tlsa_record(3, 0, 2, &[0; 64])
            ],
            &[&own]
        ),
        Ok(())
    );
}

#[test]
fn records_of_other_kinds_are_unusable() {
    for (usage, selector, matching, length) in [
        (0, 0, 1, 32),
        (1, 1, 1, 32),
        (4, 1, 1, 32),
        (3, 2, 1, 32),
        (3, 1, 3, 32),
        (3, 1, 1, 31),
        (3, 1, 0, 0),
    ] {
        let record = tlsa_record(usage, selector, matching, &vec![0; length]);
        assert_eq!(
            Dane::new("mx.a.test", "a.test", vec![record.clone()]),
            None,
            "{record:?}"
        );
    }
}

#[test]
fn requirements_differ_by_domain_only_for_dane_ta() {
    let of = |domain, usage| Dane::new("mx.test", domain, vec![tlsa_record(usage, 1, 1, &[0; 32])]);
    assert_eq!(of("a.test", 3), of("b.test", 3));
    assert_ne!(of("a.test", 2), of("b.test", 2));
}

#[test]
fn dane_takes_precedence_over_mta_sts() {
    let dane = Dane::new("mx.test", "a.test", vec![tlsa_record(3, 1, 1, &[0; 32])]).unwrap();
    let of = |tlsa, mode: &str, mx: &str| {
        let text = format!("version: STSv1\nmode: {mode}\nmx: {mx}\nmax_age: 1");
        TlsRequirement::for_host(
            "mx.test",
            tlsa,
            Some(&Policy::parse(text.as_bytes()).unwrap()),
        )
    };
    let usable = TlsaStatus::Usable(dane.clone());
    for (tlsa, mode, mx, expected) in [
        (
            usable,
            "enforce",
            "else.test",
            TlsRequirement::Dane(dane.into()),
        ),
        (
            TlsaStatus::Unknown,
            "enforce",
            "mx.test",
            TlsRequirement::Unknown,
        ),
        (
            TlsaStatus::Unusable,
            "enforce",
            "mx.test",
            TlsRequirement::Certificate,
        ),
        (
            TlsaStatus::Unusable,
            "testing",
            "mx.test",
            TlsRequirement::Encryption,
        ),
        (
            TlsaStatus::Nothing,
            "enforce",
            "else.test",
            TlsRequirement::Unlisted,
        ),
        (
            TlsaStatus::Nothing,
            "testing",
            "else.test",
            TlsRequirement::Testing { is_listed: false },
        ),
        (
            TlsaStatus::Nothing,
            "none",
            "mx.test",
            TlsRequirement::Nothing,
        ),
    ] {
        assert_eq!(of(tlsa, mode, mx), expected);
    }
}
