//! Connects to a mail server for interactive commands, reporting every kind of failure within
//! seconds.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use terminal::Failure;

/// How long to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
const TIMEOUTS: Timeouts = Timeouts {
    lookup: Duration::from_secs(5),
    refused: Duration::from_secs(3),
    greeting: Duration::from_secs(3),
    probe: Duration::from_secs(3),
};

#[derive(Clone, Copy)]
struct Timeouts {
    /// How long to wait for the DNS lookup. The system resolver alone may take half a minute.
    lookup: Duration,
    /// How long a refused connection is retried, because a script may have just started the relay.
    refused: Duration,
    /// How long to wait for a greeting before probing for implicit TLS. A silent server may be
    /// waiting for a handshake, or may just be slow.
    greeting: Duration,
    /// For the response to that probe.
    probe: Duration,
}

/// An open connection to a mail server.
pub struct ServerConnection {
    pub socket: TcpStream,
    /// Whether the server uses implicit TLS (RFC 8314).
    pub implicit_tls: bool,
}

/// Connects and detects whether the server uses implicit TLS.
///
/// # Errors
/// The connection fails. The error includes advice.
pub fn connect(server: &str) -> Result<ServerConnection, Failure> {
    connect_within(server, TIMEOUTS)
}

fn connect_within(server: &str, timeouts: Timeouts) -> Result<ServerConnection, Failure> {
    let deadline = Instant::now() + timeouts.refused;
    let addresses = resolve_server(server, timeouts.lookup)?;
    let reason = loop {
        match connect_to_any(server, &addresses, timeouts) {
            Ok(connection) => return Ok(connection),
            Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => {
                break error.to_string();
            }
            Err(_) if Instant::now() < deadline => std::thread::sleep(CONNECT_RETRY_DELAY),
            Err(error) => {
                break format!(
                    "{error}; start the relay, or specify a different address with --server"
                );
            }
        }
    };
    Err(Failure::Unreachable(format!(
        "cannot connect to {server}: {reason}"
    )))
}

