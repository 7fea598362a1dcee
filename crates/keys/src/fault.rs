//! What is wrong with a key or a certificate.

/// The cause, and what to do. It holds nothing of what was read but numbers, so no text that is made of it can give a key away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// No octets, or white space only.
    #[error("is empty; put the text there that begins with -----BEGIN")]
    Empty,
    /// More octets than any key or certificate has.
    #[error("has more than {0} octets, which no key and no certificate has; is it the right file?")]
    TooLong(u64),
    /// Neither PEM nor DER.
    #[error(
        "holds neither a key nor a certificate in PEM; put the text there that begins with -----BEGIN"
    )]
    NoPem,
    /// The end is missing.
    #[error("is cut short; copy it again, down to the line that begins with -----END")]
    Cut,
    /// Characters within a block that cannot stand there, or some are missing.
    #[error(
        "is damaged: characters within its PEM text are missing or do not belong there; copy it again"
    )]
    Damaged,
    /// It wants a passphrase.
    #[error(
        "holds a key with a passphrase, and nobody is there to type it; take it off with: openssl pkey -in OLD -out NEW"
    )]
    Encrypted,
    /// The public half.
    #[error("holds a public key; the private key that belongs to it is needed here")]
    PublicKey,
    /// A certificate where a key should be.
    #[error("holds a certificate and no private key; put its private key there")]
    CertificateForKey,
    /// A key where a certificate should be.
    #[error("holds a private key and no certificate; put the certificate there")]
    KeyForCertificate,
    /// A request (PKCS#10) where something else should be.
    #[error("holds a request for a certificate (CSR); put there what the CA made of it")]
    Request,
    /// OpenSSH's own format.
    #[error(
        "holds a key in OpenSSH's own format; convert a copy of it with: ssh-keygen -p -N '' -m PKCS8 -f COPY"
    )]
    OpenSsh,
    /// PKCS#12, as `.p12` and `.pfx`.
    #[error(
        "is a PKCS#12 file; take keys and certificates out with: openssl pkcs12 -in OLD -nodes -out NEW"
    )]
    Pkcs12,
    /// PKCS#7, as `.p7b`.
    #[error(
        "holds certificates as PKCS#7; take them out with: openssl pkcs7 -print_certs -in OLD -out NEW"
    )]
    Pkcs7,
    /// It is something else, as parameters or a revocation list.
    #[error("holds PEM, but neither a private key nor a certificate that can be used")]
    Other,
    /// An elliptic curve of X9.62 where DKIM wants RSA or Ed25519.
    #[error(
        "holds an EC key, with which DKIM cannot sign; make an RSA key: openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    EcForDkim,
    /// Another algorithm where DKIM wants RSA or Ed25519.
    #[error(
        "holds a key of an algorithm with which DKIM cannot sign; make an RSA key: openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    OtherForDkim,
    /// Receivers take no such signature at all (RFC 8301 section 3.2).
    #[error(
        "holds an RSA key of {0} bits, and receivers ignore signatures of keys below 1024 bits (RFC 8301); make one of 2048: \
         openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    TooShortToVerify(usize),
    /// Signers shall have more (RFC 8301 section 3.2).
    #[error(
        "holds an RSA key of {0} bits, and signers are to use at least 2048 bits (RFC 8301); make one, with a selector of its own: \
         openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    TooShortToSign(usize),
    /// The library that signs stops at 8192.
    #[error("holds an RSA key of {0} bits; at most 8192 can be used, and 2048 are usual")]
    TooManyBits(usize),
    /// The numbers of the key do not fit each other.
    #[error(
        "holds a private key whose parts do not fit each other; copy it again, or make a new one"
    )]
    Inconsistent,
}
