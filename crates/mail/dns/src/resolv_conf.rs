//! Parses `/etc/resolv.conf` and `/etc/hosts` like the system resolver. No I/O.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::address::parse_server;
use crate::servers::{ATTEMPTS, TIMEOUT};
use crate::{interleave, name};

/// Bounds of the system's own resolver for `ndots`, `timeout` (seconds) and `attempts`.
const NDOTS_MAX: usize = 15;
const TIMEOUT_MAX: u64 = 30;
const ATTEMPTS_MAX: u32 = 5;

/// The settings from `resolv.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    /// Name servers, in query order.
    pub(crate) servers: Vec<SocketAddr>,
    /// Search domains for short names.
    pub(crate) search: Vec<String>,
    /// Names with at least this many dots are tried without the search list first.
    pub(crate) ndots: usize,
    /// Timeout per server.
    pub(crate) timeout: Duration,
    /// Number of rounds over all servers.
    pub(crate) attempts: u32,
}

/// A fully qualified name to try for a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// The name, without a trailing dot.
    pub(crate) name: String,
    /// Whether the name was built from the search list.
    pub(crate) searched: bool,
}

impl ResolvConf {
    /// Parses the file's text. `hostname` is this machine's host name, whose domain is the default
    /// search domain. Also returns an error message for each unusable line.
    pub(crate) fn parse(text: &str, hostname: &str) -> (ResolvConf, Vec<String>) {
        let mut errors = Vec::new();
        let mut conf = ResolvConf {
            servers: Vec::new(),
            search: hostname
                .split_once('.')
                .map(|(_, domain)| normalize_domain(domain))
                .into_iter()
                .collect(),
            ndots: 1,
            timeout: TIMEOUT,
            attempts: ATTEMPTS,
        };
        for line in lines(text) {
            let line = line.split([';', '#']).next().unwrap_or_default();
            let words = line.split(|c: char| c.is_whitespace() || c == ',');
            let mut words = words.filter(|word| !word.is_empty());
            match words
                .next()
                .unwrap_or_default()
                .to_ascii_lowercase()
                .as_str()
            {
                "nameserver" => match parse_server(words.next().unwrap_or_default()) {
                    Ok(server) => conf.servers.push(server),
                    Err(text) => errors.push(text),
                },
                // The last `search` or `domain` line wins.
                "search" | "domain" => {
                    conf.search = words
                        .map(normalize_domain)
                        .filter(|domain| !domain.is_empty())
                        .collect();
                }
                "options" => words.for_each(|option| conf.option(option)),
                _ => {}
            }
        }
        (conf, errors)
    }

    fn option(&mut self, option: &str) {
        let Some((name, value)) = option.split_once(':') else {
            return;
        };
        let Ok(value) = value.parse::<u64>() else {
            return;
        };
        match name {
            "ndots" => self.ndots = usize::try_from(value).unwrap_or(NDOTS_MAX).min(NDOTS_MAX),
            "timeout" => self.timeout = Duration::from_secs(value.clamp(1, TIMEOUT_MAX)),
            "attempts" => {
                self.attempts = u32::try_from(value)
                    .unwrap_or(ATTEMPTS_MAX)
                    .clamp(1, ATTEMPTS_MAX)
            }
            _ => {}
        }
    }

    /// Returns the names to try for `host`, in order. A trailing dot disables the search list.
    pub(crate) fn candidates(&self, host: &str) -> Vec<Candidate> {
        let bare = host.strip_suffix('.').unwrap_or(host);
        let as_it_stands = Candidate {
            name: bare.to_owned(),
            searched: false,
        };
        if bare != host || name::is_localhost(host) {
            return vec![as_it_stands];
        }
        let searched = self.search.iter().map(|domain| Candidate {
            name: format!("{bare}.{domain}"),
            searched: true,
        });
        let mut all: Vec<Candidate> = searched.collect();
        let place = match bare.matches('.').count() >= self.ndots {
            true => 0,
            false => all.len(),
        };
        all.insert(place, as_it_stands);
        all
    }
}

fn normalize_domain(domain: &str) -> String {
    domain.trim_matches('.').to_ascii_lowercase()
}

/// Names of a hosts file, lower case, and their addresses.
#[derive(Debug, Default)]
pub(crate) struct Hosts(HashMap<String, Vec<IpAddr>>);

