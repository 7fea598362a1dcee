//! One connection. Every function returns `None` when the connection has ended.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::Shared;
use super::script::{Message, ServerAction, Step, address_in};

const BUFFER_BYTES: usize = 64 << 10;
const OK: &str = "250 2.0.0 ok";
const TAKEN: &str = "250 2.0.0 taken";
const WELCOME: &str = "235 2.7.0 welcome";
const NO_RECIPIENTS: &str = "554 5.5.1 no valid recipients";

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

struct Session {
    shared: Arc<Shared>,
    socket: BufReader<Box<dyn Stream>>,
    message: Message,
    accepted: usize,
    is_lmtp: bool,
    is_open: bool,
}

/// A reply that is decided, but not yet sent.
struct Reply {
    text: String,
    is_positive: bool,
    /// Whether it is a 334, which asks for a response instead of a command.
    is_challenge: bool,
    closes: bool,
}

impl Reply {
    fn new(text: &str) -> Reply {
        Reply {
            text: format!("{text}\r\n"),
            is_positive: text.starts_with(['2', '3']),
            is_challenge: text.starts_with("334"),
            closes: false,
        }
    }
}

pub(super) async fn serve(socket: TcpStream, peer: SocketAddr, shared: Arc<Shared>) {
    // The replies to pipelined commands are separate writes, which must not wait for an ACK.
    let _ = socket.set_nodelay(true);
    let connection = {
        let mut record = shared.record.lock();
        record.peers.push(peer.ip());
        record.open += 1;
        record.peak_open = record.peak_open.max(record.open);
        record.peers.len() - 1
    };
    let mut session = Session {
        shared,
        socket: BufReader::with_capacity(BUFFER_BYTES, Box::new(socket)),
        message: Message {
            connection,
            peer,
            ehlo_name: String::new(),
            tls: false,
            username: String::new(),
            from: String::new(),
            mail: String::new(),
            to: Vec::new(),
            rcpt: Vec::new(),
            body: Vec::new(),
        },
        accepted: 0,
        is_lmtp: false,
        is_open: true,
    };
    session.converse().await;
    session.record_closed();
}

impl Session {
    async fn converse(&mut self) -> Option<()> {
        let mut greeting = self.decide("CONNECT", "", "220 remote.test ESMTP").await?;
        greeting.closes |= !greeting.is_positive;
        self.send(greeting).await?;
        loop {
            let line = self.read_line().await?;
            if self.shared.settings.drops_pipelined {
                let unread = self.socket.buffer().len();
                self.socket.consume(unread);
            }
            self.handle_command(&line).await?;
        }
    }

    async fn handle_command(&mut self, line: &str) -> Option<()> {
        let (verb, argument) = line.split_once(' ').unwrap_or((line, ""));
        let verb = &verb.to_ascii_uppercase();
        let has_sender = !self.message.mail.is_empty();
        let reply = match verb.as_str() {
            "EHLO" | "LHLO" | "HELO" => {
                self.message.take_transaction();
                self.message.ehlo_name = argument.into();
                self.is_lmtp = verb == "LHLO";
                let normal = match verb.as_str() {
                    "HELO" => "250 remote.test".into(),
                    _ => self.ehlo_reply(),
                };
                self.decide(verb, line, &normal).await?
            }
            "STARTTLS" => return self.start_tls(line).await,
            "AUTH" => {
                let mut reply = self.decide(verb, line, WELCOME).await?;
                while reply.is_challenge {
                    self.send(reply).await?;
                    let response = self.read_line().await?;
                    reply = self.decide("RESPONSE", &response, WELCOME).await?;
                }
                reply
            }
            "MAIL" if has_sender => Reply::new("503 5.5.1 nested MAIL command"),
            "MAIL" => {
                self.message.from = address_in(line).into();
                let reply = self.decide(verb, line, "250 2.1.0 ok").await?;
                if reply.is_positive {
                    self.message.mail = line.into();
                }
                reply
            }
            "RCPT" if !has_sender => Reply::new("503 5.5.1 no sender"),
            "RCPT" => {
                let reply = self.decide(verb, line, "250 2.1.5 ok").await?;
                if reply.is_positive {
                    self.message.to.push(address_in(line).into());
                    self.message.rcpt.push(line.into());
                }
                reply
            }
            "DATA" if self.message.to.is_empty() => Reply::new(NO_RECIPIENTS),
            "DATA" => return self.receive_data(line).await,
            "BDAT" => self.receive_chunk(line).await?,
            "RSET" => {
                self.message.take_transaction();
                self.decide(verb, line, OK).await?
            }
            "NOOP" => self.decide(verb, line, OK).await?,
            "QUIT" => Reply {
                closes: true,
                ..self.decide(verb, line, "221 2.0.0 bye").await?
            },
            _ => self.decide(verb, line, "500 5.5.2 unknown command").await?,
        };
        self.send(reply).await
    }

