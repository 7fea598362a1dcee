//! Serves the web console behind a login link, for `postroad console` and for `up`.

use std::io::{self, IsTerminal};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use rpc::QueueClient;
use tokio::net::TcpListener;
use web::{Guard, Login, Site};

use crate::admin::{self, kubectl};
use crate::console::{self, Console};
use crate::failure::Failure;
use crate::settings::{self, Listener, WebListen};
use crate::shutdown::Signals;

/// Default port of the web console. Port 8025 is taken by `postroad dev`, and by the health
/// listener of `postroad up`.
const DEFAULT_PORT: u16 = 8026;

/// Runs `postroad console` until a shutdown signal arrives.
pub async fn run(settings: settings::Console) -> Result<(), Failure> {
    if let Some(dir) = settings.files.as_ref().filter(|dir| !dir.is_dir()) {
        return Err(Failure::usage(format!(
            "{} is not a directory; give -f the directory of resources",
            dir.display()
        )));
    }
    let console = Console {
        client: admin::connect(&settings.connection)?,
        site: site(kubectl::as_tenant().unwrap_or_else(|| "console".into())),
        files: settings.files,
        resolver: None,
    };
    let mut signals = Signals::new()?;
    let link = start(console, settings.web_listen).await?;
    println!("Console: {link}");
    signals.next().await;
    Ok(())
}

/// Starts the web console for `postroad up` and returns its login link. Returns `None` if the
/// console is disabled, which is the default when stdout is not a terminal.
pub async fn start_for_up(
    flags: &WebListen,
    connect: impl FnOnce() -> Result<QueueClient, Failure>,
    files: Option<PathBuf>,
    resolver: dns::Resolver,
) -> Result<Option<String>, Failure> {
    let address = match flags.web_listen {
        Some(Listener(Some(address))) => Some(address),
        None if io::stdout().is_terminal() => None,
        // Without a terminal the console is off by default, so that a login link does not end up in
        // a service's log.
        None | Some(Listener(None)) => return Ok(None),
    };
    let console = Console {
        client: connect()?,
        site: site("up".into()),
        files,
        resolver: Some(resolver),
    };
    start(console, address).await.map(Some)
}

fn site(label: String) -> Arc<Site> {
    let links = console::LINKS.to_vec();
    Arc::new(Site { label, links })
}

/// Spawns the console's web server, which runs until the process exits, and returns the login link.
async fn start(console: Console, address: Option<SocketAddr>) -> Result<String, Failure> {
    let listener = bind(address).await?;
    let login = Login::new(listener.local_addr().map_err(Failure::failed)?);
    let link = login.link();
    let guard = Guard {
        hosts: Vec::new(),
        login: Some(login),
    };
    let site = Site::clone(&console.site);
    let pages = console::router(console);
    tokio::spawn(async move {
        if let Err(error) = web::serve(listener, pages, site, guard).await {
            tracing::error!(%error, "the console has stopped");
        }
    });
    Ok(link)
}

async fn bind(given: Option<SocketAddr>) -> Result<TcpListener, Failure> {
    let address = given.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT)));
    let bound = match TcpListener::bind(address).await {
        Err(_) if given.is_none() => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await,
        bound => bound,
    };
    bound.map_err(|error| {
        Failure::Failed(format!(
            "cannot listen on {address} for the console: {error}; give another --web-listen"
        ))
    })
}
