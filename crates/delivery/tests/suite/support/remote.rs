//! A next hop that does, at each verb, what a script says.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::login::{self, Accounts};

/// What happens at a verb: `CONNECT_TIMEOUT`, `EHLO`, `STARTTLS`, `TLS` (the handshake), `MAIL`, `RCPT`, `DATA`, `BDAT`,
/// `CONTENT` (its beginning; what is said there ends the connection, the rest unread), `DOT`, `QUIT`.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// What a good server does.
    Normal,
    /// This line.
    Reply(String),
    /// The connection ends.
    Disconnect,
    /// Nothing is said, and nothing more is read.
    Hang,
    /// Octets without end come instead, none of them ends a line, and nothing more is read.
    Flood,
    /// A good reply, after this long.
    Late(std::time::Duration),
}

pub fn say(line: &str) -> Action {
    Action::Reply(line.into())
}

/// One message that was taken.
#[derive(Clone, Debug, PartialEq)]
pub struct AcceptedMessage {
    pub from: String,
    /// The whole command.
    pub mail: String,
    pub to: Vec<String>,
    pub body: Vec<u8>,
    /// Which connection brought it, from 0.
    pub connection: usize,
    /// Under TLS.
    pub tls: bool,
    /// Who had logged in.
    pub username: String,
}

#[derive(Default)]
pub struct RemoteState {
    pub taken: Vec<AcceptedMessage>,
    /// Verbs in the order they came.
    pub verbs: Vec<String>,
    pub connections: usize,
    pub open: usize,
    pub open_max: usize,
    /// Connections beyond these are turned away.
    pub open_allowed: Option<usize>,
    /// They are greeted, and hear it after MAIL.
    pub full_at_mail: bool,
    /// How many were.
    pub rejected_connections: usize,
    /// A second message over one connection is refused.
    pub one_message_per_connection: bool,
    /// What came together with a command is forgotten, although PIPELINING is offered.
    pub drops_pipelined: bool,
    /// Who may log in, and how; nobody need.
    pub accounts: Accounts,
    /// Gives a refusal for `MAIL`, `RCPT` or `DOT`, by the transaction so far.
    pub rules: Option<Box<Rules>>,
}

type Rules = dyn Fn(&str, &AcceptedMessage) -> Option<&'static str> + Send;

type Script = dyn Fn(&str, usize) -> Action + Send + Sync;

#[derive(Clone)]
pub struct Remote {
    pub address: SocketAddr,
    pub seen: Arc<Mutex<RemoteState>>,
    script: Arc<Script>,
    /// STARTTLS is offered.
    tls: Option<TlsAcceptor>,
}

impl Remote {
    /// The script gets a verb, and how often this host saw it before.
    pub async fn start(
        address: SocketAddr,
        script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
    ) -> Remote {
        Remote::with(address, None, script).await
    }