    fn offers_tls(&self) -> bool {
        self.shared.settings.tls.is_some() && !self.message.tls
    }

    fn ehlo_reply(&self) -> String {
        let extensions = self.shared.settings.extensions.iter().map(String::as_str);
        let mut lines = vec!["remote.test"];
        lines.extend(extensions.filter(|line| !(self.offers_tls() && line.starts_with("AUTH"))));
        lines.extend(self.offers_tls().then_some("STARTTLS"));
        let last = lines.pop().unwrap_or_default();
        let lines = lines.iter().map(|line| format!("250-{line}\r\n"));
        lines.collect::<String>() + "250 " + last
    }

    async fn start_tls(&mut self, line: &str) -> Option<()> {
        let normal = match self.offers_tls() {
            true => "220 2.0.0 go ahead",
            false => "502 5.5.1 STARTTLS is not offered",
        };
        let reply = self.decide("STARTTLS", line, normal).await?;
        let is_accepted = reply.is_positive;
        self.send(reply).await?;
        if !is_accepted {
            return Some(());
        }
        match self.ask_script("TLS", "", "", false) {
            ServerAction::Normal => {}
            ServerAction::Reply(bytes) => {
                let _ = self.socket.read(&mut [0; 4096]).await.ok()?;
                self.socket.write_all(bytes.as_bytes()).await.ok()?;
                let _ = self.socket.read(&mut [0; 4096]).await;
                return None;
            }
            ServerAction::Hang => std::future::pending().await,
            _ => return None,
        }
        let acceptor = TlsAcceptor::from(self.shared.settings.tls.clone()?);
        let plain = std::mem::replace(self.socket.get_mut(), Box::new(tokio::io::empty()));
        let secured = acceptor.accept(plain).await.ok()?;
        self.socket = BufReader::with_capacity(BUFFER_BYTES, Box::new(secured));
        self.message.take_transaction();
        self.message.tls = true;
        Some(())
    }

    async fn receive_data(&mut self, line: &str) -> Option<()> {
        let reply = self.decide("DATA", line, "354 go on").await?;
        let is_accepted = reply.is_positive;
        self.send(reply).await?;
        if !is_accepted {
            return Some(());
        }
        let action = self.ask_script("CONTENT", "", "", false);
        if action != ServerAction::Normal {
            self.socket.read_exact(&mut [0; 4096]).await.ok()?;
            let reply = self.perform(action, "").await?;
            self.send(reply).await;
            return None;
        }
        let body = &mut self.message.body;
        loop {
            let start = body.len();
            if self.socket.read_until(b'\n', body).await.ok()? == 0 {
                return None;
            }
            if body[start..] == *b".\r\n" {
                body.truncate(start);
                break;
            }
            if body[start] == b'.' {
                body.remove(start);
            }
        }
        let reply = self.end_message("DOT", ".").await?;
        self.send(reply).await
    }

    async fn receive_chunk(&mut self, line: &str) -> Option<Reply> {
        let mut chunk = vec![0; line.split(' ').nth(1)?.parse().ok()?];
        self.socket.read_exact(&mut chunk).await.ok()?;
        self.message.body.append(&mut chunk);
        let reply = if self.message.to.is_empty() {
            Reply::new(NO_RECIPIENTS)
        } else if line.ends_with(" LAST") {
            self.end_message("BDAT", line).await?
        } else {
            self.decide("BDAT", line, OK).await?
        };
        if !reply.is_positive {
            self.message.take_transaction();
        }
        Some(reply)
    }

