//! From a destination to the hosts that may take its mail, in the order to try them (RFC 5321 section 5.1). Pure: what
//! the DNS said and the random source come in as arguments; `resolve` asks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use dns::{AddressAnswer, MxAnswer, MxHost};
use resource::{SmartHostLogin, Target, TlsPolicy};
use tls_policy::TlsRequirement;

use crate::quota::Quota;

/// Addresses tried for one connection, over all hosts: "at least two" (RFC 5321 section 5.1), and few enough that a
/// next hop of silent hosts is given up within minutes.
const ADDRESSES_MAX: usize = 8;
/// Addresses of one host among them, where it has so many and others want room too: one of each family.
const ADDRESSES_PER_HOST_MIN: usize = 2;
const _: () = assert!(ADDRESSES_PER_HOST_MIN <= ADDRESSES_MAX);

/// Stands for the domain in what is said of hosts that several share; see [`NoRoute::for_domain`]. No name has it.
pub(crate) const ANY_DOMAIN: &str = "\0";

/// RFC 3463 X.4.6: routing loop detected.
const LOOP_STATUS: &str = "5.4.6";

/// A place to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    /// The host's name, for logs, results and certificates; an address literal for one.
    pub(crate) host: String,
    /// Where it listens.
    pub(crate) address: SocketAddr,
    /// Whether mail goes there under TLS.
    pub(crate) tls: TlsPolicy,
    /// The name of a CA bundle that is trusted for this host only.
    pub(crate) ca: Option<Arc<str>>,
    /// What the recipients' domain demands beyond that. Declared hosts have no demand.
    pub(crate) demand: TlsRequirement,
    /// It speaks LMTP (RFC 2033).
    pub(crate) lmtp: bool,
    /// It passes mail on. An MX or a target of the recipient's domain is the recipient's own host.
    pub(crate) smart_host: bool,
    /// How to log in there, if that is wanted.
    pub(crate) login: Option<SmartHostLogin>,
    /// The only address from which it takes mail, if it has one.
    pub(crate) sender: Option<Arc<str>>,
    /// How many recipients it takes in a day, if that is limited.
    pub(crate) quota: Option<Quota>,
    /// How many recipients it takes in one transaction, if that is limited.
    pub(crate) recipients_per_message: Option<u32>,
    /// Header fields that it writes itself.
    pub(crate) rewrites: Arc<[Arc<str>]>,
    /// It refuses mail with more than one DKIM-Signature.
    pub(crate) single_signature: bool,
}

impl Hop {
    /// A host that nobody declared: found by MX or by its address.
    pub(crate) fn with_defaults(host: String, address: SocketAddr) -> Hop {
        let tls = TlsPolicy::Opportunistic;
        Hop {
            host,
            address,
            tls,
            ca: None,
            demand: TlsRequirement::Nothing,
            lmtp: false,
            smart_host: false,
            login: None,
            sender: None,
            quota: None,
            recipients_per_message: None,
            rewrites: Arc::default(),
            single_signature: false,
        }
    }

    /// Puts a host that was found by MX under its domain's policy.
    pub(crate) fn demand(&mut self, demand: &TlsRequirement) {
        self.demand = demand.clone();
        self.tls = match demand {
            TlsRequirement::Nothing | TlsRequirement::Testing { .. } => TlsPolicy::Opportunistic,
            TlsRequirement::Encryption => TlsPolicy::Encrypted,
            _ => TlsPolicy::Required,
        };
    }

    /// Whether it has the name and port of a declared server.
    pub(crate) fn is_at(&self, target: &Target) -> bool {
        target.port == self.address.port()
            && target.host.to_string().trim_end_matches('.') == self.host
    }

    /// This is an address of the same server as the other one, where we are the same client.
    pub(crate) fn is_same_host(&self, other: &Hop) -> bool {
        let is_same_server = self.host == other.host && self.address.port() == other.address.port();
        is_same_server && self.login == other.login
    }
}

/// Where mail may go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// Best first.
    pub(crate) hops: Vec<Hop>,
    /// Every host that may take the mail is among them: what all of them refuse for good fails. Else it waits, for a host that
    /// was passed over may take it.
    pub(crate) is_complete: bool,
}

