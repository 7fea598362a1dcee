//! Limits on requests. Those on tags and metadata are in [`message::labels`].

pub use message::send_options::IDEMPOTENCY_KEY_BYTES_MAX;

/// Maximum messages in a batch, as at Resend. A request is answered only when all are queued.
pub const BATCH_MESSAGES_MAX: usize = 100;
/// Maximum recipients of one message, the same as by SMTP.
pub const RECIPIENTS_MAX: usize = message::limits::RECIPIENTS_PER_MESSAGE_MAX;
/// Maximum Reply-To addresses, as at SendGrid.
pub const REPLY_TO_MAX: usize = 1000;
/// Maximum recipients of all messages in a request, twice what a full batch can have at Resend. A
/// parsed recipient takes about 30 times the memory of its text.
pub const REQUEST_RECIPIENTS_MAX: usize = 10_000;
/// Maximum bytes of header fields, tags and metadata in all messages of a request. It bounds the
/// copies of fields that many messages inherit, and fits 16 KiB for each of 1,000.
pub const REQUEST_HEADER_BYTES_MAX: usize = 16 << 20;
/// Maximum custom header fields of a message. Real mail has a few dozen fields in all.
pub const HEADERS_MAX: usize = 200;
/// Maximum bytes of a header field's name, the same as at Amazon SES.
pub const HEADER_NAME_BYTES_MAX: usize = 126;
/// Maximum bytes of a header field's value. It fits the References field of a thread with several
/// hundred messages.
pub const HEADER_VALUE_BYTES_MAX: usize = 32 << 10;
/// Maximum bytes of a subject or description. It fits the 998 characters that providers allow, in
/// any script.
pub const SUBJECT_BYTES_MAX: usize = 4096;
/// Maximum bytes of a display name, file name or content type. It fits a file name of 255
/// characters in any script.
pub const NAME_BYTES_MAX: usize = 1024;
/// Maximum bytes of a content ID, which cannot be folded and so must fit on one line.
pub const CONTENT_ID_BYTES_MAX: usize = 512;
/// Maximum attachments of a message, the same as the parts that Amazon SES allows.
pub const ATTACHMENTS_MAX: usize = 500;
/// Maximum alternatives besides text and HTML. Only calendars and AMP are in common use.
pub const ALTERNATIVES_MAX: usize = 10;
/// Maximum bytes of a body that carries no message. The largest is a suppression with its note.
pub const SMALL_BODY_BYTES_MAX: u64 = 16 << 10;
/// Maximum bytes of a suppression's note, which is as much as the queue stores.
pub const NOTE_BYTES_MAX: usize = 512;
/// Maximum suppressions on a page, which is then at most about 2 MB.
pub const PAGE_ENTRIES_MAX: usize = 1000;
/// Suppressions on a page unless the request says otherwise.
pub const PAGE_ENTRIES_DEFAULT: usize = 100;

/// Returns the maximum bytes of a JSON or form body, given the maximum size of a message. A raw
/// message grows by a third as base64, and a little more when a form escapes that.
pub fn body_bytes_max(message_bytes_max: u64) -> u64 {
    message_bytes_max.saturating_add(message_bytes_max / 2 + SMALL_BODY_BYTES_MAX)
}

/// Returns the bytes of memory to reserve for parsing a body: the body itself, its strings without
/// escapes, and the encoded message, which may be a third larger than those.
pub fn memory_bytes(body_bytes: u64) -> u64 {
    body_bytes.saturating_mul(4).saturating_add(4096)
}