    /// Decides on the complete message and records it. Returns the last reply, which is not sent.
    async fn end_message(&mut self, name: &str, line: &str) -> Option<Reply> {
        if !self.shared.settings.dot_delay.is_zero() {
            tokio::time::sleep(self.shared.settings.dot_delay).await;
        }
        let subjects = match self.is_lmtp {
            true => self.message.to.clone(),
            false => vec![line.to_owned()],
        };
        let (mut verdicts, mut last) = (Vec::new(), None);
        for subject in subjects {
            if let Some(reply) = last {
                self.send(reply).await?;
            }
            let action = self.ask_script(name, &subject, TAKEN, true);
            let reply = self.perform(action, TAKEN).await?;
            verdicts.push(reply.is_positive);
            last = Some(reply);
        }
        let mut message = self.message.take_transaction();
        for list in [&mut message.to, &mut message.rcpt] {
            let mut verdicts = verdicts.iter().cycle();
            list.retain(|_| verdicts.next() == Some(&true));
        }
        if !message.to.is_empty() {
            self.accepted += 1;
            if self.shared.settings.keeps_messages {
                self.shared.record.lock().accepted.push(message);
                self.shared.message_accepted.notify_all();
            }
        }
        last
    }

    async fn decide(&mut self, name: &str, line: &str, normal_reply: &str) -> Option<Reply> {
        let action = self.ask_script(name, line, normal_reply, false);
        self.perform(action, normal_reply).await
    }

    fn ask_script(
        &self,
        name: &str,
        line: &str,
        normal_reply: &str,
        ends_message: bool,
    ) -> ServerAction {
        let (nth, open) = {
            let mut record = self.shared.record.lock();
            let count = record.step_counts.entry(name.into()).or_default();
            *count += 1;
            (*count - 1, record.open)
        };
        let step = Step {
            name,
            nth,
            line,
            normal_reply,
            message: &self.message,
            ends_message,
            unread: self.socket.buffer(),
            open,
            accepted: self.accepted,
        };
        match (
            self.shared.settings.script.lock()(&step),
            step.plain_login(),
        ) {
            (ServerAction::Normal, Some((username, _))) => ServerAction::LogIn(username),
            (action, _) => action,
        }
    }

    /// Performs an action up to its reply.
    async fn perform(&mut self, mut action: ServerAction, normal_reply: &str) -> Option<Reply> {
        let mut surplus = String::new();
        let mut reply = loop {
            action = match action {
                ServerAction::Normal => break Reply::new(normal_reply),
                ServerAction::Reply(text) => break Reply::new(&text),
                ServerAction::ReplyAndClose(text) => {
                    break Reply {
                        closes: true,
                        ..Reply::new(&text)
                    };
                }
                ServerAction::LogIn(username) => {
                    self.message.username = username;
                    break Reply::new(WELCOME);
                }
                ServerAction::Disconnect => return None,
                ServerAction::Ignore => {
                    let _ = tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await;
                    return None;
                }
                ServerAction::Hang => std::future::pending().await,
                ServerAction::Flood => {
                    let bytes = vec![b'x'; BUFFER_BYTES];
                    while self.socket.write_all(&bytes).await.is_ok() {}
                    return None;
                }
                ServerAction::Late(delay) => {
                    tokio::time::sleep(delay).await;
                    ServerAction::Normal
                }
                ServerAction::Wait => {
                    self.shared.proceed.notified().await;
                    ServerAction::Normal
                }
                ServerAction::SurplusThen(text, action) => {
                    surplus += &Reply::new(&text).text;
                    *action
                }
            };
        };
        reply.text.insert_str(0, &surplus);
        Some(reply)
    }

    async fn send(&mut self, reply: Reply) -> Option<()> {
        if reply.closes {
            // A client that reconnects at once must not find this connection counted.
            self.record_closed();
        }
        self.socket.write_all(reply.text.as_bytes()).await.ok()?;
        self.socket.flush().await.ok()?;
        if !reply.closes {
            return Some(());
        }
        self.socket.shutdown().await.ok()?;
        // Closing with unread commands would reset the connection, and the reply could be lost.
        let _ = tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await;
        None
    }

    async fn read_line(&mut self) -> Option<String> {
        let mut line = Vec::new();
        self.socket.read_until(b'\n', &mut line).await.ok()?;
        let line = line.strip_suffix(b"\r\n")?;
        Some(String::from_utf8_lossy(line).into_owned())
    }

    fn record_closed(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.ask_script("CLOSED", "", "", false);
            self.shared.record.lock().open -= 1;
        }
    }
}
