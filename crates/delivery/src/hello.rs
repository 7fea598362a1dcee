//! What this node says in EHLO: its name, or where it has none that others know, the address that it speaks from (RFC 5321
//! section 4.1.3).

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mail::{Domain, Host};
use resource::{Catalog, ProcessName};
use smtp::client::Config;
use tokio::net::TcpStream;

/// Stands for the address of a connection that is not there yet.
const LOCAL_ADDRESS_PLACEHOLDER: Host = Host::Literal(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

/// The log says once what it costs to have no name.
static WARNED: AtomicBool = AtomicBool::new(false);

/// What to say by what is declared now.
pub(crate) fn host(process: &ProcessName, catalog: Option<&Catalog>) -> Host {
    let hostname = process.at_delivery(catalog);
    let domain = Domain::parse(hostname.name).ok();
    if let Some(domain) = domain.filter(|_| hostname.qualified) {
        return Host::Domain(domain);
    }
    if !WARNED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            hostname = hostname.name,
            "this relay has no name that other servers know, so EHLO says its address, for which some refuse mail; set --hostname, or \
             hostname of the RelayCluster"
        );
    }
    LOCAL_ADDRESS_PLACEHOLDER
}

/// The settings for a session over this socket.
pub(crate) fn with_local_address(socket: &TcpStream, config: Arc<Config>) -> Arc<Config> {
    if config.host != LOCAL_ADDRESS_PLACEHOLDER {
        return config;
    }
    let own = socket.local_addr();
    let own = own.map_or(Ipv4Addr::LOCALHOST.into(), |own| own.ip().to_canonical());
    Arc::new(Config {
        host: Host::Literal(own),
        ..Config::clone(&config)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unqualified_hostname_uses_address_literal() {
        for (listen, literal) in [("127.0.0.1:0", "[127.0.0.1]"), ("[::1]:0", "[IPv6:::1]")] {
            // A machine may have no IPv6.
            let Ok(listener) = tokio::net::TcpListener::bind(listen).await else {
                continue;
            };
            let address = listener.local_addr().unwrap();
            let socket = TcpStream::connect(address).await.unwrap();
            let ehlo_for = |name: &str| {
                let config = Config::new(host(&ProcessName::explicit(name), None));
                with_local_address(&socket, Arc::new(config))
                    .host
                    .to_string()
            };
            assert_eq!(ehlo_for("relay-7f9c4-x2k"), literal);
            assert_eq!(ehlo_for("localhost"), literal);
            assert_eq!(ehlo_for("mail.example.org"), "mail.example.org");
        }
    }
}
