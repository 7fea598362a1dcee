//! A next hop: the shared SMTP server, with settings that a test can change while it runs.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::Mutex;
pub use test_support::smtp_server::{Message as AcceptedMessage, ServerAction, reply_with};
use test_support::smtp_server::{SmtpServer, Step};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::login::FakeAuthConfig;

#[derive(Default)]
pub struct HostState {
    /// Scripts that replace the host's own for clients with these addresses.
    pub scripts_by_peer: HashMap<IpAddr, Arc<ScriptFn>>,
    /// Maximum concurrent connections. Further ones are rejected.
    pub max_connections: Option<usize>,
    /// Whether excess connections are greeted and rejected at MAIL instead.
    pub reject_excess_at_mail: bool,
    /// The indexes of the excess connections.
    pub excess_connections: HashSet<usize>,
    /// Whether to reject a second message on a connection.
    pub one_message_per_connection: bool,
    /// The number of messages whose end arrived together with a further command.
    pub commands_behind_content: usize,
    /// Every RCPT command, also of transactions that were abandoned.
    pub rcpt_commands: Vec<String>,
    /// The accounts and mechanisms for AUTH, which is optional.
    pub accounts: FakeAuthConfig,
    /// Returns a rejection for `MAIL`, `RCPT` or `DOT`, given the transaction so far.
    pub rules: Option<Box<RejectionRuleFn>>,
}

type RejectionRuleFn = dyn Fn(&str, &AcceptedMessage) -> Option<&'static str> + Send;

type ScriptFn = dyn Fn(&str, usize) -> ServerAction + Send + Sync;

impl HostState {
    fn decide(&mut self, step: &Step, script: &ScriptFn) -> ServerAction {
        let connection = step.message.connection;
        if step.ends_message && step.unread.starts_with(b"MAIL") {
            self.commands_behind_content += 1;
        }
        match step.name {
            "CONNECT" if self.max_connections.is_some_and(|most| step.open > most) => {
                self.excess_connections.insert(connection);
                if !self.reject_excess_at_mail {
                    return reply_with("421 4.7.0 too many connections");
                }
            }
            "MAIL" if self.excess_connections.contains(&connection) => {
                return reply_with("450 4.7.1 too many concurrent connections");
            }
            "MAIL" if self.one_message_per_connection && step.accepted > 0 => {
                return reply_with("503 5.5.1 nested MAIL command");
            }
            "RCPT" => self.rcpt_commands.push(step.line.to_owned()),
            "AUTH" | "RESPONSE" => return self.accounts.authenticate(step),
            _ => {}
        }
        let for_peer = self.scripts_by_peer.get(&step.message.peer.ip());
        let script = for_peer.map_or(script, Arc::as_ref);
        match (script(step.name, step.nth), step.name, &self.rules) {
            (ServerAction::Normal, "EHLO", _) => self.accounts.advertise_in(step.normal_reply),
            (ServerAction::Normal, "MAIL" | "RCPT" | "DOT", Some(rules)) => {
                rules(step.name, step.message).map_or(ServerAction::Normal, reply_with)
            }
            (action, ..) => action,
        }
    }
}

/// A next hop, which runs until the test ends.
pub struct ScriptedHost {
    server: SmtpServer,
    pub state: Arc<Mutex<HostState>>,
}

impl Deref for ScriptedHost {
    type Target = SmtpServer;

    fn deref(&self) -> &SmtpServer {
        &self.server
    }
}

impl ScriptedHost {
    /// Starts a host. The script receives each step's name and how often it occurred before.
    pub async fn start(
        address: SocketAddr,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        ScriptedHost::start_with_tls(address, None, script).await
    }

    /// Starts a host that offers STARTTLS if `tls` is set.
    pub async fn start_with_tls(
        address: SocketAddr,
        tls: Option<TlsAcceptor>,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        ScriptedHost::start_boxed(address, tls, Box::new(script)).await
    }

    /// Not generic, so that its task is compiled once rather than for each script.
    async fn start_boxed(
        address: SocketAddr,
        tls: Option<TlsAcceptor>,
        script: Box<ScriptFn>,
    ) -> ScriptedHost {
        let state = Arc::<Mutex<HostState>>::default();
        let deciding = state.clone();
        let server = SmtpServer::builder()
            .tls(tls.map(|acceptor| acceptor.config().clone()))
            .script(move |step| deciding.lock().decide(step, &script))
            .spawn(TcpListener::bind(address).await.unwrap());
        let running = server.clone();
        tokio::spawn(async move {
            let _running = running;
            std::future::pending::<()>().await
        });
        ScriptedHost { server, state }
    }
}
