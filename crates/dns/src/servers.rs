//! Name servers, asked one after another in the order given. What is no answer (silence, SERVFAIL, REFUSED) goes on to the next
//! one; no two are asked at once, so no race decides what exists.
//!
//! They are asked without EDNS, as by most systems' own resolvers: what mail asks for fits into 512 octets, rarely needs TCP, and
//! a server that does not know EDNS costs nothing.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::RecordType;

use crate::address::DNS_PORT;
use crate::exchange::Question;
use crate::records::Dnssec;

/// How long one server is waited for, unless resolv.conf says otherwise: a resolver may need some seconds to find out.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);
/// Times that all servers are asked, unless resolv.conf says otherwise.
pub(crate) const ATTEMPTS: u32 = 2;
/// One question, over all servers and attempts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that kept silent is asked after the others for so long: else each question would wait for it first.
const SERVER_BACKOFF: Duration = Duration::from_secs(30);
/// "No such name" of a later server is not believed before an earlier one has failed for so long: they may know different names,
/// and a name server that is started again must not cost mail.
const DOWN_AFTER: Duration = Duration::from_secs(15 * 60);
/// Times that it must have failed meanwhile. Mail that waits for a name asks five times in the first quarter of an hour.
const DOWN_AFTER_FAILURES: u32 = 4;
/// Failures that are closer together are one.
const FAILURE_MERGE_WINDOW: Duration = Duration::from_secs(30);
/// Failures that are further apart have nothing to do with each other. Mail that waits for a name asks every hour at least.
const FAILURE_STREAK_GAP_MAX: Duration = Duration::from_secs(2 * 60 * 60);

/// See the module.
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
    /// When it last answered anything.
    last_response: Option<Instant>,
    /// None of its last answers was of use.
    failing: Option<FailureStreak>,
    /// It kept silent: until then the others come first.
    backoff_until: Option<Instant>,
}

/// Failures in a row.
#[derive(Clone, Copy, Debug)]
struct FailureStreak {
    since: Instant,
    last: Instant,
    times: u32,
}

impl FailureStreak {
    /// One more, after those `before`.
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

    /// Whether the server is out of order, and not only one of its answers was.
    fn is_lasting(self, now: Instant) -> bool {
        self.times >= DOWN_AFTER_FAILURES
            && now.saturating_duration_since(self.since) >= DOWN_AFTER
            && now.saturating_duration_since(self.last) < FAILURE_STREAK_GAP_MAX
    }
}

/// Why there is no answer that counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// No server answered at all.
    Silent,
    /// A server answered that it cannot or will not find out.
    Refused,
    /// One says that there is no such name, and one before it gave no answer.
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

/// A server as it is written: its port only where it is another one than usual.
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

    /// The first answer that counts: records, or that there are none.
    pub(crate) async fn ask(&self, query: &Query, dnssec: Dnssec) -> Result<Message, Failure> {
        let question = Question {
            query: query.clone(),
            recursive: true,
            dnssec,
        };
        // By place, what the server said last instead of an answer, and whether it said anything.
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

    /// Places in the order to ask: as given, but those that rest come last.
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

    /// Why "no such name" of the server at this place does not count yet.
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

/// What came instead of an answer.
#[derive(Clone, Debug)]
struct ServerError {
    /// The server said something.
    responded: bool,
    text: String,
}

impl Server {
    fn state(&self) -> MutexGuard<'_, ServerHealth> {
        // Plain times: a panic elsewhere cannot leave them half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
        // It may answer other questions meanwhile, and keep silent about this one.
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

/// The answer, when it says something of the name; else what it is.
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
    // An empty answer of one that neither knows the zone nor finds out is no "none"; but who asks for the servers of a name learns
    // that a zone above has them.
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

    /// A server that fails at these minutes: is it given up at the last one?
    fn is_given_up(minutes: &[u64]) -> bool {
        let begun = Instant::now();
        let at = |minute: &u64| begun + Duration::from_secs(minute * 60);
        let failures = minutes.iter().map(at);
        let failing = failures.fold(None, |before, at| Some(FailureStreak::after(before, at)));
        let last = minutes.last().map(at);
        failing.zip(last).is_some_and(|(f, now)| f.is_lasting(now))
    }

    /// One that had not known an answer hours ago, and now kept silent once, cost mail.
    #[test]
    fn server_is_down_only_after_sustained_failures() {
        for (minutes, given_up) in [
            (&[0][..], false),
            (&[0, 300], false),
            (&[0, 0, 0, 0, 20], false),
            (&[0, 1, 3, 7], false),
            // As mail is tried again.
            (&[0, 1, 3, 7, 15], true),
            (&[0, 1, 3, 7, 15, 31], true),
            (&[0, 1, 3, 7, 15, 140], false),
        ] {
            assert_eq!(is_given_up(minutes), given_up, "{minutes:?}");
        }
    }
}
