//! The SMTP client that sends a workload, with one thread for each session.

use std::io::BufRead;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::connection::{Connection, RoundTrip, Socket, buffered, send};
use super::identity::SERVER_NAME;
use super::workload::{Mail, NUMBER_DIGITS, NUMBER_FIELD};
use crate::KeepRunningFlag;

/// The name with which the client logs in.
pub const USERNAME: &str = "app";
/// A relay that neither reads nor replies for this long is considered hung.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a client.
pub struct Client {
    pub tls: ClientConfig,
    /// Whether a session's next connection offers the TLS ticket of its previous one.
    pub resumes: bool,
    pub password: String,
}

impl Client {
    /// Sends one message for each number. The first error ends all sessions.
    pub fn send_all(
        &self,
        address: &str,
        mail: &Mail,
        numbers: Range<u64>,
        keep_running: &KeepRunningFlag,
    ) -> Result<()> {
        let numbers = Mutex::new(numbers);
        let next = || numbers.lock().next().filter(|_| keep_running.is_set());
        let session = || {
            let sent = self.run_session(address, mail, std::iter::from_fn(next));
            sent.inspect_err(|_| *numbers.lock() = 0..0)
        };
        std::thread::scope(|scope| {
            let sessions = (0..mail.workload.sessions).map(|_| scope.spawn(session));
            let sessions: Vec<_> = sessions.collect();
            let mut results = sessions.into_iter().map(|session| session.join());
            results.try_for_each(|result| result.ok().context("a session panicked")?)
        })
    }

    fn run_session(
        &self,
        address: &str,
        mail: &Mail,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<()> {
        let mut tls = self.tls.clone();
        tls.resumption = if self.resumes {
            Resumption::default()
        } else {
            Resumption::disabled()
        };
        let tls = Arc::new(tls);
        let mut content = [mail.header.as_bytes(), mail.body.as_bytes()].concat();
        let mut kept = None;
        for number in numbers {
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => self.connect(address, mail.workload.signed.then_some(&tls))?,
            };
            content[NUMBER_FIELD.len()..][..NUMBER_DIGITS]
                .copy_from_slice(format!("{number:0NUMBER_DIGITS$}").as_bytes());
            let envelope = mail.envelope.as_bytes();
            exchange(&mut connection, envelope, &["250", "250", "354"]).context("the envelope")?;
            exchange(&mut connection, &content, &["250"]).context("the content")?;
            if mail.workload.keeps_connections {
                kept = Some(connection);
            } else {
                quit(connection)?;
            }
        }
        kept.map_or(Ok(()), quit)
    }

    /// Opens a session. With `tls`, it also starts TLS and logs in.
    fn connect(&self, address: &str, tls: Option<&Arc<ClientConfig>>) -> Result<Connection> {
        const EHLO: &[u8] = b"EHLO client.test\r\n";
        let stream = TcpStream::connect(address);
        let stream = stream.with_context(|| format!("cannot connect to {address}"))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut connection = buffered(Socket::new(stream, RoundTrip::default())?);
        exchange(&mut connection, b"", &["220"]).context("the greeting")?;
        exchange(&mut connection, EHLO, &["250"]).context("EHLO")?;
        let Some(tls) = tls else {
            return Ok(connection);
        };
        exchange(&mut connection, b"STARTTLS\r\n", &["220"]).context("STARTTLS")?;
        let tls = ClientConnection::new(tls.clone(), SERVER_NAME.try_into()?)?;
        let mut connection = buffered(StreamOwned::new(tls, connection.into_inner()));
        exchange(&mut connection, EHLO, &["250"]).context("EHLO under TLS")?;
        let credentials = STANDARD.encode(format!("\0{USERNAME}\0{}", self.password));
        let login = format!("AUTH PLAIN {credentials}\r\n");
        exchange(&mut connection, login.as_bytes(), &["235"]).context("AUTH")?;
        Ok(connection)
    }
}

fn quit(mut connection: Connection) -> Result<()> {
    exchange(&mut connection, b"QUIT\r\n", &["221"]).context("QUIT")
}

/// Sends `bytes` and reads one reply for each expected code.
fn exchange(connection: &mut Connection, bytes: &[u8], codes: &[&str]) -> Result<()> {
    send(connection, bytes)?;
    let mut line = String::new();
    for code in codes {
        loop {
            line.clear();
            ensure!(connection.read_line(&mut line)? > 0, "connection closed");
            ensure!(line.starts_with(code), "expected {code}, got {line:?}");
            if line.as_bytes().get(code.len()) != Some(&b'-') {
                break;
            }
        }
    }
    Ok(())
}
