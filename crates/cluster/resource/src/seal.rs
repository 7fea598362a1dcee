//! Encrypts ("seals") private DKIM keys and other secrets so that only holders of the sealing key
//! can read them.
//!
//! Uses AES-256-GCM with a nonce derived from the key and content. Sealing is thus deterministic,
//! and unchanged secrets are not redistributed. Equal nonces reveal only equal contents, and two
//! different contents collide with probability 2^-96. The cipher and nonce keys are derived from
//! the sealing key with HKDF (RFC 5869). The cluster, domain and selector are authenticated, so a
//! sealed key cannot be opened elsewhere.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use aws_lc_rs::hmac;
use bytes::Bytes;

/// Length of a sealing key in bytes.
pub const SEALING_KEY_BYTES: usize = 32;
/// Length of an AES-GCM nonce in bytes.
const NONCE_BYTES: usize = 12;

/// The context that a sealed secret is bound to, used as associated data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealContext<'a> {
    cluster_id: &'a [u8; 16],
    secret_id: SecretId<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SecretId<'a> {
    /// Domain and selector of a DKIM key.
    Key([&'a str; 2]),
    /// Secret type, namespace and name.
    Credential([&'a str; 3]),
}

impl<'a> SealContext<'a> {
    /// Creates the context for a DKIM key from the cluster's UUID, the domain and the selector.
    pub fn for_dkim_key(
        cluster_id: &'a [u8; 16],
        domain: &'a str,
        selector: &'a str,
    ) -> SealContext<'a> {
        let place = SecretId::Key([domain, selector]);
        SealContext {
            cluster_id,
            secret_id: place,
        }
    }

    /// Creates the context for a smart host credential from the cluster's UUID and the Secret's
    /// namespace and name.
    pub fn for_smart_host_credential(
        cluster_id: &'a [u8; 16],
        namespace: &'a str,
        secret: &'a str,
    ) -> SealContext<'a> {
        let place = SecretId::Credential(["credential", namespace, secret]);
        SealContext {
            cluster_id,
            secret_id: place,
        }
    }

    /// Creates the context for an EventSink's secrets from the cluster's UUID and its namespace and
    /// name.
    pub(crate) fn for_webhook_secrets(
        cluster_id: &'a [u8; 16],
        namespace: &'a str,
        name: &'a str,
    ) -> SealContext<'a> {
        let place = SecretId::Credential(["sink", namespace, name]);
        SealContext {
            cluster_id,
            secret_id: place,
        }
    }

    /// Encodes the context. Each part is length-prefixed, so different contexts never encode the
    /// same.
    fn associated_data(&self) -> Vec<u8> {
        let mut out = self.cluster_id.to_vec();
        let parts = match &self.secret_id {
            SecretId::Key(parts) => &parts[..],
            SecretId::Credential(parts) => parts,
        };
        for part in parts {
            out.extend_from_slice(&(part.len() as u64).to_be_bytes());
            out.extend_from_slice(part.as_bytes());
        }
        out
    }
}

/// A secret encrypted with a sealing key (AES-256-GCM).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedSecret {
    /// Id of the sealing key.
    pub key_id: String,
    /// The 12-byte nonce.
    pub nonce: Bytes,
    /// The ciphertext and authentication tag.
    pub sealed: Bytes,
}

/// The plaintext of a sealed smart host credential.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct SmartHostSecretBody {
    /// Login name, or empty if the smart host's settings give it.
    #[prost(string, tag = "1")]
    pub username: String,
    /// The password. Also used as the OAuth client secret if `client_secret` is empty.
    #[prost(string, tag = "2")]
    pub password: String,
    /// The OAuth 2.0 client secret. If empty, `password` is used.
    #[prost(string, tag = "3")]
    pub client_secret: String,
    /// The TLS client certificate, if any.
    #[prost(message, optional, tag = "4")]
    pub certificate: Option<CertificateBody>,
    /// An OAuth 2.0 refresh token; empty: there is none.
    #[prost(string, tag = "5")]
    pub refresh_token: String,
}

/// A certificate with its chain and its key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct CertificateBody {
    /// DER-encoded certificates, in any order.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub chain: Vec<Vec<u8>>,
    /// The private key, as PKCS#8 DER.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
}

