//! SPF checks (RFC 7208): the record must allow our addresses, must not allow everyone, and must
//! evaluate completely.

use std::net::{IpAddr, Ipv4Addr};

use auth::Outcome;
use auth::spf::{self, SpfError, SpfResult};
use dns::{Resolver, ScriptedDns};
use futures::future::{join, join_all};

use crate::finding::FindingBuilder;
use crate::names::SourceAddresses;
use crate::{CheckKind, CheckTarget, Finding, Record, Verdict, comma_separated};

/// A reserved address (RFC 6890) that no sender uses. An SPF check for this address evaluates a
/// record to its last term.
const UNAUTHORIZED_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));
/// The last term of a proposed SPF record. Softfail avoids rejecting the domain's other senders,
/// which this tool does not know.
const DEFAULT_ALL_TERM: &str = "~all";

pub(crate) async fn check_spf(
    resolver: &Resolver,
    subject: &CheckTarget,
    domain: &str,
    sources: &SourceAddresses,
) -> Finding {
    let builder = FindingBuilder(CheckKind::Spf, domain);
    let ours = match sources {
        Ok(ours) => ours,
        Err(reason) => return builder.lookup_failed(reason),
    };
    let mut records = match crate::lookup_txt(resolver, domain).await {
        Ok(records) => records,
        Err(reason) => return builder.lookup_failed(&reason),
    };
    records.retain(|record| spf::is_spf_record(record));
    if records.is_empty() {
        return missing_record_finding(builder, subject, ours);
    }
    let helo = subject.ehlo.as_deref().unwrap_or(domain);
    let evaluate = |address: IpAddr| spf::check(resolver, address, helo, domain);
    let each = join_all(ours.iter().copied().map(evaluate));
    let (results, unauthorized) = join(each, evaluate(UNAUTHORIZED_IP)).await;
    let mut all = results.iter().chain([&unauthorized]);
    if let Some(result) = all.find(|result| result.outcome == Outcome::TempError) {
        return builder.lookup_failed(&describe_spf_error(result));
    }
    let is_open = unauthorized.outcome == Outcome::Pass;
    let not_allowed = ours.iter().zip(&results);
    let not_allowed = not_allowed.filter(|(_, result)| is_open || result.outcome != Outcome::Pass);
    let not_allowed: Vec<IpAddr> = not_allowed.map(|(address, _)| *address).collect();
    let mut broken = results.iter().chain([&unauthorized]);
    let found = match broken.find(|result| result.outcome == Outcome::PermError) {
        Some(result) if not_allowed.is_empty() && !ours.is_empty() => {
            format!(
                "the SPF record authorizes the relay, but causes a permerror for other IP \
                 addresses: {}",
                describe_spf_error(result)
            )
        }
        Some(result) => format!("SPF permerror: {}", describe_spf_error(result)),
        None if is_open => "the SPF record authorizes every IP address on the Internet".to_owned(),
        None if !not_allowed.is_empty() => {
            format!(
                "the SPF record does not authorize {}",
                comma_separated(&not_allowed)
            )
        }
        None if !ours.is_empty() => {
            return builder.pass(format!(
                "the SPF record authorizes {}",
                comma_separated(ours)
            ));
        }
        None if subject.indirect => {
            return builder.pass(
                "the SPF record is valid and does not need to list the relay's IP addresses",
            );
        }
        None => {
            let found =
                "the SPF record is valid, but whether it authorizes the relay was not checked";
            return builder.warn(
                found,
                "Specify the relay's outbound IP addresses with --address.",
            );
        }
    };
    let verdict = if not_allowed.is_empty() && !ours.is_empty() {
        Verdict::Warn
    } else {
        Verdict::Fail
    };
    if let [record] = &records[..]
        && redirects_to_operator(record)
    {
        let remedy = "The operator publishes the record that this one redirects to. Correct it \
             in outbound.dns of the RelayDomain, and check its RecordsPublished condition.";
        return builder.with_verdict(verdict, found, remedy);
    }
    let (text, dropped) = merge_records(resolver, &records, &not_allowed).await;
    let mut remedy = Vec::new();
    let changes = records != [text.as_bytes()];
    if changes {
        remedy.push("Publish this record as the domain's only SPF record.".to_owned());
    }
    if !dropped.is_empty() {
        let dropped = comma_separated(&dropped);
        remedy.push(format!(
            "The suggested record omits these terms, which cannot be evaluated: {dropped}."
        ));
    }
    match &unauthorized.problem {
        Some(SpfError::TooManyLookups | SpfError::TooManyVoidLookups) => remedy.push(format!(
            "Remove the include, a and mx mechanisms that you do not need, or replace them with \
             ip4 and ip6 addresses. SPF allows at most {} DNS lookups, of which at most two may \
             return no records.",
            spf::DNS_LOOKUPS_MAX
        )),
        _ if !changes => remedy.push(
            "The error is in another SPF record that this record references. Ask its owner to \
             fix it, or remove the term that references it."
                .to_owned(),
        ),
        _ => {}
    }
    builder
        .with_verdict(verdict, found, remedy.join(" "))
        .with_records_to_remove(Record::txt_records(domain, &records))
        .with_records_to_publish([Record::txt(domain, text)])
}

