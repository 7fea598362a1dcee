//! Scripted mailbox providers on loopback, and a name server that resolves to their MX hosts. They
//! all run on one dedicated thread, so a blocking test does not delay their recording.
//!
//! ```text
//! names.rs    the name server: MX and A records for any number of domains
//! session.rs  the replies to SMTP commands
//! record.rs   a provider's recorded activity, and derived statistics
//! ```

mod names;
mod record;
mod session;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use free_port::free_port;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpSocket;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::netns::NetworkNamespace;
use names::Zone;
pub use record::{AcceptedRecipient, ProviderActivity, RecordedConnection};

/// Number of IP addresses of each MX host when every domain has its own host. Two give the sender a
/// fallback.
const PER_DOMAIN_HOST_ADDRESSES: usize = 2;
/// Listen backlog for a host that starts listening late. Exceeds what any test opens at once.
const LISTEN_BACKLOG: u32 = 1024;

/// A point in an SMTP session at which the fake provider's behaviour callback decides how to reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SmtpSessionStep {
    /// A connection was accepted.
    Greeting {
        /// Open connections to all of the provider's hosts, including this one.
        open: usize,
    },
    /// A MAIL command.
    Mail {
        /// Number of messages already accepted on this connection.
        delivered: usize,
    },
    /// The final dot.
    Message,
}

/// The provider's response to a session step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProviderResponse {
    /// The usual positive reply.
    Take,
    /// Send this reply, given without the final CRLF. A 421 or a rejected greeting also closes the
    /// connection.
    Refuse(&'static str),
    /// The connection ends without a reply.
    HangUp,
}

/// Callback that decides the reply at each SMTP session step. All hosts of a provider share one
/// callback.
pub type ReplyCallback = Box<dyn FnMut(SmtpSessionStep, Instant) -> ProviderResponse + Send>;

/// The MX records of a provider's domains.
#[derive(Clone, Debug)]
pub enum MxLayout {
    /// Every domain has these hosts, with equal preference and one address each.
    Shared(Vec<String>),
    /// Every domain has one host of its own below this suffix. All these hosts have the same
    /// addresses.
    PerDomain(String),
}

/// The name and behaviour of a fake mailbox provider.
pub struct ProviderScript {
    /// The provider hosts `NAME.test` and its subdomains.
    pub name: String,
    /// The provider's MX hosts.
    pub mx: MxLayout,
    /// Delay before the reply to a final dot.
    pub delay: Duration,
    /// Decides which steps to reject.
    pub behaviour: ReplyCallback,
}

impl ProviderScript {
    /// Returns a provider that accepts everything immediately, with two hosts under
    /// [`ProviderScript::mx_host_suffix`].
    pub fn new(name: &str) -> ProviderScript {
        let host = |number: u8| format!("mx{number}.{}", ProviderScript::mx_host_suffix(name));
        ProviderScript {
            name: name.to_owned(),
            mx: MxLayout::Shared(vec![host(1), host(2)]),
            delay: Duration::ZERO,
            behaviour: Box::new(|_, _| ProviderResponse::Take),
        }
    }

    /// Returns the domain suffix of the host names that [`ProviderScript::new`] uses.
    pub fn mx_host_suffix(name: &str) -> String {
        format!("{name}-mail.test")
    }
}

struct ProviderState {
    record: ProviderActivity,
    behaviour: ReplyCallback,
}

/// A running fake provider. All its hosts share one activity record and one behaviour.
#[derive(Clone)]
pub struct Provider {
    /// The name from the provider's script.
    pub name: String,
    delay: Duration,
    state: Arc<Mutex<ProviderState>>,
    /// Cancelled to make an offline provider start listening.
    start_listening: CancellationToken,
}

impl Provider {
    fn lock(&self) -> MutexGuard<'_, ProviderState> {
        self.state.lock()
    }

    /// Calls a closure with the provider's recorded activity. All fake providers share one thread,
    /// so they may all block until it returns.
    pub fn with_activity<T>(&self, inspect: impl FnOnce(&ProviderActivity) -> T) -> T {
        inspect(&self.lock().record)
    }

    /// Returns a copy of the activity record.
    pub fn activity_snapshot(&self) -> ProviderActivity {
        self.with_activity(ProviderActivity::clone)
    }

    /// Returns the number of accepted messages, including duplicates.
    pub fn accepted_message_count(&self) -> usize {
        self.with_activity(|record| record.accepted.len())
    }

    /// Starts listening, for a provider that [`FakeInternet::start_with_offline`] left offline.
    pub fn go_online(&self) {
        self.start_listening.cancel();
    }
}

/// A set of fake providers and their name server. Stopped on drop.
pub struct FakeInternet {
    /// The name server's address, for `--resolver`.
    pub resolver: SocketAddr,
    /// The SMTP port on which all fake MX hosts listen. Pass it to Postroad as `--smtp-port`.
    pub smtp_port: u16,
    /// The providers, in the order of their scripts.
    pub providers: Vec<Provider>,
    _stop: oneshot::Sender<()>,
}

