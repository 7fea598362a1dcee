//! The client and server sides of SASL for SMTP AUTH (RFC 4954), operating on decoded bytes. This
//! crate is pure: the caller supplies nonces and salts.
//!
//! ```text
//! secret.rs    a password or token that is redacted in logs
//! verifier.rs  stored password verifiers (RFC 5803)
//! scram.rs     SCRAM messages and computations (RFC 5802)
//! line.rs      base64 encoding of challenges and responses
//! server.rs    the server side of an exchange
//! client.rs    the client side of an exchange
//! token/       verifies JSON Web Tokens (RFC 7519)
//! api_key.rs   API keys for the HTTP APIs, and their stored form
//! ```
//!
//! **Invariant:** no part of a password, key or token appears in an error or in `Debug` output.

pub mod api_key;
pub mod client;
pub mod line;
mod scram;
mod secret;
pub mod server;
pub mod token;
mod verifier;

pub use secret::Secret;
pub use verifier::{DEFAULT_PBKDF2_ITERATIONS, SALT_BYTES, ScramVerifier, VerifierParseError};

/// A SASL mechanism.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub enum Mechanism {
    /// Proves a password without sending it (RFC 7677).
    ScramSha256,
    /// Name and password (RFC 4616).
    Plain,
    /// User name and password in two steps. Obsolete, but the only mechanism that many old clients
    /// support.
    Login,
    /// A token in place of a password (RFC 7628).
    OAuthBearer,
    /// Google's and Microsoft's token mechanism, which predates RFC 7628.
    XOAuth2,
}

impl Mechanism {
    /// All mechanisms, in order of preference.
    pub const ALL: [Mechanism; 5] = [
        Mechanism::ScramSha256,
        Mechanism::Plain,
        Mechanism::Login,
        Mechanism::OAuthBearer,
        Mechanism::XOAuth2,
    ];

    /// Returns the name used in the EHLO reply.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::ScramSha256 => "SCRAM-SHA-256",
            Mechanism::Plain => "PLAIN",
            Mechanism::Login => "LOGIN",
            Mechanism::OAuthBearer => "OAUTHBEARER",
            Mechanism::XOAuth2 => "XOAUTH2",
        }
    }

    /// Parses a mechanism name, ignoring case.
    pub fn parse(name: &str) -> Option<Mechanism> {
        let mut all = Mechanism::ALL.into_iter();
        all.find(|one| one.name().eq_ignore_ascii_case(name))
    }
}

impl std::fmt::Display for Mechanism {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Normalizes a name or password with SASLprep (RFC 4013). Prohibited input is used unchanged, as a
/// client without SASLprep would send it.
fn saslprep_or_raw(text: &str) -> std::borrow::Cow<'_, str> {
    stringprep::saslprep(text).unwrap_or(std::borrow::Cow::Borrowed(text))
}
