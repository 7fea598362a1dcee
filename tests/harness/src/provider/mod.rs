//! A fake mail provider that requires OAuth 2.0, modelled on Microsoft's Exchange Online
//! documentation. It runs a token endpoint and a submission server on loopback with one self-signed
//! certificate. Its rules can change at runtime. Its threads run until the process exits.

mod session;
mod tokens;

use std::collections::HashMap;
use std::io::{self, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use test_support::smtp_server::{SmtpServer, self_signed_tls};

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
        let (certificate, tls) = self_signed_tls(&["localhost", "127.0.0.1"]);

        let (accepted, messages) = channel();
        let shared = Arc::new(ProviderSharedState {
            rules: Mutex::new(rules),
            issued: Mutex::default(),
            accepted,
            tls: tls.clone(),
        });
        let state = shared.clone();
        let server = SmtpServer::builder()
            .extensions(&session::EXTENSIONS)
            .tls(tls)
            .discard_messages()
            .script(move |step| session::decide(step, &state))
            .start_on(listen(smtp)?);
        let provider = FakeOAuthProvider {
            certificate,
            smtp: server.address,
            tokens: spawn_token_endpoint(tokens, &shared)?,
            shared,
        };
        server.detach();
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

fn listen(address: &str) -> Result<TcpListener> {
    TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))
}

/// Serves each token request in a new thread. Returns the bound address.
fn spawn_token_endpoint(address: &str, shared: &Arc<ProviderSharedState>) -> Result<SocketAddr> {
    let listener = listen(address)?;
    let bound = listener.local_addr()?;
    let shared = Arc::clone(shared);
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                // An error ends only this connection.
                let _ = socket
                    .set_read_timeout(Some(hang_timeout()))
                    .and_then(|()| serve_token_request(socket, &shared));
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
