//! Records the rejections that the server session decides itself, so that its caller can log them.
//! Rejections decided by the caller are not included.

use message::Reply;
use sasl::Mechanism;

use crate::server::Session;

/// Maximum bytes of a rejected command that are logged.
const LOGGED_COMMAND_BYTES_MAX: usize = 200;

/// A rejection that the session decided itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// The reply sent to the client.
    pub reply: Reply,
    /// The rejected command if it is safe to log; for a login, `AUTH` and the mechanism. Otherwise
    /// empty.
    pub command: String,
}

impl Session {
    /// Takes the rejections recorded since the last call. Call this after each `drain`.
    pub fn take_rejections(&mut self) -> Vec<Rejection> {
        std::mem::take(&mut self.refused)
    }

    /// Records a rejection decided by the session.
    pub(super) fn record_rejection(&mut self, reply: &Reply) {
        self.refused.push(Rejection {
            reply: reply.clone(),
            command: String::new(),
        });
    }

    /// Attaches `command` to the rejections from index `first` on.
    pub(super) fn attach_rejected_command(&mut self, first: usize, command: impl Fn() -> String) {
        for refused in self.refused.iter_mut().skip(first) {
            refused.command = command();
        }
    }
}

/// Unsupported mechanisms that old clients request.
const UNSUPPORTED_MECHANISMS: [&str; 5] =
    ["CRAM-MD5", "DIGEST-MD5", "NTLM", "GSSAPI", "SCRAM-SHA-1"];

/// Returns the loggable text of a command. Only MAIL, RCPT, EHLO and HELO are logged in full,
/// because other lines may contain unsolicited credentials.
pub(super) fn loggable_command(line: &[u8]) -> String {
    let verbs: [&[u8]; 4] = [b"MAIL", b"RCPT", b"EHLO", b"HELO"];
    let (verb, rest) = line.split_at(line.len().min(4));
    if verb.eq_ignore_ascii_case(b"AUTH") {
        return format!("AUTH {}", known_mechanism_name(rest))
            .trim_end()
            .to_owned();
    }
    // A base64 password may start like a verb, but never contains these separators.
    let is_verb = matches!(rest.first(), None | Some(b' ' | b'\t' | b':' | b'<'));
    if !is_verb || !verbs.iter().any(|known| known.eq_ignore_ascii_case(verb)) {
        return String::new();
    }
    let line = &line[..line.len().min(LOGGED_COMMAND_BYTES_MAX)];
    let text = String::from_utf8_lossy(line);
    text.trim_end()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Returns the mechanism name only if it is a known one, because the argument could be a password.
fn known_mechanism_name(rest: &[u8]) -> &'static str {
    let mut words = rest.split(|byte| *byte == b' ');
    let word = words.find(|word| !word.is_empty()).unwrap_or_default();
    let mut names = Mechanism::ALL.iter().map(|known| known.name());
    let known = names.find(|name| name.as_bytes().eq_ignore_ascii_case(word));
    let mut foreign = UNSUPPORTED_MECHANISMS.into_iter();
    known
        .or_else(|| foreign.find(|name| name.as_bytes().eq_ignore_ascii_case(word)))
        .unwrap_or_default()
}
