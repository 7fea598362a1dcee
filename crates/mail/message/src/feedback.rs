//! Recognizes the special addresses in a return path domain that receive asynchronous bounces and
//! spam complaints.

use crate::Mailbox;

/// The local part of the address that users register with mailbox providers' feedback loops. The
/// name is deliberately unusual, because the domain may also have ordinary mailboxes.
pub const FEEDBACK_LOOP_LOCAL_PART: &str = "feedback-loop";
/// The prefix of the local part of a signed return path. The digit is the format version.
pub const SIGNED_RETURN_PATH_PREFIX: &str = "pr1-";
/// Number of base32 characters that follow the prefix in a signed return path.
pub const RETURN_PATH_TOKEN_CHARS: usize = 56;
// A signed return path must fit the 64-byte local part that all servers accept (RFC 5321 section
// 4.5.3.1.1).
const _: () = assert!(SIGNED_RETURN_PATH_PREFIX.len() + RETURN_PATH_TOKEN_CHARS <= 64);

/// Returns the base32 token of `address` if it has the form of a signed return path, in any letter
/// case. The signature is not verified.
pub fn signed_return_path_token(address: &Mailbox) -> Option<&str> {
    let (prefix, token) = address
        .local_part()
        .split_at_checked(SIGNED_RETURN_PATH_PREFIX.len())?;
    let is_base32 = token
        .bytes()
        .all(|c| c.is_ascii_alphabetic() || matches!(c, b'2'..=b'7'));
    (prefix.eq_ignore_ascii_case(SIGNED_RETURN_PATH_PREFIX)
        && token.len() == RETURN_PATH_TOKEN_CHARS
        && is_base32)
        .then_some(token)
}

/// The header field that repeats the signed return path, for complaints in which it is redacted.
pub const RETURN_PATH_FIELD: &str = "X-Postroad-Feedback";

/// Formats the header field that repeats a signed return path, including its CRLF. The value has no
/// `@`, because providers redact anything that looks like an address.
pub fn return_path_field(signed: &Mailbox) -> String {
    let (local, domain) = (signed.local_part(), signed.destination());
    format!("{RETURN_PATH_FIELD}: {local};\r\n {}\r\n", domain.as_str())
}

/// Parses the signed return path from the value of an `X-Postroad-Feedback` header field.
pub fn parse_return_path_field(value: &str) -> Option<Mailbox> {
    let (local, domain) = value.split_once(';')?;
    Mailbox::parse(&format!("{}@{}", local.trim(), domain.trim()), false).ok()
}

/// Whether the local part is that of a signed return path or of the feedback loop.
pub fn is_feedback_address(address: &Mailbox) -> bool {
    signed_return_path_token(address).is_some()
        || address
            .local_part()
            .eq_ignore_ascii_case(FEEDBACK_LOOP_LOCAL_PART)
}
