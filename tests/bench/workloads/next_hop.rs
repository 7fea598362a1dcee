//! A next hop that checks that every message arrives once and unchanged, and that signed mail
//! arrives under TLS with a signature of the right body.

use std::collections::HashSet;
use std::io::BufRead;
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use memchr::memmem;
use parking_lot::Mutex;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::connection::{Connection, RoundTrip, Socket, buffered, send};
use super::workload::{Mail, NUMBER_DIGITS, NUMBER_FIELD};
use crate::KeepRunningFlag;

/// A relay that delivers nothing for this long has lost or deferred the remaining messages.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which arrivals are counted. It does not affect their recorded times.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const END_OF_DATA: &[u8] = b"\r\n.\r\n";

/// A next hop. Clones share their state.
#[derive(Clone, Default)]
pub struct NextHop {
    round_trip: RoundTrip,
    run: Arc<Mutex<Run>>,
    /// The numbers of all messages that have arrived, in any run.
    seen: Arc<Mutex<HashSet<u64>>>,
}

/// What the current run sends, and what has arrived of it.
#[derive(Default)]
struct Run {
    mail: Option<Arc<Mail>>,
    numbers: Range<u64>,
    arrivals: Vec<Instant>,
    first_error: Option<anyhow::Error>,
}

impl NextHop {
    /// Serves connections until the process exits. With `tls`, it offers STARTTLS.
    pub fn serve(&self, listener: TcpListener, tls: Option<Arc<ServerConfig>>) {
        let next_hop = self.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (next_hop, tls) = (next_hop.clone(), tls.clone());
                // A relay may drop a connection. If that loses a message, the run fails.
                std::thread::spawn(move || next_hop.run_session(stream, tls));
            }
        });
    }

    /// Starts a run in which `mail` must arrive once with each of the numbers.
    pub fn expect(&self, mail: &Arc<Mail>, numbers: Range<u64>) {
        *self.round_trip.lock() = mail.workload.round_trip;
        *self.run.lock() = Run {
            mail: Some(mail.clone()),
            numbers,
            ..Run::default()
        };
    }

    /// Waits for the run's messages and returns their arrival times, in order.
    pub fn wait_for_all(&self, keep_running: &KeepRunningFlag) -> Result<Vec<Instant>> {
        let began = Instant::now();
        loop {
            self.check()?;
            let run = self.run.lock();
            let missing = run.numbers.end - run.numbers.start - run.arrivals.len() as u64;
            if missing == 0 {
                return Ok(run.arrivals.clone());
            }
            let progress = run.arrivals.last().map_or(began, |last| began.max(*last));
            drop(run);
            ensure!(keep_running.is_set(), "interrupted");
            ensure!(
                progress.elapsed() < STALL_TIMEOUT,
                "{missing} message(s) did not arrive"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails if a message of this run was faulty or arrived twice.
    pub fn check(&self) -> Result<()> {
        self.run.lock().first_error.take().map_or(Ok(()), Err)
    }

    fn run_session(&self, stream: TcpStream, mut tls: Option<Arc<ServerConfig>>) -> Result<()> {
        // The TCP handshake takes a round trip too.
        let handshake = *self.round_trip.lock();
        std::thread::sleep(handshake);
        let mut connection = buffered(Socket::new(stream, self.round_trip.clone())?);
        let mut replies = "220 next-hop.test ESMTP\r\n".to_owned();
        let (mut line, mut content, mut encrypted) = (Vec::new(), Vec::new(), false);
        let flush = |connection: &mut Connection, replies: &mut String| {
            send(connection, std::mem::take(replies).as_bytes())
        };
        loop {
            // Replies to pipelined commands leave together (RFC 2920 section 3.2).
            if connection.buffer().is_empty() {
                flush(&mut connection, &mut replies)?;
            }
            line.clear();
            connection.read_until(b'\n', &mut line)?;
            match line.get(..4).context("connection closed")? {
                b"EHLO" => {
                    replies += "250-next-hop.test\r\n250-PIPELINING\r\n";
                    if tls.is_some() {
                        replies += "250-STARTTLS\r\n";
                    }
                    replies += "250 8BITMIME\r\n";
                }
                b"STAR" => {
                    let tls = ServerConnection::new(tls.take().context("TLS was not offered")?)?;
                    replies += "220 ready\r\n";
                    flush(&mut connection, &mut replies)?;
                    connection = buffered(StreamOwned::new(tls, connection.into_inner()));
                    encrypted = true;
                }
                b"DATA" => {
                    replies += "354 continue\r\n";
                    flush(&mut connection, &mut replies)?;
                    read_content(&mut connection, &mut content)?;
                    if let Err(error) = self.record(&content, encrypted) {
                        self.run.lock().first_error.get_or_insert(error);
                    }
                    replies += "250 accepted\r\n";
                }
                b"QUIT" => {
                    replies += "221 bye\r\n";
                    return Ok(flush(&mut connection, &mut replies)?);
                }
                b"MAIL" | b"RCPT" | b"RSET" | b"NOOP" => replies += "250 ok\r\n",
                _ => replies += "500 unknown command\r\n",
            }
        }
    }

    fn record(&self, content: &[u8], encrypted: bool) -> Result<()> {
        let end = memmem::find(content, b"\r\n\r\n").context("a message has no body")?;
        let (header, body) = (std::str::from_utf8(&content[..end])?, &content[end + 4..]);
        let number = find_number(header).with_context(|| format!("unknown message:{header}"))?;
        let is_new = self.seen.lock().insert(number);
        ensure!(is_new, "message {number} arrived twice");
        let Some(mail) = self.run.lock().mail.clone() else {
            bail!("message {number} arrived before the first run");
        };
        let checked = check_message(&mail, header, body, encrypted);
        let mut run = self.run.lock();
        // Other numbers are left over from a run that has already failed.
        if run.numbers.contains(&number) {
            checked.with_context(|| format!("message {number}"))?;
            run.arrivals.push(Instant::now());
        }
        Ok(())
    }
}

/// Reads a message and its final dot, after the line end of the DATA command.
fn read_content(connection: &mut Connection, content: &mut Vec<u8>) -> Result<()> {
    let finder = memmem::Finder::new(END_OF_DATA);
    content.clear();
    content.extend_from_slice(b"\r\n");
    loop {
        let (known, available) = (content.len(), connection.fill_buf()?);
        ensure!(!available.is_empty(), "connection closed");
        content.extend_from_slice(available);
        let from = known.saturating_sub(END_OF_DATA.len() - 1);
        let found = finder.find(&content[from..]);
        if let Some(at) = found {
            content.truncate(from + at + END_OF_DATA.len());
        }
        connection.consume(content.len() - known);
        if found.is_some() {
            return Ok(());
        }
    }
}

fn find_number(header: &str) -> Option<u64> {
    let at = memmem::find(header.as_bytes(), NUMBER_FIELD.as_bytes())? + NUMBER_FIELD.len();
    header.get(at..at + NUMBER_DIGITS)?.parse().ok()
}

fn check_message(mail: &Mail, header: &str, body: &[u8], encrypted: bool) -> Result<()> {
    ensure!(body == mail.body.as_bytes(), "the body was changed");
    if !mail.workload.signed {
        return Ok(());
    }
    ensure!(encrypted, "it arrived without TLS");
    let has = |text: &str, part: &str| memmem::find(text.as_bytes(), part.as_bytes()).is_some();
    ensure!(
        has(header, "\r\nDKIM-Signature:") && has(header, "a=rsa-sha256"),
        "it has no RSA signature"
    );
    // A signer may fold the tag. Unfolding is slow, so it is tried second.
    let tag = &mail.body_hash_tag;
    ensure!(
        has(header, tag) || has(&header.split_ascii_whitespace().collect::<String>(), tag),
        "its signature has the wrong body hash"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::super::client::Client;
    use super::super::identity::Identity;
    use super::super::workload::{APP, PLAIN, Workload};
    use super::*;

    #[test]
    fn messages_are_counted_and_a_duplicate_fails_the_run() -> Result<()> {
        let (next_hop, listener) = (NextHop::default(), TcpListener::bind("127.0.0.1:0")?);
        let address = listener.local_addr()?.to_string();
        next_hop.serve(listener, None);
        let client = Client {
            tls: Identity::generate()?.client_config()?,
            resumes: true,
            password: String::new(),
        };
        let mail = Mail::new(Workload {
            body_bytes: 200 << 10,
            sessions: 2,
            round_trip: Duration::from_millis(1),
            ..PLAIN
        });
        let keep_running = KeepRunningFlag(Arc::new(AtomicBool::new(true)));
        next_hop.expect(&mail, 0..5);
        client.send_all(&address, &mail, 0..5, &keep_running)?;
        assert_eq!(next_hop.wait_for_all(&keep_running)?.len(), 5);

        next_hop.expect(&mail, 5..6);
        client.send_all(&address, &mail, 4..6, &keep_running)?;
        let error = next_hop.wait_for_all(&keep_running).unwrap_err();
        assert_eq!(error.to_string(), "message 4 arrived twice");
        Ok(())
    }

    #[test]
    fn signed_mail_needs_tls_a_signature_and_its_body() {
        let mail = Mail::new(APP);
        let (start, rest) = mail.body_hash_tag.split_at(20);
        let signature = format!("\r\nDKIM-Signature: a=rsa-sha256; {start}\r\n\t{rest};");
        let error = |header: &str, body: &str, encrypted: bool| {
            let checked = check_message(&mail, header, body.as_bytes(), encrypted);
            checked.err().map(|error| error.to_string())
        };
        assert_eq!(error(&signature, &mail.body, true), None);
        let other_hash = signature.replace("bh=", "bh=A");
        for (found, expected) in [
            (error(&signature, &mail.body, false), "without TLS"),
            (error(&signature, &mail.body[1..], true), "was changed"),
            (error("", &mail.body, true), "no RSA signature"),
            (error(&other_hash, &mail.body, true), "wrong body hash"),
        ] {
            assert!(found.is_some_and(|e| e.contains(expected)), "{expected}");
        }
    }
}
