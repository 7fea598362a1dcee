//! Tests for loading certificate directories written by hand or by the kubelet.

use std::os::unix::fs::symlink;

use super::*;

/// A self-signed certificate for `names`, and its key, in PEM.
fn made(names: &[&str]) -> (String, String) {
    let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
    let made = rcgen::generate_simple_self_signed(names).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

fn write(dir: &Path, (certificate, key): &(String, String)) {
    std::fs::create_dir_all(dir).unwrap();
    std::fs::write(dir.join("tls.crt"), certificate).unwrap();
    std::fs::write(dir.join("tls.key"), key).unwrap();
}

/// Writes a pair as the kubelet writes a Secret: symlinks through `..data`, swapped by one rename.
fn mount(dir: &Path, version: &str, pair: &(String, String)) {
    let hidden = dir.join(format!("..{version}"));
    write(&hidden, pair);
    for name in ["tls.crt", "tls.key"] {
        let _ = symlink(Path::new("..data").join(name), dir.join(name));
    }
    let turned = dir.join("..data_tmp");
    symlink(format!("..{version}"), &turned).unwrap();
    std::fs::rename(turned, dir.join("..data")).unwrap();
}

fn chosen(certificates: &Certificates, name: Option<&str>) -> String {
    let set = certificates.set();
    set.choose(name).expect("a certificate").names.join(",")
}

#[test]
fn exact_names_come_before_wildcards_and_the_default_takes_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    for (name, names) in [
        ("a", &["mx.example.org"][..]),
        ("b", &["*.example.org", "example.org"]),
        ("c", &["MX.Example.NET"]),
    ] {
        write(&dir.path().join(name), &made(names));
    }
    let certificates = Certificates::load(dir.path(), Some("c")).unwrap();
    for (requested, expected) in [
        (Some("mx.example.org"), "mx.example.org"),
        (Some("other.example.org"), "*.example.org,example.org"),
        (Some("example.org"), "*.example.org,example.org"),
        (Some("a.b.example.org"), "mx.example.net"),
        (Some("MX.example.net"), "mx.example.net"),
        (Some("unknown.test"), "mx.example.net"),
        (None, "mx.example.net"),
    ] {
        assert_eq!(chosen(&certificates, requested), expected, "{requested:?}");
    }
    let without = Certificates::load(dir.path(), None).unwrap();
    assert_eq!(
        chosen(&without, None),
        "mx.example.org",
        "the first by name"
    );
    write(dir.path(), &made(&["itself.test"]));
    let itself = Certificates::load(dir.path(), None).unwrap();
    assert_eq!(chosen(&itself, None), "itself.test");
}

#[test]
fn kubelet_symlink_swap_triggers_reload() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::create_dir(&secret).unwrap();
    mount(&secret, "1", &made(&["one.test"]));
    let certificates = Certificates::load(dir.path(), None).unwrap();
    let (seen, again) = certificates.poll(Some(certificates.loaded.clone()), false, unix_now());
    assert_eq!(seen.as_ref(), Some(&certificates.loaded));
    assert!(!again);

    mount(&secret, "2", &made(&["two.test"]));
    certificates.poll(seen, false, unix_now());
    assert_eq!(chosen(&certificates, None), "two.test");
}

/// An I/O error must be retried even if no file changes.
#[test]
fn a_pair_that_could_not_be_read_is_tried_again() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), &made(&["old.test"]));
    let certificates = Certificates::load(dir.path(), None).unwrap();
    // Reading a directory as a file always fails.
    std::fs::remove_file(dir.path().join("tls.key")).unwrap();
    std::fs::create_dir(dir.path().join("tls.key")).unwrap();
    let (seen, again) = certificates.poll(None, false, unix_now());
    certificates.poll(seen, again, unix_now());
    assert_eq!(certificates.set().unreadable_dirs, [dir.path()]);
    assert_eq!(chosen(&certificates, None), "old.test");

    // The key is readable again, but the stamps appear unchanged.
    std::fs::remove_dir(dir.path().join("tls.key")).unwrap();
    write(dir.path(), &made(&["new.test"]));
    let seen = stamps(dir.path()).unwrap();
    certificates.poll(Some(seen), false, unix_now());
    assert_eq!(chosen(&certificates, None), "new.test");
    assert!(certificates.set().unreadable_dirs.is_empty());
}

