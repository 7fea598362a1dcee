//! DKIM signing: field selection, the body hash, and signatures that the verifier accepts.

use std::sync::Arc;

use auth::Outcome::{Fail, Pass};
use auth::dkim::sign::{BodyHasher, SignedFields, SigningKey, TooManyFieldOccurrences};
use aws_lc_rs::digest::{SHA256, digest};
use proptest::prelude::*;

use crate::support::{
    ED25519_KEY_PKCS8, NOW_UNIX_SECONDS, RSA_KEY_PKCS8, VerifierFixture, dkim_outcomes,
};

/// Selects fields from a header whose continuation lines start with a space.
fn select_fields(
    header: &str,
    extra: &[Arc<str>],
    excluded: &[Arc<str>],
) -> Result<SignedFields, TooManyFieldOccurrences> {
    let mut fields: Vec<String> = Vec::new();
    for line in header.split_inclusive('\n') {
        match fields.last_mut() {
            Some(field) if line.starts_with(' ') => field.push_str(line),
            _ => fields.push(line.to_owned()),
        }
    }
    let fields = fields.iter().map(|field| {
        let (name, value) = field.split_once(':').unwrap();
        (name.trim_end().as_bytes(), value.as_bytes())
    });
    SignedFields::select_from_header(fields, extra, excluded)
}

/// Returns the `h=` list and the canonical fields.
fn signed_names_and_bytes(
    header: &str,
    extra: &[Arc<str>],
    excluded: &[Arc<str>],
) -> Option<(Vec<String>, Vec<u8>)> {
    let fields = select_fields(header, extra, excluded).ok()?;
    Some((fields.names().to_vec(), fields.canonical_bytes().to_vec()))
}

/// Returns the hash of `body`, fed in chunks of `chunk_size` bytes.
pub fn relaxed_body_hash(body: &[u8], chunk_size: usize) -> Vec<u8> {
    let mut hasher = BodyHasher::default();
    body.chunks(chunk_size)
        .for_each(|chunk| hasher.update(chunk));
    hasher.finish().as_ref().to_vec()
}

pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

#[tokio::test]
async fn signatures_of_both_algorithms_verify_until_a_field_is_added() {
    let header = "From: a@shop.example\r\nSubject: one\x0c\r\n  two \r\n";
    let body = "text  \r\n \r\n";
    let fields = select_fields(header, &[], &[]).unwrap();
    let mut hasher = BodyHasher::default();
    hasher.update(body.as_bytes());
    let hash = hasher.finish();
    let mut message = format!("{header}\r\n{body}");
    for (selector, der) in [("rsa", &*RSA_KEY_PKCS8), ("ed", &*ED25519_KEY_PKCS8)] {
        let key =
            SigningKey::from_pem(selector, keys::encode_private_key_pem(der).as_bytes()).unwrap();
        let field = key
            .sign("shop.example", &fields, &hash, NOW_UNIX_SECONDS)
            .unwrap();
        message.insert_str(0, std::str::from_utf8(&field).unwrap());
    }
    let world = VerifierFixture::new();
    assert_eq!(
        dkim_outcomes(&world.verify_forwarded(&message).await),
        [Pass; 2]
    );
    for changed in [
        format!("Subject: x\r\n{message}"),
        message.replace('\x0c', ""),
    ] {
        assert_eq!(
            dkim_outcomes(&world.verify_forwarded(&changed).await),
            [Fail; 2]
        );
    }
}

#[test]
fn field_with_too_many_instances_is_refused() {
    assert!(signed_names_and_bytes(&"To: x\r\n".repeat(32), &[], &[]).is_some());
    assert!(signed_names_and_bytes(&"To: x\r\n".repeat(33), &[], &[]).is_none());
}

#[test]
fn fields_are_signed_bottom_up_and_oversigned() {
    let header = "Received: x\r\nTo: one\r\nFROM : a@b.example\r\nto:\r\n two\t three \r\nList-Id: l\r\nX: y\r\n";
    let (names, text) = signed_names_and_bytes(header, &[], &[]).unwrap();
    let count = |name: &str| names.iter().filter(|n| *n == name).count();
    assert_eq!((count("From"), count("To"), count("Cc")), (2, 3, 1));
    assert_eq!((count("List-Id"), count("Sender"), count("X")), (1, 0, 0));
    assert_eq!(
        String::from_utf8(text).unwrap(),
        "from:a@b.example\r\nto:two three\r\nto:one\r\nlist-id:l\r\n"
    );
}

