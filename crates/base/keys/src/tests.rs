//! Tests for parsing keys and certificates in real-world formats.

use proptest::prelude::*;

use crate::der::{
    TAG_BIT_STRING, TAG_INTEGER, TAG_OCTET_STRING, TAG_OID, TAG_SEQUENCE, encode_element,
};
use crate::*;

/// The key of RFC 8463 appendix A.2.
const ED25519_KEY_PEM: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n-----END PRIVATE KEY-----\n";
/// An EC private key in SEC 1 format, as OpenSSL 3 writes it for `openssl ecparam -name prime256v1
/// -genkey`.
const SEC1_EC_KEY_PEM: &str = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIKTKiz9gVG9BvhEG+cGDl80RNdp8HtaImSDlYNwmIwj5oAoGCCqGSM49\nAwEHoUQDQgAEfHWfcM8TysEMY5z5p7BFzCZxlvA/NORFDUM9BYRVQ+siRyNRxDPj\nAn/hAxOf3x/BQpp8Kwe+pIYVoZxS36HZhg==\n-----END EC PRIVATE KEY-----\n";

/// Builds a dummy PKCS#1 RSA key with a modulus of `bits` bits. The key cannot sign.
fn dummy_rsa_key(bits: usize) -> Vec<u8> {
    let mut modulus = vec![0x5a; bits / 8];
    modulus[0] = 0xc1;
    modulus.insert(0, 0);
    let number = |bytes: &[u8]| encode_element(TAG_INTEGER, &[bytes]);
    let exponent = number(&[1, 0, 1]);
    let mut parts = vec![number(&[0]), number(&modulus)];
    parts.extend(std::iter::repeat_n(exponent, 7));
    let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
    encode_element(TAG_SEQUENCE, &parts)
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let text = encode_private_key_pem(der);
    text.replace("PRIVATE KEY", label)
}

