//! Size limits and timeouts of an SMTP session (RFC 5321 section 4.5.3).

use std::time::Duration;

/// Maximum bytes of a command line, including CRLF. RFC 5321 4.5.3.1.4 specifies 512; SIZE, BODY,
/// SMTPUTF8 and the DSN parameters add about 650 (RFC 1870, 6152, 6531, 3461), and UTF-8 paths a
/// little more.
pub const COMMAND_LINE_BYTES_MAX: usize = 2048;

/// Maximum bytes of an AUTH command or response, including CRLF. Tokens are long; RFC 4954 section
/// 4 considers this enough for every mechanism.
pub const AUTH_LINE_BYTES_MAX: usize = 12_288;

/// Maximum bytes of an outgoing AUTH command with its initial response (RFC 4954 section 4). Some
/// servers reject longer ones.
pub const AUTH_COMMAND_BYTES_MAX: usize = 512;

/// Maximum bytes of an overlong command line that are discarded before the connection is closed.
pub const SKIPPED_LINE_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of a content line, excluding CRLF. RFC 5321 4.5.3.1.6 permits rejecting above 998,
/// but longer lines are common. Rejecting loses mail and splitting breaks signatures, so the limit
/// is generous.
pub const TEXT_LINE_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of pipelined input that a session buffers while it waits for a decision from its
/// caller.
pub const INPUT_BYTES_MAX: usize = 64 * 1024;

/// Hard limit on buffered input in bytes. The session is closed if the caller ignores `wants_read`
/// and exceeds it.
pub const INPUT_BYTES_HARD_MAX: usize = 8 * INPUT_BYTES_MAX;

/// Bytes of replies that are batched before a write.
pub const OUTPUT_BYTES_BATCH: usize = 4096;

/// Default maximum message size in bytes, matching the large providers.
pub const MESSAGE_BYTES_MAX: u64 = 50 * 1024 * 1024;

/// Maximum bytes of a rejected message that are read and discarded so that the client sees the
/// reply. The connection is closed after that.
pub const DISCARDED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Maximum errors before a session is closed (RFC 5321 7.8 allows this).
pub const ERRORS_PER_SESSION_MAX: u32 = 20;

/// Maximum non-mail commands (NOOP, RSET, VRFY, HELP, ...) between messages before they count as
/// errors.
pub const IDLE_COMMANDS_MAX: u32 = 100;

/// Maximum transactions per session. Far above what a load generator sends over one connection.
pub const TRANSACTIONS_PER_SESSION_MAX: u64 = 1_000_000;

/// How long the server waits for a command, or for the next piece of content (RFC 5321 4.5.3.2.7).
pub const SERVER_INPUT_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Grace period before the minimum content rate is enforced.
pub const CONTENT_RATE_GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// Minimum average content rate in bytes per second, after [`CONTENT_RATE_GRACE_PERIOD`]. A slower
/// client is holding the connection open rather than on a slow link.
pub const CONTENT_RATE_MIN: u64 = 512;

/// Maximum bytes of a received reply line. RFC 5321 4.5.3.1.5 specifies 512, but real servers send
/// more.
pub const REPLY_LINE_BYTES_MAX: usize = 4096;

/// Maximum bytes of replies that the client buffers while its caller is still writing pipelined
/// commands: 128 full-length replies. Beyond this, input is parsed at once, leaving at most one
/// line.
pub const REPLY_INPUT_BYTES_MAX: usize = 64 * 1024;

/// Maximum recipients of an envelope that is sent without waiting for the reply to the previous
/// final dot. The limit makes the envelope's replies fit in [`REPLY_INPUT_BYTES_MAX`]. Every server
/// accepts this many (RFC 5321 4.5.3.1.8).
pub const AHEAD_RECIPIENTS_MAX: usize = 100;

/// Maximum lines per reply. An EHLO reply has one line per extension, and no server has a hundred.
pub const REPLY_LINES_MAX: usize = 128;

/// Content up to this many bytes is coalesced with other output, because a copy is cheaper than a
/// system call.
pub const COALESCED_CONTENT_BYTES_MAX: usize = 32 * 1024;

/// Maximum bytes that the client holds back for the last BDAT chunk. Most messages fit and need no
/// extra round trip. A socket buffer accepts this much at once, so the caller's permission to
/// complete the message is still current when the chunk is sent.
pub const LAST_CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Client timeout for the greeting (RFC 5321 4.5.3.2.1).
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Client timeout for the greeting after a non-reply line. The peer may speak another protocol and
/// be waiting for input.
pub const NON_SMTP_GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Client timeout for the reply to EHLO, HELO and RSET. The RFC specifies none, so it matches MAIL.
pub const EHLO_REPLY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Client timeout for the reply to MAIL (RFC 5321 4.5.3.2.2).
pub const MAIL_REPLY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Client timeout for the reply to RCPT (RFC 5321 4.5.3.2.3).
pub const RCPT_REPLY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Client timeout for the reply to DATA (RFC 5321 4.5.3.2.4).
pub const DATA_REPLY_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Client timeout for sending each block of content (RFC 5321 4.5.3.2.5).
pub const CONTENT_BLOCK_SEND_TIMEOUT: Duration = Duration::from_secs(3 * 60);
/// Client timeout for the reply to the final dot. RFC 5321 4.5.3.2.6 asks for at least 10 minutes,
/// to avoid duplicate delivery.
pub const FINAL_DOT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Client timeout for each reply to an envelope that was sent ahead. It is short because the result
/// of the previous message waits for these replies.
pub const AHEAD_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Client timeout for the reply to QUIT.
pub const QUIT_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

const _: () = assert!(COMMAND_LINE_BYTES_MAX <= AUTH_LINE_BYTES_MAX);
const _: () = assert!(AUTH_LINE_BYTES_MAX <= INPUT_BYTES_MAX);
const _: () = assert!(AUTH_LINE_BYTES_MAX <= REPLY_INPUT_BYTES_MAX);
const _: () = assert!(REPLY_LINE_BYTES_MAX <= REPLY_INPUT_BYTES_MAX);
const _: () = assert!(FINAL_DOT_TIMEOUT.as_secs() >= 600);