/// Why the client certificate in a Secret is unusable. The error text is displayed after the
/// Secret's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientCertificateError {
    /// The Secret has only the key.
    #[error(
        "contains `{}` but is missing `{}`",
        CertificateBody::KEY_FILE_NAME,
        CertificateBody::CERTIFICATE_FILE_NAME
    )]
    MissingCertificate,
    /// The Secret has only the certificate.
    #[error(
        "contains `{}` but is missing `{}`",
        CertificateBody::CERTIFICATE_FILE_NAME,
        CertificateBody::KEY_FILE_NAME
    )]
    MissingKey,
    /// The certificate cannot be parsed.
    #[error("has a `{file}` that {0}", file = CertificateBody::CERTIFICATE_FILE_NAME)]
    Certificate(keys::KeyError),
    /// The key cannot be parsed.
    #[error("has a `{file}` that {0}", file = CertificateBody::KEY_FILE_NAME)]
    Key(keys::KeyError),
}

impl CertificateBody {
    /// Name of the certificate in a `kubernetes.io/tls` Secret or directory.
    pub const CERTIFICATE_FILE_NAME: &str = "tls.crt";
    /// Name of the private key in a `kubernetes.io/tls` Secret or directory.
    pub const KEY_FILE_NAME: &str = "tls.key";

    /// Parses a Secret's certificate and key. Returns `None` if it has neither.
    ///
    /// # Errors
    /// Fails if only one of them is present, or if either cannot be parsed.
    pub fn read(
        certificate: Option<&[u8]>,
        key: Option<&[u8]>,
    ) -> Result<Option<CertificateBody>, ClientCertificateError> {
        let (certificate, key) = match (certificate, key) {
            (None, None) => return Ok(None),
            (Some(certificate), Some(key)) => (certificate, key),
            (None, Some(_)) => return Err(ClientCertificateError::MissingCertificate),
            (Some(_), None) => return Err(ClientCertificateError::MissingKey),
        };
        let chain =
            keys::parse_certificates(certificate).map_err(ClientCertificateError::Certificate)?;
        let key = keys::parse_private_key(key).map_err(ClientCertificateError::Key)?;
        Ok(Some(CertificateBody {
            chain: chain.into_iter().map(|one| one.der).collect(),
            key: key.pkcs8().to_vec(),
        }))
    }
}

impl std::fmt::Debug for CertificateBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateBody")
    }
}

impl std::fmt::Debug for SmartHostSecretBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretBody")
    }
}

/// Why a sealed secret cannot be decrypted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The secret was sealed with a key that this node does not have.
    #[error(
        "the secret is encrypted with sealing key `{0}`, which this node does not have; start the node with the cluster's sealing keys (--seal)"
    )]
    UnknownKey(String),
    /// Authentication failed: the key with that id is wrong, or the data was modified or belongs
    /// elsewhere.
    #[error(
        "failed to decrypt the secret with sealing key `{0}`: the key belongs to another cluster, or the \
         encrypted data was modified or copied from another resource"
    )]
    Refused(String),
}

/// A key that encrypts secrets in config documents, with its id.
#[derive(Clone)]
pub struct SealingKey {
    id: String,
    cipher: [u8; 32],
    nonce: hmac::Key,
}

impl std::fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SealingKey({})", self.id)
    }
}

/// HKDF output length of 32 bytes.
struct HkdfLen32;

impl KeyType for HkdfLen32 {
    fn len(&self) -> usize {
        32
    }
}

fn derive_subkey(secret: &[u8; SEALING_KEY_BYTES], purpose: &[u8]) -> [u8; 32] {
    let pseudorandom = Salt::new(HKDF_SHA256, b"postroad seal v1").extract(secret);
    let mut out = [0; 32];
    pseudorandom
        .expand(&[purpose], HkdfLen32)
        .and_then(|okm| okm.fill(&mut out))
        .expect("HKDF gives 32 octets of any key");
    out
}

impl SealingKey {
    /// Creates a sealing key from its id and 32 random bytes.
    pub fn new(id: impl Into<String>, secret: &[u8; SEALING_KEY_BYTES]) -> SealingKey {
        SealingKey {
            id: id.into(),
            cipher: derive_subkey(secret, b"cipher"),
            nonce: hmac::Key::new(hmac::HMAC_SHA256, &derive_subkey(secret, b"nonce")),
        }
    }

