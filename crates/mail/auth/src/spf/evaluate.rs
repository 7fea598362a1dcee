//! The function `check_host()` of RFC 7208 section 4, with its limits.

use std::net::IpAddr;
use std::time::Duration;

use dns::{Answer, Resolver};
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, timeout_at};

use super::macros::{DomainSpec, MacroValues};
use super::record::{CidrPrefixLengths, Mechanism, Record};
use super::{
    DNS_LOOKUPS_MAX, MX_RECORDS_MAX, SpfError, SpfResult, VOID_LOOKUPS_MAX, is_spf_record,
};
use crate::iprev::{PTR_NAMES_MAX, addresses_in_family};
use crate::{Outcome, text};

/// Maximum bytes of an invalid term quoted in an error; enough to find it in the record.
const TERM_BYTES_MAX: usize = 80;

/// An SPF result and the term that produced it.
type OutcomeAndMatchedTerm = (Outcome, Option<String>);

/// The state of one SPF evaluation, across all included and redirected records.
pub(super) struct Evaluation<'a> {
    resolver: &'a Resolver,
    client: IpAddr,
    helo: &'a str,
    /// The client's forward-confirmed names, once looked up.
    client_ptr_names: Option<Vec<String>>,
    /// Timeout for looking up the client's names.
    ptr_timeout: Duration,
    /// The identity being checked, and the lookup counters.
    pub(super) spf: SpfResult,
}

impl<'a> Evaluation<'a> {
    /// Creates an evaluation with a total time budget of `limit`.
    pub(super) fn new(
        resolver: &'a Resolver,
        client: IpAddr,
        helo: &'a str,
        spf: SpfResult,
        limit: Duration,
    ) -> Self {
        Evaluation {
            resolver,
            client,
            helo,
            client_ptr_names: None,
            // Give reverse lookups only half of the SPF timeout. The client controls those name
            // servers, so a forger could otherwise force a temperror and bypass DMARC.
            ptr_timeout: limit / 2,
            spf,
        }
    }

