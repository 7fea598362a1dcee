//! A minimal blocking SMTP client.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};

/// Connect and read timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An SMTP session after EHLO.
pub struct Session {
    read: BufReader<TcpStream>,
}

impl Session {
    /// Connects, and waits for the greeting and the answer to EHLO.
    pub fn open(server: SocketAddr) -> Result<Session> {
        let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut session = Session {
            read: BufReader::new(stream),
        };
        let greeting = session.reply()?;
        ensure!(greeting.starts_with("220"), "{greeting}");
        session.command("EHLO client.test")?;
        Ok(session)
    }

    /// Sends a line and returns the last line of the reply.
    pub fn command(&mut self, line: &str) -> Result<String> {
        let line = format!("{line}\r\n");
        self.read.get_mut().write_all(line.as_bytes())?;
        self.reply()
    }

    fn reply(&mut self) -> Result<String> {
        loop {
            let mut line = String::new();
            let bytes_read = self.read.read_line(&mut line)?;
            ensure!(bytes_read > 3, "the connection ended");
            if line.as_bytes()[3] != b'-' {
                return Ok(line.trim_end().to_owned());
            }
        }
    }
}

/// Submits a message and returns the reply to the final dot.
pub fn send(server: SocketAddr, sender: &str, recipient: &str, message: &str) -> Result<String> {
    let mut session = Session::open(server)?;
    session.command(&format!("MAIL FROM:<{sender}>"))?;
    session.command(&format!("RCPT TO:<{recipient}>"))?;
    session.command("DATA")?;
    let answer = session.command(&format!("{message}\r\n."))?;
    session.command("QUIT")?;
    Ok(answer)
}

/// Returns the server's reply to `RCPT TO`.
pub fn rcpt_reply(server: SocketAddr, sender: &str, recipient: &str) -> Result<String> {
    let mut session = Session::open(server)?;
    session.command(&format!("MAIL FROM:<{sender}>"))?;
    let answer = session.command(&format!("RCPT TO:<{recipient}>"))?;
    session.command("QUIT")?;
    Ok(answer)
}
