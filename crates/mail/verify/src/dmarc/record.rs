//! A DMARC record (RFC 9989 section 4.7).

use super::{Alignment, Policy};
use crate::text;
use crate::tree_walk::{is_record, psd, tags};

/// A parsed DMARC record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The policy for the domain itself (`p=`).
    pub policy: Policy,
    /// The policy for subdomains, if given (`sp=`).
    pub subdomain_policy: Option<Policy>,
    /// The policy for nonexistent subdomains, if given (`np=`).
    pub nonexistent_policy: Option<Policy>,
    /// The owner is testing, and wants the next milder policy applied (`t=y`).
    pub testing: bool,
    /// The domain is a public suffix: its subdomains have other owners (`psd=y`).
    pub public_suffix: bool,
    /// The share of failing messages that get the policy; the others get the next milder one
    /// (`pct=`). RFC 9989 dropped this tag of RFC 7489, but domains still rely on it.
    pub percent: u8,
    /// The DKIM alignment mode (`adkim=`).
    pub dkim: Alignment,
    /// The SPF alignment mode (`aspf=`).
    pub spf: Alignment,
    /// Where aggregate reports go (`rua=`).
    pub rua: Vec<String>,
    /// A non-fatal error in the record, and the default that receivers use instead.
    pub fault: Option<String>,
}

impl Record {
    /// Parses a TXT record. Unknown tags are ignored, and invalid ones take their defaults.
    ///
    /// # Errors
    /// Returns the reason if receivers would ignore the whole record.
    pub fn parse(text: &[u8]) -> Result<Record, String> {
        if !is_record(text) {
            return Err("it does not begin with v=DMARC1".into());
        }
        let text = String::from_utf8_lossy(text);
        let tags: Vec<(String, &str)> = tags(&text).collect();
        let get = |name: &str| {
            let found = tags.iter().find(|(known, _)| known == name);
            found.map(|(_, value)| *value)
        };
        let mut fault = None;
        let mut alignment = |name: &str| match get(name) {
            Some("s" | "S") => Alignment::Strict,
            Some("r" | "R") | None => Alignment::Relaxed,
            Some(_) => {
                fault = Some(format!("{name} is neither r nor s, and counts as r"));
                Alignment::Relaxed
            }
        };
        let (dkim, spf) = (alignment("adkim"), alignment("aspf"));
        let is_one_of =
            |value: &str, words: &[&str]| words.iter().any(|word| value.eq_ignore_ascii_case(word));
        if get("t").is_some_and(|value| !is_one_of(value, &["y", "n"])) {
            fault = Some("t is neither y nor n, and counts as n".into());
        }
        if get("psd").is_some_and(|value| !is_one_of(value, &["y", "n", "u"])) {
            fault = Some("psd is not one of y, n and u, and counts as u".into());
        }
        let percent = match get("pct").map(text::number) {
            None => 100,
            Some(Some(percent @ 0..=100)) => percent as u8,
            Some(_) => {
                fault = Some("pct is no number from 0 to 100, and counts as 100".into());
                100
            }
        };
        let uris = get("rua")
            .unwrap_or_default()
            .split(',')
            .map(str::trim_ascii);
        let rua: Vec<String> = uris.filter(|uri| is_uri(uri)).map(Into::into).collect();
        if rua.is_empty() && get("rua").is_some() {
            fault = Some("rua has no URI such as mailto:reports@example.com".into());
        }
        // RFC 9989 section 4.10.1. Only `p` is required.
        let invalid = ["p", "sp", "np"].into_iter().find(|&name| match get(name) {
            Some(word) => Policy::parse(word).is_none(),
            None => name == "p",
        });
        if let Some(name) = invalid {
            let what = format!("{name} is not one of none, quarantine and reject");
            if rua.is_empty() {
                return Err(what);
            }
            fault = Some(format!("{what}, so the record counts as p=none"));
        }
        let policy = |name: &str| {
            get(name)
                .and_then(Policy::parse)
                .filter(|_| invalid.is_none())
        };
        Ok(Record {
            policy: policy("p").unwrap_or(Policy::None),
            subdomain_policy: policy("sp"),
            nonexistent_policy: policy("np"),
            testing: matches!(get("t"), Some("y" | "Y")),
            public_suffix: psd(&text) == Some(true),
            percent,
            dkim,
            spf,
            rua,
            fault,
        })
    }
}

fn is_uri(text: &str) -> bool {
    text.split_once(':').is_some_and(|(scheme, rest)| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && !rest.is_empty()
    })
}
