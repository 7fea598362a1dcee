//! The SMTP and LMTP dialogue of a next hop.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use std::{mem, thread};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::Seen;
use super::manner::{Manner, Quirk, accepts_recipient, kind};
use crate::names::POSTMASTER;

/// The password that smart hosts accept, with any username.
pub const HOP_PASSWORD: &str = "right";
const OK: &str = "250 2.0.0 ok";
const TAKEN: &str = "250 2.0.0 taken";
const SPAM: &str = "554 5.6.0 content refused";

/// A message that a next hop took.
#[derive(Clone, Debug, Default)]
pub struct Arrival {
    pub host: &'static str,
    /// The relay's IP address.
    pub source: String,
    pub ehlo: String,
    pub login: Option<String>,
    pub sender: String,
    pub recipients: Vec<String>,
    pub content: String,
    /// The mark of a client's message, or `None` if the relay wrote the message.
    pub mark: Option<String>,
    /// The relay may not have understood that the message was taken.
    pub is_in_doubt: bool,
}

impl Arrival {
    pub fn header(&self) -> &str {
        self.content
            .split_once("\r\n\r\n")
            .map_or(&self.content, |(header, _)| header)
    }

    /// Returns the unfolded values of the header fields with this name.
    pub fn fields(&self, name: &str) -> Vec<String> {
        let unfolded = self.header().replace("\r\n ", " ").replace("\r\n\t", " ");
        let fields = unfolded.lines().filter_map(|line| line.split_once(':'));
        fields
            .filter(|(it, _)| it.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim().to_owned())
            .collect()
    }

    pub fn is_to_postmaster(&self) -> bool {
        self.recipients.iter().any(|it| it == POSTMASTER)
    }

    /// Returns the lines of a bounce that name the failed recipients, in lower case.
    pub fn failed_recipients(&self) -> String {
        let content = self.content.to_lowercase().replace("\r\n ", " ");
        let blocks = content
            .split("\r\n\r\n")
            .filter(|block| block.contains("action: failed"));
        blocks
            .flat_map(str::lines)
            .filter(|line| line.contains("-recipient:"))
            .collect()
    }
}

struct Session<'a> {
    manner: Manner,
    seen: &'a Mutex<Seen>,
    offers_tls: bool,
    /// The connection's properties and the current transaction.
    arrival: Arrival,
    has_sender: bool,
    chunks: Vec<u8>,
    /// A surplus reply that precedes the next one.
    owed: &'static str,
}

/// What follows a command.
enum Next {
    Reply(String),
    ReplyAndClose(String),
    Close,
}

fn reply(text: &str) -> Next {
    Next::Reply(text.to_owned())
}

pub fn serve(
    mut socket: TcpStream,
    host: &'static str,
    manner: Manner,
    tls: Option<Arc<ServerConfig>>,
    seen: &Mutex<Seen>,
) -> io::Result<()> {
    let source = socket.peer_addr()?.ip().to_string();
    let mut session = Session {
        manner,
        seen,
        offers_tls: tls.is_some(),
        arrival: Arrival {
            host,
            source,
            ..Arrival::default()
        },
        has_sender: false,
        chunks: Vec::new(),
        owed: "",
    };
    socket.write_all(b"220 hop.test ESMTP\r\n")?;
    if session.converse(&mut socket)?
        && let Some(tls) = tls
    {
        session.offers_tls = false;
        let connection = ServerConnection::new(tls).map_err(io::Error::other)?;
        session.converse(StreamOwned::new(connection, socket))?;
    }
    Ok(())
}

