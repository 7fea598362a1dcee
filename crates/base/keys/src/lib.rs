//! Private keys and certificates as people have them. Every part of the program that reads one reads it here, so that a file that works in
//! one place works in all, and no octet of a key gets into an error: what a [`KeyError`] holds is numbers.
//!
//! ```text
//! text.rs         octets of a file to text: UTF-8, UTF-16, BOM, and base64 of the whole
//! pem.rs        text to its PEM blocks, with or without line breaks
//! der.rs          what a block is, by its structure and not by its label
//! private.rs      private keys, always given as PKCS#8
//! certificate.rs  certificates: names, times, who made whom, order of a chain
//! sealing.rs      the keys that seal others on their way
//! file.rs         the same from files, with errors that name the file
//! stamp.rs        whether a file is still the one that was read
//! role.rs         what a node is in its cluster, as its certificate says
//! redact.rs         takes keys out of texts that were written elsewhere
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

pub use certificate::{Certificate, certificates, order_chain};
pub use error::KeyError;
pub use file::{FileError, read_certificates, read_limited, read_private_key, read_text};
pub use private::{KeyAlgorithm, PrivateKey, private_key, private_keys, private_pem};
pub use redact::{redact_keys, redacted_path};
pub use role::{ParseRoleError, Role};
pub use sealing::sealing_key;
pub use stamp::FileStamp;

#[cfg(test)]
mod tests;
