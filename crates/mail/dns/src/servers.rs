//! Queries name servers sequentially in the configured order, failing over on timeout, SERVFAIL or
//! REFUSED. Queries never run in parallel, so a race cannot decide whether a name exists.
//!
//! Like most system resolvers, this does not use EDNS. Mail lookups usually fit in 512 bytes and
//! rarely need TCP, and servers without EDNS support cause no delay.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::RecordType;
use parking_lot::{Mutex, MutexGuard};

use crate::address::DNS_PORT;
use crate::exchange::Question;
use crate::records::Dnssec;

/// Default timeout per server. A recursive resolver may need a few seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);
/// Default number of rounds over all servers.
pub(crate) const ATTEMPTS: u32 = 2;
/// Total timeout of a query, over all servers and attempts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an unresponsive server is queried last, so that not every query waits for it.
const SERVER_BACKOFF: Duration = Duration::from_secs(30);
/// How long an earlier server must have been failing before NXDOMAIN from a later one is trusted.
/// The servers may know different names, and a restart must not bounce mail.
const DOWN_AFTER: Duration = Duration::from_secs(15 * 60);
/// Minimum number of failures within that period. Deferred mail retries five times in its first 15
/// minutes.
const DOWN_AFTER_FAILURES: u32 = 4;
/// Failures closer together than this count as one.
const FAILURE_MERGE_WINDOW: Duration = Duration::from_secs(30);
/// Failures further apart than this start a new streak. Deferred mail retries at least hourly.
const FAILURE_STREAK_GAP_MAX: Duration = Duration::from_secs(2 * 60 * 60);

/// An ordered list of name servers with failover.
#[derive(Debug)]
pub(crate) struct Servers {
    all: Vec<Server>,
    timeout: Duration,
    attempts: u32,
}

#[derive(Debug)]
struct Server {
    address: SocketAddr,
    state: Mutex<ServerHealth>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ServerHealth {
    /// When the server last sent any response.
    last_response: Option<Instant>,
    /// The current streak of failures, if any.
    failing: Option<FailureStreak>,
    /// End of the backoff after a timeout. Until then the server is queried last.
    backoff_until: Option<Instant>,
}

/// A streak of consecutive failures.
#[derive(Clone, Copy, Debug)]
struct FailureStreak {
    since: Instant,
    last: Instant,
    times: u32,
}

impl FailureStreak {
    /// Returns the streak after another failure at `now`.
    fn after(before: Option<FailureStreak>, now: Instant) -> FailureStreak {
        let begins = FailureStreak {
            since: now,
            last: now,
            times: 1,
        };
        let Some(before) = before else { return begins };
        match now.saturating_duration_since(before.last) {
            apart if apart < FAILURE_MERGE_WINDOW => before,
            apart if apart < FAILURE_STREAK_GAP_MAX => FailureStreak {
                last: now,
                times: before.times.saturating_add(1),
                ..before
            },
            _ => begins,
        }
    }

    /// Returns whether the server has failed for long enough to count as down.
    fn is_lasting(self, now: Instant) -> bool {
        self.times >= DOWN_AFTER_FAILURES
            && now.saturating_duration_since(self.since) >= DOWN_AFTER
            && now.saturating_duration_since(self.last) < FAILURE_STREAK_GAP_MAX
    }
}

/// Why a query got no usable response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// No server answered at all.
    Silent,
    /// A server responded with an error, such as SERVFAIL or REFUSED.
    Refused,
    /// A server returned NXDOMAIN, but an earlier server failed.
    UnconfirmedNxDomain,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, text: impl Into<String>) -> Failure {
        let text = text.into();
        Failure { kind, text }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Formats a server address, omitting the default port.
struct DisplayAddress(SocketAddr);

impl fmt::Display for DisplayAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.port() {
            DNS_PORT => self.0.ip().fmt(f),
            _ => self.0.fmt(f),
        }
    }
}

impl fmt::Display for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, server) in self.all.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{}", DisplayAddress(server.address))?;
        }
        Ok(())
    }
}

impl Servers {
    pub(crate) fn new(addresses: &[SocketAddr], timeout: Duration, attempts: u32) -> Servers {
        let server = |address: &SocketAddr| Server {
            address: *address,
            state: Mutex::default(),
        };
        Servers {
            all: addresses.iter().map(server).collect(),
            timeout,
            attempts,
        }
    }

    /// Returns the first usable response, positive or negative.
    pub(crate) async fn ask(&self, query: &Query, dnssec: Dnssec) -> Result<Message, Failure> {
        let question = Question {
            query: query.clone(),
            recursive: true,
            dnssec,
        };
        // The last error of each server, by index.
        let mut failed: Vec<Option<ServerError>> = vec![None; self.all.len()];
        let asked = tokio::time::timeout(QUERY_TIMEOUT, self.ask_all(&question, &mut failed)).await;
        if let Ok(Some(answer)) = asked {
            return answer;
        }
        let result = failed.iter().flatten();
        let kind = match result.clone().any(|fault| fault.responded) {
            true => FailureKind::Refused,
            false => FailureKind::Silent,
        };
        let result: Vec<&str> = result.map(|fault| fault.text.as_str()).collect();
        let advice = match kind {
            FailureKind::Silent => "; see that they run, or name other name servers",
            _ => "",
        };
        Err(Failure::new(kind, result.join("; ") + advice))
    }

