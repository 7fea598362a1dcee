//! Test fixtures: a domain that signs with an independent library, and a verifier for its mail.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use auth::{AuthResults, Outcome, Verification, Verifier};
use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::rsa::{KeyPair, KeySize};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dns::{Answer, Resolver, ScriptedDns};
use mail_auth::common::crypto::{Ed25519Key, RsaKey, Sha256, SigningKey};
use mail_auth::common::headers::HeaderWriter;
use mail_auth::dkim::{Canonicalization, DkimSigner};
use message::Mailbox;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// The client IP address that the SPF record of `shop.example` authorizes.
pub const SHOP_SERVER_IP: &str = "192.0.2.1";
pub const MAILING_LIST_IP: &str = "198.51.100.7";
/// The verification time, in seconds since the Unix epoch.
pub const NOW_UNIX_SECONDS: u64 = 1_800_000_000;

pub const SAMPLE_MESSAGE: &str = "From: Shop <news@shop.example>\r\nTo: ann@home.example\r\nSubject: Your order\r\n\
    Content-Transfer-Encoding: 8bit\r\n\r\nDear Ann,\r\n\r\nit is  on its way. \r\nGr\u{fc}\u{df}e\r\n";

pub static RSA_KEY_PKCS8: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let der: Pkcs8V1Der<'_> = KeyPair::generate(KeySize::Rsa2048)
        .unwrap()
        .as_der()
        .unwrap();
    der.as_ref().to_vec()
});
pub static ED25519_KEY_PKCS8: LazyLock<Vec<u8>> =
    LazyLock::new(|| Ed25519Key::generate_pkcs8().unwrap());

pub fn rsa_signing_key() -> RsaKey<Sha256> {
    RsaKey::<Sha256>::from_key_der(PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(
        RSA_KEY_PKCS8.as_slice(),
    )))
    .unwrap()
}

pub fn ed25519_signing_key() -> Ed25519Key {
    Ed25519Key::from_pkcs8_der(&ED25519_KEY_PKCS8).unwrap()
}

pub fn rsa_dkim_record() -> String {
    format!(
        "v=DKIM1; p={}",
        STANDARD.encode(rsa_signing_key().public_key())
    )
}

pub fn ed25519_dkim_record() -> String {
    format!(
        "v=DKIM1; k=ed25519; p={}",
        STANDARD.encode(ed25519_signing_key().public_key())
    )
}

pub fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// The parameters with which a test message is DKIM-signed.
#[derive(Clone, Copy)]
pub struct TestSigner<'a> {
    pub domain: &'a str,
    /// The DKIM selector, which also chooses the key: `rsa_signing_key` or `ed`.
    pub selector: &'a str,
    pub form: Canonicalization,
    pub with_length: bool,
}

pub const SHOP_SIGNER: TestSigner<'_> = TestSigner {
    domain: "shop.example",
    selector: "ed",
    form: Canonicalization::Relaxed,
    with_length: false,
};

impl TestSigner<'_> {
    /// Returns only the DKIM-Signature field for `message`.
    pub fn signature_field(self, message: &str) -> String {
        match self.selector {
            "rsa" => self.signature_field_with_key(rsa_signing_key(), message),
            _ => self.signature_field_with_key(ed25519_signing_key(), message),
        }
    }

    pub fn sign(self, message: &str) -> String {
        self.signature_field(message) + message
    }

    fn signature_field_with_key(self, key: impl SigningKey, message: &str) -> String {
        let signer = DkimSigner::from_key(key)
            .domain(self.domain)
            .selector(self.selector)
            .headers(["From", "To", "Subject"])
            .header_canonicalization(self.form)
            .body_canonicalization(self.form)
            .body_length(self.with_length);
        signer.sign(message.as_bytes()).unwrap().to_header()
    }
}

/// A scripted DNS in which `shop.example` publishes `p=reject`, and a verifier that uses it.
pub struct VerifierFixture {
    pub zone: Arc<ScriptedDns>,
    pub verifier: Verifier,
}

impl VerifierFixture {
    pub fn new() -> VerifierFixture {
        let zone = ScriptedDns::new()
            .with_txt("shop.example", &["v=spf1 ip4:192.0.2.1 -all"])
            .with_txt("mx.shop.example", &["v=spf1 a -all"])
            .with_txt("_dmarc.shop.example", &["v=DMARC1; p=reject"])
            .with_txt("list.example", &["v=spf1 ip4:198.51.100.7 -all"])
            .with_addresses("mx.shop.example", &[parse_ip(SHOP_SERVER_IP)])
            .with_ptr(parse_ip(SHOP_SERVER_IP), &["mx.shop.example"]);
        let zone = Arc::new(zone);
        let verifier = Verifier::new(Resolver::scripted(zone.clone()));
        let world = VerifierFixture { zone, verifier };
        for domain in ["shop.example", "mail.shop.example", "list.example"] {
            world.publish_txt(&format!("rsa._domainkey.{domain}"), &[&rsa_dkim_record()]);
            world.publish_txt(
                &format!("ed._domainkey.{domain}"),
                &[&ed25519_dkim_record()],
            );
        }
        world
    }

    pub fn publish_txt(&self, name: &str, records: &[&str]) {
        let records = records.iter().map(|text| text.as_bytes().to_vec());
        self.zone.set_txt(name, Answer::Found(records.collect()));
    }

    pub fn fail_txt_lookup(&self, name: &str) {
        let reason = "192.0.2.53 answers SERVFAIL".into();
        self.zone.set_txt(name, Answer::TempFail(reason));
    }

    /// Verifies `message` as received from the IP address `client`. An empty `sender` is the null
    /// sender.
    pub async fn verify(&self, client: &str, sender: &str, message: &str) -> AuthResults {
        let sender = (!sender.is_empty()).then(|| Mailbox::parse(sender, true).unwrap());
        let begun = self
            .verifier
            .begin(parse_ip(client), "mx.shop.example", sender.as_ref());
        verify_in_chunks(begun, message.as_bytes(), usize::MAX).await
    }

    /// Verifies `message` as forwarded by a mailing list: SPF passes, but is not aligned with the
    /// author.
    pub async fn verify_forwarded(&self, message: &str) -> AuthResults {
        self.verify(MAILING_LIST_IP, "owner@list.example", message)
            .await
    }
}

/// Runs a verification, feeding the body in chunks of `chunk_size` bytes.
pub async fn verify_in_chunks(
    mut verification: Verification,
    message: &[u8],
    chunk_size: usize,
) -> AuthResults {
    let end = message.windows(4).position(|four| four == b"\r\n\r\n");
    let (header, body) = message.split_at(end.map_or(message.len(), |end| end + 4));
    verification.process_header(header, NOW_UNIX_SECONDS);
    for chunk_size in body.chunks(chunk_size) {
        verification.body(chunk_size);
    }
    verification.finish().await
}

pub fn dkim_outcomes(results: &AuthResults) -> Vec<Outcome> {
    results.dkim.iter().map(|dkim| dkim.outcome).collect()
}
