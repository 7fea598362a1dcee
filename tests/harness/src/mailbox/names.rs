//! The name server of the fake providers (RFC 1035, over UDP). Answers are computed, so domains use
//! no memory. It does not recurse: other names get NXDOMAIN.

use std::net::Ipv4Addr;

use tokio::net::UdpSocket;

use super::Mx;
use crate::name_server::{NXDOMAIN, PACKET_BYTES_MAX, encode_name, reply};

const A: u16 = 1;
const MX: u16 = 15;

/// The DNS zone of one fake provider: its domain, MX hosts and their addresses.
pub(super) struct Zone {
    pub(super) domain: String,
    pub(super) mx: Mx,
    pub(super) addresses: Vec<Ipv4Addr>,
}

impl Zone {
    /// Returns the type and data of a name's records, or `None` if the name is outside this zone.
    fn records(&self, name: &str) -> Option<(u16, Vec<Vec<u8>>)> {
        let mx = |host: &str| [vec![0, 10], encode_name(host)].concat();
        let a = |address: &Ipv4Addr| address.octets().to_vec();
        let is_domain = name == self.domain || is_subdomain(name, &self.domain);
        match &self.mx {
            Mx::Shared(hosts) if is_domain => {
                Some((MX, hosts.iter().map(|host| mx(host.as_str())).collect()))
            }
            Mx::Shared(hosts) => {
                let number = hosts.iter().position(|host| host == name)?;
                Some((A, vec![a(self.addresses.get(number)?)]))
            }
            Mx::PerDomain(suffix) if is_domain => {
                let host = format!("{}.{suffix}", name.replace('.', "-"));
                Some((MX, vec![mx(&host)]))
            }
            Mx::PerDomain(suffix) => {
                is_subdomain(name, suffix).then(|| (A, self.addresses.iter().map(a).collect()))
            }
        }
    }
}

fn is_subdomain(name: &str, suffix: &str) -> bool {
    name.strip_suffix(suffix)
        .is_some_and(|front| front.ends_with('.'))
}

pub(super) async fn serve(socket: UdpSocket, zones: Vec<Zone>) {
    let mut packet = [0; PACKET_BYTES_MAX];
    loop {
        if let Ok((length, from)) = socket.recv_from(&mut packet).await
            && let Some(answer) = answer(&packet[..length], &zones)
        {
            // The client may have exited.
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

fn answer(packet: &[u8], zones: &[Zone]) -> Option<Vec<u8>> {
    reply(packet, |name, query_type| {
        match zones.iter().find_map(|zone| zone.records(name)) {
            Some((kind, records)) if kind == query_type => (0, records),
            Some(_) => (0, Vec::new()),
            None => (NXDOMAIN, Vec::new()),
        }
    })
}
