//! Converts a message to 7-bit content with lines of at most 998 bytes (RFC 5321 section 4.5.3.1.6,
//! RFC 6152). Every next hop accepts the result, and mail clients display it like the original.
//!
//! A part's encoding is declared before its content, so conversion takes two passes. Both read
//! chunks of any size and never buffer the whole message.
//!
//! ```text
//! ContentScan  fast check for content that a next hop may reject; nearly all mail stops here
//! Analyzer     first pass: determines what each part needs, and returns a ConversionPlan
//! Rewriter     second pass: applies the plan and writes the outgoing message
//!
//! parser.rs    emits the MIME tree as events; both passes see the same events
//! entity.rs    classifies a part from its header block
//! parts.rs     the parts of an in-memory message, for inspection
//! encode.rs    quoted-printable and base64
//! header.rs    decides which fields of a header block change
//! field/       converts fields: encoded words (RFC 2047), parameters (RFC 2231), addresses
//! ```
//!
//! **Invariant:** signed or encrypted content, including nested parts, passes byte for byte.
//!
//! **Invariant:** time and memory are linear in the message size, and the output is at most
//! [`converted_bytes_max`] bytes long.
//!
//! A message that exceeds the limits below, or that parsers could interpret differently, gets an
//! empty plan and is sent unchanged. The exception is a next hop without 8-bit support, for which
//! the body is encoded as a single text ([`ConversionAnalyzer::for_next_hop`]).

mod analyze;
mod encode;
mod entity;
mod field;
mod header;
mod parser;
mod parts;
mod rewrite;
mod scan;

pub use analyze::{ConversionAnalyzer, ConversionPlan};
pub(crate) use encode::quoted_printable;
pub use encode::{InvalidBase64, rewrap_base64, write_base64, write_quoted_printable};
pub use entity::has_dkim_or_arc_signature;
pub use field::parameters::encode_rfc2231_sections;
pub use field::spans::{AddressSpan, address_spans};
pub use field::words::decode_header_text;
pub use field::{FieldWriter, WORD_BYTES_MAX, rewrite_to_seven_bit};
pub use header::has_utf8_header;
pub use parts::{LeafPart, MessageParts};
pub use rewrite::MimeRewriter;
pub use scan::ContentScan;

/// Maximum line length in bytes, excluding CRLF (RFC 5321 section 4.5.3.1.6).
pub const LINE_BYTES_MAX: usize = 998;
/// Maximum nesting of multiparts and messages. Real mail has a few levels, and each costs a
/// comparison for every line that starts with two hyphens.
pub const NESTING_DEPTH_MAX: usize = 32;
/// Maximum number of parts, counting preambles and epilogues. Bounds the size of the conversion
/// plan.
pub const PARTS_PER_MESSAGE_MAX: u32 = 20_000;
/// Maximum length of a boundary in bytes. RFC 2046 section 5.1.1 allows 70, but some programs use
/// more.
pub const BOUNDARY_BYTES_MAX: usize = 250;
/// Maximum size in bytes of a message's or part's header block, the only data that conversion holds
/// in memory. An edge node accepts half of this size and then prepends its own header fields.
pub const HEADER_BYTES_MAX: usize = 2 * crate::limits::HEADER_BYTES_MAX;
/// Maximum number of parameters in one header field. A file name of 255 characters needs about 40,
/// as RFC 2231 continuation sections.
pub const PARAMETERS_PER_FIELD_MAX: usize = 1000;
/// Number of bytes by which conversion may grow a message's headers in total, per byte of the
/// message. Very short words and parts grow more than tenfold, but real mail does not consist only
/// of those.
const HEADER_GROWTH_FACTOR: u64 = 2;
/// Fixed number of bytes by which conversion may grow headers, on top of `HEADER_GROWTH_FACTOR`, so
/// that a small message is always converted.
const HEADER_GROWTH_BYTES: u64 = 32 * 1024;

/// The largest result, in bytes, of converting a message of `bytes` bytes.
pub fn converted_bytes_max(bytes: u64) -> u64 {
    // Quoted-printable, the largest body encoding, needs a little over three output bytes per input
    // byte.
    (4 + HEADER_GROWTH_FACTOR) * bytes + HEADER_GROWTH_BYTES
}

/// The content that a next hop accepts. Lines over 998 bytes are re-encoded where possible, because
/// any host may reject or break them without notice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextHopSupport {
    /// Accepts 8-bit bytes in bodies (8BITMIME).
    pub eight_bit: bool,
    /// Accepts UTF-8 in header fields (SMTPUTF8).
    pub utf8_header: bool,
}
