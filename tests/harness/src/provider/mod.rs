//! A fake mail provider that requires OAuth 2.0, modelled on Microsoft's Exchange Online
//! documentation. It runs a token endpoint and a submission server on loopback with one self-signed
//! certificate. Its rules can change at runtime. Its threads run until the process exits.

mod session;
mod tokens;

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use session::{Session, SessionAction};

use crate::wait::hang_timeout;

/// The settings that control how the fake OAuth 2.0 mail provider responds.
#[derive(Clone, Debug)]
pub struct ProviderRules {
    /// The accepted client secret, for any client ID.
    pub client_secret: String,
    /// The mailbox that the application may use.
    pub mailbox: String,
    /// Whether the token endpoint works. If `false`, it responds with 503.
    pub issues_tokens: bool,
    /// Token lifetime.
    pub token_lifetime: Duration,
    /// The application has the permission `SMTP.SendAsApp`, with an administrator's consent.
    pub consent: bool,
    /// Number of recipients left in the mailbox's daily sending quota.
    pub recipients_left: usize,
}

impl Default for ProviderRules {
    fn default() -> ProviderRules {
        ProviderRules {
            client_secret: "example-secret".into(),
            mailbox: "relay@example.com".into(),
            issues_tokens: true,
            token_lifetime: Duration::from_secs(3599),
            consent: true,
            recipients_left: 10_000,
        }
    }
}

/// A message that the provider accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedMessage {
    /// The mailbox that the client authenticated as.
    pub mailbox: String,
    /// The envelope sender (MAIL FROM).
    pub from: String,
    /// The envelope recipients (RCPT TO).
    pub to: Vec<String>,
    /// The content, with LF line endings.
    pub content: String,
}

/// A running fake provider.
#[derive(Debug)]
pub struct FakeOAuthProvider {
    /// The provider's self-signed certificate (PEM), valid for `localhost` and 127.0.0.1.
    pub certificate: String,
    /// Address of the submission server, which requires STARTTLS.
    pub smtp: SocketAddr,
    /// Address of the HTTPS token endpoint, which serves any path.
    pub tokens: SocketAddr,
    shared: Arc<ProviderSharedState>,
}

impl FakeOAuthProvider {
    /// Starts the provider. Accepted messages arrive on the returned channel.
    ///
    /// # Errors
    /// Fails if an address cannot be bound.
    pub fn start(
        smtp: &str,
        tokens: &str,
        rules: ProviderRules,
    ) -> Result<(FakeOAuthProvider, Receiver<AcceptedMessage>)> {
        let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let made = rcgen::generate_simple_self_signed(names)?;
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der())
            .map_err(|error| anyhow::anyhow!("{error}"))?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)?;

        let (accepted, messages) = channel();
        let shared = Arc::new(ProviderSharedState {
            rules: Mutex::new(rules),
            issued: Mutex::default(),
            accepted,
            tls: Arc::new(tls),
        });
        let provider = FakeOAuthProvider {
            certificate: made.cert.pem(),
            smtp: spawn_listener(smtp, &shared, serve_smtp)?,
            tokens: spawn_listener(tokens, &shared, serve_token_request)?,
            shared,
        };
        Ok((provider, messages))
    }

    /// Locks the rules for modification.
    pub fn rules(&self) -> MutexGuard<'_, ProviderRules> {
        self.shared.rules()
    }
}

/// State shared by the token endpoint and the submission server.
#[derive(Debug)]
struct ProviderSharedState {
    rules: Mutex<ProviderRules>,
    /// Issued tokens with their expiry times.
    issued: Mutex<HashMap<String, Instant>>,
    accepted: Sender<AcceptedMessage>,
    tls: Arc<ServerConfig>,
}

impl ProviderSharedState {
    fn rules(&self) -> MutexGuard<'_, ProviderRules> {
        self.rules.lock()
    }

    fn issue_token(&self) -> String {
        let token = format!("token-{:032x}", rand::random::<u128>());
        let end = Instant::now() + self.rules().token_lifetime;
        let mut issued = self.issued.lock();
        issued.insert(token.clone(), end);
        token
    }

    fn is_token_valid(&self, token: &str) -> bool {
        let issued = self.issued.lock();
        issued.get(token).is_some_and(|end| Instant::now() < *end)
    }

    fn accept_tls(
        &self,
        socket: TcpStream,
    ) -> io::Result<StreamOwned<ServerConnection, TcpStream>> {
        let connection = ServerConnection::new(Arc::clone(&self.tls)).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, socket))
    }
}

/// Listens on `address` and runs `serve` in a new thread for each connection. Returns the bound
/// address.
fn spawn_listener(
    address: &str,
    shared: &Arc<ProviderSharedState>,
    serve: fn(TcpStream, &ProviderSharedState) -> io::Result<()>,
) -> Result<SocketAddr> {
    let listener =
        TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let bound = listener.local_addr()?;
    let shared = Arc::clone(shared);
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                // An error ends only this connection.
                let _ = socket
                    .set_read_timeout(Some(hang_timeout()))
                    .and_then(|()| serve(socket, &shared));
            });
        }
    });
    Ok(bound)
}

fn serve_token_request(socket: TcpStream, shared: &ProviderSharedState) -> io::Result<()> {
    let mut stream = BufReader::new(shared.accept_tls(socket)?);
    let answer = tokens::handle_token_request(&mut stream, shared)?;
    stream.get_mut().write_all(answer.as_bytes())?;
    stream.get_mut().conn.send_close_notify();
    stream.get_mut().flush()
}

fn serve_smtp(mut socket: TcpStream, shared: &ProviderSharedState) -> io::Result<()> {
    let mut session = Session::new();
    socket.write_all(b"220 provider.example ESMTP ready\r\n")?;
    if run_dialogue(&mut socket, &mut session, shared)? {
        run_dialogue(&mut shared.accept_tls(socket)?, &mut session, shared)?;
    }
    Ok(())
}

/// Runs the SMTP dialogue. Returns `true` on STARTTLS and `false` when the session ends.
fn run_dialogue(
    stream: &mut (impl Read + Write),
    session: &mut Session,
    shared: &ProviderSharedState,
) -> io::Result<bool> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    while stream.read_line(&mut line)? > 0 {
        let next = session.handle_line(line.trim_end_matches(['\r', '\n']), shared);
        line.clear();
        let (reply, goes_on) = match next {
            SessionAction::ReadLine => continue,
            SessionAction::Reply(reply) => (reply, None),
            SessionAction::BeginTls => ("220 2.0.0 SMTP server ready".into(), Some(true)),
            SessionAction::End => (
                "221 2.0.0 Service closing transmission channel".into(),
                Some(false),
            ),
        };
        stream
            .get_mut()
            .write_all(format!("{reply}\r\n").as_bytes())?;
        stream.get_mut().flush()?;
        if let Some(tls) = goes_on {
            return Ok(tls);
        }
    }
    Ok(false)
}
