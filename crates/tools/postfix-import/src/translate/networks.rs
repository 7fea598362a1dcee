//! Sets of client networks, from lists in which the first match decides.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::input::{Postfix, Settings};
use crate::report::Origin;

/// Maximum number of networks in a set or a table. Set operations take quadratic time, and a
/// RelayDomain holds far fewer.
pub(super) const NETWORKS_MAX: usize = 1000;

/// Disjoint networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Networks(pub Vec<IpNet>);

impl Networks {
    pub fn all() -> Networks {
        let addresses: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        Networks(addresses.map(|ip| IpNet::new_assert(ip, 0)).into())
    }

    pub fn loopback() -> Networks {
        let v4 = IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8);
        Networks(vec![v4, IpAddr::from(Ipv6Addr::LOCALHOST).into()])
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, other: &Networks) -> bool {
        let is_inside = |inner| self.0.iter().any(|outer| outer.contains(inner));
        other.0.iter().all(is_inside)
    }

    pub fn union(&self, other: &Networks) -> Networks {
        Networks(IpNet::aggregate(&[&self.0[..], &other.0].concat()))
    }

    pub fn intersection(&self, other: &Networks) -> Networks {
        self.without(&self.without(other))
    }

    pub fn without(&self, other: &Networks) -> Networks {
        let (mut kept, mut open) = (Vec::new(), self.0.clone());
        while let Some(network) = open.pop() {
            if other.0.iter().any(|hole| hole.contains(&network)) {
                continue;
            }
            if other.0.iter().any(|hole| network.contains(hole)) {
                open.extend(
                    network
                        .subnets(network.prefix_len() + 1)
                        .into_iter()
                        .flatten(),
                );
            } else {
                kept.push(network);
            }
        }
        Networks(IpNet::aggregate(&kept))
    }
}

/// Which clients a list has permitted and denied so far.
#[derive(Default)]
pub(super) struct ClientDecisions {
    pub permitted: Networks,
    pub denied: Networks,
}

impl ClientDecisions {
    /// Decides for the clients in `networks` that no earlier item matched.
    pub fn decide(&mut self, networks: &Networks, is_permitted: bool) {
        if is_permitted {
            self.permitted = self.permitted.union(&networks.without(&self.denied));
        } else {
            self.denied = self.denied.union(&networks.without(&self.permitted));
        }
    }
}

/// Parses an address or a network. IPv6 may be in brackets.
pub(super) fn parse_network(text: &str) -> Option<Networks> {
    let text = text.replace(['[', ']'], "");
    let address = text.parse::<IpAddr>().map(IpNet::from).ok();
    let network = address.or_else(|| text.parse().ok())?;
    // Postroad compares clients in IPv4 form, so it never sees a mapped address.
    let is_mapped = network.addr().to_canonical() != network.addr();
    let networks = if is_mapped { vec![] } else { vec![network] };
    (network == network.trunc()).then_some(Networks(networks))
}

/// Returns the networks of `mynetworks`.
pub(super) fn read_mynetworks(
    postfix: &Postfix<'_>,
    settings: &Settings,
    origin: &Origin,
) -> Networks {
    let report = &postfix.report;
    if !settings.written.contains("mynetworks") {
        let text = "it is unset, so Postfix takes it from the machine's interfaces; only loopback \
                    was imported, so add any other clients to outbound.networks";
        report.differs(origin, text);
        return Networks::loopback();
    }
    let mut decisions = ClientDecisions::default();
    let items = postfix.list_items(&settings.list("mynetworks"), origin);
    if items.len() > NETWORKS_MAX {
        let text = format!("only the first {NETWORKS_MAX} items were read; use larger networks");
        report.not_carried(origin, text);
    }
    for (item, origin) in items.iter().take(NETWORKS_MAX) {
        let name = item.trim_start_matches('!');
        let is_permitted = (item.len() - name.len()) % 2 == 0;
        match parse_network(name) {
            Some(networks) => decisions.decide(&networks, is_permitted),
            None if is_permitted => {
                let text = format!(
                    "`{name}` is not an address, or a network without host bits; add the client's \
                     network to outbound.networks"
                );
                report.not_carried(origin, text);
            }
            None => {
                let text = format!(
                    "`{name}` is not an address or network, so it is not excluded; remove its \
                     address from outbound.networks"
                );
                report.restriction(origin, text);
            }
        }
    }
    decisions.permitted
}
