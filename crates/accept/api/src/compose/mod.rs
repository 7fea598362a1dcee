//! Builds a MIME message from the fields of a request.
//!
//! A [`Body`] is encoded once, and any number of [`Draft`]s put their header in front of it. The
//! result has CRLF line endings, and lines of at most 998 bytes.

mod attachment;
mod body;
mod content_type;
mod custom_field;
mod draft;
mod field;
#[cfg(test)]
mod tests;
mod transfer;

pub use attachment::{Attachment, AttachmentData};
pub use body::{Alternative, Body, EncodedBody};
pub(crate) use custom_field::CustomField;
pub use draft::Draft;
pub use transfer::decode_base64;
