//! Allocates ports for programs that tests start. The program binds the port itself shortly
//! afterwards.

use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::process::{Resource, getrlimit, setrlimit};

/// The range from which ports are picked. It is below Linux's ephemeral range (32768 and up), so
/// that no outgoing connection takes a port before a program binds it or while the program
/// restarts. `postroad up` picks its queue ports above this range.
const CANDIDATE_PORT_RANGE: Range<u16> = 12_000..20_000;
/// Number of random ports to try before failing.
const MAX_ATTEMPTS: usize = 200;

/// Returns a free port on 127.0.0.1 that no other running test has reserved.
pub fn free_port() -> Result<u16> {
    free_port_on(&[IpAddr::V4(Ipv4Addr::LOCALHOST)])
}

/// Returns a port that is free on each of `addresses`, for both TCP and UDP.
pub fn free_port_on(addresses: &[IpAddr]) -> Result<u16> {
    let free = |port| {
        addresses.iter().all(|address| {
            TcpListener::bind((*address, port)).is_ok() && UdpSocket::bind((*address, port)).is_ok()
        })
    };
    (0..MAX_ATTEMPTS)
        .map(|_| rand::random_range(CANDIDATE_PORT_RANGE))
        .find(|port| reserve(*port) && free(*port))
        .ok_or_else(|| {
            let (first, end) = (CANDIDATE_PORT_RANGE.start, CANDIDATE_PORT_RANGE.end);
            let text = format!("found no free port from {first} to {end} on {addresses:?}");
            Error::new(ErrorKind::AddrInUse, text)
        })
}

/// Reserves a port against all other tests until this process ends. Returns false if the port is
/// already reserved.
///
/// The lock is an abstract socket: like a port, it belongs to a network namespace, and the kernel
/// releases it when the process dies.
fn reserve(port: u16) -> bool {
    // Tests that share a process keep more of these sockets than the usual soft limit allows.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    let _ = setrlimit(Resource::Nofile, limit);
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
