//! Scripted mailbox providers on loopback, and a name server that leads to their MX hosts. One thread serves them all, so a test
//! that blocks does not delay what they write down.
//!
//! ```text
//! names.rs    the name server: MX and A records for any number of domains
//! session.rs  one SMTP connection
//! record.rs   what a provider saw, and the figures that follow from it
//! ```

mod names;
mod record;
mod session;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use free_port::free_port;
use tokio::net::TcpSocket;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use names::Zone;
pub use record::{AcceptedRecipient, Connection, Record};

/// Addresses of a host that is named after its domain: enough for a sender to have a second choice.
const OWN_HOST_ADDRESSES: usize = 2;
/// Connections that wait for a host that was away to accept them: more than any test opens at once.
const BACKLOG: u32 = 1024;

/// A point of a session at which a behaviour is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A connection was accepted.
    Greeting {
        /// Connections to all hosts of the provider, with this one.
        open: usize,
    },
    /// A MAIL command.
    Mail {
        /// Messages that this connection has delivered.
        delivered: usize,
    },
    /// The final dot.
    Message,
}

/// What a behaviour decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The usual positive reply.
    Take,
    /// This reply, without its last line end. A 421 or a refused greeting also ends the connection.
    Refuse(&'static str),
    /// The connection ends without a reply.
    HangUp,
}

/// Decides each step for all hosts of a provider.
pub type Behaviour = Box<dyn FnMut(Step, Instant) -> Answer + Send>;

/// The MX records of a provider's domains.
#[derive(Clone, Debug)]
pub enum Mx {
    /// Every domain has these hosts, with equal preference and one address each.
    Shared(Vec<String>),
    /// Every domain has one host of its own below this suffix. All these hosts have the same addresses.
    PerDomain(String),
}

/// How a provider is named and how it answers.
pub struct Script {
    /// Its domains are `NAME.test` and all below it.
    pub name: String,
    /// Its hosts.
    pub mx: Mx,
    /// Before the reply to a final dot.
    pub delay: Duration,
    /// What it refuses.
    pub behaviour: Behaviour,
}

impl Script {
    /// A provider that takes everything at once, at two hosts below [`Script::suffix`].
    pub fn new(name: &str) -> Script {
        let host = |number: u8| format!("mx{number}.{}", Script::suffix(name));
        Script {
            name: name.to_owned(),
            mx: Mx::Shared(vec![host(1), host(2)]),
            delay: Duration::ZERO,
            behaviour: Box::new(|_, _| Answer::Take),
        }
    }

    /// What the host names of [`Script::new`] end in.
    pub fn suffix(name: &str) -> String {
        format!("{name}-mail.test")
    }
}

struct ProviderState {
    record: Record,
    behaviour: Behaviour,
}

/// A provider that runs. All its hosts share one record and one behaviour.
#[derive(Clone)]
pub struct Provider {
    /// As in its script.
    pub name: String,
    delay: Duration,
    state: Arc<Mutex<ProviderState>>,
    /// Ends the time in which it is away.
    start_listening: CancellationToken,
}

impl Provider {
    fn lock(&self) -> MutexGuard<'_, ProviderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks at what it saw so far. All providers stand still meanwhile.
    pub fn read<T>(&self, look: impl FnOnce(&Record) -> T) -> T {
        look(&self.lock().record)
    }

    /// A copy of what it saw so far.
    pub fn record(&self) -> Record {
        self.read(Record::clone)
    }

    /// How many messages it accepted, copies included.
    pub fn delivered(&self) -> usize {
        self.read(|record| record.accepted.len())
    }

    /// The provider that [`FakeInternet::start_without`] left out listens from now on.
    pub fn listen(&self) {
        self.start_listening.cancel();
    }
}

/// Providers and their name server. They answer until this is dropped.
pub struct FakeInternet {
    /// For `--resolver`.
    pub resolver: SocketAddr,
    /// The port of all MX hosts, for `--smtp-port`.
    pub smtp_port: u16,
    /// In the order of their scripts.
    pub providers: Vec<Provider>,
    _stop: oneshot::Sender<()>,
}

impl FakeInternet {
    /// Starts them on free ports.
    pub fn start(scripts: Vec<Script>) -> Result<FakeInternet> {
        FakeInternet::at(0, free_port()?, scripts)
    }

    /// The same, but the hosts of the provider named `offline` refuse every TCP connection until [`Provider::listen`].
    pub fn start_without(scripts: Vec<Script>, offline: &str) -> Result<FakeInternet> {
        FakeInternet::open(0, free_port()?, scripts, Some(offline))
    }

    /// Starts them on these ports, in the network namespace of the calling thread.
    pub fn at(dns_port: u16, smtp_port: u16, scripts: Vec<Script>) -> Result<FakeInternet> {
        FakeInternet::open(dns_port, smtp_port, scripts, None)
    }

    fn open(
        dns_port: u16,
        smtp_port: u16,
        scripts: Vec<Script>,
        offline: Option<&str>,
    ) -> Result<FakeInternet> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, dns_port))
            .with_context(|| format!("cannot bind the name server to port {dns_port}"))?;
        socket.set_nonblocking(true)?;
        let resolver = socket.local_addr()?;
        // Another test process may have drawn the same port, but hardly the same network too.
        let network: u8 = rand::random_range(1..255);
        let (mut providers, mut zones, mut listeners) = (Vec::new(), Vec::new(), Vec::new());
        let mut bound = Vec::new();
        for (number, script) in scripts.into_iter().enumerate() {
            let number = u8::try_from(number).context("more than 256 providers")?;
            let hosts = match &script.mx {
                Mx::Shared(hosts) => hosts.len(),
                Mx::PerDomain(_) => OWN_HOST_ADDRESSES,
            };
            let addresses: Vec<Ipv4Addr> = (1..255)
                .take(hosts)
                .map(|host| Ipv4Addr::new(127, network, number, host))
                .collect();
            let provider = Provider {
                name: script.name,
                delay: script.delay,
                state: Arc::new(Mutex::new(ProviderState {
                    record: Record::default(),
                    behaviour: script.behaviour,
                })),
                start_listening: CancellationToken::new(),
            };
            for address in &addresses {
                if offline == Some(provider.name.as_str()) {
                    // Bound, so that nobody else takes the port meanwhile.
                    let host = TcpSocket::new_v4()?;
                    host.bind(SocketAddr::from((*address, smtp_port)))
                        .with_context(|| format!("cannot bind {address}:{smtp_port}"))?;
                    bound.push((host, provider.clone()));
                    continue;
                }
                let listener = TcpListener::bind((*address, smtp_port))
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
            serve(socket, zones, listeners, bound, stopped).expect("the scripted providers start");
        });
        Ok(FakeInternet {
            resolver,
            smtp_port,
            providers,
            _stop: stop,
        })
    }
}

fn serve(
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
            tokio::spawn(session::listen(listener, provider));
        }
        for (host, provider) in bound {
            tokio::spawn(async move {
                provider.start_listening.cancelled().await;
                let listener = host.listen(BACKLOG).expect("a bound socket can listen");
                session::listen(listener, provider).await;
            });
        }
        let _ = stopped.await;
        anyhow::Ok(())
    })
}
