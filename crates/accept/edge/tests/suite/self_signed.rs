//! Tests that the self-signed certificates work with clients that support only RSA or only ECDSA
//! cipher suites.

use std::sync::Arc;
use std::time::Duration;

use edge::Certificates;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::world::EdgeFixture;

#[tokio::test]
async fn rsa_and_ecdsa_clients_verify_the_edge_with_the_same_file() {
    let dir = tempfile::tempdir().unwrap();
    let made = Certificates::self_signed(&["mx.test".into()], Some(dir.path())).unwrap();
    let adjust = |config: &mut edge::Config| {
        config.certificates = Some(Arc::new(made));
        config.listen_tls = vec!["127.0.0.1:0".parse().unwrap()];
    };
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let address = world.edge.as_ref().unwrap().listen_addresses()[1];
    let mut roots = RootCertStore::empty();
    for one in keys::read_certificates(&dir.path().join("tls.crt")).unwrap() {
        roots.add(CertificateDer::from(one.der)).unwrap();
    }
    for suite in [
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_128_GCM_SHA256,
    ] {
        let provider = CryptoProvider {
            cipher_suites: vec![suite],
            ..default_provider()
        };
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[suite.version()])
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let socket = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from("mx.test").unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, socket).await;
        let stream = stream.unwrap_or_else(|error| panic!("{suite:?}: {error}"));
        assert_eq!(stream.get_ref().1.peer_certificates().unwrap().len(), 1);
    }
}
