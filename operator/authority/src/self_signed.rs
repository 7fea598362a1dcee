//! A self-signed certificate for SMTP clients, which all nodes of an edge pool share.

use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256,
};
use rpc::pki::{CertificateAndKey, PkiError};

/// Validity of the self-signed certificate: ten years, because clients that trust it need a new
/// copy whenever it changes.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// Validity starts a day early to allow for clock skew on clients.
const NOT_BEFORE_BACKDATE: Duration = Duration::from_secs(24 * 60 * 60);
/// The certificate is replaced this many seconds before it expires, earlier than any alert would
/// fire.
const RENEW_BEFORE_SECONDS: i64 = 90 * 24 * 60 * 60;

/// Generates an ECDSA and an RSA certificate for these lowercase DNS names. Certificates and keys
/// are concatenated in that order. An edge that supports only one pair uses the first.
pub fn generate(names: &[String], now: SystemTime) -> Result<CertificateAndKey, PkiError> {
    let mut params = CertificateParams::new(names)?;
    // Use a fixed common name, because a host name may be too long for that attribute.
    params
        .distinguished_name
        .push(DnType::CommonName, "Postroad self-signed certificate");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = (now - NOT_BEFORE_BACKDATE).into();
    params.not_after = (now + CERTIFICATE_VALIDITY).into();
    let ecdsa_key = KeyPair::generate()?;
    let ecdsa = params.self_signed(&ecdsa_key)?;
    // Clients look up trusted certificates by subject, so the RSA certificate needs a different
    // subject from the ECDSA one.
    params
        .distinguished_name
        .push(DnType::OrganizationalUnitName, "RSA");
    let rsa_key = KeyPair::generate_for(&PKCS_RSA_SHA256)?;
    let rsa = params.self_signed(&rsa_key)?;
    Ok(CertificateAndKey {
        certificate: [ecdsa.pem(), rsa.pem()].concat(),
        key: [ecdsa_key.serialize_pem(), rsa_key.serialize_pem()].concat(),
    })
}

/// Returns whether the certificate has exactly these names and is not due for renewal. `now` is in
/// seconds since the Unix epoch.
pub fn is_certificate_up_to_date(pem: &[u8], names: &[String], now: i64) -> bool {
    let found = keys::parse_certificates(pem).unwrap_or_default();
    found
        .first()
        .is_some_and(|one| one.names == names && now + RENEW_BEFORE_SECONDS < one.not_after)
}