    /// With STARTTLS.
    pub async fn with(
        address: SocketAddr,
        tls: Option<TlsAcceptor>,
        script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
    ) -> Remote {
        let listener = TcpListener::bind(address).await.unwrap();
        let remote = Remote {
            address,
            seen: Arc::default(),
            script: Arc::new(script),
            tls,
        };
        let accepting = remote.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let remote = accepting.clone();
                tokio::spawn(async move {
                    let number = {
                        let mut seen = remote.seen.lock().unwrap();
                        seen.connections += 1;
                        seen.open += 1;
                        seen.open_max = seen.open_max.max(seen.open);
                        seen.connections - 1
                    };
                    remote.serve_connection(socket, number).await;
                    remote.seen.lock().unwrap().open -= 1;
                });
            }
        });
        remote
    }

    pub fn taken(&self) -> Vec<AcceptedMessage> {
        self.seen.lock().unwrap().taken.clone()
    }

    pub fn count(&self, verb: &str) -> usize {
        self.seen
            .lock()
            .unwrap()
            .verbs
            .iter()
            .filter(|seen| *seen == verb)
            .count()
    }

    /// `None`: the connection is to end.
    async fn act<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        verb: &str,
        good: &str,
        socket: &mut BufReader<S>,
    ) -> Option<bool> {
        let nth = {
            let mut seen = self.seen.lock().unwrap();
            let nth = seen.verbs.iter().filter(|seen| *seen == verb).count();
            seen.verbs.push(verb.into());
            nth
        };
        let line = match (self.script)(verb, nth) {
            Action::Normal => good.to_string(),
            Action::Reply(line) => line,
            Action::Disconnect => return None,
            Action::Hang => std::future::pending().await,
            Action::Flood => {
                let octets = vec![b'x'; 64 * 1024];
                while socket.get_mut().write_all(&octets).await.is_ok() {}
                return None;
            }
            Action::Late(time) => {
                tokio::time::sleep(time).await;
                good.to_string()
            }
        };
        socket
            .get_mut()
            .write_all(format!("{line}\r\n").as_bytes())
            .await
            .ok()?;
        Some(line.starts_with(['2', '3']))
    }

    /// The refusal of [`RemoteState::rules`], or else `good`.
    fn reply_for(&self, verb: &str, taken: &AcceptedMessage, good: &'static str) -> &'static str {
        let seen = self.seen.lock().unwrap();
        let refusal = seen.rules.as_ref().and_then(|rules| rules(verb, taken));
        refusal.unwrap_or(good)
    }

    /// One connection too many came.
    fn is_full(&self) -> bool {
        let mut seen = self.seen.lock().unwrap();
        let full = seen.open_allowed.is_some_and(|most| seen.open > most);
        seen.rejected_connections += usize::from(full);
        full
    }

    async fn serve_connection(&self, socket: TcpStream, connection: usize) -> Option<()> {
        let mut socket = BufReader::new(socket);
        let full = self.is_full();
        let at_mail = self.seen.lock().unwrap().full_at_mail;
        if full && !at_mail {
            let line = b"421 4.7.0 too many connections\r\n";
            socket.get_mut().write_all(line).await.ok()?;
            return None;
        }
        if !self.act("CONNECT", "220 remote.test", &mut socket).await? {
            return None;
        }
        let plain = self.converse(socket, connection, false, full).await?;
        // Ready, but the handshake does not come about.
        match (self.script)("TLS", self.count("STARTTLS") - 1) {
            Action::Normal => {}
            // These octets answer the client's first flight.
            Action::Reply(octets) => {
                let mut socket = plain.into_inner();
                let _ = socket.read(&mut [0; 4096]).await.ok()?;
                socket.write_all(octets.as_bytes()).await.ok()?;
                let _ = socket.read(&mut [0; 4096]).await.ok()?;
                return None;
            }
            _ => return None,
        }
        let tls = self.tls.as_ref()?.accept(plain.into_inner()).await.ok()?;
        let socket = BufReader::new(tls);
        self.converse(socket, connection, true, full).await?;
        None
    }

    /// Until the end, or until a handshake is to follow: gives the connection back.
    async fn converse<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut socket: BufReader<S>,
        connection: usize,
        tls: bool,
        full: bool,
    ) -> Option<BufReader<S>> {
        let auth = self.seen.lock().unwrap().accounts.offer();
        let offer = match self.tls.is_some() && !tls {
            true => "250-remote.test\r\n250-PIPELINING\r\n250-STARTTLS\r\n250 8BITMIME".into(),
            false => format!("250-remote.test\r\n{auth}250-PIPELINING\r\n250 8BITMIME"),
        };
        let mut username = String::new();
        let mut lmtp = false;
        let empty = || AcceptedMessage {
            from: String::new(),
            mail: String::new(),
            to: Vec::new(),
            body: Vec::new(),
            connection,
            tls,
            username: String::new(),
        };
        let mut taken = empty();
        let mut brought = false;
        loop {
            let mut line = String::new();
            if socket.read_line(&mut line).await.ok()? == 0 {
                return None;
            }
            if self.seen.lock().unwrap().drops_pipelined {
                let more = socket.buffer().len();
                socket.consume(more);
            }
            let line = line.trim_end();
            let path =
                |line: &str| line[line.find('<').unwrap() + 1..line.find('>').unwrap()].to_string();
            match line.split(' ').next().unwrap() {
                "EHLO" => drop(self.act("EHLO", &offer, &mut socket).await?),
                "LHLO" => {
                    lmtp = true;
                    self.act("LHLO", &offer, &mut socket).await?;
                }
                "AUTH" => {
                    self.seen.lock().unwrap().verbs.push("AUTH".into());
                    username = login::handle_auth(&self.seen, line, &mut socket).await?;
                }
                "STARTTLS" => {
                    if self.act("STARTTLS", "220 go ahead", &mut socket).await? {
                        return Some(socket);
                    }
                }
                "HELO" => drop(self.act("HELO", "250 remote.test", &mut socket).await?),
                "MAIL" if full => {
                    let line = b"450 4.7.1 too many concurrent connections\r\n";
                    socket.get_mut().write_all(line).await.ok()?;
                }
                "MAIL" if brought && self.seen.lock().unwrap().one_message_per_connection => {
                    taken = empty();
                    let line = b"503 5.5.1 nested MAIL command\r\n";
                    socket.get_mut().write_all(line).await.ok()?;
                }
                "MAIL" => {
                    taken = empty();
                    taken.from = path(line);
                    let reply = self.reply_for("MAIL", &taken, "250 2.1.0 ok");
                    if self.act("MAIL", reply, &mut socket).await? {
                        taken.mail = line.to_owned();
                        taken.username = username.clone();
                    }
                }
                "RCPT" if taken.mail.is_empty() => {
                    socket
                        .get_mut()
                        .write_all(b"503 5.5.1 no sender\r\n")
                        .await
                        .ok()?;
                }
                "RCPT" => {
                    let reply = self.reply_for("RCPT", &taken, "250 2.1.5 ok");
                    if self.act("RCPT", reply, &mut socket).await? {
                        taken.to.push(path(line));
                    }
                }
                "DATA" if taken.to.is_empty() => {
                    socket
                        .get_mut()
                        .write_all(b"554 5.5.1 no valid recipients\r\n")
                        .await
                        .ok()?;
                }
                "DATA" => {
                    if self.act("DATA", "354 go on", &mut socket).await? {
                        if (self.script)("CONTENT", self.count("DATA") - 1) != Action::Normal {
                            let mut some = [0; 4096];
                            socket.read_exact(&mut some).await.ok()?;
                            self.act("CONTENT", "", &mut socket).await?;
                            return None;
                        }
                        taken.body = content(&mut socket).await?;
                        let reply = self.reply_for("DOT", &taken, "250 2.0.0 taken");
                        if lmtp {
                            let mut to = Vec::new();
                            for one in std::mem::take(&mut taken.to) {
                                if self.act("DOT", "250 2.0.0 taken", &mut socket).await? {
                                    to.push(one);
                                }
                            }
                            taken.to = to;
                            self.seen.lock().unwrap().taken.push(taken.clone());
                        } else if self.act("DOT", reply, &mut socket).await? {
                            self.seen.lock().unwrap().taken.push(taken.clone());
                            brought = true;
                        }
                    }
                }
                "BDAT" => {
                    let mut chunk = vec![0; line.split(' ').nth(1).unwrap().parse().unwrap()];
                    socket.read_exact(&mut chunk).await.ok()?;
                    taken.body.append(&mut chunk);
                    let is_taken = self.act("BDAT", "250 2.0.0 taken", &mut socket).await?;
                    if is_taken && line.ends_with(" LAST") {
                        self.seen.lock().unwrap().taken.push(taken.clone());
                    }
                }
                "QUIT" => {
                    self.act("QUIT", "221 bye", &mut socket).await?;
                    let _ = socket.get_mut().shutdown().await;
                    return None;
                }
                _ => {
                    socket.get_mut().write_all(b"250 ok\r\n").await.ok()?;
                }
            }
        }
    }
}

/// Content to its final dot, as it was before dot-stuffing.
async fn content<S: AsyncRead + Unpin>(socket: &mut BufReader<S>) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = Vec::new();
        if socket.read_until(b'\n', &mut line).await.ok()? == 0 {
            return None;
        }
        if line == b".\r\n" {
            return Some(body);
        }
        body.extend_from_slice(line.strip_prefix(b".").unwrap_or(&line));
    }
}
