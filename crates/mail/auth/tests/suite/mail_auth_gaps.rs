//! Shows where `mail-auth` falls short for DKIM and ARC, which is why this crate has its own code.
//! A test here fails when the library catches up; then use the library and delete that code.

use auth::dkim::sign::SignedFields;
use auth::dkim::{DkimPublicKey, KeyRecordError, SignatureError, TagListError, inspect_signatures};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mail_auth::common::crypto::{Algorithm, HashContext, HashImpl, Sha256};
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::common::verify::DomainKey;
use mail_auth::dkim::Canonicalization::Relaxed;
use mail_auth::dkim::Signature;
use mail_auth::dkim::canonicalize::BodyHasher;

use crate::sign::{relaxed_body_hash, sha256};
use crate::support::{ed25519_dkim_record, rsa_dkim_record};

const SAMPLE_DKIM_SIGNATURE: &str =
    "v=1; a=rsa-sha256; d=shop.example; s=rsa; h=from; bh=AAAA; b=AAAA";

/// Returns the library's relaxed hash of `body`. A `length` of 0 means the whole body.
fn library_body_hash(body: &[u8], length: u64) -> Vec<u8> {
    let mut hasher = BodyHasher::new(Sha256::hasher(), Relaxed, length);
    hasher.write(body);
    hasher.finish().0.complete().as_ref().to_vec()
}

/// Returns the error, if any, that this crate finds in a DKIM signature without looking up its key.
fn our_signature_error(signature: &str, body: &[u8]) -> Option<SignatureError> {
    inspect_signatures(format!("DKIM-Signature: {signature}\r\n").as_bytes(), body)[0].fault
}

/// `mail-auth` keeps trailing whitespace-only lines in a relaxed body. RFC 6376 section 3.4.4
/// strips whitespace first, and then the trailing empty lines.
#[test]
fn relaxed_body_keeps_trailing_whitespace_lines() {
    let body = b"text\r\n \r\n";
    assert_eq!(relaxed_body_hash(body, 100), sha256(b"text\r\n"));
    assert_eq!(library_body_hash(b"text \r\n\r\n", 0), sha256(b"text\r\n"));
    assert_ne!(library_body_hash(body, 0), sha256(b"text\r\n"));
}

/// `mail-auth` applies `l=` to the raw body, but `l=` counts bytes after canonicalization (RFC 6376
/// section 3.5).
#[test]
fn body_length_applies_before_canonicalization() {
    let (body, expected) = (b"a    b\r\nfooter\r\n", sha256(b"a b\r\n"));
    let tags = format!("c=relaxed/relaxed; l=5; bh={}", STANDARD.encode(&expected));
    assert_eq!(
        our_signature_error(&SAMPLE_DKIM_SIGNATURE.replace("bh=AAAA", &tags), body),
        None
    );
    assert_ne!(library_body_hash(body, 5), expected);
}

/// `mail-auth` drops form feeds from relaxed header fields, but RFC 6376 section 3.4.2 treats only
/// spaces and tabs as whitespace. Other verifiers would reject its signature over such a field, and
/// it accepts a field with an inserted form feed.
#[test]
fn relaxed_header_drops_form_feeds() {
    let header = [(&b"Subject"[..], &b" a \x0cb\r\n"[..])];
    let ours = SignedFields::select_from_header(header.into_iter(), &[], &[]).unwrap();
    assert_eq!(ours.canonical_bytes(), b"subject:a \x0cb\r\n");
    let mut theirs = Vec::new();
    Relaxed.canonicalize_headers(header.into_iter(), &mut theirs);
    assert_eq!(theirs, b"subject:ab\r\n");
}

/// `mail-auth` accepts signatures that RFC 6376 sections 3.2 and 6.1.1 make invalid.
#[test]
fn signature_parser_accepts_malformed_fields() {
    for (from, to, expected) in [
        ("v=1; ", "", SignatureError::MissingTag),
        ("a=rsa-sha256; ", "", SignatureError::MissingTag),
        (
            "s=rsa",
            "s=rsa; d=other.example",
            TagListError::Duplicate.into(),
        ),
        ("b=AAAA", "b=AAAA; x=soon", SignatureError::InvalidNumber),
        ("s=rsa", "s=rsa; q=http", SignatureError::UnknownQueryMethod),
        ("h=from", "h=to", SignatureError::FromNotSigned),
    ] {
        let signature = SAMPLE_DKIM_SIGNATURE.replace(from, to);
        assert_eq!(our_signature_error(&signature, b""), Some(expected));
        assert!(
            Signature::parse(signature.as_bytes()).is_ok(),
            "{signature}"
        );
    }
}

/// `mail-auth` parses `l=0`, which signs none of the body, the same as a missing `l=`, which signs
/// all of it.
#[test]
fn signature_parser_loses_a_zero_body_length() {
    let parse = |text: &str| Signature::parse(text.as_bytes()).unwrap();
    assert_eq!(
        parse(&format!("l=0; {SAMPLE_DKIM_SIGNATURE}")),
        parse(SAMPLE_DKIM_SIGNATURE)
    );
}

/// `mail-auth` accepts key records that are unusable under RFC 6376 section 3.6.1. `postroad
/// doctor` reports these mistakes.
#[test]
fn key_parser_accepts_unusable_records() {
    for (record, expected) in [
        (
            rsa_dkim_record()[..111].to_owned(),
            KeyRecordError::Unreadable,
        ),
        (
            rsa_dkim_record() + "; k=ed25519",
            KeyRecordError::Unreadable,
        ),
        (rsa_dkim_record() + "; h=sha512", KeyRecordError::NoSha256),
        (rsa_dkim_record() + "; s=tlsrpt", KeyRecordError::NotForMail),
        (
            ed25519_dkim_record() + "; k=rsa",
            KeyRecordError::Syntax(TagListError::Duplicate),
        ),
    ] {
        assert_eq!(DkimPublicKey::parse(record.as_bytes()), Err(expected));
        assert!(DomainKey::parse(record.as_bytes()).is_ok(), "{record}");
    }
}

/// `mail-auth` accepts ARC seals with SHA-1 or repeated tags, although RFC 8301 section 3.1 and
/// RFC 6376 section 3.2 apply to ARC too.
#[test]
fn arc_parser_accepts_sha1_and_repeated_tags() {
    let seal = b"i=1; a=rsa-sha1; cv=none; d=a.example; d=b.example; s=rsa; b=AAAA";
    let parsed = mail_auth::arc::Seal::parse(seal).unwrap();
    assert_eq!((parsed.a, &*parsed.d), (Algorithm::RsaSha1, "b.example"));
}
