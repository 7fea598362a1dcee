//! A blocking connection that submits by SMTP or HTTP, at any pace.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use harness::net::connect_from;

use super::relay::{Ports, Tenant};
use super::way::{Submission, Way};

/// A client that waits this long for the relay has failed.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to the edge. After an error it cannot be used again.
pub struct Connection {
    stream: BufReader<TcpStream>,
    is_smtp: bool,
}

impl Connection {
    /// Connects from the loopback address `source`, and logs in if the way is SMTP.
    pub fn open(ports: Ports, way: Way, tenant: &Tenant, source: &str) -> Result<Connection> {
        if way != Way::Smtp {
            return Connection::connect(source, ports.http, false);
        }
        let mut connection = Connection::open_smtp(ports.submission, source)?;
        let login = BASE64_STANDARD.encode(format!("\0{}\0{}", tenant.username, tenant.password));
        connection.write(format!("AUTH PLAIN {login}\r\n").as_bytes())?;
        connection.expect_reply()?;
        Ok(connection)
    }

    /// Connects to an SMTP port without logging in.
    pub fn open_smtp(port: u16, source: &str) -> Result<Connection> {
        let mut connection = Connection::connect(source, port, true)?;
        connection.expect_reply()?;
        connection.write(b"EHLO client.test\r\n")?;
        connection.expect_reply()?;
        Ok(connection)
    }

    fn connect(source: &str, port: u16, is_smtp: bool) -> Result<Connection> {
        let stream = connect_from(source, port)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Connection {
            stream: BufReader::new(stream),
            is_smtp,
        })
    }

    /// Returns the relay's answer. A refusal is an error.
    pub fn submit(&mut self, submission: &Submission) -> Result<String> {
        self.begin(submission)?;
        self.write(submission.body.as_bytes())?;
        self.finish()
    }

    /// Sends what precedes the body.
    pub fn begin(&mut self, submission: &Submission) -> Result<()> {
        self.write(submission.head.as_bytes())?;
        if self.is_smtp {
            for _ in submission.head.lines() {
                self.expect_reply()?;
            }
        }
        Ok(())
    }

    /// Writes bytes as they are.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    /// Returns the answer to what was written. A refusal is an error.
    pub fn finish(&mut self) -> Result<String> {
        if self.is_smtp {
            return self.expect_reply();
        }
        let status = self.read_line()?;
        let mut length = 0;
        loop {
            let line = self.read_line()?;
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse()?;
            } else if line.is_empty() {
                break;
            }
        }
        let mut body = String::new();
        self.stream
            .by_ref()
            .take(length)
            .read_to_string(&mut body)?;
        // A batch of the native API has the status 200 even if its messages are refused.
        let is_accepted = status.starts_with("HTTP/1.1 2") && !body.contains("\"error\"");
        ensure!(is_accepted, "{status} {body:.300}");
        Ok(body)
    }

    fn expect_reply(&mut self) -> Result<String> {
        loop {
            let line = self.read_line()?;
            ensure!(line.starts_with(['2', '3']), "{line}");
            if line.as_bytes().get(3).context("a short reply")? != &b'-' {
                return Ok(line);
            }
        }
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.stream.read_line(&mut line)? > 0, "the edge hung up");
        Ok(line.trim_end().to_owned())
    }
}