    /// Returns the key's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the salt for an account's password verifiers. It is deterministic, so an unchanged
    /// password gives an unchanged document, and two passwords of one account can be checked
    /// together.
    pub fn password_salt(&self, namespace: &str, account: &str) -> [u8; sasl::SALT_BYTES] {
        let tag = hmac::sign(
            &self.nonce,
            format!("salt\0{namespace}\0{account}").as_bytes(),
        );
        let mut salt = [0; sasl::SALT_BYTES];
        salt.copy_from_slice(&tag.as_ref()[..sasl::SALT_BYTES]);
        salt
    }

    fn aead_key(&self) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.cipher).expect("the key has 32 octets");
        LessSafeKey::new(key)
    }

    /// Encrypts `secret` so that it can be decrypted only with this key and the same context.
    pub fn seal(&self, context: SealContext<'_>, secret: &[u8]) -> SealedSecret {
        let aad = context.associated_data();
        let mut mac = hmac::Context::with_key(&self.nonce);
        mac.update(&aad);
        mac.update(secret);
        let tag = mac.sign();
        let mut nonce = [0; NONCE_BYTES];
        nonce.copy_from_slice(&tag.as_ref()[..NONCE_BYTES]);
        let mut buffer = secret.to_vec();
        self.aead_key()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(aad),
                &mut buffer,
            )
            .expect("a secret is shorter than 64 GiB");
        SealedSecret {
            key_id: self.id.clone(),
            nonce: Bytes::copy_from_slice(&nonce),
            sealed: buffer.into(),
        }
    }

    fn open(&self, context: SealContext<'_>, sealed: &SealedSecret) -> Option<Vec<u8>> {
        let nonce = Nonce::try_assume_unique_for_key(&sealed.nonce).ok()?;
        let mut buffer = sealed.sealed.to_vec();
        let plain = self
            .aead_key()
            .open_in_place(nonce, Aad::from(context.associated_data()), &mut buffer)
            .ok()?;
        Some(plain.to_vec())
    }
}

/// The sealing keys of a node.
#[derive(Clone, Debug, Default)]
pub struct SealingKeys {
    /// Sorted by id. The last key is used for sealing.
    keys: Vec<SealingKey>,
}

impl SealingKeys {
    /// Creates a key set. The key whose id sorts last is the newest.
    pub fn new(mut keys: Vec<SealingKey>) -> SealingKeys {
        keys.sort_by(|a, b| a.id.cmp(&b.id));
        SealingKeys { keys }
    }

    /// Returns the key used for sealing, if any.
    pub fn newest(&self) -> Option<&SealingKey> {
        self.keys.last()
    }