impl Route {
    /// At most [`ADDRESSES_MAX`] hops, from the hops of each host. As many hosts as fit have a place: the best one's many
    /// addresses must not hide the others.
    pub(crate) fn from_hosts(mut hosts: Vec<Vec<Hop>>) -> Route {
        hosts.retain(|host| !host.is_empty());
        let each = (ADDRESSES_MAX / hosts.len().max(1)).max(ADDRESSES_PER_HOST_MIN);
        let (mut hops, mut whole) = (Vec::new(), true);
        for host in hosts {
            let room = ADDRESSES_MAX - hops.len();
            whole &= room > 0;
            hops.extend(host.into_iter().take(each.min(room)));
        }
        Route {
            hops,
            is_complete: whole,
        }
    }
}

/// Why there is no hop, in the words of a recipient's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NoRoute {
    /// The mail fails now; else it waits.
    pub(crate) permanent: bool,
    /// Enhanced status code (RFC 3463).
    pub(crate) enhanced: &'static str,
    /// For people.
    pub(crate) text: String,
}

impl NoRoute {
    fn permanent(enhanced: &'static str, text: String) -> NoRoute {
        NoRoute {
            permanent: true,
            enhanced,
            text,
        }
    }

    pub(crate) fn temporary(text: String) -> NoRoute {
        // RFC 3463 X.4.3: directory server failure, for which the DNS is the example.
        NoRoute {
            permanent: false,
            enhanced: "4.4.3",
            text,
        }
    }

    /// The domain's TLS policy leaves no host.
    pub(crate) fn forbidden(text: String) -> NoRoute {
        // RFC 3463 X.7.5: cryptographic failure.
        NoRoute {
            enhanced: "4.7.5",
            ..NoRoute::temporary(text)
        }
    }

    /// The same for one of the domains that share the hosts.
    pub(crate) fn for_domain(&self, domain: &str) -> NoRoute {
        NoRoute {
            text: self.text.replace(ANY_DOMAIN, domain),
            ..*self
        }
    }

    /// Its mail would come back to this relay.
    pub(crate) fn is_loop(&self) -> bool {
        self.enhanced == LOOP_STATUS
    }

    /// A domain that was declared here leads back to this relay, which has no route for it.
    pub(crate) fn undeclared(domain: &str) -> NoRoute {
        let text = format!(
            "the MX of {domain} leads back to this relay, and no target is declared for it; declare the domain with its mail \
             server as a target, or let its MX name that server"
        );
        NoRoute {
            enhanced: "4.4.6",
            ..NoRoute::temporary(text)
        }
    }

    /// There are hosts, but none that has an address now.
    fn unreachable_now(text: String) -> NoRoute {
        // RFC 3463 X.4.4: unable to route.
        NoRoute {
            enhanced: "4.4.4",
            ..NoRoute::temporary(text)
        }
    }
}

/// The hosts of a domain that may take its mail.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hosts {
    /// Best first.
    pub(crate) hosts: Vec<MxHost>,
    /// By its name one of the others is ourselves: we are the backup of these.
    pub(crate) backup: bool,
}

/// The address in an address literal such as `[192.0.2.1]` or `[IPv6:2001:db8::1]` (RFC 5321 section 4.1.3); `None` when the
/// destination is a domain or another kind of literal.
pub(crate) fn literal(destination: &str) -> Option<IpAddr> {
    let inner = destination.strip_prefix('[')?.strip_suffix(']')?;
    match inner.get(..5) {
        Some(tag) if tag.eq_ignore_ascii_case("ipv6:") => inner[5..].parse().ok().map(IpAddr::V6),
        _ => inner.parse().ok().map(IpAddr::V4),
    }
}

/// The address that an MX record names where a host belongs, as `192.0.2.1` or `[192.0.2.1]`: no rule allows it, and all know what
/// is meant. The DNS gives names with a backslash before what hosts have not.
pub(crate) fn parse_mx_address(host: &str) -> Option<IpAddr> {
    let bare: String = host.chars().filter(|c| !"\\[]".contains(*c)).collect();
    bare.strip_prefix("ipv6:").unwrap_or(&bare).parse().ok()
}

/// The one hop to an address literal.
pub(crate) fn to_literal(
    destination: &str,
    ip: IpAddr,
    port: u16,
    is_own: impl Fn(IpAddr) -> bool,
) -> Result<Route, NoRoute> {
    if is_own(ip) {
        return Err(loop_error(destination));
    }
    let hop = Hop::with_defaults(destination.to_string(), (ip, port).into());
    Ok(Route::from_hosts(vec![vec![hop]]))
}

