//! The fake provider's SMTP state machine. Its rejections are those that Microsoft documents.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::{AcceptedMessage, ProviderSharedState};

/// The server's action after a client line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SessionAction {
    /// Read the next line without replying.
    ReadLine,
    /// Send this reply.
    Reply(String),
    /// Reply 220 and start the TLS handshake.
    BeginTls,
    /// Reply 221 and close.
    End,
}

/// The state of one SMTP connection to the fake provider.
#[derive(Debug)]
pub(super) struct Session {
    secured: bool,
    state: SessionState,
    /// Token and mailbox of the authenticated client.
    login: Option<(String, String)>,
    from: String,
    to: Vec<String>,
}

#[derive(Debug)]
enum SessionState {
    Commands,
    /// Waiting for the client's XOAUTH2 response, after a 334 reply.
    Login,
    Content(String),
}

impl Session {
    pub(super) fn new() -> Session {
        Session {
            secured: false,
            state: SessionState::Commands,
            login: None,
            from: String::new(),
            to: Vec::new(),
        }
    }

    pub(super) fn handle_line(
        &mut self,
        line: &str,
        shared: &ProviderSharedState,
    ) -> SessionAction {
        match &mut self.state {
            SessionState::Commands => self.command(line, shared),
            SessionState::Login => {
                self.state = SessionState::Commands;
                self.handle_xoauth2_response(line, shared)
            }
            SessionState::Content(content) if line != "." => {
                content.push_str(line.strip_prefix('.').unwrap_or(line));
                content.push('\n');
                SessionAction::ReadLine
            }
            SessionState::Content(content) => {
                let content = std::mem::take(content);
                self.state = SessionState::Commands;
                self.accept_message(content, shared)
            }
        }
    }

    fn command(&mut self, line: &str, shared: &ProviderSharedState) -> SessionAction {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        match verb.to_ascii_uppercase().as_str() {
            "EHLO" => {
                let offered = if self.secured {
                    "AUTH LOGIN XOAUTH2"
                } else {
                    "STARTTLS"
                };
                reply_with(&format!(
                    "250-provider.example\r\n250-SIZE 157286400\r\n250-PIPELINING\r\n250-ENHANCEDSTATUSCODES\r\n\
                     250-8BITMIME\r\n250-SMTPUTF8\r\n250 {offered}"
                ))
            }
            "STARTTLS" if !self.secured => {
                self.secured = true;
                SessionAction::BeginTls
            }
            "AUTH" if !self.secured => reply_with("530 5.7.0 Must issue a STARTTLS command first"),
            "AUTH" => match rest.split_once(' ').unwrap_or((rest, "")) {
                (mechanism, "") if mechanism.eq_ignore_ascii_case("XOAUTH2") => {
                    self.state = SessionState::Login;
                    reply_with("334 ")
                }
                (mechanism, response) if mechanism.eq_ignore_ascii_case("XOAUTH2") => {
                    self.handle_xoauth2_response(response, shared)
                }
                _ => reply_with(
                    "550 5.7.30 Basic authentication is not supported for Client Submission.",
                ),
            },
            "MAIL" if !self.is_logged_in(shared) => {
                reply_with("530 5.7.57 Client not authenticated to send mail.")
            }
            "MAIL" => {
                self.from = parse_bracketed_address(rest);
                self.to.clear();
                reply_with("250 2.1.0 Sender OK")
            }
            "RCPT" => {
                self.to.push(parse_bracketed_address(rest));
                reply_with("250 2.1.5 Recipient OK")
            }
            "DATA" if self.to.is_empty() => reply_with("503 5.5.2 Need rcpt command"),
            "DATA" => {
                self.state = SessionState::Content(String::new());
                reply_with("354 Start mail input; end with <CRLF>.<CRLF>")
            }
            "RSET" | "NOOP" => reply_with("250 2.0.0 OK"),
            "QUIT" => SessionAction::End,
            _ => reply_with("500 5.3.3 Unrecognized command"),
        }
    }

    /// Returns whether the client has authenticated and its token is still valid. A token may
    /// expire during a session.
    fn is_logged_in(&self, shared: &ProviderSharedState) -> bool {
        self.login
            .as_ref()
            .is_some_and(|(token, _)| shared.is_token_valid(token))
    }

    /// Handles an XOAUTH2 response, which is `user=MAILBOX^Aauth=Bearer TOKEN^A^A` in base64.
    fn handle_xoauth2_response(
        &mut self,
        response: &str,
        shared: &ProviderSharedState,
    ) -> SessionAction {
        let text = BASE64_STANDARD.decode(response).unwrap_or_default();
        let text = String::from_utf8(text).unwrap_or_default();
        let mut fields = text.split('\u{1}');
        let mailbox = fields.next().and_then(|field| field.strip_prefix("user="));
        let token = fields
            .next()
            .and_then(|field| field.strip_prefix("auth=Bearer "));
        let (Some(mailbox), Some(token)) = (mailbox, token) else {
            return reply_with("501 5.5.4 Invalid arguments");
        };
        let allowed = {
            let rules = shared.rules();
            rules.consent && rules.mailbox == mailbox
        };
        if !allowed || !shared.is_token_valid(token) {
            return reply_with("535 5.7.3 Authentication unsuccessful");
        }
        self.login = Some((token.into(), mailbox.into()));
        reply_with("235 2.7.0 Authentication successful")
    }

    fn accept_message(&mut self, content: String, shared: &ProviderSharedState) -> SessionAction {
        let to = std::mem::take(&mut self.to);
        {
            let mut rules = shared.rules();
            let Some(left) = rules.recipients_left.checked_sub(to.len()) else {
                return reply_with(
                    "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
                );
            };
            rules.recipients_left = left;
        }
        let message = AcceptedMessage {
            mailbox: self
                .login
                .as_ref()
                .map(|(_, mailbox)| mailbox.clone())
                .unwrap_or_default(),
            from: std::mem::take(&mut self.from),
            to,
            content,
        };
        match shared.accepted.send(message) {
            Ok(()) => reply_with("250 2.0.0 OK"),
            // The channel that passes accepted messages to the test is closed, so reply with a
            // temporary failure.
            Err(_) => reply_with("432 4.3.2 STOREDRV.ClientSubmit; sender thread limit exceeded"),
        }
    }
}

fn reply_with(reply: &str) -> SessionAction {
    SessionAction::Reply(reply.into())
}

/// Returns the address between the angle brackets.
fn parse_bracketed_address(argument: &str) -> String {
    let (_, rest) = argument.split_once('<').unwrap_or_default();
    let (address, _) = rest.split_once('>').unwrap_or_default();
    address.into()
}
