//! Addresses, and the tables that Postfix looks them up in.
//!
//! To learn what happens to "any other address", the translation looks up a sample address that no
//! table names, and checks whether the sample's parts appear in the result.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use resource::{MATCH_ALL_WILDCARD, parse_domain_or_wildcard};

use crate::input::pattern::{self, DOMAIN, LOCAL_PART};
use crate::input::{Entry, Postfix, Table, TableKind};
use crate::report::{Origin, Outcome};

/// The local part of a sample address.
pub(super) const SAMPLE_USER: &str = "0any0user0";
/// The label that replaces the `*` of a wildcard in a sample address.
pub(super) const SAMPLE_LABEL: &str = "0any0domain0";

/// Returns a domain that the RelayDomain `declared` covers and no more specific one does.
pub(super) fn sample_domain(declared: &str) -> String {
    if declared == MATCH_ALL_WILDCARD {
        format!("{SAMPLE_LABEL}.invalid")
    } else {
        declared.replacen('*', SAMPLE_LABEL, 1)
    }
}

/// Converts `example.org` or `.example.org` to the `domain` of a RelayDomain.
pub(super) fn parse_domain_key(key: &str) -> Option<String> {
    let wildcard = if key.starts_with('.') { "*" } else { "" };
    let domain = parse_domain_or_wildcard(&format!("{wildcard}{key}")).ok();
    domain.filter(|_| !key.contains('*'))
}

/// An address whose domain is in lower-case A-labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub local: String,
    pub domain: String,
}

impl Address {
    pub fn new(local: &str, domain: &str) -> Address {
        Address {
            local: local.to_owned(),
            domain: domain.to_owned(),
        }
    }

    pub fn sample(declared: &str) -> Address {
        Address::new(SAMPLE_USER, &sample_domain(declared))
    }

    /// Returns the address as the target of a mapping: in full, or as `@domain` if it keeps the
    /// sample's local part. Returns `None` if it depends on the sample in another way.
    pub fn as_target(&self) -> Option<String> {
        let local = if self.local == SAMPLE_USER {
            ""
        } else {
            &self.local
        };
        let target = format!("{local}@{}", self.domain);
        (!target.contains(SAMPLE_USER) && !target.contains(SAMPLE_LABEL)).then_some(target)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.local, self.domain)
    }
}

/// The tables of one parameter, such as `canonical_maps`.
#[derive(Default)]
pub(super) struct AddressMap {
    tables: Vec<AddressTable>,
    pub keys: Keys,
}

struct AddressTable {
    /// True if the first matching line wins, rather than the most specific key.
    is_ordered: bool,
    /// Entries and their positions by `user@domain`, `@domain` or `user`. Only ordered tables have
    /// `user@` and `@`, which match in every domain.
    entries: HashMap<String, (usize, Entry)>,
}

impl AddressMap {
    /// Reads the tables of a parameter, and reports what it cannot use as `loss`.
    pub fn read(postfix: &Postfix<'_>, setting: &str, loss: Outcome) -> AddressMap {
        AddressMap::new(postfix, postfix.tables(setting, loss), loss)
    }

    pub fn new(postfix: &Postfix<'_>, tables: Vec<Table>, loss: Outcome) -> AddressMap {
        let mut map = AddressMap::default();
        for table in tables {
            let mut entries = HashMap::new();
            for (position, entry) in table.entries.into_iter().enumerate() {
                let origin = entry.origin.clone();
                let Some(lines) = normalize(postfix, table.kind, entry) else {
                    let text = "the key is not a plain address, name or domain; write one line per \
                                address or @domain, and import again";
                    postfix.report.add(loss, &origin, text);
                    continue;
                };
                for line in lines {
                    map.keys.add(&line.key);
                    entries.entry(line.key.clone()).or_insert((position, line));
                }
            }
            map.tables.push(AddressTable {
                is_ordered: table.kind != TableKind::Indexed,
                entries,
            });
        }
        map
    }

    pub fn is_empty(&self) -> bool {
        self.tables.iter().all(|table| table.entries.is_empty())
    }

