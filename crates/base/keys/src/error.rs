//! Errors from parsing keys and certificates.

/// Why a key or certificate is unusable, and how to fix it. Holds only numbers from the input, so
/// error messages cannot leak a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The input is empty or only whitespace.
    #[error("is empty; put the text there that begins with -----BEGIN")]
    Empty,
    /// The input is larger than any key or certificate.
    #[error("has more than {0} octets, which no key and no certificate has; is it the right file?")]
    TooLong(u64),
    /// The input is neither PEM nor DER.
    #[error(
        "holds neither a key nor a certificate in PEM; put the text there that begins with -----BEGIN"
    )]
    NoPem,
    /// The input is truncated.
    #[error("is cut short; copy it again, down to the line that begins with -----END")]
    Cut,
    /// A PEM block has invalid or missing characters.
    #[error(
        "is damaged: characters within its PEM text are missing or do not belong there; copy it again"
    )]
    Damaged,
    /// The key is protected by a passphrase.
    #[error(
        "holds a key with a passphrase, and nobody is there to type it; take it off with: openssl pkey -in OLD -out NEW"
    )]
    Encrypted,
    /// Found a public key instead of a private key.
    #[error("holds a public key; the private key that belongs to it is needed here")]
    PublicKey,
    /// Found a certificate instead of a private key.
    #[error("holds a certificate and no private key; put its private key there")]
    CertificateInsteadOfKey,
    /// Found a private key instead of a certificate.
    #[error("holds a private key and no certificate; put the certificate there")]
    KeyInsteadOfCertificate,
    /// Found a certificate signing request (PKCS#10).
    #[error("holds a request for a certificate (CSR); put there what the CA made of it")]
    Request,
    /// The key is in OpenSSH format.
    #[error(
        "holds a key in OpenSSH's own format; convert a copy of it with: ssh-keygen -p -N '' -m PKCS8 -f COPY"
    )]
    OpenSsh,
    /// A PKCS#12 file (`.p12`, `.pfx`).
    #[error(
        "is a PKCS#12 file; take keys and certificates out with: openssl pkcs12 -in OLD -nodes -out NEW"
    )]
    Pkcs12,
    /// A PKCS#7 file (`.p7b`).
    #[error(
        "holds certificates as PKCS#7; take them out with: openssl pkcs7 -print_certs -in OLD -out NEW"
    )]
    Pkcs7,
    /// PEM content that is neither a key nor a certificate, such as curve parameters or a
    /// revocation list.
    #[error("holds PEM, but neither a private key nor a certificate that can be used")]
    Other,
    /// An X9.62 elliptic curve key; DKIM requires RSA or Ed25519.
    #[error(
        "holds an EC key, with which DKIM cannot sign; make an RSA key: openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    EcForDkim,
    /// A key whose algorithm is neither RSA, Ed25519 nor EC. DKIM requires RSA or Ed25519.
    #[error(
        "holds a key of an algorithm with which DKIM cannot sign; make an RSA key: openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    UnsupportedDkimAlgorithm,
    /// An RSA key below 1024 bits, whose signatures receivers ignore (RFC 8301 section 3.2).
    #[error(
        "holds an RSA key of {0} bits, and receivers ignore signatures of keys below 1024 bits (RFC 8301); make one of 2048: \
         openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    TooShortToVerify(usize),
    /// An RSA key below the 2048 bits that signers should use (RFC 8301 section 3.2).
    #[error(
        "holds an RSA key of {0} bits, and signers are to use at least 2048 bits (RFC 8301); make one, with a selector of its own: \
         openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048"
    )]
    TooShortToSign(usize),
    /// An RSA key above 8192 bits, the limit of the signing library.
    #[error("holds an RSA key of {0} bits; at most 8192 can be used, and 2048 are usual")]
    TooManyBits(usize),
    /// The key's components are inconsistent.
    #[error(
        "holds a private key whose parts do not fit each other; copy it again, or make a new one"
    )]
    Inconsistent,
}
