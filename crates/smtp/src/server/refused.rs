//! What the session refuses by its own rules, told to the driver for its log. What the driver refuses it knows itself.

use mail::Reply;
use sasl::Mechanism;

use crate::server::Session;

/// Octets of a refused command that are told.
const COMMAND_BYTES_SHOWN: usize = 200;

/// One refusal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// What the client was told.
    pub reply: Reply,
    /// The command, where it carries no secret; of a login `AUTH` and its mechanism. Empty: it is another one, or it was not about a
    /// command.
    pub command: String,
}

impl Session {
    /// What was refused since this was last asked. To be asked after each `drain`.
    pub fn refused(&mut self) -> Vec<Rejection> {
        std::mem::take(&mut self.refused)
    }

    /// The session refuses by its own rules.
    pub(super) fn record_rejection(&mut self, reply: &Reply) {
        self.refused.push(Rejection {
            reply: reply.clone(),
            command: String::new(),
        });
    }

    /// The refusals from `first` on were of this command.
    pub(super) fn attach_rejected_command(&mut self, first: usize, command: impl Fn() -> String) {
        for refused in self.refused.iter_mut().skip(first) {
            refused.command = command();
        }
    }
}

/// Mechanisms that we do not know and old clients ask for.
const UNSUPPORTED_MECHANISMS: [&str; 5] =
    ["CRAM-MD5", "DIGEST-MD5", "NTLM", "GSSAPI", "SCRAM-SHA-1"];

/// A command that names a host or an address. Any other line may be a part of a login that a client tries without being asked.
pub(super) fn loggable_command(line: &[u8]) -> String {
    let verbs: [&[u8]; 4] = [b"MAIL", b"RCPT", b"EHLO", b"HELO"];
    let (verb, rest) = line.split_at(line.len().min(4));
    if verb.eq_ignore_ascii_case(b"AUTH") {
        return format!("AUTH {}", mechanism(rest)).trim_end().to_owned();
    }
    // A password in base64 may begin like a verb; it has no such sign in it.
    let is_verb = matches!(rest.first(), None | Some(b' ' | b'\t' | b':' | b'<'));
    if !is_verb || !verbs.iter().any(|known| known.eq_ignore_ascii_case(verb)) {
        return String::new();
    }
    let line = &line[..line.len().min(COMMAND_BYTES_SHOWN)];
    let text = String::from_utf8_lossy(line);
    text.trim_end()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// What stands in the place of a mechanism may be a password.
fn mechanism(rest: &[u8]) -> &'static str {
    let mut words = rest.split(|byte| *byte == b' ');
    let word = words.find(|word| !word.is_empty()).unwrap_or_default();
    let mut names = Mechanism::ALL.iter().map(|known| known.name());
    let known = names.find(|name| name.as_bytes().eq_ignore_ascii_case(word));
    let mut foreign = UNSUPPORTED_MECHANISMS.into_iter();
    known
        .or_else(|| foreign.find(|name| name.as_bytes().eq_ignore_ascii_case(word)))
        .unwrap_or_default()
}
