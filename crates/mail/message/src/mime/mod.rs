//! Makes a message such that every next hop takes it and every reader shows it as it was written: seven bits, and lines of at most
//! 998 octets (RFC 5321 section 4.5.3.1.6, RFC 6152).
//!
//! The encoding of a part stands before it, so a message is read twice, in pieces of any size, and never held as a whole:
//!
//! ```text
//! Look       is there anything that a next hop may not take? Nearly all mail ends here, at the speed of memory
//! Survey     first reading: what each part needs                  ──► Plan
//! Rewriter   second reading, with the plan: the message as it is sent
//!
//! parser.rs    the MIME tree as a stream of events; both readings see the same ones
//! entity.rs  what the header block of a part says of it
//! parts.rs   the parts of a message that is in memory, for inspection
//! encode.rs  quoted-printable and base64
//! header.rs  header blocks: which fields change
//! field/     fields: encoded words (RFC 2047), parameters (RFC 2231), addresses
//! ```
//!
//! **Invariant:** what somebody signed or encrypted passes octet for octet, with all that is in it.
//!
//! **Invariant:** time and memory are linear in the message, and the result is at most
//! [`converted_bytes_max`] long.
//!
//! A message beyond the limits below, or one that two readers could understand in two ways, gets an empty plan: it is sent as it is.
//! Only for a next hop that takes no 8-bit bytes is its body encoded as one text
//! ([`Analyzer::for_next_hop`]).

mod analyze;
mod encode;
mod entity;
mod field;
mod header;
mod parser;
mod parts;
mod rewrite;
mod scan;

pub use analyze::{Analyzer, ConversionPlan};
pub(crate) use encode::quoted_printable;
pub use entity::is_signed;
pub use header::has_utf8_header;
pub use parts::{Part, Parts};
pub use rewrite::Rewriter;
pub use scan::ContentScan;

/// Maximum line length in bytes, excluding CRLF (RFC 5321 section 4.5.3.1.6).
pub const LINE_BYTES_MAX: usize = 998;
/// Maximum nesting of multiparts and messages. Real mail has a few levels, and each costs a
/// comparison for every line that starts with two hyphens.
pub const DEPTH_MAX: usize = 32;
/// Maximum number of parts, counting preambles and epilogues. Bounds the size of the conversion
/// plan.
pub const PARTS_MAX: u32 = 20_000;
/// Maximum length of a boundary in bytes. RFC 2046 section 5.1.1 allows 70, but some programs use
/// more.
pub const BOUNDARY_BYTES_MAX: usize = 250;
/// Maximum size in bytes of a message's or part's header block, the only data that conversion holds
/// in memory. An edge node accepts half of this size and then prepends its own header fields.
pub const HEADER_BYTES_MAX: usize = 2 * crate::limits::HEADER_BYTES_MAX;
/// Maximum parameters per field. A file name of 255 characters needs about 40 sections.
pub const PARAMETERS_MAX: usize = 1000;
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

/// The content that a next hop accepts. Lines over 998 bytes are never sent, because any host may
/// reject or break them without notice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextHopSupport {
    /// Accepts 8-bit bytes in bodies (8BITMIME).
    pub eight_bit: bool,
    /// Accepts UTF-8 in header fields (SMTPUTF8).
    pub utf8_header: bool,
}