    async fn ask_all(
        &self,
        question: &Question,
        failed: &mut [Option<ServerError>],
    ) -> Option<Result<Message, Failure>> {
        for _ in 0..self.attempts {
            for index in self.order() {
                match self.all[index].ask(question, self.timeout).await {
                    Ok(answer) => {
                        let is_absence = answer.metadata.response_code == ResponseCode::NXDomain;
                        let unconfirmed_nxdomain = is_absence
                            .then(|| self.unconfirmed_nxdomain(index, failed))
                            .flatten();
                        return Some(unconfirmed_nxdomain.map_or(Ok(answer), Err));
                    }
                    Err(fault) => failed[index] = Some(fault),
                }
            }
        }
        None
    }

    /// Returns server indexes in query order: as configured, with servers in backoff last.
    fn order(&self) -> Vec<usize> {
        let now = Instant::now();
        let mut places: Vec<usize> = (0..self.all.len()).collect();
        places.sort_by_key(|index| {
            self.all[*index]
                .state()
                .backoff_until
                .is_some_and(|until| until > now)
        });
        places
    }

    /// Returns a failure if NXDOMAIN from the server at index `index` cannot be trusted yet.
    fn unconfirmed_nxdomain(
        &self,
        index: usize,
        failed: &[Option<ServerError>],
    ) -> Option<Failure> {
        let earlier = self.all[..index].iter().zip(failed);
        let mut in_doubt = earlier.filter(|(server, fault)| match server.state().failing {
            Some(failing) => !failing.is_lasting(Instant::now()),
            None => fault.is_some(),
        });
        let (first, fault) = in_doubt.next()?;
        let says = format!(
            "{} says that there is no such name",
            DisplayAddress(self.all[index].address)
        );
        let text = match fault {
            Some(fault) => format!(
                "{}; {says}, which counts when the first has failed for longer",
                fault.text
            ),
            None => format!(
                "{} did not answer lately; {says}, which counts when the first has failed for longer",
                DisplayAddress(first.address)
            ),
        };
        Some(Failure::new(FailureKind::UnconfirmedNxDomain, text))
    }
}

/// One server's failure to answer a query.
#[derive(Clone, Debug)]
struct ServerError {
    /// Whether the server responded at all.
    responded: bool,
    text: String,
}

impl Server {
    fn state(&self) -> MutexGuard<'_, ServerHealth> {
        // Poisoning is harmless: a panic cannot leave the timestamps inconsistent.
        self.state.lock()
    }

    async fn ask(&self, question: &Question, limit: Duration) -> Result<Message, ServerError> {
        let begun = Instant::now();
        let result = question.ask(self.address, false, limit).await;
        let mut state = self.state();
        let heard = result.is_ok();
        if heard {
            state.last_response = Some(Instant::now());
            state.backoff_until = None;
        }
        let kind = question.query.query_type();
        let text = match result.and_then(|answer| check_response(answer, kind)) {
            Ok(answer) => {
                state.failing = None;
                return Ok(answer);
            }
            Err(text) => format!("{} {text}", DisplayAddress(self.address)),
        };
        // Back off only if the server has not responded to any other query meanwhile.
        if state.last_response.is_none_or(|heard| heard < begun) {
            state.backoff_until = Some(Instant::now() + SERVER_BACKOFF);
        }
        if state.failing.is_none() {
            tracing::debug!(text, "a name server fails");
        }
        state.failing = Some(FailureStreak::after(state.failing, begun));
        Err(ServerError {
            responded: heard,
            text,
        })
    }
}

/// Returns the response if it is conclusive about the name, or else an error message.
fn check_response(answer: Message, kind: RecordType) -> Result<Message, String> {
    let metadata = &answer.metadata;
    match metadata.response_code {
        ResponseCode::NXDomain => return Ok(answer),
        ResponseCode::NoError => {}
        ResponseCode::ServFail => return Err("answers SERVFAIL: it cannot find out, often because the servers of the domain are out of order".into()),
        ResponseCode::Refused => {
            return Err("answers REFUSED: it does not serve this machine; name another name server".into());
        }
        other => return Err(format!("answers \"{other}\"")),
    }
    // An empty response from a server that is neither authoritative nor recursive does not prove
    // absence. NS queries are exempt, because the caller then tries the parent zone.
    let is_conclusive =
        metadata.authoritative || metadata.recursion_available || kind == RecordType::NS;
    let has_soa = answer
        .authorities
        .iter()
        .any(|record| record.record_type() == RecordType::SOA);
    match answer.answers.is_empty() && !is_conclusive && !has_soa {
        true => Err("is no resolver: it only names other servers".into()),
        false => Ok(answer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a server that fails at these minutes counts as down at the last one.
    fn is_given_up(minutes: &[u64]) -> bool {
        let begun = Instant::now();
        let at = |minute: &u64| begun + Duration::from_secs(minute * 60);
        let failures = minutes.iter().map(at);
        let failing = failures.fold(None, |before, at| Some(FailureStreak::after(before, at)));
        let last = minutes.last().map(at);
        failing.zip(last).is_some_and(|(f, now)| f.is_lasting(now))
    }

    /// One old failure plus one new timeout must not mark a server as down, or mail would bounce.
    #[test]
    fn server_is_down_only_after_sustained_failures() {
        for (minutes, given_up) in [
            (&[0][..], false),
            (&[0, 300], false),
            (&[0, 0, 0, 0, 20], false),
            (&[0, 1, 3, 7], false),
            // The retry schedule of deferred mail.
            (&[0, 1, 3, 7, 15], true),
            (&[0, 1, 3, 7, 15, 31], true),
            (&[0, 1, 3, 7, 15, 140], false),
        ] {
            assert_eq!(is_given_up(minutes), given_up, "{minutes:?}");
        }
    }
}