    /// Decrypts a sealed secret.
    ///
    /// # Errors
    /// Returns [`DecryptError`] if the key is missing or wrong, or the context differs.
    pub fn open(
        &self,
        context: SealContext<'_>,
        sealed: &SealedSecret,
    ) -> Result<Vec<u8>, DecryptError> {
        let key = self.keys.iter().find(|key| key.id == sealed.key_id);
        let key = key.ok_or_else(|| DecryptError::UnknownKey(sealed.key_id.clone()))?;
        key.open(context, sealed)
            .ok_or_else(|| DecryptError::Refused(sealed.key_id.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CLUSTER_ID: [u8; 16] = [7; 16];

    fn dkim_key_context<'a>(domain: &'a str, selector: &'a str) -> SealContext<'a> {
        SealContext::for_dkim_key(&CLUSTER_ID, domain, selector)
    }

    #[test]
    fn credential_opens_only_in_its_own_context() {
        let key = SealingKey::new("1", &[1; 32]);
        let sealed = key.seal(
            SealContext::for_smart_host_credential(&CLUSTER_ID, "a", "smtp"),
            b"secret",
        );
        for (bound, opens) in [
            (
                SealContext::for_smart_host_credential(&CLUSTER_ID, "a", "smtp"),
                true,
            ),
            (
                SealContext::for_smart_host_credential(&CLUSTER_ID, "b", "smtp"),
                false,
            ),
            (
                SealContext::for_smart_host_credential(&CLUSTER_ID, "as", "mtp"),
                false,
            ),
            (
                SealContext::for_smart_host_credential(&[8; 16], "a", "smtp"),
                false,
            ),
            (dkim_key_context("a", "smtp"), false),
            (dkim_key_context("credential", "a"), false),
        ] {
            assert_eq!(key.open(bound, &sealed).is_some(), opens, "{bound:?}");
        }
    }

    #[test]
    fn debug_output_hides_secrets() {
        let secret = SmartHostSecretBody {
            username: "ann".into(),
            password: "hunter2".into(),
            client_secret: "hunter3".into(),
            certificate: None,
            refresh_token: "hunter5".into(),
        };
        assert_eq!(format!("{secret:?}"), "SecretBody");
        let certificate = CertificateBody {
            chain: Vec::new(),
            key: b"hunter4".to_vec(),
        };
        assert_eq!(format!("{certificate:?}"), "CertificateBody");
    }

    #[test]
    fn salt_is_stable_and_unique_per_account() {
        let key = SealingKey::new("1", &[1; 32]);
        assert_eq!(
            key.password_salt("a", "shop"),
            key.password_salt("a", "shop")
        );
        assert_ne!(
            key.password_salt("a", "shop"),
            key.password_salt("b", "shop")
        );
        assert_ne!(
            key.password_salt("a", "shop"),
            SealingKey::new("1", &[2; 32]).password_salt("a", "shop")
        );
    }

    #[test]
    fn context_parts_are_not_ambiguous() {
        let key = SealingKey::new("1", &[1; 32]);
        let sealed = key.seal(dkim_key_context("ab", "c"), b"secret");
        assert!(key.open(dkim_key_context("a", "bc"), &sealed).is_none());
        assert!(key.open(dkim_key_context("ab", "c"), &sealed).is_some());
    }

    #[test]
    fn sealed_format_matches_test_vector() {
        // Pins the output format; the nonce was cross-checked with an independent implementation. A
        // change would make every node fetch every key again, and older nodes would lose their
        // keys.
        let sealed =
            SealingKey::new("1", &[1; 32]).seal(dkim_key_context("a.example", "s"), b"secret");
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        assert_eq!(
            (hex(&sealed.nonce).as_str(), hex(&sealed.sealed).as_str()),
            (
                "69b0a35742a6b0cb47fd153e",
                "69c6f1afc91a013e465627ecbb1f81dcc013633766e0"
            )
        );
    }

    proptest! {
        #[test]
        fn sealing_is_deterministic_and_bound_to_context(
            secret: [u8; 32], other: [u8; 32], content: Vec<u8>, domain in "[a-z]{1,9}", selector in "[a-z]{1,9}",
            wrong in "[A-Z]{1,9}", bit in 0usize..128,
        ) {
            let key = SealingKey::new("1", &secret);
            let sealed = key.seal(dkim_key_context(&domain, &selector), &content);
            prop_assert_eq!(
                &sealed,
                &SealingKey::new("1", &secret).seal(dkim_key_context(&domain, &selector), &content)
            );
            let keys = SealingKeys::new(vec![SealingKey::new("0", &other), key.clone()]);
            prop_assert_eq!(
                keys.open(dkim_key_context(&domain, &selector), &sealed),
                Ok(content.clone())
            );
            prop_assert_eq!(keys.newest().map(SealingKey::id), Some("1"));

            let refused = Err(DecryptError::Refused("1".into()));
            prop_assert_eq!(
                &keys.open(dkim_key_context(&wrong, &selector), &sealed),
                &refused
            );
            prop_assert_eq!(
                &keys.open(dkim_key_context(&domain, &wrong), &sealed),
                &refused
            );
            let elsewhere = SealContext::for_dkim_key(&[8; 16], &domain, &selector);
            prop_assert_eq!(&keys.open(elsewhere, &sealed), &refused);
            let mut changed = sealed.sealed.to_vec();
            changed[bit / 8 % sealed.sealed.len()] ^= 1 << (bit % 8);
            let changed = SealedSecret {
                sealed: changed.into(),
                ..sealed.clone()
            };
            prop_assert_eq!(
                &keys.open(dkim_key_context(&domain, &selector), &changed),
                &refused
            );
            if other != secret {
                let strangers = SealingKeys::new(vec![SealingKey::new("1", &other)]);
                prop_assert_eq!(
                    &strangers.open(dkim_key_context(&domain, &selector), &sealed),
                    &refused
                );
            }
            let nobody = SealingKeys::default();
            prop_assert_eq!(
                nobody.open(dkim_key_context(&domain, &selector), &sealed),
                Err(DecryptError::UnknownKey("1".into()))
            );

            let mut more = content.clone();
            more.push(0);
            prop_assert_ne!(
                key.seal(dkim_key_context(&domain, &selector), &more).nonce,
                sealed.nonce.clone()
            );
        }
    }
}
