//! The DNS tree walk (RFC 9989 section 4.10): the DMARC records at a domain and its parents.

use std::time::Duration;

use dns::{Answer, Resolver};
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::dmarc::{Dmarc, Psd};
use tokio::time::{Instant, timeout_at};

use crate::text::is_same_or_subdomain;
use crate::timeout_reason;

/// Maximum DNS queries per DMARC tree walk. A longer name skips to its last seven labels, so that a
/// sender cannot cause a query for each of a hundred labels.
const QUERIES_PER_WALK_MAX: usize = 8;

/// A failed DNS lookup, with its cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LookupError(pub(crate) String);

/// Whether a TXT record is meant for DMARC: its first tag is `v=DMARC1`.
pub fn is_dmarc_record(text: &[u8]) -> bool {
    let first = text.split(|byte| *byte == b';').next();
    let first = String::from_utf8_lossy(first.unwrap_or_default());
    split_name_value(&first).is_some_and(|(name, value)| name == "v" && value == "DMARC1")
}

/// Returns the tags of a DMARC record in order, as pairs of lower-case name and value.
pub fn split_dmarc_tags(text: &str) -> impl Iterator<Item = (String, &str)> {
    text.split(';').filter_map(split_name_value)
}

fn split_name_value(text: &str) -> Option<(String, &str)> {
    let (name, value) = text.split_once('=')?;
    Some((name.trim_ascii().to_ascii_lowercase(), value.trim_ascii()))
}

/// Parses one keyword-valued DMARC tag by giving `mail-auth` a record with only that tag. Tags are
/// parsed one at a time because `mail-auth` discards a whole record for one invalid value.
pub(crate) fn parse_tag(name: &str, value: &str) -> Option<Dmarc> {
    // `mail-auth` would skip white space inside the keyword.
    if !value.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return None;
    }
    Dmarc::parse(format!("v=DMARC1; {name}={value}").as_bytes()).ok()
}

/// Returns whether a DMARC record belongs to a public suffix domain (`psd=`), or `None` if the tag
/// is absent, invalid or `u`.
pub(crate) fn parse_psd_tag(text: &str) -> Option<bool> {
    let (name, value) = split_dmarc_tags(text).find(|(name, _)| name == "psd")?;
    match parse_tag(&name, value)?.psd {
        Psd::Yes => Some(true),
        Psd::No => Some(false),
        Psd::Default => None,
    }
}

/// Runs the DNS lookups of DMARC tree walks under one shared deadline.
#[derive(Debug)]
pub(crate) struct DmarcTreeWalker {
    resolver: Resolver,
    limit: Duration,
    deadline: Instant,
}

/// The result of one DMARC tree walk.
#[derive(Debug, Default)]
pub(crate) struct TreeWalkResult {
    pub(crate) start: String,
    /// Each domain that has exactly one record, with its text; the longest name first.
    pub(crate) records: Vec<(String, String)>,
    /// The first domain that has several records. The walk ignores them.
    pub(crate) duplicated: Option<String>,
    /// The lookup failure that ended the walk early, if any.
    failure: Option<LookupError>,
}

impl DmarcTreeWalker {
    pub(crate) fn new(resolver: &Resolver, limit: Duration) -> DmarcTreeWalker {
        DmarcTreeWalker {
            resolver: resolver.clone(),
            limit,
            deadline: Instant::now() + limit,
        }
    }

    /// Returns whether a domain exists (RFC 9989 section 3.2.13), or `None` if the lookup fails.
    pub(crate) async fn domain_exists(&self, domain: &str) -> Option<bool> {
        match timeout_at(self.deadline, self.resolver.ipv4(domain)).await {
            Ok(Answer::Found(_) | Answer::NoRecords) => Some(true),
            Ok(Answer::NoDomain) => Some(false),
            Ok(Answer::TempFail(_)) | Err(_) => None,
        }
    }

    pub(crate) async fn walk(&self, start: &str) -> TreeWalkResult {
        self.walk_targets(start, &domains_to_walk(start)).await
    }

    /// Walks the tree as if `start` had no record.
    pub(crate) async fn walk_parents(&self, start: &str) -> TreeWalkResult {
        self.walk_targets(start, &domains_to_walk(start)[1..]).await
    }

    async fn walk_targets(&self, start: &str, targets: &[&str]) -> TreeWalkResult {
        let mut walk = TreeWalkResult {
            start: start.to_owned(),
            ..TreeWalkResult::default()
        };
        for &domain in targets {
            let records = match self.fetch_dmarc_records(domain).await {
                Ok(records) => records,
                // Ignore a failed lookup at the top-level domain if the domain directly below it
                // has a record. That domain is the organizational domain, unless one organization
                // owns the whole top-level domain.
                Err(_) if !domain.contains('.') && walk.ends_directly_below(domain) => break,
                Err(error) => {
                    walk.failure = Some(error);
                    break;
                }
            };
            if let [record] = records.as_slice() {
                let text = String::from_utf8_lossy(record).into_owned();
                let is_boundary = parse_psd_tag(&text).is_some();
                walk.records.push((domain.to_owned(), text));
                if is_boundary {
                    break;
                }
            } else if records.len() > 1 && walk.duplicated.is_none() {
                walk.duplicated = Some(domain.to_owned());
            }
        }
        walk
    }

    async fn fetch_dmarc_records(&self, domain: &str) -> Result<Vec<Vec<u8>>, LookupError> {
        let name = format!("_dmarc.{domain}");
        match timeout_at(self.deadline, self.resolver.txt(&name)).await {
            Ok(Answer::Found(mut records)) => {
                records.retain(|text| is_dmarc_record(text));
                Ok(records)
            }
            Ok(Answer::NoRecords | Answer::NoDomain) => Ok(Vec::new()),
            Ok(Answer::TempFail(reason)) => Err(LookupError(reason)),
            Err(_) => Err(LookupError(timeout_reason(&name, self.limit))),
        }
    }
}

impl TreeWalkResult {
    /// Returns the organizational domain (RFC 9989 section 4.10.2). A record with a `parse_psd_tag`
    /// tag ends the walk, so the last record found decides.
    pub(crate) fn organizational_domain(&self) -> Result<String, LookupError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let start = self.start.as_str();
        let found = match self.records.last() {
            Some((suffix, text)) if parse_psd_tag(text) == Some(true) => parent_domains(start)
                .take_while(|parent| !is_same_or_subdomain(suffix, parent))
                .last()
                .unwrap_or(start),
            Some((domain, _)) => domain.as_str(),
            None => start,
        };
        Ok(found.to_owned())
    }

    fn ends_directly_below(&self, parent: &str) -> bool {
        let last = self.records.last();
        last.is_some_and(|(domain, _)| parent_domains(domain).next() == Some(parent))
    }
}

/// Returns the parent domains, longest first.
fn parent_domains(domain: &str) -> impl Iterator<Item = &str> {
    let dots = domain.match_indices('.');
    dots.map(move |(at, _)| &domain[at + 1..])
}

/// Returns the domains whose DMARC records a tree walk looks up, beginning with `start`.
fn domains_to_walk(start: &str) -> Vec<&str> {
    let skipped = parent_domains(start)
        .count()
        .saturating_sub(QUERIES_PER_WALK_MAX - 1);
    let rest = parent_domains(start).skip(skipped);
    std::iter::once(start).chain(rest).collect()
}