    /// Evaluates the record of `domain`. Recurses at most once per counted lookup.
    pub(super) fn check_host<'b>(
        &'b mut self,
        domain: &'b str,
    ) -> BoxFuture<'b, Result<OutcomeAndMatchedTerm, SpfError>> {
        Box::pin(async move {
            let Some(written) = self.fetch_spf_record(domain).await? else {
                return Ok((Outcome::None, None));
            };
            self.spf.record.get_or_insert_with(|| written.clone());
            let record = Record::parse(&written).map_err(|term| SpfError::Syntax {
                domain: domain.to_owned(),
                term: text::percent_escape(term.as_bytes(), TERM_BYTES_MAX, &[]),
            })?;
            for directive in &record.directives {
                if self.matches_mechanism(&directive.mechanism, domain).await? {
                    return Ok((directive.outcome, Some(directive.term.to_owned())));
                }
            }
            match &record.redirect {
                Some(target) => self.evaluate_target(target, domain).await,
                // The result is neutral if no mechanism matches and there is no redirect (RFC 7208
                // section 4.7).
                None => Ok((Outcome::Neutral, None)),
            }
        })
    }

    /// Fetches the SPF record of `domain` (RFC 7208 sections 4.4 and 4.5).
    async fn fetch_spf_record(&self, domain: &str) -> Result<Option<String>, SpfError> {
        let Some(name) = escape_query_name(domain) else {
            return Ok(None);
        };
        let mut records = records_or_error(self.resolver.txt(&name).await)?;
        records.retain(|text| is_spf_record(text));
        match records.as_slice() {
            [] => Ok(None),
            [text] => Ok(Some(String::from_utf8_lossy(text).into_owned())),
            _ => Err(SpfError::SeveralRecords {
                domain: domain.to_owned(),
            }),
        }
    }

    /// Evaluates the target of an `include` or `redirect`, which must have a record.
    async fn evaluate_target(
        &mut self,
        target: &DomainSpec<'_>,
        domain: &str,
    ) -> Result<OutcomeAndMatchedTerm, SpfError> {
        let target = self.expand_target(Some(target), domain).await?;
        let decision = self.check_host(&target).await?;
        match decision {
            (Outcome::None, _) => Err(SpfError::NoRecord { domain: target }),
            decision => Ok(decision),
        }
    }

    /// Returns whether a mechanism matches the client (RFC 7208 section 5).
    async fn matches_mechanism(
        &mut self,
        mechanism: &Mechanism<'_>,
        domain: &str,
    ) -> Result<bool, SpfError> {
        let (resolver, client) = (self.resolver, self.client);
        Ok(match mechanism {
            Mechanism::All => true,
            Mechanism::Ip(network, prefixes) => prefixes.same_network(*network, client),
            Mechanism::Include(target) => {
                self.evaluate_target(target, domain).await?.0 == Outcome::Pass
            }
            Mechanism::A(target, prefixes) => {
                let target = self.expand_target(target.as_ref(), domain).await?;
                let Some(name) = escape_query_name(&target) else {
                    return Ok(false);
                };
                let all =
                    self.count_void_lookup(addresses_in_family(resolver, &name, client).await)?;
                all.iter()
                    .any(|address| prefixes.same_network(*address, client))
            }
            Mechanism::Mx(target, prefixes) => {
                let target = self.expand_target(target.as_ref(), domain).await?;
                self.matches_mx(target, *prefixes).await?
            }
            Mechanism::Ptr(target) => {
                let target = self.expand_target(target.as_ref(), domain).await?;
                let names = self.client_ptr_names().await;
                names
                    .iter()
                    .any(|name| text::is_same_or_subdomain(name, &target))
            }
            Mechanism::Exists(target) => {
                let target = self.expand_target(Some(target), domain).await?;
                let Some(name) = escape_query_name(&target) else {
                    return Ok(false);
                };
                // RFC 7208 section 5.7: `exists` always queries A records, even for an IPv6 client.
                !self
                    .count_void_lookup(resolver.ipv4(&name).await)?
                    .is_empty()
            }
        })
    }

    /// Returns whether the client matches an `mx` mechanism for `domain` (RFC 7208 section 5.4).
    ///
    /// An MX host without an address in the client's IP family does not count as a void lookup.
    /// Otherwise every IPv6 client would fail at a domain with three IPv4-only hosts.
    async fn matches_mx(
        &mut self,
        domain: String,
        prefixes: CidrPrefixLengths,
    ) -> Result<bool, SpfError> {
        let (resolver, client) = (self.resolver, self.client);
        let Some(name) = escape_query_name(&domain) else {
            return Ok(false);
        };
        let hosts = self.count_void_lookup(resolver.mx_records(&name).await)?;
        if hosts.len() > MX_RECORDS_MAX {
            return Err(SpfError::TooManyMx { domain });
        }
        let mut unmatched = Ok(false);
        for mx in hosts {
            if mx.host.is_empty() {
                continue;
            }
            match records_or_error(addresses_in_family(resolver, &mx.host, client).await) {
                Ok(all)
                    if all
                        .iter()
                        .any(|address| prefixes.same_network(*address, client)) =>
                {
                    return Ok(true);
                }
                Ok(_) => {}
                // Remember the lookup error but try the remaining MX hosts, so that the result does
                // not depend on record order.
                Err(problem) => unmatched = Err(problem),
            }
        }
        unmatched
    }

    /// Expands a term's target domain, and counts the term toward the lookup limit.
    async fn expand_target(
        &mut self,
        target: Option<&DomainSpec<'_>>,
        domain: &str,
    ) -> Result<String, SpfError> {
        self.spf.lookups += 1;
        if self.spf.lookups > DNS_LOOKUPS_MAX {
            return Err(SpfError::TooManyLookups);
        }
        let Some(target) = target else {
            return Ok(domain.to_owned());
        };
        let mut name = None;
        if target.needs_ptr_name() {
            // RFC 7208 section 7.3: for the `p` macro, prefer the domain itself, then a subdomain
            // of it, then any validated name.
            let rank =
                |name: &&String| (*name != domain, !text::is_same_or_subdomain(name, domain));
            name = self
                .client_ptr_names()
                .await
                .iter()
                .min_by_key(rank)
                .cloned();
        }
        Ok(target.expand(&MacroValues {
            sender: &self.spf.sender,
            domain,
            client: self.client,
            helo: self.helo,
            name: name.as_deref(),
        }))
    }

    /// Returns the client's forward-confirmed names, skipping failed lookups (RFC 7208 section
    /// 5.5). Missing names are not void lookups, because the client's network publishes them, not
    /// the domain.
    async fn client_ptr_names(&mut self) -> &[String] {
        if self.client_ptr_names.is_none() {
            let (resolver, client) = (self.resolver, self.client);
            let end = Instant::now() + self.ptr_timeout;
            let answer = timeout_at(end, resolver.ptr(client)).await;
            let mut names =
                records_or_error(answer.unwrap_or(Answer::NoRecords)).unwrap_or_default();
            names.truncate(PTR_NAMES_MAX);
            let confirm = |name: String| async move {
                let answer = timeout_at(end, addresses_in_family(resolver, &name, client)).await;
                let all = records_or_error(answer.ok()?).ok()?;
                all.contains(&client).then_some(name)
            };
            let confirmed = join_all(names.into_iter().map(confirm)).await;
            self.client_ptr_names = Some(confirmed.into_iter().flatten().collect());
        }
        self.client_ptr_names.as_deref().unwrap_or_default()
    }

    /// Returns the records of an answer, counting an empty one as a void lookup.
    fn count_void_lookup<T>(&mut self, answer: Answer<T>) -> Result<Vec<T>, SpfError> {
        let records = records_or_error(answer)?;
        self.spf.void_lookups += u32::from(records.is_empty());
        if self.spf.void_lookups > VOID_LOOKUPS_MAX {
            Err(SpfError::TooManyVoidLookups)
        } else {
            Ok(records)
        }
    }
}

fn records_or_error<T>(answer: Answer<T>) -> Result<Vec<T>, SpfError> {
    match answer {
        Answer::Found(records) => Ok(records),
        Answer::NoRecords | Answer::NoDomain => Ok(Vec::new()),
        Answer::TempFail(reason) => Err(SpfError::Dns(reason)),
    }
}

/// Escapes backslashes in `name` for the resolver. Returns `None` if the name is invalid.
fn escape_query_name(name: &str) -> Option<String> {
    text::is_valid_dns_name(name).then(|| name.replace('\\', "\\\\"))
}
