//! Checks a DKIM record at the domain's name servers. The result is unknown if no server denies the
//! record but not all confirm it.

use std::collections::HashMap;
use std::time::Duration;

use dns::{AuthoritativeResolver, TxtAnswer};
use parking_lot::Mutex;
use resource::dkim::{PublicKey, RecordComparison};
use resource::{DnsState, KeyCheck};

use key_lifecycle::DnsRecordStatus;
use tokio::time::Instant;

use crate::conditions::escape_and_truncate;

/// Timeout for all queries about one record. A dead server costs a few seconds per address.
pub const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of servers named per result in a status message.
const LISTED_SERVERS_MAX: usize = 4;
/// Maximum number of observed TXT values shown, and maximum bytes of each.
pub const OBSERVED_TXT_LIMITS: (usize, usize) = (4, 512);

/// The result of checking a DKIM record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DkimRecordCheckResult {
    /// Whether the DKIM record is present, absent or unknown, as input to the key lifecycle state
    /// machine.
    pub record: DnsRecordStatus,
    /// The state of the DKIM record as shown in the RelayDomain's status.
    pub state: DnsState,
    /// The state shown in the RelayDomain's status instead of `state` once the key is retired or
    /// revoked, when its record should have an empty public key.
    pub revoked_state: DnsState,
    /// The record's TTL, in seconds.
    pub ttl: Option<u32>,
    /// The TXT values that were found.
    pub observed: Vec<String>,
    /// A human-readable summary.
    pub summary: String,
}

/// Checks whether the TXT record at `name` publishes `key`.
pub async fn check_record(
    authorities: &AuthoritativeResolver,
    check: KeyCheck,
    name: &str,
    key: &PublicKey,
) -> DkimRecordCheckResult {
    if check == KeyCheck::None {
        return DkimRecordCheckResult {
            record: DnsRecordStatus::Present,
            state: DnsState::Unknown,
            revoked_state: DnsState::Unknown,
            ttl: None,
            observed: Vec::new(),
            summary: "DNS record not checked because dns.keyCheck is None in the RelayCluster"
                .into(),
        };
    }
    evaluate_txt_answers(key, &lookup_txt(authorities, check, name).await)
}

/// Returns the TXT answer of each authoritative server if `check` asks for that, and otherwise the
/// resolver's.
pub async fn lookup_txt(
    authorities: &AuthoritativeResolver,
    check: KeyCheck,
    name: &str,
) -> Vec<(String, TxtAnswer)> {
    if check != KeyCheck::Authoritative {
        let answer = authorities.txt_by_resolver(name).await;
        return vec![("the DNS resolver".into(), answer)];
    }
    let responses =
        tokio::time::timeout(DNS_LOOKUP_TIMEOUT, authorities.txt_from_each_server(name)).await;
    responses.unwrap_or_else(|_| {
        let reason = format!("timed out after {} s", DNS_LOOKUP_TIMEOUT.as_secs());
        vec![("the DNS lookup".into(), TxtAnswer::TempFail(reason))]
    })
}

/// Maximum number of cached results: 5,000 domains with two keys, each in rotation. Beyond that,
/// the cache is cleared.
const CACHE_ENTRIES_MAX: usize = 20_000;

/// Caches the last check of each record, so that not every reconcile queries DNS.
#[derive(Debug, Default)]
pub struct RecordCheckCache(Mutex<HashMap<String, CachedRecordCheck>>);

#[derive(Debug)]
struct CachedRecordCheck {
    checked_at: Instant,
    key: PublicKey,
    check: KeyCheck,
    result: DkimRecordCheckResult,
}

impl RecordCheckCache {
    /// Returns the cached result if it is newer than `age` and is for the same key and check.
    pub(super) fn get_if_fresh(
        &self,
        name: &str,
        key: &PublicKey,
        check: KeyCheck,
        age: Duration,
    ) -> Option<DkimRecordCheckResult> {
        let cache = self.0.lock();
        let cached = cache.get(name)?;
        let good = cached.checked_at.elapsed() < age && cached.key == *key && cached.check == check;
        good.then(|| cached.result.clone())
    }

    /// Caches the result of a check.
    pub(super) fn insert(
        &self,
        name: String,
        key: PublicKey,
        check: KeyCheck,
        found: DkimRecordCheckResult,
    ) {
        let mut cache = self.0.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }
        let when = Instant::now();
        cache.insert(
            name,
            CachedRecordCheck {
                checked_at: when,
                key,
                check,
                result: found,
            },
        );
    }
}

/// Combines the responses of all servers into one result.
pub fn evaluate_txt_answers(
    key: &PublicKey,
    responses: &[(String, TxtAnswer)],
) -> DkimRecordCheckResult {
    let mut observed: Vec<String> = Vec::new();
    let mut ttl: Option<u32> = None;
    let (mut same, mut revoked, mut other, mut missing, mut silent) =
        (vec![], vec![], vec![], vec![], vec![]);
    for (server, answer) in responses {
        match answer {
            TxtAnswer::Found { texts, ttl: own } => {
                ttl = Some(ttl.map_or(*own, |ttl| ttl.max(*own)));
                for text in texts {
                    let shown = escape_and_truncate(text, OBSERVED_TXT_LIMITS.1);
                    if observed.len() < OBSERVED_TXT_LIMITS.0 && !observed.contains(&shown) {
                        observed.push(shown);
                    }
                }
                // Several records at one selector are undefined (RFC 6376 section 3.6.2.2).
                match texts.as_slice() {
                    [text] => match key.compare_with_record(text) {
                        RecordComparison::Same => same.push(server.clone()),
                        RecordComparison::Revoked => revoked.push(server.clone()),
                        RecordComparison::Other => other.push(server.clone()),
                    },
                    _ => other.push(server.clone()),
                }
            }
            TxtAnswer::Missing => missing.push(server.clone()),
            TxtAnswer::TempFail(reason) => silent.push(format!("{server} ({reason})")),
        }
    }
    let present = same.len() == responses.len() && !responses.is_empty();
    let denied = !revoked.is_empty() || !other.is_empty() || !missing.is_empty();
    let record = match (present, denied) {
        (true, _) => DnsRecordStatus::Present,
        (_, true) => DnsRecordStatus::Absent,
        _ => DnsRecordStatus::Unknown,
    };
    let state = match record {
        DnsRecordStatus::Present => DnsState::Present,
        DnsRecordStatus::Unknown => DnsState::Unknown,
        DnsRecordStatus::Absent if other.is_empty() && revoked.is_empty() => DnsState::Missing,
        DnsRecordStatus::Absent => DnsState::Mismatch,
    };
    let revoked_state = match () {
        () if !same.is_empty() || !other.is_empty() => DnsState::Mismatch,
        () if !silent.is_empty() || responses.is_empty() => DnsState::Unknown,
        () if !revoked.is_empty() => DnsState::Present,
        () => DnsState::Missing,
    };
    let mut text = Vec::new();
    for (servers, what) in [
        (&same, "returned the expected record"),
        (&missing, "returned no TXT record"),
        (&revoked, "returned a record that marks the key as revoked"),
        (&other, "returned a different record or multiple records"),
        (&silent, "returned no usable answer"),
    ] {
        text.extend(
            servers
                .iter()
                .take(LISTED_SERVERS_MAX)
                .map(|server| format!("{server} {what}")),
        );
    }
    DkimRecordCheckResult {
        record,
        state,
        revoked_state,
        ttl,
        observed,
        summary: text.join("; "),
    }
}

#[cfg(test)]
#[path = "verify_tests.rs"]
mod tests;
