//! A minimal SMTP client that sends commands verbatim.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use harness::wait::hang_timeout;

/// A minimal SMTP client connection that has received the server's greeting.
pub struct SmtpSession {
    stream: BufReader<TcpStream>,
}

impl SmtpSession {
    /// Connects and waits for the greeting.
    pub fn open(address: &str) -> Result<SmtpSession> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(hang_timeout()))?;
        let mut dialogue = SmtpSession {
            stream: BufReader::new(stream),
        };
        let greeting = dialogue.read_reply()?;
        ensure!(greeting.starts_with("220 "), "greeted with {greeting}");
        Ok(dialogue)
    }

    /// Sends a command and returns the complete reply.
    pub fn send_command(&mut self, command: &str) -> Result<String> {
        self.stream
            .get_mut()
            .write_all(format!("{command}\r\n").as_bytes())?;
        self.read_reply()
    }

    /// Sends a command that must be answered with this code.
    pub fn expect(&mut self, command: &str, code: u16) -> Result<()> {
        let read_reply = self.send_command(command)?;
        ensure!(
            read_reply.starts_with(&code.to_string()),
            "{command} was answered with {read_reply}"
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
        let mut read_reply = String::new();
        loop {
            let mut line = String::new();
            ensure!(
                self.stream.read_line(&mut line)? > 0,
                "the connection was closed after {read_reply:?}"
            );
            let last = line.as_bytes().get(3) != Some(&b'-');
            read_reply.push_str(&line);
            if last {
                return Ok(read_reply);
            }
        }
    }
}
