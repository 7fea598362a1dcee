//! Loopback addresses and connections.

use std::net::{SocketAddr, TcpStream};

use anyhow::Result;
use socket2::{Domain, Socket, Type};

/// Returns a loopback address with a currently free port.
pub fn free_address() -> Result<String> {
    Ok(format!("127.0.0.1:{}", free_port::free_port()?))
}

/// Connects from the loopback address `from` to a port of 127.0.0.1.
pub fn connect_from(from: &str, port: u16) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(from.parse()?, 0).into())?;
    socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into())?;
    Ok(socket.into())
}
