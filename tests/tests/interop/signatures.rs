//! DKIM keys for domains without DNS, and DKIM and S/MIME verification as a receiver would do it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use futures::FutureExt;
use harness::child::run;
use mail_auth::AuthenticatedMessage;
use mail_auth::common::crypto::{Ed25519Key, HashAlgorithm};
use mail_auth::common::headers::HeaderWriter;
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::verify::DomainKey;
use mail_auth::dkim::DkimSigner;

const DKIM_FIELD_PREFIX: &[u8] = b"DKIM-Signature:";

/// A domain's Ed25519 DKIM key pair and its DNS record.
pub struct DkimTestKey {
    pub domain: &'static str,
    /// The private key, as PKCS#8 DER.
    pub private: Vec<u8>,
    /// The text of the key's DNS TXT record, for the selector `s`.
    pub txt_record: String,
    record: DomainKey,
}

impl DkimTestKey {
    /// Generates an Ed25519 key for `domain`.
    pub fn new(domain: &'static str) -> Result<DkimTestKey> {
        let private = Ed25519Key::generate_pkcs8()?;
        let public = Ed25519Key::from_pkcs8_maybe_unchecked_der(&private)?.public_key();
        let public = base64::engine::general_purpose::STANDARD.encode(public);
        let record = format!("v=DKIM1; k=ed25519; p={public}");
        Ok(DkimTestKey {
            domain,
            private,
            record: DomainKey::parse(record.as_bytes())?,
            txt_record: record,
        })
    }

    /// Signs a message with LF line endings, using an independent DKIM implementation.
    pub fn sign(&self, message: &str) -> Result<String> {
        let key = Ed25519Key::from_pkcs8_maybe_unchecked_der(&self.private)?;
        let signer = DkimSigner::from_key(key)
            .domain(self.domain)
            .selector("s")
            .headers(["From", "To", "Subject", "Date", "Message-ID"]);
        let field = signer.sign(&with_crlf(message.as_bytes()))?.to_header();
        Ok(format!("{}{message}", field.replace('\r', "")))
    }
}

/// Verifies the DKIM signatures of a message with LF line endings, and returns their domains in
/// order.
///
/// # Errors
/// Fails if any signature is invalid.
pub fn verified_dkim_domains(message: &[u8], keys: [&DkimTestKey; 2]) -> Result<Vec<&'static str>> {
    let message = with_crlf(message);
    let mut signers = Vec::new();
    let mut at = 0;
    // A DKIM signature covers only the header fields after it, so verify each signature with the
    // preceding fields cut off.
    while let Some(length) = message[at..].iter().position(|byte| *byte == b'\n') {
        let line = &message[at..at + length];
        if line == b"\r" {
            break;
        }
        if line.starts_with(DKIM_FIELD_PREFIX) {
            signers.push(verify_first_signature(&message[at..], keys)?);
        }
        at += length + 1;
    }
    Ok(signers)
}

/// Verifies the first signature and returns its domain.
fn verify_first_signature(message: &[u8], keys: [&DkimTestKey; 2]) -> Result<&'static str> {
    let message = AuthenticatedMessage::parse(message).context("it cannot be parsed")?;
    let signature = &message.dkim_headers.first().context("a bad field")?.header;
    let mut keys = keys.into_iter();
    let key = keys.find(|key| key.domain == signature.d);
    let key = key.with_context(|| format!("signed by {}", signature.d))?;
    let hash = HashAlgorithm::from(signature.a);
    let mut bodies = message.body_hashes.iter();
    let body = bodies.find(|(form, of, length, _)| {
        *form == signature.cb && *of == hash && *length == signature.l
    });
    ensure!(
        body.is_some_and(|body| body.3 == signature.bh),
        "the body is not what {} signed",
        key.domain
    );
    // The future is ready immediately.
    let fields = message.get_canonicalized_header().now_or_never();
    let fields = fields.context("no header")??;
    let verdict = key
        .record
        .p
        .verify_bytes(&fields, &signature.b, signature.a);
    verdict.with_context(|| format!("the header is not what {} signed", key.domain))?;
    Ok(key.domain)
}

fn with_crlf(message: &[u8]) -> Vec<u8> {
    let mut lines = Vec::with_capacity(message.len() + message.len() / 32);
    for line in message.split_inclusive(|byte| *byte == b'\n') {
        match line.strip_suffix(b"\n") {
            Some(line) => {
                lines.extend_from_slice(line);
                lines.extend_from_slice(b"\r\n");
            }
            None => lines.extend_from_slice(line),
        }
    }
    lines
}

/// A test sender's S/MIME certificate and key, stored as files in the given directory.
pub struct SmimeSigner<'d>(&'d Path);

impl<'d> SmimeSigner<'d> {
    /// Creates a self-signed certificate.
    pub fn new(dir: &'d Path) -> Result<SmimeSigner<'d>> {
        run(Command::new("openssl")
            .args([
                "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2",
            ])
            .args(["-subj", "/CN=Sender/emailAddress=sender@origin.test"])
            .args(["-addext", "extendedKeyUsage=emailProtection"])
            .args(["-keyout", "key.pem", "-out", "certificate.pem"])
            .current_dir(dir))?;
        Ok(SmimeSigner(dir))
    }

    /// Signs a MIME part. Returns the MIME header fields followed by the multipart body.
    pub fn sign(&self, part: &str) -> Result<String> {
        std::fs::write(self.0.join("part"), part)?;
        run(Command::new("openssl")
            .args(["smime", "-sign", "-in", "part"])
            .args(["-signer", "certificate.pem", "-inkey", "key.pem"])
            .current_dir(self.0))
        // OpenSSL mixes LF and CRLF.
        .map(|signed| signed.replace('\r', ""))
    }

    /// Verifies a message as a mail client would.
    pub fn verify(&self, message: &[u8]) -> Result<()> {
        std::fs::write(self.0.join("message"), message)?;
        run(Command::new("openssl")
            .args(["smime", "-verify", "-in", "message"])
            .args(["-CAfile", "certificate.pem", "-out", "read"])
            .current_dir(self.0))
        .map(drop)
    }
}
