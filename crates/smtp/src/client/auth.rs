//! Our login at the next hop (RFC 4954), between EHLO and the first message.
//!
//! **Invariant:** nothing of the credentials leaves in clear, or reaches a log or a bounce
//! through a reply that quotes it.

use std::collections::HashSet;

use mail::code::report;
use mail::{EnhancedCode, Reply};
use sasl::client::{Credentials, Exchange};
use sasl::{Secret, line};

use crate::client::meaning::About;
use crate::client::types::{Failure, Stage, Verdict};
use crate::client::{NOISE_BYTES_SHOWN, Session, Step};
use crate::limits;

/// Challenges of one login: no mechanism has more than three, and a host must not hold us for ever.
const CHALLENGES_MAX: u32 = 8;

/// Consecutive base64 characters that a reply must share with a response to count as quoting it.
const QUOTE_CHARS_MIN: usize = 8;
/// Bytes of a password that is hidden where a reply quotes it in clear. A shorter one would match
/// within ordinary words.
const PASSWORD_BYTES_MIN: usize = 4;
const HIDDEN: &str = "(hidden)";

/// A login on its way.
#[derive(Debug)]
pub(super) struct Login {
    exchange: Exchange,
    /// The initial response, if it was too long for the command: it goes in the place of the first response.
    withheld: Option<Secret>,
    challenges: u32,
    /// The responses so far, in base64.
    sent: Vec<Secret>,
}

impl Session {
    /// EHLO is answered, and TLS is as it shall be. Now comes the login, if there is one.
    pub(super) fn log_in(&mut self) {
        let Some(credentials) = &self.config.login else {
            return self.ready();
        };
        if !self.tls {
            let text = "the login for this next hop goes over TLS only, and the connection has none; require TLS for it";
            return self.no_login(report::NO_TLS, text.into());
        }
        let Some(mechanism) = credentials.choose(&self.extensions.auth) else {
            let text = nothing_fits(credentials, &self.extensions.auth);
            return self.no_login(report::NO_LOGIN, text);
        };
        let (exchange, initial) = Exchange::new(mechanism, credentials, &self.config.nonce);
        let initial = initial.map(|octets| line::encode(&octets));
        let command = format!("AUTH {mechanism}");
        let fits = |initial: &Secret| {
            command.len() + " \r\n".len() + initial.expose().len() <= limits::AUTH_COMMAND_BYTES_MAX
        };
        let (sent, withheld) = match initial {
            Some(initial) if fits(&initial) => (Some(initial), None),
            other => (None, other),
        };
        self.output.extend_from_slice(command.as_bytes());
        if let Some(initial) = &sent {
            self.output.push(b' ');
            self.output.extend_from_slice(initial.expose().as_bytes());
        }
        self.login = Some(Login {
            exchange,
            withheld,
            challenges: 0,
            sent: sent.into_iter().collect(),
        });
        self.end_login_line();
    }

    fn end_login_line(&mut self) {
        self.output.extend_from_slice(b"\r\n");
        self.expected.push_back(Step::Auth);
        self.await_reply();
    }

    /// The reply to AUTH, or to a response.
    pub(super) fn login_reply(&mut self, reply: Reply) {
        let Some(mut login) = self.login.take() else {
            return self.ready();
        };
        if reply.is_success() {
            return match login.exchange.finish() {
                Ok(()) => self.ready(),
                Err(fault) => self.no_login(report::NO_LOGIN, fault.to_string()),
            };
        }
        if !reply.is_intermediate() {
            let text = without_credentials(&reply.text, &login.sent, self.config.login.as_ref());
            return self.end(self.refusal(reply.with_text(text), Stage::Auth));
        }
        login.challenges += 1;
        if login.challenges > CHALLENGES_MAX {
            let text =
                "the next hop asks for one response after the other, and never ends the login";
            return self.no_login(report::PROTOCOL, text.into());
        }
        let response = match login.withheld.take() {
            Some(initial) => Ok(initial),
            // Some servers ask in plain words; where these matter the mechanism misses them.
            None => {
                let challenge = line::decode(&reply.text).unwrap_or_default();
                let response = login.exchange.challenge(&challenge);
                response.map(|octets| line::encode(&octets))
            }
        };
        match response {
            Ok(response) => {
                self.output.extend_from_slice(response.expose().as_bytes());
                login.sent.push(response);
                self.login = Some(login);
                self.end_login_line();
            }
            Err(fault) => self.no_login(report::NO_LOGIN, fault.to_string()),
        }
    }

    /// We do not log in: a person must do something.
    fn no_login(&mut self, enhanced: EnhancedCode, text: String) {
        self.end(Failure {
            stage: Stage::Auth,
            verdict: Verdict::Deferred,
            about: About::Setup,
            reply: None,
            enhanced,
            text,
        });
    }

    /// Whether the next hop no longer counts us as logged in: a token has ended, or the password was changed. Only a new session can log
    /// in again.
    pub(super) fn login_has_ended(&self, step: Step, reply: &Reply, stage: Stage) -> bool {
        let can_ask = matches!(
            step,
            Step::Mail | Step::Rcpt(_) | Step::Data | Step::Chunk | Step::FinalDot
        );
        let asks = match reply.code {
            535 => true,
            // Some hosts say it of a recipient.
            530 => About::of(reply, stage, self.config.next_hop) == About::Setup,
            _ => false,
        };
        self.config.login.is_some() && can_ask && asks
    }
}

/// Servers quote the line that they reject, often cut short. The reply is logged, stored, and shown
/// to the sender, who need not own the login.
fn without_credentials(text: &str, sent: &[Secret], credentials: Option<&Credentials>) -> String {
    let sent = sent
        .iter()
        .map(|line| line.expose().trim_end_matches('=').as_bytes());
    let pieces: HashSet<&[u8]> = sent
        .flat_map(|line| line.windows(line.len().clamp(1, QUOTE_CHARS_MIN)))
        .collect();
    let is_quote = |word: &[u8]| {
        pieces.contains(word)
            || word
                .windows(QUOTE_CHARS_MIN)
                .any(|piece| pieces.contains(piece))
    };
    let secret = credentials.map(|credentials| match credentials {
        Credentials::Password { password, .. } => password.expose(),
        Credentials::Token { token, .. } => token.expose(),
    });
    let text = match secret.filter(|secret| secret.len() >= PASSWORD_BYTES_MIN) {
        Some(secret) => text.replace(secret, HIDDEN),
        None => text.to_owned(),
    };
    let ends_word = |c: char| !(c.is_ascii_alphanumeric() || c == '+' || c == '/');
    let mut shown = String::with_capacity(text.len());
    for part in text.split_inclusive(ends_word) {
        let word = part.trim_end_matches(ends_word);
        shown.push_str(if is_quote(word.as_bytes()) {
            HIDDEN
        } else {
            word
        });
        shown.push_str(&part[word.len()..]);
    }
    shown
}

fn nothing_fits(credentials: &Credentials, offered: &str) -> String {
    if offered.is_empty() {
        return "a login is declared for this next hop, and it offers none (no AUTH in its reply to EHLO); use its port for submission, \
                or declare no login"
            .into();
    }
    let offered = &offered[..offered.floor_char_boundary(NOISE_BYTES_SHOWN)];
    let needed = match credentials {
        Credentials::Password { .. } => "a password needs SCRAM-SHA-256, PLAIN or LOGIN",
        Credentials::Token { .. } => "a token of OAuth 2.0 needs XOAUTH2 or OAUTHBEARER",
    };
    format!("the next hop offers logins by {offered}, and {needed}")
}