impl Hosts {
    /// Parses a hosts file, ignoring lines without an address.
    pub(crate) fn parse(text: &str) -> Hosts {
        let mut names: HashMap<String, Vec<IpAddr>> = HashMap::new();
        for line in lines(text) {
            let line = line.split('#').next().unwrap_or_default();
            let mut words = line.split_whitespace();
            let Ok(address) = words.next().unwrap_or_default().parse::<IpAddr>() else {
                continue;
            };
            let address = address.to_canonical();
            for name in words {
                let known = names.entry(normalize_domain(name)).or_default();
                if !known.contains(&address) {
                    known.push(address);
                }
            }
        }
        Hosts(names)
    }

    /// Returns the addresses of `host`, alternating between IPv4 and IPv6.
    pub(crate) fn addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let known = self.0.get(&normalize_domain(host))?;
        let (v4, v6) = known.iter().partition(|ip| ip.is_ipv4());
        Some(interleave(v4, v6))
    }
}

/// Splits text at LF or CR, skipping a BOM.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.trim_start_matches('\u{feff}').split(['\n', '\r'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ResolvConf {
        let (conf, errors) = ResolvConf::parse(text, "host");
        assert!(errors.is_empty(), "{errors:?}");
        conf
    }

    fn names(conf: &ResolvConf, host: &str) -> Vec<String> {
        conf.candidates(host)
            .into_iter()
            .map(|candidate| candidate.name)
            .collect()
    }

    #[test]
    fn a_pods_file_finds_services_by_their_short_names() {
        let conf = parse(
            "search mail.svc.cluster.local svc.cluster.local cluster.local\nnameserver 10.96.0.10\noptions ndots:5 timeout:1 attempts:3\n",
        );
        assert_eq!(conf.servers, ["10.96.0.10:53".parse().unwrap()]);
        assert_eq!((conf.timeout.as_secs(), conf.attempts), (1, 3));
        let all = [
            "mail.svc.cluster.local",
            "svc.cluster.local",
            "cluster.local",
        ];
        for host in ["mx", "mx.mail.svc", "mx.mail.svc.cluster.local"] {
            let mut expected: Vec<_> = all
                .iter()
                .map(|domain| format!("{host}.{domain}"))
                .collect();
            expected.push(host.to_owned());
            assert_eq!(names(&conf, host), expected);
        }
        assert_eq!(
            names(&conf, "a.b.c.d.e.f")[0],
            "a.b.c.d.e.f",
            "five dots are enough"
        );
        assert_eq!(names(&conf, "mx.example."), ["mx.example"]);
        assert_eq!(names(&conf, "localhost"), ["localhost"]);
    }

    #[test]
    fn resolv_conf_parsing_is_lenient() {
        let conf = parse(
            "\u{feff}# written by hand\r\nNameserver\t192.0.2.1 # first\r\n  nameserver [2001:db8::1]:5353\r\n; domain no.example\r\n\
             domain old.example\r\nsearch Corp.Example., lab.example ; both\r\noptions rotate ndots:99 edns0 timeout:0\r\n",
        );
        let servers: Vec<_> = conf.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[2001:db8::1]:5353"]);
        assert_eq!(conf.search, ["corp.example", "lab.example"]);
        assert_eq!((conf.ndots, conf.timeout.as_secs()), (15, 1));

        let (conf, errors) = ResolvConf::parse(
            "nameserver dns.example\nnameserver 192.0.2.7",
            "pc.corp.example",
        );
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(conf.servers, ["192.0.2.7:53".parse().unwrap()]);
        assert_eq!(conf.search, ["corp.example"], "of the machine's own name");

        let nothing = parse("");
        assert!(nothing.servers.is_empty());
        assert_eq!(names(&nothing, "mx"), ["mx"]);
    }

    #[test]
    fn hosts_file_parsing_is_lenient() {
        let file = "\u{feff}127.0.0.1 localhost\r\n\t192.0.2.1\t mx.example\u{a0}  MX # the old one\r\n# 192.0.2.9 mx\r\n\
                    2001:db8::1 mx.example.\r\n192.0.2.2 mx.example\r\nnonsense mx.example\r\n192.0.2.1 mx.example\r\n";
        let hosts = Hosts::parse(file);
        let found = |host| {
            let known = hosts.addresses(host).unwrap_or_default();
            known.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            found("MX.example."),
            ["192.0.2.1", "2001:db8::1", "192.0.2.2"]
        );
        assert_eq!(found("mx"), ["192.0.2.1"]);
        assert!(found("example").is_empty() && found("old").is_empty());
    }
}