impl Session<'_> {
    /// Serves commands. Returns true if the client has asked for TLS.
    fn converse(&mut self, stream: impl Read + Write) -> io::Result<bool> {
        let mut stream = BufReader::new(stream);
        loop {
            let line = String::from_utf8_lossy(&read_line(&mut stream)?)
                .trim_end()
                .to_owned();
            let (verb, argument) = line.split_once(' ').unwrap_or((&line, ""));
            let next = match verb.to_uppercase().as_str() {
                "STARTTLS" => return self.send(&mut stream, "220 2.0.0 go on").map(|()| true),
                "EHLO" | "LHLO" | "HELO" => self.greet(argument),
                "AUTH" => self.log_in(argument),
                "MAIL" => self.mail(&path(argument)),
                "RCPT" => self.recipient(path(argument)),
                "DATA" if self.arrival.recipients.is_empty() => reply("503 5.5.1 no recipients"),
                "DATA" => {
                    self.send(&mut stream, "354 go on")?;
                    self.chunks = read_data(&mut stream)?;
                    self.finish(!stream.buffer().is_empty())
                }
                "BDAT" => self.chunk(&mut stream, argument)?,
                "RSET" => {
                    self.reset();
                    reply(OK)
                }
                "NOOP" => reply(OK),
                "QUIT" => Next::ReplyAndClose("221 2.0.0 bye".into()),
                _ => reply("500 5.5.2 unknown command"),
            };
            match next {
                Next::Reply(text) => self.send(&mut stream, &text)?,
                Next::ReplyAndClose(text) => return self.send(&mut stream, &text).map(|()| false),
                Next::Close => return Ok(false),
            }
        }
    }

    fn send(&mut self, stream: &mut BufReader<impl Write>, text: &str) -> io::Result<()> {
        let owed = mem::take(&mut self.owed);
        if self.manner.quirk == Quirk::LateSurplusReply && text == TAKEN {
            self.owed = "250 2.0.0 surplus\r\n";
        }
        stream
            .get_mut()
            .write_all(format!("{owed}{text}\r\n").as_bytes())?;
        stream.get_mut().flush()
    }

    fn reset(&mut self) {
        self.has_sender = false;
        self.arrival.recipients.clear();
        self.chunks.clear();
    }

    fn greet(&mut self, name: &str) -> Next {
        self.reset();
        self.arrival.ehlo = name.to_owned();
        let offers = [
            (self.manner.pipelining, "250-PIPELINING\r\n"),
            (self.manner.chunking, "250-CHUNKING\r\n"),
            (
                self.manner.modern,
                "250-DSN\r\n250-8BITMIME\r\n250-SMTPUTF8\r\n",
            ),
            (self.offers_tls, "250-STARTTLS\r\n"),
            (!self.offers_tls, "250-AUTH PLAIN\r\n"),
        ];
        let lines: String = offers.iter().filter(|it| it.0).map(|it| it.1).collect();
        Next::Reply(format!("250-hop.test\r\n{lines}250 ENHANCEDSTATUSCODES"))
    }

    fn log_in(&mut self, argument: &str) -> Next {
        let response = BASE64_STANDARD
            .decode(argument.trim_start_matches("PLAIN "))
            .unwrap_or_default();
        match String::from_utf8_lossy(&response)
            .split('\0')
            .collect::<Vec<_>>()[..]
        {
            [_, name, HOP_PASSWORD] => {
                self.arrival.login = Some(name.to_owned());
                reply("235 2.7.0 welcome")
            }
            _ => reply("535 5.7.8 wrong password"),
        }
    }

    fn mail(&mut self, sender: &str) -> Next {
        if self.has_sender {
            return reply("503 5.5.1 nested MAIL");
        }
        if sender.is_empty() && self.manner.quirk == Quirk::NoNullSender {
            return reply("550 5.1.7 the null sender is not accepted");
        }
        self.reset();
        self.has_sender = true;
        sender.clone_into(&mut self.arrival.sender);
        reply(OK)
    }

    fn is_first_try(&self, recipient: &str) -> bool {
        self.seen
            .lock()
            .tried
            .insert((self.arrival.sender.clone(), recipient.to_owned()))
    }

    fn recipient(&mut self, address: String) -> Next {
        if !self.has_sender {
            return reply("503 5.5.1 no sender");
        }
        if self.manner.quirk == Quirk::OneRecipient && !self.arrival.recipients.is_empty() {
            return reply("452 4.5.3 too many recipients");
        }
        match kind(&address).as_str() {
            "grey" if self.is_first_try(&address) => reply("451 4.7.1 greylisted"),
            "cut" if self.is_first_try(&address) => Next::Close,
            "never" => reply("452 4.2.2 mailbox full"),
            _ if accepts_recipient(&address) => {
                self.arrival.recipients.push(address);
                reply("250 2.1.5 ok")
            }
            _ => reply("550 5.1.1 no such user"),
        }
    }

    fn chunk(&mut self, stream: &mut BufReader<impl Read>, argument: &str) -> io::Result<Next> {
        let (size, last) = argument.split_once(' ').unwrap_or((argument, ""));
        let mut chunk = vec![0; size.parse().map_err(io::Error::other)?];
        stream.read_exact(&mut chunk)?;
        self.chunks.extend(chunk);
        Ok(if self.arrival.recipients.is_empty() {
            self.reset();
            reply("503 5.5.1 no recipients")
        } else if last.is_empty() {
            reply(OK)
        } else {
            self.finish(!stream.buffer().is_empty())
        })
    }

    /// Judges the content. `is_client_early` says that the next command has already arrived.
    fn finish(&mut self, is_client_early: bool) -> Next {
        let quirk = self.manner.quirk;
        let content = String::from_utf8_lossy(&self.chunks).into_owned();
        let mut arrival = Arrival {
            content,
            ..self.arrival.clone()
        };
        arrival.mark = arrival
            .fields("Subject")
            .into_iter()
            .find(|it| it.starts_with("mk"));
        self.reset();
        if quirk == Quirk::DislikesEarlyCommands && is_client_early {
            return Next::ReplyAndClose("554 5.5.0 SMTP synchronization error".into());
        }
        let is_spam = |address: &String| kind(address) == "spam";
        let mut text = TAKEN.to_owned();
        if self.manner.lmtp {
            let replies = arrival
                .recipients
                .iter()
                .map(|it| if is_spam(it) { SPAM } else { TAKEN });
            text = replies.collect::<Vec<_>>().join("\r\n");
            arrival.recipients.retain(|it| !is_spam(it));
        } else if arrival.recipients.iter().any(is_spam) {
            return reply(SPAM);
        }
        let is_mute = arrival
            .recipients
            .iter()
            .any(|it| kind(it) == "mute" && self.is_first_try(it));
        arrival.is_in_doubt =
            is_mute || matches!(quirk, Quirk::SurplusReply | Quirk::LateSurplusReply);
        if !arrival.recipients.is_empty() {
            self.seen.lock().arrivals.push(arrival);
        }
        match quirk {
            _ if is_mute => Next::Close,
            Quirk::SurplusReply => Next::Reply(format!("{text}\r\n250 2.0.0 surplus")),
            Quirk::OneMessage => Next::ReplyAndClose(text),
            Quirk::Slow => {
                thread::sleep(Duration::from_millis(100));
                Next::Reply(format!("250-2.0.0 at last\r\n{text}"))
            }
            _ => Next::Reply(text),
        }
    }
}

/// Returns the address between the angle brackets.
fn path(argument: &str) -> String {
    let rest = argument.split_once('<').map_or("", |(_, rest)| rest);
    rest.split_once('>')
        .map_or(rest, |(address, _)| address)
        .to_owned()
}

fn read_line(stream: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line)?;
    if line.ends_with(b"\n") {
        Ok(line)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn read_data(stream: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    loop {
        let line = read_line(stream)?;
        if line == b".\r\n" {
            return Ok(content);
        }
        content.extend(line.strip_prefix(b".").unwrap_or(&line));
    }
}
