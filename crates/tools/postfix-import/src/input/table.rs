//! Lookup tables, read from their source files (postmap(1), regexp_table(5), cidr_table(5)).

use std::collections::HashSet;

use super::Postfix;
use super::syntax::{logical_lines, split_list, split_word, unbrace};
use crate::report::{Origin, Outcome};

/// Types that `postmap` builds from a text file of the same name, or that read that file.
const INDEXED_TYPES: [&str; 7] = ["hash", "btree", "lmdb", "cdb", "dbm", "sdbm", "texthash"];
/// Types whose data is not in a file. Only these are named in findings, since an unknown "type" may
/// be part of a password.
const EXTERNAL_TYPES: [&str; 14] = [
    "ldap",
    "mysql",
    "pgsql",
    "sqlite",
    "mongodb",
    "memcache",
    "nis",
    "nisplus",
    "unix",
    "tcp",
    "socketmap",
    "pipemap",
    "unionmap",
    "randmap",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableKind {
    /// Keys are unique and in lower case.
    Indexed,
    /// One entry, which matches everything.
    Static,
    /// Keys are `/pattern/flags`. The first match wins.
    Regexp,
    /// Keys are networks. The first match wins.
    Cidr,
}

#[derive(Clone)]
pub(crate) struct Entry {
    /// Empty for a line between `if` and `endif`, whose condition is not evaluated.
    pub key: String,
    pub value: String,
    pub origin: Origin,
}

pub(crate) struct Table {
    pub kind: TableKind,
    pub entries: Vec<Entry>,
}

impl Postfix<'_> {
    /// Reads the tables of a `main.cf` parameter. An unreadable one is reported as `loss`.
    pub fn tables(&self, setting: &str, loss: Outcome) -> Vec<Table> {
        let names = self.main.list(setting);
        let read = |name: &&str| self.table(name, &setting.into(), loss);
        names.iter().filter_map(read).collect()
    }

    /// Reads the table `type:name`, or reports it as `loss`.
    pub fn table(&self, name: &str, origin: &Origin, loss: Outcome) -> Option<Table> {
        let (table_type, path) = split_type(name);
        let kind = match table_type {
            "static" => TableKind::Static,
            "regexp" | "pcre" => TableKind::Regexp,
            "cidr" => TableKind::Cidr,
            _ => TableKind::Indexed,
        };
        let (origin, lines) = if kind == TableKind::Static {
            (origin.clone(), vec![(0, format!("* {}", unbrace(path)))])
        } else if path.starts_with('{') && (table_type == "inline" || kind != TableKind::Indexed) {
            let line = |item: &str| match table_type {
                "inline" => unbrace(item).replacen('=', " ", 1),
                _ => unbrace(item).to_owned(),
            };
            let items = split_list(unbrace(path)).into_iter().map(line);
            (origin.within("inline"), (1..).zip(items).collect())
        } else {
            let bytes = self.table_source(name, origin, loss)?;
            let text = resource::decode_alias_file(&bytes)
                .inspect_err(|error| self.report.add(loss, origin, format!("{path}: {error}")));
            (origin.within(path), logical_lines(&text.ok()?))
        };
        if lines.is_empty() {
            let text = "the table is empty; check that its text file is the source of its index";
            self.report.differs(&origin, text);
        }
        let entries = self.entries(kind, &origin, lines);
        Some(Table { kind, entries })
    }

    /// Reads the source file of the table `type:path`, or reports it as `loss`.
    pub fn table_source(&self, name: &str, origin: &Origin, loss: Outcome) -> Option<Vec<u8>> {
        let (table_type, path) = split_type(name);
        let text = if INDEXED_TYPES.contains(&table_type)
            || ["regexp", "pcre", "cidr"].contains(&table_type)
        {
            match self.read(path) {
                Ok(bytes) => return Some(bytes),
                Err(error) => format!(
                    "cannot read {path}: {error}; make the table's text file readable (see \
                     --root), and import again"
                ),
            }
        } else {
            let known = EXTERNAL_TYPES.iter().find(|known| **known == table_type);
            format!(
                "a table of type {} cannot be read; export it to a text file, name that as \
                 texthash:FILE, and import again",
                known.unwrap_or(&"unknown")
            )
        };
        self.report.add(loss, origin, text);
        None
    }

    fn entries(&self, kind: TableKind, origin: &Origin, lines: Vec<(usize, String)>) -> Vec<Entry> {
        let (mut entries, mut keys, mut conditions) = (Vec::new(), HashSet::new(), 0_usize);
        for (number, line) in lines {
            let origin = origin.at_line(number);
            let (key, value) = match kind {
                TableKind::Regexp => split_pattern(&line),
                _ => split_word(&line),
            };
            let key = match (kind, split_word(&line).0.to_lowercase().as_str()) {
                (TableKind::Indexed | TableKind::Static, lower) => lower.to_owned(),
                (_, "if") => {
                    conditions += 1;
                    continue;
                }
                (_, "endif") => {
                    conditions = conditions.saturating_sub(1);
                    continue;
                }
                _ if conditions > 0 => String::new(),
                _ => key.to_owned(),
            };
            let ignored = if value.is_empty() {
                "the line has no value, so Postfix ignores it too"
            } else if kind == TableKind::Indexed && !keys.insert(key.clone()) {
                "an earlier line has the same key, so Postfix ignores this one too"
            } else {
                let value = value.to_owned();
                entries.push(Entry { key, value, origin });
                continue;
            };
            self.report.add(Outcome::NoEffect, &origin, ignored);
        }
        entries
    }

    /// Returns the items of a list such as `mynetworks`, with `/file` items replaced by the file's
    /// words and tables by their keys. A `!` before an item is kept.
    pub fn list_items(&self, items: &[&str], origin: &Origin) -> Vec<(String, Origin)> {
        let mut found = Vec::new();
        for item in items {
            let name = item.trim_start_matches('!');
            let negation = &item[..item.len() - name.len()];
            let loss = match negation {
                "" => Outcome::NotCarried,
                _ => Outcome::Restriction,
            };
            let mut add = |word: &str, at: Origin| found.push((format!("{negation}{word}"), at));
            if name.starts_with('/') {
                let text = self.read_text(name).unwrap_or_else(|error| {
                    let text = format!("cannot read {name}: {error}; see --root");
                    self.report.add(loss, origin, text);
                    String::new()
                });
                let file = origin.within(name);
                for (number, line) in (1..).zip(text.lines()) {
                    for word in split_list(line.split('#').next().unwrap_or_default()) {
                        add(word, file.at_line(number));
                    }
                }
            } else if name.contains(':') && !name.starts_with('[') {
                let table = self.table(name, origin, loss);
                for entry in table.into_iter().flat_map(|table| table.entries) {
                    add(&entry.key, entry.origin);
                }
            } else {
                add(name, origin.clone());
            }
        }
        found
    }
}

fn split_type(name: &str) -> (&str, &str) {
    let name = name.strip_prefix("proxy:").unwrap_or(name);
    name.split_once(':').unwrap_or(("", name))
}

/// Splits `/pattern/flags result`. The pattern may contain spaces and escaped delimiters.
fn split_pattern(line: &str) -> (&str, &str) {
    let mut chars = line.char_indices().skip_while(|(_, c)| *c == '!');
    let delimiter = chars.next().map(|(_, c)| c);
    while let Some((at, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if Some(c) == delimiter {
            let (flags, result) = split_word(&line[at..]);
            return (&line[..at + flags.len()], result);
        }
    }
    split_word(line)
}
