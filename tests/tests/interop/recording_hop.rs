//! A next hop that accepts everything, with STARTTLS and AUTH PLAIN, and records what it gets.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// One transaction that a next hop accepted.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The next hop's name, followed by `as USER:PASSWORD` after a login.
    pub next_hop: String,
    pub sender: String,
    pub recipients: Vec<String>,
    pub content: String,
}

/// Next hops on loopback that share a certificate and a record. They run until the process exits.
pub struct NextHops {
    /// The certificate in PEM form.
    pub certificate: String,
    tls: Arc<ServerConfig>,
    accepted: Arc<Mutex<Vec<Transaction>>>,
}

impl NextHops {
    pub fn new() -> Result<NextHops> {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)?;
        Ok(NextHops {
            certificate: made.cert.pem(),
            tls: Arc::new(tls),
            accepted: Arc::default(),
        })
    }

    /// Starts a next hop and returns its port.
    pub fn start(&self, name: &'static str) -> Result<u16> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let port = listener.local_addr()?.port();
        let (tls, accepted) = (self.tls.clone(), self.accepted.clone());
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let (tls, accepted) = (tls.clone(), accepted.clone());
                // A failed connection shows as mail that does not arrive.
                std::thread::spawn(move || serve(name, socket, tls, &accepted));
            }
        });
        Ok(port)
    }

    /// Returns the transactions since the last call.
    pub fn take_accepted(&self) -> Vec<Transaction> {
        std::mem::take(&mut self.accepted.lock())
    }
}

fn serve(
    name: &str,
    mut socket: TcpStream,
    tls: Arc<ServerConfig>,
    accepted: &Mutex<Vec<Transaction>>,
) -> Result<()> {
    socket.write_all(b"220 next-hop.test ESMTP\r\n")?;
    if answer_commands(name, &mut socket, "STARTTLS", accepted)? {
        let secured = StreamOwned::new(ServerConnection::new(tls)?, socket);
        answer_commands(name, secured, "AUTH PLAIN", accepted)?;
    }
    Ok(())
}

/// Answers commands and offers `extension`. Returns true if the client starts TLS.
fn answer_commands(
    name: &str,
    stream: impl Read + Write,
    extension: &str,
    accepted: &Mutex<Vec<Transaction>>,
) -> Result<bool> {
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    let mut transaction = Transaction {
        next_hop: name.into(),
        ..Transaction::default()
    };
    while stream.read_line(&mut line)? > 0 {
        let verb = line.split_whitespace().next().unwrap_or_default();
        let verb = verb.to_ascii_uppercase();
        let address = || line.split(['<', '>']).nth(1).unwrap_or_default().to_owned();
        let mut reply = "250 2.0.0 ok".to_owned();
        match &*verb {
            "EHLO" => reply = format!("250-next-hop.test\r\n250 {extension}"),
            "STARTTLS" => reply = "220 2.0.0 ready".into(),
            "QUIT" => reply = "221 2.0.0 bye".into(),
            "AUTH" => {
                let response = line.split_whitespace().nth(2).context("no response")?;
                let plain = String::from_utf8(STANDARD.decode(response)?)?;
                let login: Vec<&str> = plain.split('\0').skip(1).collect();
                transaction.next_hop = format!("{name} as {}", login.join(":"));
                reply = "235 2.7.0 ok".into();
            }
            "MAIL" => (transaction.sender, transaction.recipients) = (address(), Vec::new()),
            "RCPT" => transaction.recipients.push(address()),
            "DATA" => {
                stream.get_mut().write_all(b"354 go on\r\n")?;
                transaction.content.clear();
                while !transaction.content.ends_with("\r\n.\r\n") {
                    if stream.read_line(&mut transaction.content)? == 0 {
                        return Ok(false);
                    }
                }
                accepted.lock().push(transaction.clone());
            }
            _ => {}
        }
        let reply = reply + "\r\n";
        stream.get_mut().write_all(reply.as_bytes())?;
        if verb == "STARTTLS" || verb == "QUIT" {
            return Ok(verb == "STARTTLS");
        }
        line.clear();
    }
    Ok(false)
}
