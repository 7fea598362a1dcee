//! Test CAs and server certificate chains.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, SHA512, digest};
use dns::Tlsa;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

pub struct TestCa(CertifiedIssuer<'static, KeyPair>);

/// A test server's certificate chain, private key and TLS version.
pub struct TestCertChain {
    pub certificates: Vec<CertificateDer<'static>>,
    key: KeyPair,
    version: &'static SupportedProtocolVersion,
}

impl TestCa {
    pub fn new(name: &str) -> TestCa {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        TestCa(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn issue(&self, name: &str) -> TestCertChain {
        self.issue_expiring_in_year(name, 2999)
    }

    pub fn issue_expired(&self, name: &str) -> TestCertChain {
        self.issue_expiring_in_year(name, 2001)
    }

    fn issue_expiring_in_year(&self, name: &str, year: i32) -> TestCertChain {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let own = params.signed_by(&key, &self.0).unwrap();
        TestCertChain {
            certificates: vec![own.der().clone(), self.0.der().clone()],
            key,
            version: &rustls::version::TLS13,
        }
    }
}

impl TestCertChain {
    pub fn with_tls12_only(self) -> TestCertChain {
        let version = &rustls::version::TLS12;
        TestCertChain { version, ..self }
    }

    /// Returns the same chain with a wrong key, as an impostor would present it.
    pub fn with_wrong_key(self) -> TestCertChain {
        let key = KeyPair::generate().unwrap();
        TestCertChain { key, ..self }
    }

    /// Builds a TLSA record. Usages 1 and 3 match the leaf certificate, the others its issuer.
    pub fn tlsa_record(&self, usage: u8, selector: u8, matching: u8) -> Tlsa {
        let der = &self.certificates[usize::from(usage.is_multiple_of(2))];
        let certificate = keys::Certificate::from_der(der).unwrap();
        let selected = [certificate.der, certificate.public_key][usize::from(selector)].clone();
        let data = match matching {
            0 => selected,
            1 => digest(&SHA256, &selected).as_ref().to_vec(),
            _ => digest(&SHA512, &selected).as_ref().to_vec(),
        };
        Tlsa {
            usage,
            selector,
            matching,
            data,
        }
    }

    pub fn tls_acceptor(&self) -> TlsAcceptor {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = PrivateKeyDer::try_from(self.key.serialize_der()).unwrap();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let shown = SingleCertAndKey::from(CertifiedKey::new(self.certificates.clone(), key));
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[self.version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(shown));
        TlsAcceptor::from(Arc::new(config))
    }
}
