//! The tests' SMTP and LMTP server. It accepts and records all mail, unless its script decides
//! otherwise. It shares no code with the relay, so it can judge the relay's side of a dialogue.
//!
//! ```text
//! let server = SmtpServer::builder().script(|step| match step.name {
//!     "RCPT" if step.address() == "gone@example.com" => reply_with("550 5.1.1 no such user"),
//!     _ => ServerAction::Normal,
//! });
//! let server = server.start();
//! // Send mail to `server.address`.
//! assert_eq!(server.next_message().to, ["ann@example.com"]);
//! ```

mod script;
mod session;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};

pub use script::{Message, ServerAction, Step, reply_with};

use crate::DEADLINE;

/// Pause after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(10);

type Script = Box<dyn FnMut(&Step) -> ServerAction + Send>;

/// The settings of a server that has not started yet.
pub struct Builder {
    script: Mutex<Script>,
    extensions: Vec<String>,
    tls: Option<Arc<ServerConfig>>,
    dot_delay: Duration,
    keeps_messages: bool,
    drops_pipelined: bool,
}

impl Builder {
    /// Sets the function that decides each step. All connections share it, and it must not block.
    pub fn script(mut self, script: impl FnMut(&Step) -> ServerAction + Send + 'static) -> Builder {
        self.script = Mutex::new(Box::new(script));
        self
    }

    /// Replaces the lines of the EHLO reply, which are `PIPELINING` and `8BITMIME` by default.
    /// Lines that start with `AUTH` are withheld for as long as STARTTLS is offered.
    pub fn extensions(mut self, extensions: &[&str]) -> Builder {
        self.extensions = extensions.iter().map(|&line| line.into()).collect();
        self
    }

    /// Offers STARTTLS.
    pub fn tls(mut self, config: impl Into<Option<Arc<ServerConfig>>>) -> Builder {
        self.tls = config.into();
        self
    }

    /// Waits at the end of each message, before the script decides on it.
    pub fn dot_delay(mut self, delay: Duration) -> Builder {
        self.dot_delay = delay;
        self
    }

    /// Leaves [`Record::accepted`] empty, for tests that send more than fits in memory.
    pub fn discard_messages(mut self) -> Builder {
        self.keeps_messages = false;
        self
    }

    /// Discards whatever arrives together with a command, even if PIPELINING is offered.
    pub fn drop_pipelined_commands(mut self) -> Builder {
        self.drops_pipelined = true;
        self
    }

    /// Starts the server on a free loopback port and a thread of its own.
    pub fn start(self) -> SmtpServer {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        self.start_on(listener.expect("a free port"))
    }

    /// Starts the server on a thread of its own, so that a test that blocks does not delay it.
    pub fn start_on(self, listener: std::net::TcpListener) -> SmtpServer {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime");
        listener.set_nonblocking(true).expect("an open socket");
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(listener).expect("an open socket")
        };
        let (server, serving) = self.serve(listener);
        std::thread::spawn(move || runtime.block_on(serving));
        server
    }

    /// Starts the server on the current tokio runtime.
    pub fn spawn(self, listener: TcpListener) -> SmtpServer {
        let (server, serving) = self.serve(listener);
        tokio::spawn(serving);
        server
    }

    fn serve(self, listener: TcpListener) -> (SmtpServer, impl Future<Output = ()>) {
        let (stop, stopped) = oneshot::channel();
        let shared = Arc::new(Shared {
            settings: self,
            record: Mutex::default(),
            message_accepted: Condvar::new(),
            proceed: Notify::new(),
        });
        let server = SmtpServer {
            address: listener.local_addr().expect("a bound socket"),
            shared: shared.clone(),
            _stop: Arc::new(stop),
        };
        let serving = async move {
            tokio::select! {
                _ = stopped => {}
                () = accept_connections(listener, shared) => {}
            }
        };
        (server, serving)
    }
}

