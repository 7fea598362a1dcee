//! Parses `/etc/resolv.conf` and `/etc/hosts` with hickory's parsers. No I/O.
//!
//! `resolv.conf` goes to hickory's `resolv-conf` crate directly. The wrapper in `hickory-resolver`
//! is not compiled on macOS, and rejects a file without name servers.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;

use crate::servers::{DEFAULT_QUERY_ROUNDS, DEFAULT_SERVER_TIMEOUT};
use crate::{ParseServerError, interleave_ip_families, name, parse_name_server_address};

/// The system resolver's upper limits for the `ndots`, `timeout` (seconds) and `attempts` options.
const NDOTS_MAX: usize = 15;
const TIMEOUT_OPTION_SECONDS_MAX: u64 = 30;
const ATTEMPTS_OPTION_MAX: u32 = 5;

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
    /// Number of times that the list of name servers is tried before a query fails.
    pub(crate) attempts: u32,
}

/// A fully qualified name to try for a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CandidateName {
    /// The name, without a trailing dot.
    pub(crate) name: String,
    /// Whether the name was built from the search list.
    pub(crate) from_search_list: bool,
}

impl ResolvConf {
    /// Parses the file's text. `hostname` is this machine's host name, whose domain is the default
    /// search domain. Also returns an error for each unusable `nameserver` line.
    pub(crate) fn parse(text: &str, hostname: &str) -> (ResolvConf, Vec<ParseServerError>) {
        // The parser takes neither upper case nor commas, which hand-written files contain.
        let text = normalize_lines(text).replace(',', " ");
        let domain = hostname.split_once('.').map_or("", |(_, domain)| domain);
        // Prepend the default search domain and options, so that lines in the file override them.
        let (timeout, lowercase) = (DEFAULT_SERVER_TIMEOUT.as_secs(), text.to_ascii_lowercase());
        let input = format!(
            "search {domain}\noptions timeout:{timeout} attempts:{DEFAULT_QUERY_ROUNDS}\n{lowercase}"
        );
        // Like the system resolver, ignore unknown directives and options.
        let (parsed, _) = resolv_conf::Config::parse_with_errors(input.as_bytes());

        // The parser does not accept ports, so `nameserver` lines are read here.
        let (mut servers, mut errors) = (Vec::new(), Vec::new());
        for line in text.lines() {
            let line = line.split([';', '#']).next().unwrap_or_default();
            let mut words = line.split_whitespace();
            if words
                .next()
                .is_some_and(|word| word.eq_ignore_ascii_case("nameserver"))
            {
                match parse_name_server_address(words.next().unwrap_or_default()) {
                    Ok(server) => servers.push(server),
                    Err(error) => errors.push(error),
                }
            }
        }
        let conf = ResolvConf {
            servers,
            search: parsed
                .get_last_search_or_domain()
                .map(|domain| domain.trim_matches('.').to_ascii_lowercase())
                .filter(|domain| !domain.is_empty())
                .collect(),
            ndots: NDOTS_MAX.min(parsed.ndots as usize),
            timeout: Duration::from_secs(
                u64::from(parsed.timeout).clamp(1, TIMEOUT_OPTION_SECONDS_MAX),
            ),
            attempts: parsed.attempts.clamp(1, ATTEMPTS_OPTION_MAX),
        };
        (conf, errors)
    }

    /// Returns the names to try for `host`, in order. A trailing dot disables the search list.
    pub(crate) fn candidate_names(&self, host: &str) -> Vec<CandidateName> {
        let bare = host.strip_suffix('.').unwrap_or(host);
        let absolute = CandidateName {
            name: bare.to_owned(),
            from_search_list: false,
        };
        if bare != host || name::is_localhost(host) {
            return vec![absolute];
        }
        let searched = self.search.iter().map(|domain| CandidateName {
            name: format!("{bare}.{domain}"),
            from_search_list: true,
        });
        let mut all: Vec<CandidateName> = searched.collect();
        if bare.matches('.').count() >= self.ndots {
            all.insert(0, absolute);
        } else {
            all.push(absolute);
        }
        all
    }
}

/// The entries of a hosts file.
#[derive(Debug)]
pub(crate) struct HostsFile(hickory_resolver::Hosts);

impl HostsFile {
    /// Parses a hosts file, ignoring lines without an address.
    pub(crate) fn parse(text: &str) -> HostsFile {
        let mut hosts = hickory_resolver::Hosts::default();
        hosts
            .read_hosts_conf(normalize_lines(text).as_bytes())
            .expect("reading UTF-8 from memory cannot fail");
        HostsFile(hosts)
    }

    /// Returns the distinct addresses of `host`, alternating between IPv4 and IPv6.
    pub(crate) fn addresses(&self, host: &str) -> Option<Vec<IpAddr>> {
        let name = name::parse(host)?;
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        for kind in [RecordType::A, RecordType::AAAA] {
            let entry = self.0.lookup_static_host(&Query::query(name.clone(), kind));
            let records = entry.iter().flat_map(|entry| entry.answers());
            for address in records.filter_map(|record| record.data.ip_addr()) {
                let address = address.to_canonical();
                let family = if address.is_ipv4() { &mut v4 } else { &mut v6 };
                if !family.contains(&address) {
                    family.push(address);
                }
            }
        }
        Some(interleave_ip_families(v4, v6)).filter(|addresses| !addresses.is_empty())
    }
}

/// Removes a BOM and converts CR to LF, the only line ending that both parsers recognize.
fn normalize_lines(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ResolvConf {
        let (conf, errors) = ResolvConf::parse(text, "host");
        assert!(errors.is_empty(), "{errors:?}");
        conf
    }

    fn candidate_name_strings(conf: &ResolvConf, host: &str) -> Vec<String> {
        conf.candidate_names(host)
            .into_iter()
            .map(|candidate| candidate.name)
            .collect()
    }

    #[test]
    fn pod_search_list_expands_short_service_names() {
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
            assert_eq!(candidate_name_strings(&conf, host), expected);
        }
        assert_eq!(
            candidate_name_strings(&conf, "a.b.c.d.e.f")[0],
            "a.b.c.d.e.f",
            "five dots are enough"
        );
        assert_eq!(candidate_name_strings(&conf, "mx.example."), ["mx.example"]);
        assert_eq!(candidate_name_strings(&conf, "localhost"), ["localhost"]);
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
        assert_eq!(
            (nothing.timeout, nothing.attempts),
            (DEFAULT_SERVER_TIMEOUT, DEFAULT_QUERY_ROUNDS)
        );
        assert_eq!(candidate_name_strings(&nothing, "mx"), ["mx"]);
    }

    #[test]
    fn hosts_file_parsing_is_lenient() {
        let file = "\u{feff}127.0.0.1 localhost\r\n\t192.0.2.1\t mx.example\u{a0}  MX # the old one\r\n# 192.0.2.9 mx\r\n\
                    2001:db8::1 mx.example.\r\n192.0.2.2 mx.example\r\nnonsense mx.example\r\n192.0.2.1 mx.example\r\n";
        let hosts = HostsFile::parse(file);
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
