//! A blocking SMTP client that sends commands verbatim. Load comes from
//! [`LoadGenerator`](crate::process::LoadGenerator).

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpStream, ToSocketAddrs};

use anyhow::{Result, ensure};

use crate::wait::hang_timeout;

/// A connection that has received the server's greeting.
pub struct SmtpSession {
    stream: BufReader<TcpStream>,
    /// The server's greeting.
    pub greeting: String,
}

impl SmtpSession {
    /// Connects, and fails unless the server greets with 220.
    pub fn open(server: impl ToSocketAddrs) -> Result<SmtpSession> {
        let session = SmtpSession::over(TcpStream::connect(server)?)?;
        let greeting = &session.greeting;
        ensure!(greeting.starts_with("220 "), "greeted with {greeting}");
        Ok(session)
    }

    /// Reads the greeting on an open connection, whatever its code.
    pub fn over(stream: TcpStream) -> Result<SmtpSession> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(hang_timeout()))?;
        let mut session = SmtpSession {
            stream: BufReader::new(stream),
            greeting: String::new(),
        };
        session.greeting = session.read_reply()?;
        Ok(session)
    }

    /// Sends a command and returns the complete reply.
    pub fn send_command(&mut self, command: &str) -> Result<String> {
        self.stream
            .get_mut()
            .write_all(format!("{command}\r\n").as_bytes())?;
        self.read_reply()
    }

    /// Sends commands until one is refused, and returns the last reply. That is the greeting if it
    /// is a refusal.
    pub fn send_until_refused(&mut self, commands: &[impl AsRef<str>]) -> Result<String> {
        let mut reply = self.greeting.clone();
        for command in commands {
            if reply.starts_with(['2', '3']) {
                reply = self.send_command(command.as_ref())?;
            }
        }
        Ok(reply)
    }

    /// Sends `EHLO client.example` and a message, which must need no dot-stuffing and gets a last
    /// line ending. Returns the first refusal, or else the reply to the final dot.
    pub fn submit(&mut self, from: &str, to: &str, content: &str) -> Result<String> {
        self.send_until_refused(&[
            "EHLO client.example",
            &format!("MAIL FROM:<{from}>"),
            &format!("RCPT TO:<{to}>"),
            "DATA",
            &format!("{content}\r\n."),
        ])
    }

    /// Sends a command that must be answered with this code.
    pub fn expect(&mut self, command: &str, code: u16) -> Result<()> {
        let reply = self.send_command(command)?;
        ensure!(
            reply.starts_with(&code.to_string()),
            "{command} was answered with {reply}"
        );
        Ok(())
    }

    /// Sends DATA and the content, whose lines end with LF.
    pub fn send_content(&mut self, content: &[u8]) -> Result<()> {
        let mut wire = Vec::with_capacity(content.len() * 2);
        for line in content.split_inclusive(|byte| *byte == b'\n') {
            if line.starts_with(b".") {
                wire.push(b'.');
            }
            wire.extend(line.strip_suffix(b"\n").unwrap_or(line));
            wire.extend(b"\r\n");
        }
        self.send_data_command_and_bytes(&wire)?;
        self.expect(".", 250)
    }

    /// Sends DATA and the content verbatim, except for its last line ending.
    pub fn send_raw_content(&mut self, content: &[u8]) -> Result<()> {
        self.send_data_command_and_bytes(content.strip_suffix(b"\n").unwrap_or(content))?;
        self.expect("\r\n.", 250)
    }

    fn send_data_command_and_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.expect("DATA", 354)?;
        self.stream.get_mut().write_all(bytes)?;
        Ok(())
    }

    fn read_reply(&mut self) -> Result<String> {
        let mut reply = String::new();
        loop {
            let mut line = String::new();
            ensure!(
                self.stream.read_line(&mut line)? > 0,
                "the connection was closed after {reply:?}"
            );
            let last = line.as_bytes().get(3) != Some(&b'-');
            reply.push_str(&line);
            if last {
                return Ok(reply.trim_end().to_owned());
            }
        }
    }
}