#[test]
fn bad_pair_keeps_previous_and_others_still_reload() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    write(&a, &made(&["a.test"]));
    write(&b, &made(&["b.test"]));
    let certificates = Certificates::load(dir.path(), None).unwrap();

    let (newer, other) = (made(&["new.a.test"]), made(&["other.test"]));
    let bad = [
        (newer.0.clone(), other.1.clone()),
        (newer.0.clone(), String::new()),
        ("no PEM".into(), newer.1.clone()),
    ];
    for (n, pair) in bad.iter().enumerate() {
        write(&a, pair);
        let name = format!("{n}.b.test");
        write(&b, &made(&[&name]));
        let (seen, again) = certificates.poll(None, false, unix_now());
        assert!(again, "looked at again before anybody is told");
        let (_, again) = certificates.poll(seen, again, unix_now());
        assert!(!again, "told once");
        assert_eq!(chosen(&certificates, Some("a.test")), "a.test");
        assert_eq!(chosen(&certificates, Some(&name)), name);
    }
    let (_, faults) = certificates.read(
        &stamps(dir.path()).unwrap(),
        &certificates.set(),
        unix_now(),
    );
    let fault = &faults["a"];
    assert!(
        fault.contains("a/tls.crt holds neither a key nor a certificate"),
        "{fault}"
    );

    write(&a, &newer);
    certificates.poll(None, false, unix_now());
    assert_eq!(chosen(&certificates, Some("new.a.test")), "new.a.test");
}

#[test]
fn removed_pair_is_dropped_unless_last() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    write(&a, &made(&["a.test"]));
    write(&b, &made(&["b.test"]));
    let certificates = Certificates::load(dir.path(), None).unwrap();
    std::fs::remove_dir_all(a).unwrap();
    certificates.poll(None, false, unix_now());
    assert_eq!(chosen(&certificates, Some("a.test")), "b.test");
    std::fs::remove_dir_all(b).unwrap();
    certificates.poll(None, false, unix_now());
    assert_eq!(chosen(&certificates, Some("a.test")), "b.test");
}

#[test]
fn a_directory_without_a_usable_pair_is_an_error_that_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let error_text = |dir: &Path| Certificates::load(dir, None).unwrap_err().to_string();
    assert!(error_text(&dir.path().join("absent")).contains("--tls names a directory"));
    assert!(error_text(dir.path()).contains("it holds no tls.crt with a tls.key"));
    write(dir.path(), &(made(&["a.test"]).0, made(&["b.test"]).1));
    let text = error_text(dir.path());
    assert!(text.contains("does not fit tls.crt"), "{text}");
}

const DAY: i64 = 24 * 60 * 60;

/// Generates a key and a certificate for `name`, valid for `days` relative to now, signed by
/// `issuer` or self-signed.
fn generate_certificate(
    name: &str,
    days: std::ops::Range<i64>,
    issuer: Option<&rcgen::Issuer<'static, rcgen::KeyPair>>,
) -> (String, rcgen::KeyPair) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    let at = |days: i64| {
        let seconds = u64::try_from(unix_now() + days * DAY).unwrap();
        std::time::UNIX_EPOCH + Duration::from_secs(seconds)
    };
    (params.not_before, params.not_after) = (at(days.start).into(), at(days.end).into());
    let made = match issuer {
        Some(issuer) => params.signed_by(&key, issuer),
        None => params.self_signed(&key),
    };
    (made.unwrap().pem(), key)
}

fn valid(name: &str, days: std::ops::Range<i64>) -> (String, String) {
    let (certificate, key) = generate_certificate(name, days, None);
    (certificate, key.serialize_pem())
}

/// Generates a root or intermediate CA and returns its certificate and signer.
fn authority(
    name: &str,
    issuer: Option<&rcgen::Issuer<'static, rcgen::KeyPair>>,
) -> (String, rcgen::Issuer<'static, rcgen::KeyPair>) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    let made = match issuer {
        Some(issuer) => params.signed_by(&key, issuer),
        None => params.self_signed(&key),
    };
    (made.unwrap().pem(), rcgen::Issuer::new(params, key))
}

