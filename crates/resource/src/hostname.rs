//! What the relay calls itself. The name may stand in four places; which one counts is decided here, for every role and for the
//! operator.

use std::net::IpAddr;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::validate::parse_domain;

/// Endings of names that mean something on one machine, or in one Kubernetes cluster.
const LOCAL_SUFFIXES: [&str; 4] = ["localhost", "localdomain", "svc", "cluster.local"];
/// Endings that private networks use. Who writes such a name means it; a machine that merely has one is not known by it elsewhere.
const PRIVATE_SUFFIXES: [&str; 6] = ["local", "internal", "lan", "home", "home.arpa", "intranet"];

/// The names that a node could have, in the order in which they count, each as [`parse_hostname`] gives it.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostnameCandidates<'a> {
    /// Of its pool: `spec.hostname` of an EdgePool, `spec.egress.hostname` of a DeliveryPool.
    pub pool: Option<&'a str>,
    /// Of its process: `--hostname` or `POSTROAD_HOSTNAME`.
    pub process: Option<&'a str>,
    /// Of its cluster: `spec.hostname` of the RelayCluster.
    pub cluster: Option<&'a str>,
    /// Of its machine, as the system says.
    pub machine: Option<&'a str>,
}

/// What a node calls itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hostname<'a> {
    /// Lower-case A-labels.
    pub name: &'a str,
    /// Other hosts may know the name: it can be said in EHLO, and mail can come from it.
    pub qualified: bool,
}

impl<'a> HostnameCandidates<'a> {
    /// The first name that other hosts may know, else the first of all.
    pub fn decide(self) -> Hostname<'a> {
        let HostnameCandidates {
            pool,
            process,
            cluster,
            machine,
        } = self;
        // A pool may well be one for the inside, and is named so on purpose. Where it has no name, the operator gives its nodes that
        // of their Service by flag.
        let pool = pool.map(|name| {
            (
                name,
                name.contains('.') && !has_suffix(name, &LOCAL_SUFFIXES[..2]),
            )
        });
        let configured = |name| (name, is_qualified(name));
        let found = |name| {
            (
                name,
                is_qualified(name) && !has_suffix(name, &PRIVATE_SUFFIXES),
            )
        };
        let all = [
            pool,
            process.map(configured),
            cluster.map(configured),
            machine.map(found),
        ];
        let mut given = all.into_iter().flatten();
        let first = given.clone().next().unwrap_or(("localhost", false));
        let (name, qualified) = given.find(|(_, qualified)| *qualified).unwrap_or(first);
        Hostname { name, qualified }
    }
}

/// The name has a dot, and an ending that is known outside.
fn is_qualified(name: &str) -> bool {
    name.contains('.') && !has_suffix(name, &LOCAL_SUFFIXES)
}

fn has_suffix(name: &str, endings: &[&str]) -> bool {
    let ends = |ending: &&str| {
        let rest = name.strip_suffix(*ending);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    endings.iter().any(ends)
}

/// What a process knows of its name before anything is declared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessName {
    /// `--hostname` or `POSTROAD_HOSTNAME`.
    pub given: Option<Arc<str>>,
    /// The machine's.
    pub machine: Option<Arc<str>>,
}

impl ProcessName {
    /// Of a process that was told its name.
    pub fn explicit(name: &str) -> ProcessName {
        ProcessName {
            given: Some(name.into()),
            machine: None,
        }
    }

    /// What a node at the edge calls itself.
    pub fn at_edge<'a>(&'a self, catalog: Option<&'a Catalog>) -> Hostname<'a> {
        self.with(catalog, catalog.and_then(Catalog::edge_hostname))
    }

    /// What a delivery node calls itself.
    pub fn at_delivery<'a>(&'a self, catalog: Option<&'a Catalog>) -> Hostname<'a> {
        self.with(catalog, catalog.and_then(Catalog::delivery_hostname))
    }

    /// What a queue node calls itself: its pools have no name of their own.
    pub fn at_queue<'a>(&'a self, catalog: Option<&'a Catalog>) -> Hostname<'a> {
        self.with(catalog, None)
    }

    fn with<'a>(&'a self, catalog: Option<&'a Catalog>, pool: Option<&'a str>) -> Hostname<'a> {
        let names = HostnameCandidates {
            pool,
            process: self.given.as_deref(),
            cluster: catalog.and_then(Catalog::hostname),
            machine: self.machine.as_deref(),
        };
        names.decide()
    }
}

