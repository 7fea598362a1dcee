//! The addresses of a return path domain at which late bounces and complaints arrive, recognized by
//! their shape.

use crate::Mailbox;

/// The local part that people register with feedback loops. It is unusual, because the domain may
/// have mailboxes too.
pub const FEEDBACK_LOOP: &str = "feedback-loop";
/// Begins a signed return path; the digit is the version of the format.
pub const PREFIX: &str = "pr1-";
/// Base32 characters after the prefix.
pub const TOKEN_CHARS: usize = 56;
// RFC 5321 section 4.5.3.1.1.
const _: () = assert!(PREFIX.len() + TOKEN_CHARS <= 64);

/// The token of an address that looks like a signed return path, in any letter case.
pub fn token(address: &Mailbox) -> Option<&str> {
    let (prefix, token) = address.local().split_at_checked(PREFIX.len())?;
    let is_base32 = token
        .bytes()
        .all(|c| c.is_ascii_alphabetic() || matches!(c, b'2'..=b'7'));
    (prefix.eq_ignore_ascii_case(PREFIX) && token.len() == TOKEN_CHARS && is_base32)
        .then_some(token)
}

/// The header field that repeats the signed return path, for complaints in which it is redacted.
pub const RETURN_PATH_FIELD: &str = "X-Postroad-Feedback";

/// The whole field for a signed return path, with its line end. The value has no `@`, because
/// providers redact whatever looks like an address.
pub fn return_path_field(signed: &Mailbox) -> String {
    let (local, domain) = (signed.local(), signed.destination());
    format!("{RETURN_PATH_FIELD}: {local};\r\n {}\r\n", domain.as_str())
}

/// The return path in the value of such a field.
pub fn parse_return_path_field(value: &str) -> Option<Mailbox> {
    let (local, domain) = value.split_once(';')?;
    Mailbox::parse(&format!("{}@{}", local.trim(), domain.trim()), false).ok()
}

/// Whether the local part is that of a signed return path or of the feedback loop.
pub fn is_feedback_address(address: &Mailbox) -> bool {
    token(address).is_some() || address.local().eq_ignore_ascii_case(FEEDBACK_LOOP)
}