#[test]
fn expired_or_future_certificate_does_not_replace_valid_one() {
    for (days, fault) in [
        (-9..-2, "it expired 2 days ago"),
        (2..9, "not valid for another"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let pair = dir.path().join("a");
        write(&pair, &valid("old.test", -1..1));
        let certificates = Certificates::load(dir.path(), None).unwrap();
        write(&pair, &valid("new.test", days.clone()));
        let (seen, again) = certificates.poll(None, false, unix_now());
        certificates.poll(seen.clone(), again, unix_now());
        assert_eq!(chosen(&certificates, None), "old.test");
        let (_, faults) = certificates.read(&certificates.loaded, &certificates.set(), unix_now());
        assert!(
            faults["a"].contains("a/tls.crt: ") && faults["a"].contains(fault),
            "{faults:?}"
        );
        // Without any change of a file.
        certificates.poll(seen, false, unix_now() + 3 * DAY);
        assert_eq!(chosen(&certificates, None), "new.test");
    }
}

#[test]
fn flaws_are_detected_at_startup_and_on_expiry() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("a"), &valid("mx.test", -9..-2));
    write(&dir.path().join("b"), &valid("mx.test", -1..1));
    let certificates = Certificates::load(dir.path(), None).unwrap();
    let flaws = || certificates.set().flaws.keys().cloned().collect::<Vec<_>>();
    assert_eq!(flaws(), ["a"]);
    let served = |name| {
        certificates
            .set()
            .choose(name)
            .unwrap()
            .is_valid(unix_now())
    };
    assert!(
        served(Some("mx.test")) && served(None),
        "the valid one of two"
    );
    let seen = Some(certificates.loaded.clone());
    certificates.poll(seen.clone(), false, unix_now() + DAY / 2);
    assert_eq!(flaws(), ["a"]);
    certificates.poll(seen, false, unix_now() + 2 * DAY);
    assert_eq!(flaws(), ["a", "b"]);
}

#[test]
fn a_chain_is_sorted_and_a_missing_part_is_named() {
    let (root, root_signs) = authority("Our Root", None);
    let (middle, middle_signs) = authority("Our Issuing CA", Some(&root_signs));
    let (own, key) = generate_certificate("mx.test", -1..1, Some(&middle_signs));
    let dir = tempfile::tempdir().unwrap();
    let read = |chain: &[&str]| {
        write(dir.path(), &(chain.concat(), key.serialize_pem()));
        let pair = CertificatePair::read(dir.path()).unwrap();
        let sent = pair
            .key
            .cert
            .iter()
            .map(|one| keys::Certificate::from_der(one).unwrap().subject);
        (sent.collect::<Vec<_>>().join(", "), pair.flaw(unix_now()))
    };
    let lacks = |name: &str| Some(Flaw::Incomplete(name.to_owned()));
    let whole = "mx.test, Our Issuing CA, Our Root";
    for chain in [
        [&own, &middle, &root],
        [&root, &middle, &own],
        [&middle, &own, &root],
    ] {
        assert_eq!(read(&chain.map(String::as_str)), (whole.into(), None));
    }
    assert_eq!(read(&[&own]), ("mx.test".into(), lacks("Our Issuing CA")));
    assert_eq!(read(&[&own, &middle]).1, lacks("Our Root"));
    // A root in `ca.crt` is assumed to be trusted by clients.
    std::fs::write(dir.path().join("ca.crt"), &root).unwrap();
    assert_eq!(
        read(&[&middle, &own]),
        ("mx.test, Our Issuing CA".into(), None)
    );
    assert_eq!(read(&[&own]).1, lacks("Our Issuing CA"));
}

#[test]
fn a_key_of_openssl_is_used_however_it_was_saved() {
    // `openssl ecparam -name prime256v1 -genkey -noout`
    const SEC1: &str = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIKTKiz9gVG9BvhEG+cGDl80RNdp8HtaImSDlYNwmIwj5oAoGCCqGSM49\nAwEHoUQDQgAEfHWfcM8TysEMY5z5p7BFzCZxlvA/NORFDUM9BYRVQ+siRyNRxDPj\nAn/hAxOf3x/BQpp8Kwe+pIYVoZxS36HZhg==\n-----END EC PRIVATE KEY-----\n";
    let key = keys::private_key(SEC1.as_bytes()).unwrap();
    let key = rcgen::KeyPair::from_pem(&key.pem()).unwrap();
    let params = rcgen::CertificateParams::new(vec!["mx.test".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let dir = tempfile::tempdir().unwrap();
    for key in [
        SEC1.to_owned(),
        SEC1.replace('\n', "\\n"),
        SEC1.replace('\n', ""),
    ] {
        write(dir.path(), &(certificate.replace('\n', "\r\n"), key));
        assert_eq!(
            CertificatePair::read(dir.path()).unwrap().names,
            ["mx.test"]
        );
    }
}
