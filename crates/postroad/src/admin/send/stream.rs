//! A connection to a mail server, in clear or under TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use delivery::{CertificateRejection, TlsClients};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::failure::Failure;

/// How long each answer of a handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// With whom there is TLS, and which certificates count.
pub struct Tls {
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
}

impl Tls {
    /// For `HOST:PORT`. Nobody is between this machine and itself, so there any certificate will do, such as the self-signed one of `up`.
    ///
    /// # Errors
    /// The CAs of `ca` cannot be used.
    pub fn new(server: &str, socket: &TcpStream, ca: Option<&Path>) -> Result<Tls, Failure> {
        let clients = TlsClients::new(ca).map_err(Failure::failed)?;
        let peer = socket.peer_addr().map_err(Failure::failed)?;
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Tls {
            name: ServerName::try_from(host).unwrap_or_else(|_| peer.ip().into()),
            config: match ca.is_none() && peer.ip().to_canonical().is_loopback() {
                true => clients.unverified,
                false => clients.verified,
            },
        })
    }
}

/// The connection.
pub enum Stream {
    Clear(TcpStream),
    Secured(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Stream {
    /// For its timeouts.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Stream::Clear(socket) => socket,
            Stream::Secured(stream) => &stream.sock,
        }
    }

    /// The same under TLS.
    ///
    /// # Errors
    /// Why there is none, and what to do.
    pub fn into_tls(self, tls: &Tls) -> Result<Stream, String> {
        let mut socket = match self {
            Stream::Clear(socket) => socket,
            secured => return Ok(secured),
        };
        let secured = || -> io::Result<Stream> {
            socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
            let connection = ClientConnection::new(tls.config.clone(), tls.name.clone());
            let mut connection = connection.map_err(io::Error::other)?;
            while connection.is_handshaking() {
                connection.complete_io(&mut socket)?;
            }
            let stream = StreamOwned::new(connection, socket);
            Ok(Stream::Secured(Box::new(stream)))
        };
        secured().map_err(|error| {
            let cause = CertificateRejection::from_io_error(&error)
                .map_or_else(|| error.to_string(), CertificateRejection::to_string);
            format!(
                "no TLS: {cause}; --tls-ca names a file with a certificate that is to be trusted"
            )
        })
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Clear(socket) => socket.read(buffer),
            Stream::Secured(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, octets: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Clear(socket) => socket.write(octets),
            Stream::Secured(stream) => stream.write(octets),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Clear(socket) => socket.flush(),
            Stream::Secured(stream) => stream.flush(),
        }
    }
}