/// Tries each address once and returns the first connection, or the last error.
fn connect_to_any(
    server: &str,
    addresses: &[SocketAddr],
    timeouts: Timeouts,
) -> io::Result<ServerConnection> {
    let mut last = io::Error::other("the hostname has no IP address");
    for &address in addresses {
        let connection = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        let greeted = connection.and_then(|socket| {
            if greeting_timed_out(&socket, timeouts.greeting) {
                // Close the connection first, because some servers handle one client at a time.
                drop(socket);
                let begins_with_tls = begins_with_tls(address, timeouts.probe).unwrap_or(false);
                if !begins_with_tls {
                    eprintln!("postroad: still waiting for the SMTP greeting from {server}");
                }
                let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
                Ok(ServerConnection {
                    socket,
                    implicit_tls: begins_with_tls,
                })
            } else {
                Ok(ServerConnection {
                    socket,
                    implicit_tls: false,
                })
            }
        });
        match greeted {
            Ok(connection) => return Ok(connection),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Resolves `server` on a separate thread, because the system resolver takes no timeout.
fn resolve_server(server: &str, timeout: Duration) -> Result<Vec<SocketAddr>, Failure> {
    let (sender, receiver) = mpsc::channel();
    let name = server.to_owned();
    std::thread::spawn(move || {
        let found = name.to_socket_addrs().map(Vec::from_iter);
        // Ignore a send error: the channel's receiver is dropped if the lookup timed out.
        let _ = sender.send(found);
    });
    match receiver.recv_timeout(timeout) {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(error)) => {
            let port = server.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            let advice = match port {
                Some(Ok(_)) => "check the hostname and the DNS servers in /etc/resolv.conf",
                _ => "specify the server as HOST:PORT",
            };
            Err(Failure::Unreachable(format!(
                "cannot resolve {server}: {error}; {advice}"
            )))
        }
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
            Err(Failure::Unreachable(format!(
                "cannot resolve {server}: no DNS server responded within {} s; check /etc/resolv.conf, or specify an IP address",
                timeout.as_secs()
            )))
        }
    }
}

/// Returns whether no greeting arrived in time. Only peeks, so a greeting stays in the socket.
fn greeting_timed_out(socket: &TcpStream, timeout: Duration) -> bool {
    let bounded = socket.set_read_timeout(Some(timeout));
    let peeked = bounded.and_then(|()| socket.peek(&mut [0]));
    peeked.is_err_and(|error| {
        matches!(
            error.kind(),
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
        )
    })
}

/// Probes for implicit TLS by sending a ClientHello on a new connection. Only a TLS server responds
/// with a TLS record.
fn begins_with_tls(address: SocketAddr, timeout: Duration) -> io::Result<bool> {
    let config = ClientConfig::builder()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = ServerName::IpAddress(address.ip().into());
    let mut client = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    socket.set_read_timeout(Some(timeout))?;
    client.write_tls(&mut socket)?;
    // RFC 8446 section 5.1: the record type (alert or handshake) and the first byte of the version.
    let mut record = [0; 2];
    socket.read_exact(&mut record)?;
    Ok(matches!(record, [21 | 22, 3]))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use test_support::DEADLINE;

    use super::*;

    /// Only the wait for a greeting may end, and the servers that it applies to never greet.
    const PATIENT: Timeouts = Timeouts {
        lookup: DEADLINE,
        refused: DEADLINE,
        greeting: Duration::from_millis(10),
        probe: DEADLINE,
    };

    fn connect(server: &str) -> Result<ServerConnection, Failure> {
        connect_within(server, PATIENT)
    }

    /// Starts a server that responds with `answer`, called with the client's first bytes, if any.
    fn spawn_test_server(answer: fn(&[u8]) -> &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                std::thread::spawn(move || {
                    let mut socket = socket;
                    let mut received = [0; 64];
                    let read = socket.read(&mut received).unwrap_or(0);
                    let _ = socket.write_all(answer(&received[..read]));
                    // Wait until the client disconnects.
                    let _ = socket.read(&mut received);
                });
            }
        });
        address
    }

    #[test]
    fn distinguishes_implicit_tls_from_slow_greeting() {
        // A TLS server responds to a ClientHello, here with an alert.
        let tls = spawn_test_server(|received| match received.first() {
            Some(22) => &[21, 3, 3, 0, 2, 2, 40],
            _ => &[],
        });
        assert!(connect(&tls).unwrap().implicit_tls);
        // Implicit TLS is also detected on a server that handles one client at a time.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().map_while(Result::ok) {
                if socket.read(&mut [0; 64]).is_ok_and(|read| read > 0) {
                    let _ = socket.write_all(&[21, 3, 3, 0, 2, 2, 40]);
                }
            }
        });
        assert!(connect(&address).unwrap().implicit_tls);
        let slow =
            spawn_test_server(|_| b"554 protocol error: client sent data before the greeting\r\n");
        assert!(!connect(&slow).unwrap().implicit_tls);
    }

    #[test]
    fn a_refused_connection_is_retried_until_the_deadline() {
        let address = format!("127.0.0.1:{}", free_port::free_port().unwrap());
        let no_retry = Timeouts {
            refused: Duration::ZERO,
            ..PATIENT
        };
        let error = connect_within(&address, no_retry).err().unwrap();
        assert!(
            error
                .to_string()
                .contains("start the relay, or specify a different address"),
            "{error}"
        );

        let listen = address.clone();
        std::thread::spawn(move || {
            std::thread::sleep(2 * CONNECT_RETRY_DELAY);
            let listener = TcpListener::bind(listen).unwrap();
            for mut socket in listener.incoming().map_while(Result::ok) {
                let _ = socket.write_all(b"220 late.example\r\n");
            }
        });
        let greeted = Timeouts {
            greeting: DEADLINE,
            ..PATIENT
        };
        assert!(connect_within(&address, greeted).is_ok());
    }

    #[test]
    fn missing_port_error_shows_expected_format() {
        let error = connect("127.0.0.1").err().unwrap().to_string();
        assert!(error.contains("specify the server as HOST:PORT"), "{error}");
    }
}
