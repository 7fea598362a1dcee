//! Real handshakes, in memory, between the client configurations and a rustls server.

use std::process::Command;
use std::sync::Arc;
use std::{env, fs, io};

use net::tls::{CertificateRejection, TlsClientConfigs, TlsConfigCache};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConnection, Connection, HandshakeKind, ServerConfig, ServerConnection,
    SupportedProtocolVersion,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// An X.509 version 1 certificate for `old.test`, valid for a century, and its key.
const X509_V1_PEM: &str = "\
-----BEGIN CERTIFICATE-----
MIIBIjCByQIUDRX1DvyYtEG5PbGp5Pu7q8pEtLUwCgYIKoZIzj0EAwIwEzERMA8G
A1UEAwwIb2xkLnRlc3QwIBcNMjAwMTAxMDAwMDAwWhgPMjEyNjEyMDMwOTQ0MzRa
MBMxETAPBgNVBAMMCG9sZC50ZXN0MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE
8aTYsg6PzYChfiiCXyK/Apzks+wccKITu58Q93DIS2A4YWPr0iGiWAEWg1xt9wrZ
33tthTBatqX1KnJ6bP+k5zAKBggqhkjOPQQDAgNIADBFAiEApKFCP8fyaYB/bAma
AULVtcKSPi0tI7UwRrlh+AqEawoCIB7qWfvXIX8iOV3oDvwt/41ZrcS+DYe5QcxR
2/Dnm3LW
-----END CERTIFICATE-----
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgsdkic3t/f3gME5K8
V4eWTWHM8Mg2g7OxF0O5BMlQZ1yhRANCAATxpNiyDo/NgKF+KIJfIr8CnOSz7Bxw
ohO7nxD3cMhLYDhhY+vSIaJYARaDXG33Ctnfe22FMFq2pfUqcnps/6Tn
-----END PRIVATE KEY-----
";

fn server_config(
    certificate: &[u8],
    key: &[u8],
    version: &'static SupportedProtocolVersion,
) -> Arc<ServerConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::try_from(key.to_vec()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let chain = vec![CertificateDer::from(certificate.to_vec())];
    let certificate_resolver = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificate_resolver));
    Arc::new(config)
}

fn transfer_tls_records(from: &mut Connection, to: &mut Connection) -> io::Result<()> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes)?;
    }
    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread)?;
        to.process_new_packets().map_err(io::Error::other)?;
    }
    Ok(())
}

fn handshake(
    clients: &TlsClientConfigs,
    server: &Arc<ServerConfig>,
    host: &'static str,
) -> io::Result<HandshakeKind> {
    let name = ServerName::try_from(host).unwrap();
    let mut client =
        Connection::from(ClientConnection::new(clients.verified.clone(), name).unwrap());
    let mut server = Connection::from(ServerConnection::new(server.clone()).unwrap());
    // Two round trips complete the handshake and deliver the session tickets.
    for _ in 0..2 {
        transfer_tls_records(&mut client, &mut server)?;
        transfer_tls_records(&mut server, &mut client)?;
    }
    assert!(!client.is_handshaking());
    Ok(client.handshake_kind().unwrap())
}

fn new_ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// A certificate for `mail.test` and its key, in DER.
fn issue_server_certificate(ca: &CertifiedIssuer<'static, KeyPair>) -> (Vec<u8>, Vec<u8>) {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["mail.test".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, ca).unwrap();
    (certificate.der().to_vec(), key.serialize_der())
}

#[test]
fn pinned_x509_v1_certificate_requires_matching_name_and_key() {
    let pinned = keys::parse_certificates(X509_V1_PEM.as_bytes()).unwrap();
    let der = pinned[0].der.clone();
    let key = keys::parse_private_key(X509_V1_PEM.as_bytes()).unwrap();
    let other_key = KeyPair::generate().unwrap().serialize_der();
    for version in [&TLS12, &TLS13] {
        let clients = || TlsClientConfigs::with_extra_certificates(None, pinned.clone()).unwrap();
        let genuine = server_config(&der, key.pkcs8(), version);
        handshake(&clients(), &genuine, "old.test").unwrap();

        let error = handshake(&clients(), &genuine, "new.test").unwrap_err();
        let cause = CertificateRejection::from_io_error(&error);
        assert!(
            matches!(cause, Some(CertificateRejection::WrongName { .. })),
            "{error}"
        );

        let impostor = server_config(&der, &other_key, version);
        let error = handshake(&clients(), &impostor, "old.test").unwrap_err();
        assert!(format!("{error:?}").contains("BadSignature"), "{error}");

        let unpinned = TlsClientConfigs::new(None).unwrap();
        let error = handshake(&unpinned, &genuine, "old.test").unwrap_err();
        let text = CertificateRejection::from_io_error(&error)
            .unwrap()
            .message_with_advice();
        assert!(text.contains("--tls-ca") && text.contains("caSecretName"));
    }
}

#[test]
fn a_session_is_resumed_only_under_the_bundles_that_verified_it() {
    let (ca, other) = (new_ca("company"), new_ca("other"));
    let (certificate, key) = issue_server_certificate(&ca);
    let bundle = |ca: &CertifiedIssuer<'static, KeyPair>| -> Arc<[Vec<u8>]> {
        Arc::new([ca.der().to_vec()])
    };
    for version in [&TLS12, &TLS13] {
        let cache = TlsConfigCache::new(TlsClientConfigs::new(None).unwrap());
        let host = server_config(&certificate, &key, version);
        let connect = |bundles: &[_]| handshake(&cache.get(bundles), &host, "mail.test");
        assert_eq!(connect(&[bundle(&ca)]).unwrap(), HandshakeKind::Full);
        assert_eq!(connect(&[bundle(&ca)]).unwrap(), HandshakeKind::Resumed);
        for bundles in [vec![], vec![bundle(&other)]] {
            let error = connect(&bundles).unwrap_err();
            let cause = CertificateRejection::from_io_error(&error);
            assert!(
                matches!(cause, Some(CertificateRejection::UnknownCa(_))),
                "{error}"
            );
        }
        let both = [bundle(&other), bundle(&ca)];
        assert_eq!(connect(&both).unwrap(), HandshakeKind::Full);
    }
}

/// `SSL_CERT_FILE` is read once per process, so the test runs itself again in a child process with
/// that variable set.
#[test]
fn the_cas_of_ssl_cert_file_are_trusted() {
    const SERVER_CERTIFICATE_ENV_VAR: &str = "TEST_SERVER_CERTIFICATE";
    let is_trusted = |der: Vec<u8>| {
        let name = ServerName::try_from("mail.test").unwrap();
        TlsClientConfigs::new(None)
            .unwrap()
            .trusts_chain(&[der.into()], &name)
    };
    if let Some(path) = env::var_os(SERVER_CERTIFICATE_ENV_VAR) {
        assert!(is_trusted(fs::read(path).unwrap()));
        return;
    }
    let (dir, ca) = (tempfile::tempdir().unwrap(), new_ca("company"));
    let (certificate, _) = issue_server_certificate(&ca);
    fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();
    fs::write(dir.path().join("server.der"), &certificate).unwrap();
    assert!(!is_trusted(certificate));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", "the_cas_of_ssl_cert_file_are_trusted"])
        .env("SSL_CERT_FILE", dir.path().join("ca.pem"))
        .env(SERVER_CERTIFICATE_ENV_VAR, dir.path().join("server.der"))
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains(" 1 passed"), "{output:?}");
}
