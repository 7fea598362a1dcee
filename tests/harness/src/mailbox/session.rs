//! The SMTP side of a scripted provider, with PIPELINING (RFC 2920). Content is read and thrown
//! away.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::{AcceptedRecipient, Answer, Provider, Step};

/// Pause after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
const EXTENSIONS: &str = "250-provider.test\r\n250-PIPELINING\r\n250-8BITMIME\r\n250-ENHANCEDSTATUSCODES\r\n250 SIZE 104857600";
const OUT_OF_ORDER: &str = "503 5.5.1 Bad sequence of commands";

/// A reply, if there is one, and whether the connection ends with it.
type Reply = (Option<&'static str>, bool);

fn keep_open(text: &'static str) -> Reply {
    (Some(text), false)
}

/// Serves one address of a provider.
pub(super) async fn listen(listener: TcpListener, provider: Provider) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // Yield, so that earlier disconnects are recorded before this connection.
        tokio::task::yield_now().await;
        let number = provider.lock().record.begin(Instant::now());
        let open = provider.read(|record| record.open);
        let mut session = Session {
            provider: provider.clone(),
            number,
            stream: BufReader::new(stream),
            ehlo_name: String::new(),
            recipients: None,
            delivered: 0,
        };
        // Decide before spawning, so that a rejected connection does not count against the next
        // one.
        let greeting = match session.refusal(Step::Greeting { open }) {
            Some((text, _)) => {
                session.end();
                (text, true)
            }
            None => keep_open("220 provider.test ESMTP"),
        };
        tokio::spawn(async move {
            // Ignore I/O errors: the client under test must handle a broken connection itself.
            let _ = session.run_dialogue(greeting).await;
            session.end();
        });
    }
}

struct Session {
    provider: Provider,
    number: usize,
    stream: BufReader<TcpStream>,
    ehlo_name: String,
    /// Recipients of the current transaction, if any.
    recipients: Option<Vec<String>>,
    delivered: usize,
}

impl Session {
    fn end(&self) {
        self.provider.lock().record.end(self.number, Instant::now());
    }

    /// Asks the provider's behaviour callback how to answer `step`. Records and returns a rejection
    /// or hang-up; returns `None` to accept.
    fn refusal(&self, step: Step) -> Option<Reply> {
        let mut guard = self.provider.lock();
        let (state, now) = (&mut *guard, Instant::now());
        match (state.behaviour)(step, now) {
            Answer::Take => None,
            Answer::Refuse(text) => {
                state.record.refusals.push((now, text));
                Some((Some(text), text.starts_with("421")))
            }
            Answer::HangUp => {
                state.record.hang_ups += 1;
                Some((None, true))
            }
        }
    }

    async fn run_dialogue(&mut self, greeting: Reply) -> Result<()> {
        self.stream.get_ref().set_nodelay(true)?;
        let (mut reply, mut out) = (greeting, String::new());
        loop {
            let (text, closes) = reply;
            if let Some(text) = text {
                out.push_str(text);
                out.push_str("\r\n");
            }
            if closes {
                self.end();
                self.stream.write_all(out.as_bytes()).await?;
                self.stream.shutdown().await?;
                // Closing with unread commands would reset the connection, and the reply could be
                // lost.
                tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await?;
                return Ok(());
            }
            // Send the replies to pipelined commands together.
            let wants_content = text.is_some_and(|text| text.starts_with("354"));
            if wants_content || self.stream.buffer().is_empty() {
                self.stream.write_all(out.as_bytes()).await?;
                out.clear();
            }
            reply = if wants_content {
                self.receive_content().await?
            } else {
                let line = self.read_line().await?;
                self.handle_command(String::from_utf8_lossy(&line).trim_end())
            };
        }
    }

    async fn read_line(&mut self) -> Result<Vec<u8>> {
        let mut line = Vec::new();
        let read = self.stream.read_until(b'\n', &mut line).await?;
        ensure!(read > 0, "the client is gone");
        Ok(line)
    }

    fn handle_command(&mut self, line: &str) -> Reply {
        let (verb, argument) = line.split_once(' ').unwrap_or((line, ""));
        match verb.to_ascii_uppercase().as_str() {
            "EHLO" => {
                self.ehlo_name = argument.to_owned();
                self.provider.lock().record.connections[self.number].ehlo_name =
                    argument.to_owned();
                keep_open(EXTENSIONS)
            }
            "MAIL" => {
                self.provider.lock().record.mails.push(Instant::now());
                let delivered = self.delivered;
                let refusal = self.refusal(Step::Mail { delivered });
                self.recipients = refusal.is_none().then(Vec::new);
                refusal.unwrap_or(keep_open("250 2.1.0 OK"))
            }
            "RCPT" => match (&mut self.recipients, argument.split(['<', '>']).nth(1)) {
                (Some(recipients), Some(address)) => {
                    recipients.push(address.to_owned());
                    keep_open("250 2.1.5 OK")
                }
                _ => keep_open(OUT_OF_ORDER),
            },
            "DATA" => match &self.recipients {
                Some(recipients) if !recipients.is_empty() => keep_open("354 Go ahead"),
                _ => keep_open(OUT_OF_ORDER),
            },
            "RSET" => {
                self.recipients = None;
                keep_open("250 2.0.0 OK")
            }
            "NOOP" => keep_open("250 2.0.0 OK"),
            "QUIT" => (Some("221 2.0.0 Bye"), true),
            _ => keep_open("500 5.5.1 Unknown command"),
        }
    }

    async fn receive_content(&mut self) -> Result<Reply> {
        while self.read_line().await? != b".\r\n" {}
        if !self.provider.delay.is_zero() {
            tokio::time::sleep(self.provider.delay).await;
        }
        let recipients = self.recipients.take().unwrap_or_default();
        if let Some(refusal) = self.refusal(Step::Message) {
            return Ok(refusal);
        }
        self.delivered += 1;
        let (at, by) = (Instant::now(), &self.ehlo_name);
        let accepted = recipients.into_iter().map(|to| AcceptedRecipient {
            at,
            to,
            ehlo_name: by.clone(),
        });
        self.provider.lock().record.accepted.extend(accepted);
        Ok(keep_open("250 2.0.0 OK"))
    }
}
