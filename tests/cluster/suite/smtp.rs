//! A minimal blocking SMTP client.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};

/// Connect and read timeout.
const CONNECT_AND_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// An SMTP session after EHLO.
pub struct Session {
    read: BufReader<TcpStream>,
}

impl Session {
    /// Connects, and waits for the greeting and the answer to EHLO.
    pub fn open(server: SocketAddr) -> Result<Session> {
        let stream = TcpStream::connect_timeout(&server, CONNECT_AND_READ_TIMEOUT)?;
        stream.set_read_timeout(Some(CONNECT_AND_READ_TIMEOUT))?;
        let mut session = Session {
            read: BufReader::new(stream),
        };
        let greeting = session.read_reply()?;
        ensure!(greeting.starts_with("220"), "{greeting}");
        session.send_command("EHLO client.test")?;
        Ok(session)
    }

    /// Sends a line and returns the last line of the reply.
    pub fn send_command(&mut self, line: &str) -> Result<String> {
        let line = format!("{line}\r\n");
        self.read.get_mut().write_all(line.as_bytes())?;
        self.read_reply()
    }

    fn read_reply(&mut self) -> Result<String> {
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
pub fn send_message(
    server: SocketAddr,
    sender: &str,
    recipient: &str,
    message: &str,
) -> Result<String> {
    let mut session = Session::open(server)?;
    session.send_command(&format!("MAIL FROM:<{sender}>"))?;
    session.send_command(&format!("RCPT TO:<{recipient}>"))?;
    session.send_command("DATA")?;
    let answer = session.send_command(&format!("{message}\r\n."))?;
    session.send_command("QUIT")?;
    Ok(answer)
}

/// Returns the server's reply to `RCPT TO`.
pub fn probe_rcpt_reply(server: SocketAddr, sender: &str, recipient: &str) -> Result<String> {
    let mut session = Session::open(server)?;
    session.send_command(&format!("MAIL FROM:<{sender}>"))?;
    let answer = session.send_command(&format!("RCPT TO:<{recipient}>"))?;
    session.send_command("QUIT")?;
    Ok(answer)
}
