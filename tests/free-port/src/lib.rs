//! Ports for the programs that tests start, which bind them themselves, a moment later.

use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Below those that Linux gives to outgoing connections (32768 and up): none of them takes the port before the program does,
/// and a program that was killed finds it free again. `postroad up` draws the ports of its queue above these.
const PORTS: Range<u16> = 12_000..20_000;
/// Draws before it is an error that there is none.
const MAX_ATTEMPTS: usize = 200;

/// A port of 127.0.0.1 that is free, and that no other running test was given.
pub fn free_port() -> Result<u16> {
    free_port_on(&[IpAddr::V4(Ipv4Addr::LOCALHOST)])
}

/// A port that is free on each of these addresses, for TCP and UDP.
pub fn free_port_on(addresses: &[IpAddr]) -> Result<u16> {
    let free = |port| {
        addresses.iter().all(|address| {
            TcpListener::bind((*address, port)).is_ok() && UdpSocket::bind((*address, port)).is_ok()
        })
    };
    (0..MAX_ATTEMPTS)
        .map(|_| rand::random_range(PORTS))
        .find(|port| reserve(*port) && free(*port))
        .ok_or_else(|| {
            let (first, end) = (PORTS.start, PORTS.end);
            let text = format!("found no free port from {first} to {end} on {addresses:?}");
            Error::new(ErrorKind::AddrInUse, text)
        })
}

/// Reserves a port against all other tests until this process ends. Returns false if one has it.
///
/// The lock is an abstract socket: like a port, it belongs to a network namespace, and the kernel
/// releases it when the process dies.
fn reserve(port: u16) -> bool {
    SocketAddr::from_abstract_name(format!("postroad-test-port-{port}"))
        .and_then(|name| UnixDatagram::bind_addr(&name))
        .map(std::mem::forget)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_unique_and_below_ephemeral_range() {
        let ports: Vec<u16> = (0..100).map(|_| free_port().unwrap()).collect();
        let different: BTreeSet<u16> = ports.iter().copied().collect();
        assert_eq!(different.len(), ports.len());
        assert!(!ports.iter().any(|port| reserve(*port)));
        let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
        let first: u16 = range.split_whitespace().next().unwrap().parse().unwrap();
        assert!(ports.iter().all(|port| *port < first));
    }
}
