//! Submits a message by SMTP, on a machine without a spool directory.
//!
//! The client of the `smtp` crate does not fit: it takes only addresses with a domain, and it sends
//! to the accepted recipients when others are refused. One exit code cannot report that, and a
//! caller that retried would send duplicates.

use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use message::{Reply, ReplyParser};
use spool::SpoolEnvelope;

use crate::error::SendmailError;
use crate::own_host::OwnHost;

/// Timeout for each read and write. The relay answers well within it even if its queue is down.
const IO_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum bytes of one reply. The longest is the list of extensions, with about 300.
const REPLY_BYTES_MAX: u64 = 64 << 10;

struct Connection<'a> {
    server: &'a str,
    reader: BufReader<TcpStream>,
}

/// Sends `content`, whose lines end with CRLF, to all recipients or to none. Returns the text of
/// the final reply.
pub fn submit(
    server: &str,
    envelope: &SpoolEnvelope,
    content: &[u8],
) -> Result<String, SendmailError> {
    let socket = TcpStream::connect(server).and_then(|socket| {
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(socket)
    });
    let socket = socket.map_err(|error| SendmailError::Server(server.into(), error))?;
    let reader = BufReader::new(socket);
    let mut connection = Connection { server, reader };
    let sent = connection.send(envelope, content);
    // The outcome is known, whether or not this arrives.
    let _ = connection.reader.get_mut().write_all(b"QUIT\r\n");
    sent
}

impl Connection<'_> {
    fn send(&mut self, envelope: &SpoolEnvelope, content: &[u8]) -> Result<String, SendmailError> {
        let greeting = self.exchange(|_| Ok(()))?;
        let extensions = self.command("EHLO localhost")?;
        let sent = self.transact(&extensions, envelope, content);
        // A refusal to relay shows that no RelayDomain permits the relay's own name, which then
        // stands for its default domain.
        if let Err(SendmailError::RecipientRefused(_, reply)) = &sent
            && reply.enhanced == Reply::relay_denied().enhanced
        {
            let relay = OwnHost::with_name(greeting.text.split(' ').next().unwrap_or_default());
            let local = relay.strip_envelope(envelope);
            if local != *envelope && self.command("RSET").is_ok() {
                return self.transact(&extensions, &local, &relay.strip_header(content));
            }
        }
        sent
    }

    fn transact(
        &mut self,
        extensions: &Reply,
        envelope: &SpoolEnvelope,
        content: &[u8],
    ) -> Result<String, SendmailError> {
        let offers = |keyword: &str| extensions.lines().any(|line| line == keyword);
        let mut mail = format!("MAIL FROM:<{}>", envelope.sender);
        let mut addresses = envelope.recipients.iter().map(|it| &it.address);
        if !envelope.sender.is_ascii() || !addresses.all(|address| address.is_ascii()) {
            mail += " SMTPUTF8";
        }
        if !content.is_ascii() && offers("8BITMIME") {
            mail += " BODY=8BITMIME";
        }
        let has_dsn = offers("DSN");
        if let Some(has_body) = envelope.returns_body.filter(|_| has_dsn) {
            mail += if has_body { " RET=FULL" } else { " RET=HDRS" };
        }
        if has_dsn && !envelope.envid.is_empty() {
            mail += &format!(" ENVID={}", envelope.envid);
        }
        self.command(&mail)?;
        for recipient in &envelope.recipients {
            let mut rcpt = format!("RCPT TO:<{}>", recipient.address);
            if let Some(notify) = recipient.dsn().notify.filter(|_| has_dsn) {
                rcpt += &format!(" NOTIFY={notify}");
            }
            if has_dsn && !recipient.orcpt.is_empty() {
                rcpt += &format!(" ORCPT={}", recipient.orcpt);
            }
            self.command(&rcpt).map_err(|error| match error {
                SendmailError::MessageRefused(reply) => {
                    SendmailError::RecipientRefused(recipient.address.clone(), reply)
                }
                other => other,
            })?;
        }
        self.command("DATA")?;
        let reply = self.exchange(|out| {
            for line in content.split_inclusive(|byte| *byte == b'\n') {
                if line.starts_with(b".") {
                    out.write_all(b".")?;
                }
                out.write_all(line)?;
            }
            out.write_all(b".\r\n")
        })?;
        Ok(reply.text.into_owned())
    }

    fn command(&mut self, line: &str) -> Result<Reply, SendmailError> {
        self.exchange(|out| write!(out, "{line}\r\n"))
    }

    /// Writes, and returns the reply unless it is a refusal.
    fn exchange(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Reply, SendmailError> {
        let written = {
            let mut out = BufWriter::new(self.reader.get_ref());
            write(&mut out).and_then(|()| out.flush())
        };
        match written.and_then(|()| self.read_reply()) {
            Ok(reply) if reply.is_success() || reply.is_intermediate() => Ok(reply),
            Ok(reply) => Err(SendmailError::MessageRefused(reply)),
            Err(error) => Err(SendmailError::Server(self.server.into(), error)),
        }
    }

    fn read_reply(&mut self) -> io::Result<Reply> {
        let mut input = (&mut self.reader).take(REPLY_BYTES_MAX);
        let mut parser = ReplyParser::default();
        loop {
            let mut line = Vec::new();
            if input.read_until(b'\n', &mut line)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let parsed = parser.push(line.trim_ascii_end());
            if let Some(reply) = parsed.map_err(io::Error::other)? {
                return Ok(reply);
            }
        }
    }
}
