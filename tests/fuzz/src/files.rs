//! Fuzz check for the parsers of private key and certificate files.

/// Parses the input as a private key, a certificate chain and a sealing key, and redacts keys in
/// it.
pub fn keys(input: &[u8]) -> bool {
    // PKCS#8 wraps a key in a few more bytes, and repeats the curve of a SEC 1 key.
    let bytes_max = 2 * input.len() + 64;
    let key = keys::parse_private_key(input);
    if let Ok(key) = &key {
        assert!(key.pkcs8().len() <= bytes_max);
        let again =
            keys::parse_private_key(key.to_pem().as_bytes()).expect("our own PEM is readable");
        assert_eq!(again.pkcs8(), key.pkcs8());
        let _ = key.check_for_dkim();
    }
    let certificates = keys::parse_certificates(input).unwrap_or_default();
    assert!(certificates.iter().map(|one| one.der.len()).sum::<usize>() <= bytes_max);
    if let Some(first) = certificates.first() {
        let chain = keys::order_chain(&first.public_key, certificates.clone());
        assert_eq!(chain.map(|chain| chain.len()), Some(certificates.len()));
    }
    let _ = keys::parse_sealing_key(input);
    let text = String::from_utf8_lossy(input);
    assert!(keys::redact_keys(&text).len() <= 4 * text.len());
    key.is_ok() || !certificates.is_empty()
}
