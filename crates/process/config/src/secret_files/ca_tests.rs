//! Tests of CA bundles stored in files.

use std::fs;
use std::time::{Duration, SystemTime};

use super::*;

const DOMAIN: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: shop}
spec: {domain: shop.example, inbound: {targets: [{host: a.test, tls: Required, caSecretName: ca}]}}
";

#[test]
fn bundle_is_read_in_any_encoding_and_last_good_one_is_kept() {
    let lifetime = Duration::from_secs(24 * 60 * 60);
    let pair = rpc::pki::generate_ca("test", SystemTime::now(), lifetime).unwrap();
    let der = keys::parse_certificates(pair.certificate.as_bytes())
        .unwrap()
        .remove(0)
        .der;
    let expected = Some(CaBundle::from([der]));
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secrets/ca");
    fs::create_dir_all(&secret).unwrap();
    let mut secrets = SecretReader::new(dir.path(), b"");
    let mut load = || {
        let mut compiled = resource::compile_dir(vec![("a.yaml".into(), DOMAIN.into())]).unwrap();
        let faults = secrets.read(&mut compiled).faults.concat();
        (compiled.to_catalog().ca_bundle("shop/ca").cloned(), faults)
    };
    let (bundle, fault) = load();
    assert!(
        bundle.is_none() && fault.contains("has no `ca.crt`"),
        "{fault}"
    );

    let windows = format!("\u{feff}{}", pair.certificate.replace('\n', "\r\n"));
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let with_key = format!("{}{}", pair.key, pair.certificate);
    for file in [windows.into_bytes(), utf16, with_key.into_bytes()] {
        fs::write(secret.join(CA_BUNDLE_FILE_NAME), file).unwrap();
        assert_eq!(load(), (expected.clone(), String::new()));
    }
    assert_eq!(file_stamps(dir.path()).len(), 1);

    for (file, error) in [
        (
            pair.key.clone(),
            "contains only a private key; expected a certificate",
        ),
        (pair.certificate.repeat(200), "more than 32 KiB"),
    ] {
        fs::write(secret.join(CA_BUNDLE_FILE_NAME), file).unwrap();
        let (bundle, fault) = load();
        assert!(bundle == expected && fault.contains(error), "{fault}");
    }
    fs::remove_dir_all(&secret).unwrap();
    assert_eq!(load().0, None);
}