/// Postfix adds Date and Message-ID if they are missing, and the signature must still verify
/// afterwards.
#[test]
fn missing_date_and_message_id_are_not_oversigned() {
    let count = |text: &str, name: &str| {
        let (names, _) = signed_names_and_bytes(text, &[], &[]).unwrap();
        names.iter().filter(|n| *n == name).count()
    };
    let without = "From: a@b.example\r\n";
    let with = "From: a@b.example\r\nDate: now\r\nMessage-ID: <1@b>\r\n";
    for name in ["Date", "Message-ID"] {
        assert_eq!((count(without, name), count(with, name)), (0, 2), "{name}");
    }
}

#[test]
fn fields_rewritten_by_next_hop_are_not_signed() {
    let header = "From: a@b.example\r\nDate: now\r\nMessage-ID: <1@b>\r\n";
    let (names, text) =
        signed_names_and_bytes(header, &[], &["date".into(), "Message-ID".into()]).unwrap();
    let has = |name: &str| names.iter().any(|one| one == name);
    assert!(has("From") && !has("Date") && !has("Message-ID"));
    assert_eq!(text, b"from:a@b.example\r\n");
}

#[test]
fn feedback_and_extra_fields_are_signed_once_if_present() {
    let header = "Subject: s\r\nFeedback-ID: f\r\nCFBL-Address: a\r\nCFBL-Feedback-ID: c\r\n\
         X-Order: 1\r\nX-Theirs: 2\r\n";
    let further = ["x-order", "X-Order", "SUBJECT", "X-Absent", "X-Theirs"].map(Arc::from);
    let (names, text) = signed_names_and_bytes(header, &further, &["x-theirs".into()]).unwrap();
    let last = ["Feedback-ID", "CFBL-Address", "CFBL-Feedback-ID", "x-order"];
    assert_eq!(names[names.len() - last.len()..], last);
    assert_eq!(
        String::from_utf8(text).unwrap(),
        "subject:s\r\nfeedback-id:f\r\ncfbl-address:a\r\ncfbl-feedback-id:c\r\nx-order:1\r\n"
    );
}

/// A simple line-based reference implementation of relaxed body canonicalization (RFC 6376 section
/// 3.4.4).
fn reference_relaxed_body(body: &str) -> String {
    let mut lines: Vec<String> = body
        .split("\r\n")
        .map(|line| {
            let words: Vec<&str> = line.split([' ', '\t']).filter(|w| !w.is_empty()).collect();
            let lead = if line.starts_with([' ', '\t']) && !words.is_empty() {
                " "
            } else {
                ""
            };
            format!("{lead}{}", words.join(" "))
        })
        .collect();
    while lines.last().is_some_and(String::is_empty) {
        lines.pop();
    }
    lines.iter().map(|line| format!("{line}\r\n")).collect()
}

#[test]
fn body_hash_matches_rfc_example() {
    // The example body from RFC 6376 section 3.4.5.
    let body = b" C \r\nD \t E\r\n\r\n\r\n";
    assert_eq!(relaxed_body_hash(body, 100), sha256(b" C\r\nD E\r\n"));
    assert_eq!(relaxed_body_hash(b"", 1), sha256(b""));
    assert_eq!(relaxed_body_hash(b"\r\n \r\n\t\r\n", 1), sha256(b""));
    assert_eq!(relaxed_body_hash(b"x\r\n \r\n\t\r\n", 1), sha256(b"x\r\n"));
    assert_eq!(relaxed_body_hash(b"no end", 3), sha256(b"no end\r\n"));
    assert_eq!(relaxed_body_hash(b"a\rb\r", 1), sha256(b"a\rb\r\r\n"));
}

/// Covers every way in which whitespace, bare CR and bare LF can meet a chunk boundary.
#[test]
fn body_hash_matches_reference_for_all_short_bodies() {
    let mut bodies = vec![String::new()];
    for _ in 0..6 {
        let longer = |body: &String| ['x', ' ', '\t', '\r', '\n'].map(|c| format!("{body}{c}"));
        bodies = bodies.iter().flat_map(longer).collect();
    }
    for body in bodies {
        let expected = sha256(reference_relaxed_body(&body).as_bytes());
        for chunk_size in [1, 3, 6] {
            let found = relaxed_body_hash(body.as_bytes(), chunk_size);
            assert_eq!(found, expected, "{body:?} in chunks of {chunk_size}");
        }
    }
}

proptest! {
    #[test]
    fn body_hash_matches_reference_for_any_chunk_size(
        parts in proptest::collection::vec(prop_oneof![
            Just("\r\n".to_owned()), Just(" ".to_owned()), Just("\t".to_owned()),
            Just("word".to_owned()), Just("x".repeat(20_000)), Just("\r\n".repeat(9_000)), "[a-z]{1,3}",
        ], 0..40),
        piece in 1_usize..50_000,
    ) {
        let body = parts.concat();
        prop_assert_eq!(
            relaxed_body_hash(body.as_bytes(), piece),
            sha256(reference_relaxed_body(&body).as_bytes())
        );
    }
}