/// A host name as people write it, in lower-case A-labels; `None`: nothing is written.
///
/// # Errors
/// What is wrong with it, and what to write instead.
pub fn parse_hostname(text: &str) -> Result<Option<String>, String> {
    let name = text.trim();
    let name = name.strip_suffix(['.', '。']).unwrap_or(name);
    if name.is_empty() && text.trim().is_empty() {
        return Ok(None);
    }
    let wrong = |what: &str| {
        Err(format!(
            "`{text}` is {what}; write a name like mail.example.org"
        ))
    };
    let inner = name.trim_start_matches('[').trim_end_matches(']');
    let inner = inner.strip_prefix("IPv6:").unwrap_or(inner);
    if inner.parse::<IpAddr>().is_ok() {
        return Err(format!(
            "`{text}` is an address; write a name like mail.example.org, or none: next hops are then told the address"
        ));
    }
    match name {
        _ if name.contains("://") => wrong("a URL"),
        _ if name.contains('@') => wrong("a mail address"),
        _ if name.contains(':') => wrong("a name with a port"),
        _ if name.contains('*') => wrong("a pattern"),
        _ if name.contains(char::is_whitespace) => wrong("more than one word"),
        _ => parse_domain(name).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(names: [Option<&str>; 4]) -> (String, bool) {
        let [pool, process, cluster, machine] = names;
        let names = HostnameCandidates {
            pool,
            process,
            cluster,
            machine,
        };
        let found = names.decide();
        (found.name.to_owned(), found.qualified)
    }

    #[test]
    fn first_qualified_name_wins() {
        let all = [
            Some("pool.example"),
            Some("flag.example"),
            Some("cluster.example"),
            Some("machine.example"),
        ];
        for (n, expected) in all.iter().enumerate() {
            let mut names = all;
            names[..n].fill(None);
            assert_eq!(decide(names), (expected.unwrap().to_owned(), true));
            // What nobody else knows stands in nobody's way.
            names[..n].fill(Some("15b0717dc4c2"));
            assert_eq!(decide(names), (expected.unwrap().to_owned(), true));
        }
    }

    #[test]
    fn falls_back_to_first_unqualified_name() {
        for name in [
            "15b0717dc4c2",
            "relay-delivery-7f9c4-x2k",
            "localhost",
            "localhost.localdomain",
            "relay-edge.mail.svc",
            "relay-queue-0.relay-queue.mail.svc.cluster.local",
        ] {
            assert_eq!(decide([None, Some(name), None, None]), (name.into(), false));
            assert_eq!(decide([None, None, None, Some(name)]), (name.into(), false));
        }
        assert_eq!(decide([None; 4]), ("localhost".into(), false));
        // It is a guess where the machine has it, and none where a person wrote it.
        let private = Some("mail.corp.internal");
        assert!(!decide([None, None, None, private]).1);
        assert!(decide([None, private, None, None]).1);
        assert!(
            decide([Some("smtp.mail.svc"), None, Some("mx.example"), None]).0 == "smtp.mail.svc"
        );
    }

    #[test]
    fn hostname_is_normalized_and_validated() {
        for text in [
            "mail.example.org",
            "Mail.Example.ORG",
            "mail.example.org.",
            " mail.example.org\n",
            "\u{a0}mail.example.org ",
        ] {
            let parsed = parse_hostname(text);
            assert_eq!(parsed, Ok(Some("mail.example.org".into())), "{text:?}");
        }
        let parsed = parse_hostname("Post.Bücher.example。");
        assert_eq!(parsed, Ok(Some("post.xn--bcher-kva.example".into())));
        assert_eq!(parse_hostname(""), Ok(None));
        assert_eq!(parse_hostname(" \t"), Ok(None));
        for (text, cause) in [
            ("https://mail.example.org", "a URL"),
            ("10.0.0.0/8", "no domain name"),
            ("postmaster@example.org", "a mail address"),
            ("mail.example.org:25", "a port"),
            ("192.0.2.1", "is an address"),
            ("[192.0.2.1]", "is an address"),
            ("[IPv6:2001:db8::1]", "is an address"),
            ("mail example.org", "more than one word"),
            ("*.example.org", "a pattern"),
            ("mail_1.example.org", "no domain name"),
            ("mail..example.org", "no domain name"),
            (".", "1 to 253"),
        ] {
            let error = parse_hostname(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