/// The hosts to ask for addresses, from a domain's MX answer. `own`: what we are called, lower case; mail is never sent
/// there by an MX record.
pub(crate) fn hosts(
    domain: &str,
    answer: MxAnswer,
    own: &[String],
    random: &mut impl rand::Rng,
) -> Result<Hosts, NoRoute> {
    match answer {
        MxAnswer::Hosts(mut hosts) => {
            dns::order_by_preference(&mut hosts, random);
            let own_at = hosts
                .iter()
                .find(|host| own.contains(&host.host))
                .map(|host| host.preference);
            let hosts = preferred_hosts(hosts, own_at);
            let backup = own_at.is_some();
            if hosts.is_empty() {
                Err(loop_error(domain))
            } else {
                Ok(Hosts { hosts, backup })
            }
        }
        // RFC 7505 section 4. Its reply code 556 is for who is asked by SMTP; here nobody was, so nobody said it.
        MxAnswer::Null => Err(NoRoute::permanent(
            "5.1.10",
            format!("{domain} accepts no mail (null MX)"),
        )),
        MxAnswer::NoMx if own.iter().any(|name| name == domain) => Err(loop_error(domain)),
        MxAnswer::NoMx => {
            let host = domain.to_string();
            Ok(Hosts {
                hosts: vec![MxHost {
                    preference: 0,
                    host,
                }],
                backup: false,
            })
        }
        // RFC 3463 X.1.2: bad destination system address.
        MxAnswer::NoDomain => Err(NoRoute::permanent(
            "5.1.2",
            format!("the domain {domain} does not exist"),
        )),
        MxAnswer::TempFail(reason) => Err(NoRoute::temporary(reason)),
    }
}

/// The hops from the hosts and their addresses, in the hosts' order. `backup`: see [`Hosts`]. `truncated`: the domain has more hosts,
/// no better ones, that were not looked up.
pub(crate) fn hops(
    domain: &str,
    found: Vec<(MxHost, AddressAnswer)>,
    port: u16,
    backup: bool,
    truncated: bool,
    is_own: impl Fn(IpAddr) -> bool,
) -> Result<Route, NoRoute> {
    let own_at = found.iter().find_map(|(host, answer)| match answer {
        AddressAnswer::Found(ips) if ips.iter().any(|ip| is_own(*ip)) => Some(host.preference),
        _ => None,
    });
    let better = |(host, _): &(MxHost, _)| own_at.is_none_or(|own| host.preference < own);
    let is_best = !backup && own_at.is_some() && !found.iter().any(better);
    // Behind ourselves no host counts.
    let truncated = truncated && own_at.is_none();
    let mut lookup_failed = None;
    let mut hosts = Vec::new();
    for (host, answer) in found {
        if own_at.is_some_and(|own| host.preference >= own) {
            continue;
        }
        match answer {
            AddressAnswer::Found(ips) => {
                let found = |ip| Hop::with_defaults(host.host.clone(), (ip, port).into());
                hosts.push(ips.into_iter().map(found).collect());
            }
            AddressAnswer::TempFail(reason) => lookup_failed = Some(reason),
            AddressAnswer::NoAddress | AddressAnswer::NoDomain => {}
        }
    }
    let route = Route::from_hosts(hosts);
    if !route.hops.is_empty() {
        let whole = route.is_complete && !truncated && lookup_failed.is_none();
        return Ok(Route {
            is_complete: whole,
            ..route
        });
    }
    Err(match lookup_failed {
        Some(reason) => NoRoute::temporary(reason),
        None if is_best => loop_error(domain),
        // A backup keeps the mail until the better hosts are back, in the DNS too.
        None if backup || own_at.is_some() => NoRoute::unreachable_now(format!(
            "no mail host of {domain} that is better than this relay has an address now"
        )),
        None if truncated => NoRoute::unreachable_now(format!(
            "the first mail hosts of {domain} have no address, and it has too many to look at all"
        )),
        // RFC 3463 X.4.4: unable to route.
        None => NoRoute::permanent("5.4.4", format!("no mail host of {domain} has an address")),
    })
}

/// Only better hosts than ourselves may take it: "all MX records with a preference value equal to or greater than ours
/// MUST be discarded" (RFC 5321 section 5.1).
fn preferred_hosts(mut hosts: Vec<MxHost>, own: Option<u16>) -> Vec<MxHost> {
    if let Some(own) = own {
        hosts.retain(|host| host.preference < own);
    }
    hosts
}

fn loop_error(domain: &str) -> NoRoute {
    let text = format!(
        "mail for {domain} loops back to this relay: it is the domain's best MX and has no route for it"
    );
    NoRoute::permanent(LOOP_STATUS, text)
}

#[cfg(test)]
mod tests;
