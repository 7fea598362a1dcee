//! The name server of the fake providers (RFC 1035, over UDP). Answers are computed, so domains use
//! no memory. It does not recurse: other names get NXDOMAIN.

use std::net::Ipv4Addr;

use tokio::net::UdpSocket;

use super::MxLayout;
use crate::name_server::{NXDOMAIN, PACKET_BYTES_MAX, build_response, encode_name};

const RECORD_TYPE_A: u16 = 1;
const RECORD_TYPE_MX: u16 = 15;

/// The DNS zone of one fake provider: its domain, MX hosts and their addresses.
pub(super) struct Zone {
    pub(super) domain: String,
    pub(super) mx: MxLayout,
    pub(super) addresses: Vec<Ipv4Addr>,
}

impl Zone {
    /// Returns the type and data of a name's records, or `None` if the name is outside this zone.
    fn lookup_records(&self, name: &str) -> Option<(u16, Vec<Vec<u8>>)> {
        let mx = |host: &str| [vec![0, 10], encode_name(host)].concat();
        let a = |address: &Ipv4Addr| address.octets().to_vec();
        let is_domain = name == self.domain || is_subdomain(name, &self.domain);
        match &self.mx {
            MxLayout::Shared(hosts) if is_domain => Some((
                RECORD_TYPE_MX,
                hosts.iter().map(|host| mx(host.as_str())).collect(),
            )),
            MxLayout::Shared(hosts) => {
                let number = hosts.iter().position(|host| host == name)?;
                Some((RECORD_TYPE_A, vec![a(self.addresses.get(number)?)]))
            }
            MxLayout::PerDomain(suffix) if is_domain => {
                let host = format!("{}.{suffix}", name.replace('.', "-"));
                Some((RECORD_TYPE_MX, vec![mx(&host)]))
            }
            MxLayout::PerDomain(suffix) => is_subdomain(name, suffix)
                .then(|| (RECORD_TYPE_A, self.addresses.iter().map(a).collect())),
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
            && let Some(answer) = build_dns_response(&packet[..length], &zones)
        {
            // The client may have exited.
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

fn build_dns_response(packet: &[u8], zones: &[Zone]) -> Option<Vec<u8>> {
    build_response(packet, |name, query_type| {
        match zones.iter().find_map(|zone| zone.lookup_records(name)) {
            Some((kind, records)) if kind == query_type => (0, records),
            Some(_) => (0, Vec::new()),
            None => (NXDOMAIN, Vec::new()),
        }
    })
}