impl FakeInternet {
    /// Starts the providers and name server on free ports.
    pub fn start(scripts: Vec<ProviderScript>) -> Result<FakeInternet> {
        FakeInternet::start_on_ports(0, free_port()?, scripts)
    }

    /// Like `start`, but the provider named `offline` refuses TCP connections until
    /// [`Provider::go_online`].
    pub fn start_with_offline(scripts: Vec<ProviderScript>, offline: &str) -> Result<FakeInternet> {
        FakeInternet::open(0, free_port()?, scripts, Some(offline), None)
    }

    /// Starts the providers and name server on these ports, in the calling thread's network
    /// namespace.
    pub fn start_on_ports(
        dns_port: u16,
        smtp_port: u16,
        scripts: Vec<ProviderScript>,
    ) -> Result<FakeInternet> {
        FakeInternet::open(dns_port, smtp_port, scripts, None, None)
    }

    /// Starts the name server here, and the providers on port 25 in `remote`. That namespace must
    /// have the address `198.18.N.H` for host H (from 1) of provider N (from 0).
    pub fn start_in_namespace(
        remote: &NetworkNamespace,
        scripts: Vec<ProviderScript>,
    ) -> Result<FakeInternet> {
        FakeInternet::open(0, 25, scripts, None, Some(remote))
    }

    fn open(
        dns_port: u16,
        smtp_port: u16,
        scripts: Vec<ProviderScript>,
        offline: Option<&str>,
        remote: Option<&NetworkNamespace>,
    ) -> Result<FakeInternet> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, dns_port))
            .with_context(|| format!("cannot bind the name server to port {dns_port}"))?;
        socket.set_nonblocking(true)?;
        let resolver = socket.local_addr()?;
        // Use a random loopback subnet, in case another test process picked the same port.
        let [first, second] = remote.map_or([127, rand::random_range(1..255)], |_| [198, 18]);
        let (mut providers, mut zones, mut listeners) = (Vec::new(), Vec::new(), Vec::new());
        let mut bound = Vec::new();
        for (number, script) in scripts.into_iter().enumerate() {
            let number = u8::try_from(number).context("more than 256 providers")?;
            let hosts = match &script.mx {
                MxLayout::Shared(hosts) => hosts.len(),
                MxLayout::PerDomain(_) => PER_DOMAIN_HOST_ADDRESSES,
            };
            let addresses: Vec<Ipv4Addr> = (1..255)
                .take(hosts)
                .map(|host| Ipv4Addr::new(first, second, number, host))
                .collect();
            let provider = Provider {
                name: script.name,
                delay: script.delay,
                state: Arc::new(Mutex::new(ProviderState {
                    record: ProviderActivity::default(),
                    behaviour: script.behaviour,
                })),
                start_listening: CancellationToken::new(),
            };
            for address in &addresses {
                if offline == Some(provider.name.as_str()) {
                    // Bind without listening, to reserve the port.
                    let host = TcpSocket::new_v4()?;
                    host.bind(SocketAddr::from((*address, smtp_port)))
                        .with_context(|| format!("cannot bind {address}:{smtp_port}"))?;
                    bound.push((host, provider.clone()));
                    continue;
                }
                let listen = || TcpListener::bind((*address, smtp_port));
                let listener = remote
                    .map_or_else(|| Ok(listen()), |remote| remote.run_inside(listen))?
                    .with_context(|| format!("cannot listen at {address}:{smtp_port}"))?;
                listener.set_nonblocking(true)?;
                listeners.push((listener, provider.clone()));
            }
            zones.push(Zone {
                domain: format!("{}.test", provider.name),
                mx: script.mx,
                addresses,
            });
            providers.push(provider);
        }
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || {
            serve_dns_and_smtp(socket, zones, listeners, bound, stopped)
                .expect("the scripted providers start");
        });
        Ok(FakeInternet {
            resolver,
            smtp_port,
            providers,
            _stop: stop,
        })
    }
}

fn serve_dns_and_smtp(
    socket: UdpSocket,
    zones: Vec<Zone>,
    listeners: Vec<(TcpListener, Provider)>,
    bound: Vec<(TcpSocket, Provider)>,
    stopped: oneshot::Receiver<()>,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async move {
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        tokio::spawn(names::serve(socket, zones));
        for (listener, provider) in listeners {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            tokio::spawn(session::serve(listener, provider));
        }
        for (host, provider) in bound {
            tokio::spawn(async move {
                provider.start_listening.cancelled().await;
                let listener = host
                    .listen(LISTEN_BACKLOG)
                    .expect("a bound socket can listen");
                session::serve(listener, provider).await;
            });
        }
        let _ = stopped.await;
        anyhow::Ok(())
    })
}
