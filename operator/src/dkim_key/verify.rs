//! Whether a key's record is there, as its domain's servers say: what no server denies and not all confirm is unknown.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use dns::{AuthoritativeResolver, TxtAnswer};
use resource::dkim::{Comparison, PublicKey};
use resource::{DnsState, KeyCheck};

use key_lifecycle::RecordStatus;
use tokio::time::Instant;

use crate::conditions::escape;

/// The time for all queries about one record. A dead server costs a few seconds for each address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Servers that are named in a text for people.
const NAMED_MAX: usize = 4;
/// Texts of a record that are shown, and bytes of each.
const SHOWN_LIMITS: (usize, usize) = (4, 512);

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordCheck {
    /// As the life of keys takes it.
    pub record: RecordStatus,
    /// As the domain's status shows it.
    pub state: DnsState,
    /// The same when the record should say that the key is not valid any more.
    pub revoked: DnsState,
    /// Time to live, seconds.
    pub ttl: Option<u32>,
    /// What stands there.
    pub observed: Vec<String>,
    /// For people.
    pub text: String,
}

/// Looks.
pub async fn check_record(
    authorities: &AuthoritativeResolver,
    check: KeyCheck,
    name: &str,
    key: &PublicKey,
) -> RecordCheck {
    match check {
        KeyCheck::Authoritative => {
            let responses = tokio::time::timeout(LOOKUP_TIMEOUT, authorities.txt(name)).await;
            let late = |_| {
                let reason = format!("not finished within {} s", LOOKUP_TIMEOUT.as_secs());
                vec![("the lookup".into(), TxtAnswer::TempFail(reason))]
            };
            evaluate_responses(key, &responses.unwrap_or_else(late))
        }
        KeyCheck::Resolver => {
            let responses = authorities.txt_by_resolver(name).await;
            evaluate_responses(key, &[("the resolver".into(), responses)])
        }
        KeyCheck::None => RecordCheck {
            record: RecordStatus::Present,
            state: DnsState::Unknown,
            revoked: DnsState::Unknown,
            ttl: None,
            observed: Vec::new(),
            text: "not looked for: dns.keyCheck of the RelayCluster is None".into(),
        },
    }
}

/// Records that are remembered: two keys twice of five thousand domains. Beyond that the old ones are asked for again.
const CACHE_ENTRIES_MAX: usize = 20_000;

/// The last look at each record, so that what wakes a controller is not a question to the DNS each time.
#[derive(Debug, Default)]
pub struct RecordCheckCache(Mutex<HashMap<String, CachedCheck>>);

#[derive(Debug)]
struct CachedCheck {
    when: Instant,
    key: PublicKey,
    check: KeyCheck,
    found: RecordCheck,
}

impl RecordCheckCache {
    /// What was found, if that was not longer ago and with the same question.
    pub(super) fn recent(
        &self,
        name: &str,
        key: &PublicKey,
        check: KeyCheck,
        age: Duration,
    ) -> Option<RecordCheck> {
        let looks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let look = looks.get(name)?;
        let good = look.when.elapsed() < age && look.key == *key && look.check == check;
        good.then(|| look.found.clone())
    }

    /// Remembers what was found just now.
    pub(super) fn insert(&self, name: String, key: PublicKey, check: KeyCheck, found: RecordCheck) {
        let mut looks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if looks.len() >= CACHE_ENTRIES_MAX {
            looks.clear();
        }
        let when = Instant::now();
        looks.insert(
            name,
            CachedCheck {
                when,
                key,
                check,
                found,
            },
        );
    }
}

/// Judges what each server said.
pub fn evaluate_responses(key: &PublicKey, responses: &[(String, TxtAnswer)]) -> RecordCheck {
    let mut observed: Vec<String> = Vec::new();
    let mut ttl: Option<u32> = None;
    let (mut same, mut revoked, mut other, mut missing, mut silent) =
        (vec![], vec![], vec![], vec![], vec![]);
    for (server, answer) in responses {
        match answer {
            TxtAnswer::Found { texts, ttl: own } => {
                ttl = Some(ttl.map_or(*own, |ttl| ttl.max(*own)));
                for text in texts {
                    let shown = escape(text, SHOWN_LIMITS.1);
                    if observed.len() < SHOWN_LIMITS.0 && !observed.contains(&shown) {
                        observed.push(shown);
                    }
                }
                // Several records at one selector are undefined (RFC 6376 section 3.6.2.2).
                match texts.as_slice() {
                    [text] => match key.compare(text) {
                        Comparison::Same => same.push(server.clone()),
                        Comparison::Revoked => revoked.push(server.clone()),
                        Comparison::Other => other.push(server.clone()),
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
        (true, _) => RecordStatus::Present,
        (_, true) => RecordStatus::Absent,
        _ => RecordStatus::Unknown,
    };
    let state = match record {
        RecordStatus::Present => DnsState::Present,
        RecordStatus::Unknown => DnsState::Unknown,
        RecordStatus::Absent if other.is_empty() && revoked.is_empty() => DnsState::Missing,
        RecordStatus::Absent => DnsState::Mismatch,
    };
    let void = match () {
        () if !same.is_empty() || !other.is_empty() => DnsState::Mismatch,
        () if !silent.is_empty() || responses.is_empty() => DnsState::Unknown,
        () if !revoked.is_empty() => DnsState::Present,
        () => DnsState::Missing,
    };
    let mut text = Vec::new();
    for (servers, what) in [
        (&same, "has it"),
        (&missing, "has no such record"),
        (&revoked, "says that the key is not valid"),
        (&other, "has another record, or several"),
        (&silent, "gave no answer that counts"),
    ] {
        text.extend(
            servers
                .iter()
                .take(NAMED_MAX)
                .map(|server| format!("{server} {what}")),
        );
    }
    RecordCheck {
        record,
        state,
        revoked: void,
        ttl,
        observed,
        text: text.join("; "),
    }
}

#[cfg(test)]
#[path = "verify_tests.rs"]
mod tests;