fn encode_utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// Returns variants of `text` as mangled by editors, shells, secret stores and users.
fn mangled_variants(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let one_line = text.replace('\n', "");
    let escaped = text.replace('\n', "\\n");
    let json = text
        .replace('/', "\\/")
        .replace('=', "\\u003d")
        .replace('\n', "\\n");
    let base64 = base64::encode(text.as_bytes());
    let wrapped: Vec<&str> = base64
        .as_bytes()
        .chunks(76)
        .map(|line| std::str::from_utf8(line).unwrap())
        .collect();
    let texts = [
        ("as it is", text.to_owned()),
        ("without line breaks", one_line.clone()),
        ("with spaces for line breaks", text.replace('\n', " ")),
        ("with \\n", escaped.clone()),
        ("with \\r\\n", text.replace('\n', "\\r\\n")),
        ("with \\\\n", text.replace('\n', "\\\\n")),
        ("quoted", format!("\"{escaped}\"")),
        ("out of JSON", format!("{{\"key\": \"{json}\"}}")),
        ("with a BOM", format!("\u{feff}{text}")),
        ("with CRLF", text.replace('\n', "\r\n")),
        ("with CR", text.replace('\n', "\r")),
        ("with blank lines", text.replace('\n', "\n\n")),
        ("indented", text.replace('\n', "\n    ")),
        ("with no-break spaces", text.replace('\n', "\u{a0}\n")),
        (
            "with text around",
            format!(
                "Bag Attributes\n    friendlyName: Schlüssel -- alt\n{text}\nfür shop.example\n"
            ),
        ),
        (
            "with dashes for hyphens",
            text.replace("-----", "\u{2014}\u{2014}-"),
        ),
        (
            "in small letters",
            text.replace("BEGIN PRIVATE KEY", "begin private key"),
        ),
        (
            "without its last line",
            text[..text.find("-----END").unwrap()].to_owned(),
        ),
        ("as base64", base64.clone()),
        ("as wrapped base64", wrapped.join("\n")),
        (
            "as a manifest",
            format!("apiVersion: v1\ndata:\n  private.key: {base64}\nkind: Secret\n"),
        ),
    ];
    let mut all: Vec<(&'static str, Vec<u8>)> = texts
        .into_iter()
        .map(|(name, text)| (name, text.into_bytes()))
        .collect();
    let bom = format!("\u{feff}{text}");
    all.extend([
        ("as UTF-16 with a BOM", encode_utf16(&bom, u16::to_le_bytes)),
        ("as big-endian UTF-16", encode_utf16(&bom, u16::to_be_bytes)),
        (
            "as UTF-16 without a BOM",
            encode_utf16(text, u16::to_le_bytes),
        ),
        (
            "as big-endian UTF-16 without a BOM",
            encode_utf16(text, u16::to_be_bytes),
        ),
        (
            "as UTF-16 with CRLF",
            encode_utf16(&text.replace('\n', "\r\n"), u16::to_le_bytes),
        ),
    ]);
    all
}

#[test]
fn key_parses_in_every_encoding() {
    let expected = parse_private_key(ED25519_KEY_PEM.as_bytes()).unwrap();
    assert_eq!(
        (expected.algorithm(), expected.to_pem()),
        (KeyAlgorithm::Ed25519, ED25519_KEY_PEM.to_owned())
    );
    for (name, bytes) in mangled_variants(ED25519_KEY_PEM) {
        assert_eq!(parse_private_key(&bytes).as_ref(), Ok(&expected), "{name}");
    }
    assert_eq!(
        parse_private_key(expected.pkcs8()).as_ref(),
        Ok(&expected),
        "as DER"
    );
    let bare = ED25519_KEY_PEM.lines().nth(1).unwrap();
    assert_eq!(
        parse_private_key(bare.as_bytes()).as_ref(),
        Ok(&expected),
        "without its lines"
    );
}

#[test]
fn pkcs1_is_converted_to_pkcs8() {
    let pkcs1 = dummy_rsa_key(2048);
    let text = encode_pem("RSA PRIVATE KEY", &pkcs1);
    let expected = parse_private_key(text.as_bytes()).unwrap();
    assert_eq!(expected.algorithm(), KeyAlgorithm::Rsa(2048));
    assert!(expected.pkcs8().ends_with(&pkcs1));
    for (name, bytes) in mangled_variants(&text) {
        assert_eq!(parse_private_key(&bytes).as_ref(), Ok(&expected), "{name}");
    }
    assert_eq!(
        parse_private_key(expected.to_pem().as_bytes()).as_ref(),
        Ok(&expected)
    );
}

#[test]
fn unusable_input_gives_specific_error() {
    let key = parse_private_key(ED25519_KEY_PEM.as_bytes()).unwrap();
    let algorithm = encode_element(
        TAG_SEQUENCE,
        &[&encode_element(TAG_OID, &[&[0x2b, 0x65, 0x70]])],
    );
    let bits = encode_element(TAG_BIT_STRING, &[&[0; 33]]);
    let public = encode_element(TAG_SEQUENCE, &[&algorithm, &bits]);
    let encrypted = encode_element(
        TAG_SEQUENCE,
        &[&algorithm, &encode_element(TAG_OCTET_STRING, &[&[7; 64]])],
    );
    let request = encode_element(
        TAG_SEQUENCE,
        &[
            &encode_element(TAG_SEQUENCE, &[&encode_element(TAG_INTEGER, &[&[0]])]),
            &algorithm,
            &bits,
        ],
    );
    let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMC4C\n-----END RSA PRIVATE KEY-----\n";
    let damaged = ED25519_KEY_PEM.replace("MC4C", "M*4C");
    let cases = [
        (String::new(), KeyError::Empty),
        ("\u{feff} \n".into(), KeyError::Empty),
        ("no key".into(), KeyError::NoPem),
        (encode_pem("PUBLIC KEY", &public), KeyError::PublicKey),
        (
            encode_pem("ENCRYPTED PRIVATE KEY", &encrypted),
            KeyError::Encrypted,
        ),
        (old.into(), KeyError::Encrypted),
        (old.replace('\n', ""), KeyError::Encrypted),
        (
            encode_pem("OPENSSH PRIVATE KEY", b"openssh-key-v1\0"),
            KeyError::OpenSsh,
        ),
        (
            encode_pem("CERTIFICATE REQUEST", &request),
            KeyError::Request,
        ),
        (damaged, KeyError::Damaged),
        (encode_pem("PRIVATE KEY", &key.pkcs8()[..40]), KeyError::Cut),
        (ED25519_KEY_PEM[..60].to_owned(), KeyError::Cut),
    ];
    for (text, fault) in cases {
        assert_eq!(parse_private_key(text.as_bytes()), Err(fault), "{text}");
        // The error does not depend on the file's encoding.
        if fault != KeyError::Empty {
            assert_eq!(
                parse_private_key(&encode_utf16(&text, u16::to_le_bytes)),
                Err(fault),
                "{text}"
            );
        }
    }
    assert_eq!(
        parse_certificates(ED25519_KEY_PEM.as_bytes()),
        Err(KeyError::KeyInsteadOfCertificate)
    );
}

#[test]
fn dkim_check_enforces_algorithm_and_size() {
    let of = |bits| {
        parse_private_key(&dummy_rsa_key(bits))
            .unwrap()
            .check_for_dkim()
    };
    assert_eq!(of(512), Err(KeyError::TooShortToVerify(512)));
    assert_eq!(of(1024), Err(KeyError::TooShortToSign(1024)));
    assert_eq!((of(2048), of(8192)), (Ok(()), Ok(())));
    assert_eq!(of(16384), Err(KeyError::TooManyBits(16384)));
    let ec = parse_private_key(SEC1_EC_KEY_PEM.as_bytes()).unwrap();
    assert_eq!(
        (ec.algorithm(), ec.check_for_dkim()),
        (KeyAlgorithm::Ec, Err(KeyError::EcForDkim))
    );
}

/// Minimum length, in characters, of a key substring in an error message that counts as a leak.
/// Shorter matches can be coincidence.
const LEAK_CHARS_MIN: usize = 8;

proptest! {
    /// Parse errors never quote the key file's contents, even if the file is corrupted or
    /// truncated.
    #[test]
    fn errors_never_leak_key_material(
        bytes in proptest::collection::vec(any::<u8>(), 12..200),
        label in "(RSA |EC |ENCRYPTED |)(PRIVATE|PUBLIC) KEY|CERTIFICATE",
        (form, cut, changed) in (
            any::<prop::sample::Index>(),
            any::<prop::sample::Index>(),
            any::<prop::sample::Index>(),
        ),
        with in "[ -~]",
    ) {
        let secret = base64::encode(&bytes);
        // Also test a key with a partly valid structure.
        let key = encode_element(
            TAG_SEQUENCE,
            &[
                &encode_element(TAG_INTEGER, &[&[0]]),
                &encode_element(TAG_OCTET_STRING, &[&bytes]),
            ],
        );
        for der in [&bytes, &key] {
            let secrets = [secret.clone(), base64::encode(der)];
            let all = mangled_variants(&encode_pem(&label, der));
            let (_, file) = form.get(&all);
            let mut damaged = file.clone();
            damaged[changed.index(file.len())] = with.as_bytes()[0];
            for file in [file, &damaged, &file[..cut.index(file.len())].to_vec(), der] {
                let errors = [
                    parse_private_key(file).map(|key| key.check_for_dkim()).map_or_else(|fault| format!("{fault} {fault:?}"), |ok| format!("{ok:?}")),
                    parse_certificates(file).map_or_else(|fault| format!("{fault} {fault:?}"), |_| String::new()),
                ];
                for error in &errors {
                    for secret in &secrets {
                        let runs = secret.as_bytes().windows(LEAK_CHARS_MIN);
                        for run in runs {
                            let run = std::str::from_utf8(run).unwrap();
                            prop_assert!(!error.contains(run), "{} has {}", error, run);
                        }
                    }
                }
            }
        }
    }
}
