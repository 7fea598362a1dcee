//! What a script sees, and what it can decide.

use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

/// A point in the dialogue at which the script decides what the server does.
///
/// Each command is a step, named by its verb in upper case. Only MAIL, RCPT, DATA and BDAT out of
/// sequence are rejected without asking the script. The other steps are:
///
/// | name | when | note |
/// |---|---|---|
/// | `CONNECT` | before the greeting | A rejection closes the connection. |
/// | `TLS` | before the handshake | A reply answers the ClientHello as raw bytes. Any action but `Normal` ends the connection. |
/// | `RESPONSE` | at the line after a 334 | |
/// | `CONTENT` | after the 354 | Any action but `Normal` happens after 4 KiB of content, and ends the connection. |
/// | `DOT` | at the final dot | With LMTP once for each recipient, which is then `line`. So is the last `BDAT`. |
/// | `CLOSED` | when the connection ends, before any last reply | The action is ignored. |
#[derive(Clone, Copy, Debug)]
pub struct Step<'a> {
    /// The verb, or a name from the table.
    pub name: &'a str,
    /// How often this step has occurred before, on all connections.
    pub nth: usize,
    /// The client's line, without its line ending.
    pub line: &'a str,
    /// The reply that [`ServerAction::Normal`] sends.
    pub normal_reply: &'a str,
    /// The connection, and its transaction as far as it was accepted before this step. At MAIL it
    /// has the new sender.
    pub message: &'a Message,
    /// Whether this is `DOT` or the last `BDAT`, so that a positive reply accepts the message.
    pub ends_message: bool,
    /// Input that the server has read beyond this step.
    pub unread: &'a [u8],
    /// The number of open connections, including this one.
    pub open: usize,
    /// The number of messages accepted on this connection.
    pub accepted: usize,
}

impl Step<'_> {
    /// Returns the address of a MAIL or RCPT command.
    pub fn address(&self) -> &str {
        address_in(self.line)
    }

    /// Returns the username and password of `AUTH PLAIN` with an initial response.
    pub fn plain_login(&self) -> Option<(String, String)> {
        let response = self.line.strip_prefix("AUTH PLAIN ")?;
        let text = String::from_utf8(BASE64_STANDARD.decode(response).ok()?).ok()?;
        let (username, password) = text.split_once('\0')?.1.split_once('\0')?;
        Some((username.into(), password.into()))
    }
}

/// Returns the text between the angle brackets.
pub(super) fn address_in(line: &str) -> &str {
    line.split(['<', '>']).nth(1).unwrap_or_default()
}

/// What the server does at a step. A reply has no final CRLF and may have several lines. The step
/// succeeds if the reply starts with 2 or 3.
#[derive(Clone, Debug, PartialEq)]
pub enum ServerAction {
    /// Send [`Step::normal_reply`]. For AUTH, that accepts any [`Step::plain_login`].
    Normal,
    /// Send this reply.
    Reply(String),
    /// Send this reply and close the connection.
    ReplyAndClose(String),
    /// Reply 235, and record this as [`Message::username`].
    LogIn(String),
    /// Close the connection without a reply.
    Disconnect,
    /// Stop replying, but read on, so that `CLOSED` shows when the client gives up.
    Ignore,
    /// Stop replying and reading.
    Hang,
    /// Send endless bytes without a line ending, and stop reading.
    Flood,
    /// Reply normally after a delay.
    Late(Duration),
    /// Reply normally once the test calls [`SmtpServer::proceed`](super::SmtpServer::proceed).
    Wait,
    /// Send a reply that belongs to no command, directly before that of the action.
    SurplusThen(String, Box<ServerAction>),
}

/// Returns [`ServerAction::Reply`].
pub fn reply_with(reply: &str) -> ServerAction {
    ServerAction::Reply(reply.into())
}

/// A transaction and the connection that carries it.
#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    /// The zero-based index of the connection.
    pub connection: usize,
    /// The client's address.
    pub peer: SocketAddr,
    /// The argument of EHLO, HELO or LHLO.
    pub ehlo_name: String,
    /// Whether the connection is encrypted.
    pub tls: bool,
    /// The authenticated username, or an empty string.
    pub username: String,
    /// The sender, which is empty for the null sender.
    pub from: String,
    /// The full MAIL command, once it is accepted.
    pub mail: String,
    /// The accepted recipients.
    pub to: Vec<String>,
    /// The full RCPT command for each of them.
    pub rcpt: Vec<String>,
    /// The content, without dot-stuffing.
    pub body: Vec<u8>,
}

impl Message {
    /// Returns the content as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Ends the transaction and returns it.
    pub(super) fn take_transaction(&mut self) -> Message {
        use std::mem::take;
        Message {
            ehlo_name: self.ehlo_name.clone(),
            username: self.username.clone(),
            from: take(&mut self.from),
            mail: take(&mut self.mail),
            to: take(&mut self.to),
            rcpt: take(&mut self.rcpt),
            body: take(&mut self.body),
            ..*self
        }
    }
}
