//! Parses private keys and certificates in the formats that users commonly have.
//!
//! All components use this crate, so a file that works in one place works everywhere. A
//! [`KeyError`] holds only numbers, so key material cannot leak into an error.
//!
//! ```text
//! text.rs         decodes a file to text: UTF-8, UTF-16, BOM, or base64 of the whole file
//! pem.rs          splits text into PEM blocks, with or without line breaks
//! base64.rs       lenient base64
//! der.rs          identifies a block by its structure instead of its label
//! private.rs      private keys, always returned as PKCS#8
//! certificate.rs  certificates: names, validity, issuers and chain order
//! sealing.rs      sealing keys, which encrypt other keys in transit
//! file.rs         reads the above from files, with errors that name the file
//! stamp.rs        detects file changes
//! role.rs         the cluster role in a node's certificate
//! redact.rs       removes keys from text produced by other code
//! ```

pub mod base64;
mod certificate;
mod der;
mod error;
mod file;
mod pem;
mod private;
mod redact;
mod role;
mod sealing;
mod stamp;
mod text;

pub use certificate::{Certificate, order_chain, parse_certificates};
pub use error::KeyError;
pub use file::{FileError, read_certificates, read_private_key, read_text, read_with_size_limit};
pub use private::{
    KeyAlgorithm, PrivateKey, encode_private_key_pem, parse_private_key, parse_private_keys,
};
pub use redact::{redact_keys, redacted_path};
pub use role::{ParseRoleError, Role};
pub use sealing::parse_sealing_key;
pub use stamp::FileStamp;

#[cfg(test)]
mod tests;