async fn accept_connections(listener: TcpListener, shared: Arc<Shared>) {
    let mut sessions = tokio::task::JoinSet::new();
    loop {
        let Ok((socket, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            continue;
        };
        // Let earlier disconnects be recorded before this connection.
        tokio::task::yield_now().await;
        while sessions.try_join_next().is_some() {}
        sessions.spawn(session::serve(socket, peer, shared.clone()));
    }
}

/// What a server has seen.
#[derive(Debug, Default)]
pub struct Record {
    /// The accepted messages. Each is recorded before its reply is sent.
    pub accepted: Vec<Message>,
    /// How often each step has occurred, by name.
    pub step_counts: HashMap<String, usize>,
    /// The client address of each connection.
    pub peers: Vec<IpAddr>,
    /// The number of open connections.
    pub open: usize,
    /// The highest number of open connections.
    pub peak_open: usize,
    /// The number of messages that [`SmtpServer::next_message`] has returned.
    returned: usize,
}

struct Shared {
    settings: Builder,
    record: Mutex<Record>,
    message_accepted: Condvar,
    proceed: Notify,
}

/// A running server. Dropping the last clone closes its port and its connections.
#[derive(Clone)]
pub struct SmtpServer {
    /// The address on which it listens.
    pub address: SocketAddr,
    shared: Arc<Shared>,
    _stop: Arc<oneshot::Sender<()>>,
}

impl SmtpServer {
    /// Returns the settings of a server that accepts everything.
    pub fn builder() -> Builder {
        Builder {
            script: Mutex::new(Box::new(|_| ServerAction::Normal)),
            extensions: vec!["PIPELINING".into(), "8BITMIME".into()],
            tls: None,
            dot_delay: Duration::ZERO,
            keeps_messages: true,
            drops_pipelined: false,
        }
    }

    /// Starts a server that accepts everything, as [`Builder::start`] does.
    pub fn start() -> SmtpServer {
        SmtpServer::builder().start()
    }

    /// Returns the port on which it listens.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Lets the server run for as long as its thread or runtime does, and returns its port.
    pub fn detach(self) -> u16 {
        let port = self.port();
        std::mem::forget(self);
        port
    }

    /// Locks the record. The server waits meanwhile.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.shared.record.lock()
    }

    /// Returns all messages accepted so far.
    pub fn accepted_messages(&self) -> Vec<Message> {
        self.record().accepted.clone()
    }

    /// Returns how often a step has occurred.
    pub fn step_count(&self, name: &str) -> usize {
        self.record().step_counts.get(name).copied().unwrap_or(0)
    }

    /// Returns the number of connections so far.
    pub fn connection_count(&self) -> usize {
        self.record().peers.len()
    }

    /// Ends the current or the next [`ServerAction::Wait`].
    pub fn proceed(&self) {
        self.shared.proceed.notify_one();
    }

    /// Returns each accepted message once, and blocks the thread until there is one.
    #[track_caller]
    pub fn next_message(&self) -> Message {
        self.next_message_within(DEADLINE)
            .expect("a message arrives")
    }

    /// Returns whether [`SmtpServer::next_message`] would have nothing to return for this long.
    pub fn is_silent_for(&self, time: Duration) -> bool {
        self.next_message_within(time).is_none()
    }

    fn next_message_within(&self, time: Duration) -> Option<Message> {
        let mut record = self.record();
        let is_empty = |record: &mut Record| record.accepted.len() <= record.returned;
        let accepted = &self.shared.message_accepted;
        accepted.wait_while_for(&mut record, is_empty, time);
        let message = record.accepted.get(record.returned)?.clone();
        record.returned += 1;
        Some(message)
    }
}

/// Returns a self-signed certificate for these names in PEM form, and a server's settings with it.
pub fn self_signed_tls(names: &[&str]) -> (String, Arc<ServerConfig>) {
    let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
    let made = rcgen::generate_simple_self_signed(names).expect("valid names");
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("supported versions")
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .expect("a matching key");
    (made.cert.pem(), Arc::new(config))
}
