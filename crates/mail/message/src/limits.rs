//! Size and count limits for messages.

/// Maximum length of a domain in bytes (RFC 5321 4.5.3.1.2).
pub const DOMAIN_BYTES_MAX: usize = 255;

/// Maximum length of a domain label in bytes (RFC 1035 2.3.4).
pub const LABEL_BYTES_MAX: usize = 63;

/// Maximum length of a mailbox in bytes; a path is at most 256 with its angle brackets (RFC 5321
/// 4.5.3.1.3). The local part has no separate limit: 64 bytes is only the required minimum
/// (4.5.3.1.1), and return paths that embed a recipient exceed it.
pub const MAILBOX_BYTES_MAX: usize = 254;

/// Maximum recipients per message. RFC 5321 4.5.3.1.8 requires at least 100. Further recipients get
/// a 452 and are retried.
pub const RECIPIENTS_PER_MESSAGE_MAX: usize = 1000;

/// Maximum `Received` fields before a message counts as looping (RFC 5321 6.3 asks for at least
/// 100).
pub const RECEIVED_FIELDS_MAX: u32 = 100;

/// Maximum size of a header block in bytes. Real blocks are a few KiB, and parsers hold the block
/// in memory.
pub const HEADER_BYTES_MAX: usize = 256 * 1024;

/// Maximum bytes kept of an inspected header field. Longer values are truncated, not rejected.
pub const FIELD_BYTES_MAX: usize = 2048;

/// Maximum bytes of a Message-ID stored with the message for display.
pub const MESSAGE_ID_BYTES_MAX: usize = 250;

/// Maximum bytes of the original header block returned in a DSN (RFC 3462 section 2 leaves this
/// open).
pub const RETURNED_HEADER_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of reply text that a DSN quotes per recipient.
pub const DIAGNOSTIC_BYTES_MAX: usize = 1024;

/// Maximum length of an outgoing reply line in bytes, excluding CRLF (RFC 5321 4.5.3.1.5 allows 512
/// with it).
pub const REPLY_LINE_BYTES_MAX: usize = 510;

const _: () = assert!(RETURNED_HEADER_BYTES_MAX <= HEADER_BYTES_MAX);
const _: () = assert!(MESSAGE_ID_BYTES_MAX < FIELD_BYTES_MAX);