/// Returns whether the record only redirects to one that the Kubernetes operator publishes.
fn redirects_to_operator(record: &[u8]) -> bool {
    let text = String::from_utf8_lossy(record);
    let target = text.strip_prefix("v=spf1 redirect=").unwrap_or_default();
    let mut labels = target.split('.');
    labels.any(|label| label == resource::PUBLISHED_RECORDS_DNS_LABEL)
}

fn missing_record_finding(
    builder: FindingBuilder<'_>,
    subject: &CheckTarget,
    ours: &[IpAddr],
) -> Finding {
    let found = "no SPF record found";
    if ours.is_empty() {
        let remedy = if subject.indirect {
            "Publish the SPF record required by the provider that sends the domain's mail."
        } else {
            "Specify the relay's outbound IP addresses with --address to print the SPF record to \
             publish."
        };
        return builder.fail(found, remedy);
    }
    let terms: Vec<String> = ours.iter().map(spf_term_for_address).collect();
    let text = format!("v=spf1 {} {DEFAULT_ALL_TERM}", terms.join(" "));
    let remedy =
        "Publish this SPF record. Add any other servers that send mail for this domain to it.";
    let record = Record::txt(builder.1, text);
    builder
        .fail(found, remedy)
        .with_records_to_publish([record])
}

fn describe_spf_error(result: &SpfResult) -> String {
    let problem = result.problem.as_ref();
    problem.map_or_else(|| result.outcome.to_string(), ToString::to_string)
}

fn spf_term_for_address(address: &IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("ip4:{address}"),
        IpAddr::V6(address) => format!("ip6:{address}"),
    }
}

/// Merges the SPF `records` into one, and returns it with the unusable terms that were dropped.
/// Terms for `addresses` come first, so that no failing lookup or term is evaluated before them.
async fn merge_records(
    resolver: &Resolver,
    records: &[Vec<u8>],
    addresses: &[IpAddr],
) -> (String, Vec<String>) {
    let mut kept: Vec<String> = addresses.iter().map(spf_term_for_address).collect();
    let (mut dropped, mut end, mut redirect) = (Vec::new(), None, None);
    for record in records {
        let text = strip_zero_width(record);
        let terms: Vec<&str> = text.split_whitespace().skip(1).collect();
        let usable = join_all(terms.iter().map(|term| is_usable_term(resolver, term))).await;
        for (term, usable) in terms.into_iter().zip(usable) {
            let lower = term.to_ascii_lowercase();
            let is_known = |other: &String| {
                if lower.starts_with("exp=") {
                    // A modifier may appear only once (RFC 7208 section 6).
                    other.to_ascii_lowercase().starts_with("exp=")
                } else {
                    other.eq_ignore_ascii_case(term)
                }
            };
            match (lower.as_str(), lower.strip_prefix("redirect=")) {
                _ if !usable => dropped.push(term.to_owned()),
                ("all" | "+all", _) => end = Some(DEFAULT_ALL_TERM.to_owned()),
                ("-all" | "~all" | "?all", _) => end = end.or(Some(lower.clone())),
                (_, Some(_)) if records.len() == 1 && redirect.is_none() => {
                    redirect = Some(term.to_owned());
                }
                (_, Some(target)) => kept.push(format!("include:{target}")),
                _ if kept.iter().any(is_known) => {}
                _ => kept.push(term.to_owned()),
            }
        }
    }
    // `redirect` is ignored if the record has `all` (RFC 7208 section 6.1).
    kept.push(
        end.or(redirect)
            .unwrap_or_else(|| DEFAULT_ALL_TERM.to_owned()),
    );
    (format!("v=spf1 {}", kept.join(" ")), dropped)
}

/// Strips the zero-width characters that word processors and web pages add to a copied record.
fn strip_zero_width(record: &[u8]) -> String {
    let text = String::from_utf8_lossy(record);
    let has_width = |c: &char| {
        !matches!(
            c,
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'
        )
    };
    text.chars().filter(has_width).collect()
}

/// Returns whether the term is syntactically valid and any record that it references is not known
/// to be missing.
async fn is_usable_term(resolver: &Resolver, term: &str) -> bool {
    const SYNTAX_CHECK_DOMAIN: &str = "probe.example";
    // Check the term's syntax without lookups by placing it after `+all`. A record is parsed as a
    // whole before any term is evaluated (RFC 7208 section 4.6).
    let probe = ScriptedDns::new().with_txt(SYNTAX_CHECK_DOMAIN, &[&format!("v=spf1 +all {term}")]);
    let alone = spf::check(
        &Resolver::scripted(probe),
        UNAUTHORIZED_IP,
        SYNTAX_CHECK_DOMAIN,
        SYNTAX_CHECK_DOMAIN,
    )
    .await;
    if alone.outcome != Outcome::Pass {
        return false;
    }
    let lower = term.to_ascii_lowercase();
    let bare = lower.trim_start_matches(['+', '-', '~', '?']);
    let target = bare.strip_prefix("include:");
    match target.or(bare.strip_prefix("redirect=")) {
        Some(target) if !target.contains('%') => match crate::lookup_txt(resolver, target).await {
            Ok(records) => records.iter().any(|record| spf::is_spf_record(record)),
            Err(_) => true,
        },
        _ => true,
    }
}
