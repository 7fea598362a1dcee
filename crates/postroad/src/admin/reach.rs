//! A connection to a mail server, for a person who waits: each way in which there is none is told within seconds.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::failure::Failure;

/// Name servers that answer do so within this; the system would wait for half a minute.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a refused connection is retried, because a script may have just started the relay.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A server that says nothing for so long may be waiting for a TLS handshake. It may also only be slow, so it is asked.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// A server that was reached.
pub struct ServerConnection {
    pub socket: TcpStream,
    /// It speaks only TLS, from the first octet on (RFC 8314).
    pub implicit_tls: bool,
}

/// Connects, and sees whether the server is one that waits for TLS.
///
/// # Errors
/// What is wrong, and what to do.
pub fn connect(server: &str) -> Result<ServerConnection, Failure> {
    connect_until(server, Instant::now() + START_TIMEOUT)
}

/// Retries until `deadline` while the connection is refused.
fn connect_until(server: &str, deadline: Instant) -> Result<ServerConnection, Failure> {
    let addresses = addresses(server)?;
    let reason = loop {
        match connect_to_any(server, &addresses) {
            Ok(reached) => return Ok(reached),
            Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => {
                break error.to_string();
            }
            Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_PAUSE),
            Err(error) => {
                break format!(
                    "{error}; the relay is not running there: start it, or give another --server"
                );
            }
        }
    };
    Err(Failure::Unreachable(format!(
        "cannot connect to {server}: {reason}"
    )))
}

/// Tries each address once. The error is that of the last one.
fn connect_to_any(server: &str, addresses: &[SocketAddr]) -> io::Result<ServerConnection> {
    let mut last = io::Error::other("it has no address");
    for &address in addresses {
        let reached = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        let greeted = reached.and_then(|socket| match is_silent(&socket) {
            true => {
                // Some servers look at one client at a time.
                drop(socket);
                let begins_with_tls = begins_with_tls(address).unwrap_or(false);
                if !begins_with_tls {
                    eprintln!("postroad: {server} says nothing yet; its greeting is waited for");
                }
                let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
                Ok(ServerConnection {
                    socket,
                    implicit_tls: begins_with_tls,
                })
            }
            false => Ok(ServerConnection {
                socket,
                implicit_tls: false,
            }),
        });
        match greeted {
            Ok(reached) => return Ok(reached),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// The system resolves names and knows no time limit for it.
fn addresses(server: &str) -> Result<Vec<SocketAddr>, Failure> {
    let (sender, receiver) = mpsc::channel();
    let name = server.to_owned();
    std::thread::spawn(move || {
        let found = name.to_socket_addrs().map(Vec::from_iter);
        // Nobody waits any more when this took too long.
        let _ = sender.send(found);
    });
    match receiver.recv_timeout(LOOKUP_TIMEOUT) {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(error)) => {
            let port = server.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            let advice = match port {
                Some(Ok(_)) => "look at the name, and at the name servers in /etc/resolv.conf",
                _ => "write it as HOST:PORT",
            };
            Err(Failure::Unreachable(format!(
                "cannot find {server}: {error}; {advice}"
            )))
        }
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
            Err(Failure::Unreachable(format!(
                "cannot find {server}: no name server answered within {} s; look at /etc/resolv.conf, or write an address",
                LOOKUP_TIMEOUT.as_secs()
            )))
        }
    }
}

/// No greeting came yet. The octets of one that did stay in the socket.
fn is_silent(socket: &TcpStream) -> bool {
    let bounded = socket.set_read_timeout(Some(GREETING_TIMEOUT));
    let peeked = bounded.and_then(|()| socket.peek(&mut [0]));
    peeked.is_err_and(|error| {
        matches!(
            error.kind(),
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
        )
    })
}

/// Greets over a connection of its own as a TLS client does: only a server that speaks TLS answers with a record of it.
fn begins_with_tls(address: SocketAddr) -> io::Result<bool> {
    let config = ClientConfig::builder()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = ServerName::IpAddress(address.ip().into());
    let mut client = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    socket.set_read_timeout(Some(GREETING_TIMEOUT))?;
    client.write_tls(&mut socket)?;
    // RFC 8446 section 5.1: the type of a record, alert or handshake, and the first octet of its version.
    let mut record = [0; 2];
    socket.read_exact(&mut record)?;
    Ok(matches!(record, [21 | 22, 3]))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use super::*;

    /// Serves each connection with `answer`, which gets what the client said first, if anything.
    fn server(answer: fn(&[u8]) -> &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                std::thread::spawn(move || {
                    let mut socket = socket;
                    let mut received = [0; 64];
                    let read = socket.read(&mut received).unwrap_or(0);
                    let _ = socket.write_all(answer(&received[..read]));
                    // Until the client goes.
                    let _ = socket.read(&mut received);
                });
            }
        });
        address
    }

    #[test]
    fn distinguishes_implicit_tls_from_slow_greeting() {
        // A TLS server answers a greeting of TLS, here with an alert.
        let tls = server(|received| match received.first() {
            Some(22) => &[21, 3, 3, 0, 2, 2, 40],
            _ => &[],
        });
        assert!(connect(&tls).unwrap().implicit_tls);
        // One that serves a client after the other.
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
        let slow = server(|_| b"554 input came before the greeting\r\n");
        assert!(!connect(&slow).unwrap().implicit_tls);
    }

    #[test]
    fn a_refused_connection_is_retried_until_the_deadline() {
        let address = format!("127.0.0.1:{}", free_port::free_port().unwrap());
        let error = connect_until(&address, Instant::now()).err().unwrap();
        assert!(error.to_string().contains("not running there"), "{error}");

        let listen = address.clone();
        std::thread::spawn(move || {
            std::thread::sleep(2 * RETRY_PAUSE);
            let listener = TcpListener::bind(listen).unwrap();
            for mut socket in listener.incoming().map_while(Result::ok) {
                let _ = socket.write_all(b"220 late.example\r\n");
            }
        });
        assert!(connect_until(&address, Instant::now() + Duration::from_secs(60)).is_ok());
    }

    #[test]
    fn missing_port_error_shows_expected_format() {
        let error = connect("127.0.0.1").err().unwrap().to_string();
        assert!(error.contains("write it as HOST:PORT"), "{error}");
    }
}