    /// Looks an address up in the order of canonical(5). A bare name matches only if the address
    /// `is_own`: in `myorigin` or `mydestination`.
    pub fn lookup(&self, address: &Address, is_own: bool) -> Option<(String, &Origin)> {
        if self.tables.is_empty() {
            return None;
        }
        let (local, domain) = (address.local.to_lowercase(), &address.domain);
        let (full, any_user) = (format!("{local}@{domain}"), format!("@{domain}"));
        let any_domain = format!("{local}@");
        let find = |key: &str, with_patterns: bool| {
            self.tables.iter().find_map(|table| {
                if !table.is_ordered {
                    return table.entries.get(key);
                }
                let keys = [key, &any_user, &any_domain, "@"];
                let matches = keys.into_iter().filter_map(|key| table.entries.get(key));
                let first = matches.min_by_key(|(position, _)| *position);
                first.filter(|_| with_patterns)
            })
        };
        let (_, entry) = find(&full, true)
            .or_else(|| find(&local, false).filter(|_| is_own))
            .or_else(|| find(&any_user, false))?;
        let value = entry.value.replace(LOCAL_PART, &address.local);
        Some((value.replace(DOMAIN, domain), &entry.origin))
    }
}

/// Returns the entries that a line stands for, with keys as in [`AddressTable::entries`].
fn normalize(postfix: &Postfix<'_>, kind: TableKind, entry: Entry) -> Option<Vec<Entry>> {
    let with_key = |key: &str, value: String| {
        let key = match key.rsplit_once('@') {
            Some((local, domain)) if !domain.is_empty() => {
                let domain = parse_domain_key(domain).filter(|name| !name.starts_with('*'))?;
                format!("{local}@{domain}")
            }
            Some(_) if kind == TableKind::Indexed => return None,
            _ => key.to_owned(),
        };
        let origin = entry.origin.clone();
        Some(Entry { key, value, origin })
    };
    match kind {
        TableKind::Cidr => None,
        TableKind::Static => Some(vec![with_key("@", entry.value.clone())?]),
        // `<>` stands for the null sender.
        TableKind::Indexed if entry.key.contains(['<', ':', ',', '*']) => None,
        TableKind::Indexed => Some(vec![with_key(&entry.key, entry.value.clone())?]),
        TableKind::Regexp => {
            let patterns = pattern::address_patterns(&entry.key, &entry.value)?;
            if patterns.iter().any(|one| !one.is_exact) {
                let text = "the pattern lacks ^ or $, but applies only to the address or domain \
                            that it spells out; add any others that it should match";
                postfix.report.differs(&entry.origin, text);
            }
            let lines = patterns.into_iter();
            lines.map(|one| with_key(&one.key, one.result)).collect()
        }
    }
}

/// The addresses and domains that tables name.
#[derive(Default)]
pub(super) struct Keys {
    /// Local parts by domain. The set is empty if only `@domain` is named.
    by_domain: BTreeMap<String, BTreeSet<String>>,
    /// Local parts that match in `myorigin` and `mydestination`.
    bare: BTreeSet<String>,
    /// Local parts that match in every domain.
    everywhere: BTreeSet<String>,
}

impl Keys {
    /// Adds a key of the form in [`AddressTable::entries`].
    pub fn add(&mut self, key: &str) {
        let (set, local) = match key.rsplit_once('@') {
            None => (&mut self.bare, key),
            Some((local, "")) => (&mut self.everywhere, local),
            Some((local, domain)) => (self.by_domain.entry(domain.into()).or_default(), local),
        };
        if !local.is_empty() {
            set.insert(local.to_owned());
        }
    }

    pub fn domains(&self) -> impl Iterator<Item = &String> {
        self.by_domain.keys()
    }

    /// Returns the local parts that can match in `domain`.
    pub fn local_parts(&self, domain: &str, is_own: bool) -> impl Iterator<Item = &String> {
        let bare = is_own.then_some(&self.bare);
        let sets = [self.by_domain.get(domain), bare, Some(&self.everywhere)];
        sets.into_iter().flatten().flatten()
    }
}
