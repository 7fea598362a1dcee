//! The quiet tenant. It sends at fixed times and on new connections, by every way in turn, and
//! receives mail. A wait counts from the time at which the message was due, so a stall is not
//! hidden by the messages that it delayed.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use harness::http::Request;
use serde_json::Value;

use super::connection::Connection;
use super::relay::{PROBE_PREFIX, Relay};
use super::way::{Mail, Way};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Threads that send probes. It has no factor in common with the number of ways.
const SENDERS: usize = 15;
const SOURCE: &str = "127.0.0.2";
/// The size of a message with attachments, in bytes.
const LARGE_BYTES: usize = 2 << 20;
/// A message that has not reached the next hop after this long has failed.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// What the quiet tenant saw.
#[derive(Default)]
pub struct Waits {
    /// The time until each message was accepted.
    pub accepted: Vec<Duration>,
    /// The time until each message reached the next hop.
    pub arrived: Vec<Duration>,
    pub failures: Vec<String>,
}

struct Probe {
    recipient: String,
    due: Instant,
    accepted: Result<Instant>,
}

/// Sends for `duration`, and waits for the mail to arrive.
pub fn measure(relay: &Relay, duration: Duration) -> Waits {
    let start = Instant::now();
    let count = duration.div_duration_f64(PROBE_INTERVAL) as usize;
    let mut waits = Waits::default();
    let probes: Vec<Probe> = thread::scope(|scope| {
        let senders: Vec<_> = (0..SENDERS)
            .map(|first| {
                let numbers = (first..count).step_by(SENDERS);
                scope.spawn(move || Vec::from_iter(numbers.map(|n| probe(relay, start, n))))
            })
            .collect();
        while start.elapsed() < duration {
            let failure = send_large_and_look_up(relay).err();
            waits.failures.extend(failure.map(|it| format!("{it:#}")));
            thread::sleep(Duration::from_secs(1));
        }
        let probes = senders.into_iter().map(|it| it.join());
        probes
            .flat_map(|it| it.expect("no sender panics"))
            .collect()
    });
    for probe in probes {
        let waited = |at: Instant| at.saturating_duration_since(probe.due);
        match &probe.accepted {
            Ok(at) => waits.accepted.push(waited(*at)),
            Err(error) => {
                waits.failures.push(format!("{error:#}"));
                continue;
            }
        }
        let arrival = || relay.arrivals.lock().get(&probe.recipient).copied();
        while arrival().is_none() && probe.due.elapsed() < ARRIVAL_TIMEOUT {
            thread::sleep(PROBE_INTERVAL);
        }
        match arrival() {
            Some(at) => waits.arrived.push(waited(at)),
            None => waits.failures.push("a message did not arrive".to_owned()),
        }
    }
    waits
}

/// Sends the message with this number at its time. After each way has had a turn, a stranger sends
/// one to the tenant's domain.
fn probe(relay: &Relay, start: Instant, number: usize) -> Probe {
    let ways = Way::value_variants();
    let way = ways.get(number % (ways.len() + 1)).copied();
    let domain = if way.is_some() { "else" } else { "quiet" };
    let recipient = format!("{PROBE_PREFIX}{number}@{domain}.test");
    let mail = Mail::to(recipient.clone());
    let submission = way.unwrap_or(Way::Smtp).encode(&relay.quiet, mail);
    let due = start + PROBE_INTERVAL * number as u32;
    thread::sleep(due.saturating_duration_since(Instant::now()));
    let connection = match way {
        Some(way) => Connection::open(relay.ports, way, &relay.quiet, SOURCE),
        None => Connection::open_smtp(relay.ports.inbound, SOURCE),
    };
    let answer = connection.and_then(|mut it| it.submit(&submission));
    Probe {
        recipient,
        due,
        accepted: answer.map(|_| Instant::now()),
    }
}

/// Uses what the probes do not: the memory for large requests, and the searches. This is not timed.
pub fn send_large_and_look_up(relay: &Relay) -> Result<()> {
    let mail = Mail {
        bytes: LARGE_BYTES,
        ..Mail::to_many(1)
    };
    let submit = |way: Way| {
        Connection::open(relay.ports, way, &relay.quiet, SOURCE)?
            .submit(&way.encode(&relay.quiet, mail.clone()))
    };
    submit(Way::Smtp)?;
    let answer: Value = serde_json::from_str(&submit(Way::Json)?)?;
    let target = format!("/v1/messages/{}", answer["id"].as_str().unwrap_or_default());
    let request = relay.quiet.authorize(Request::new("GET", &target));
    let response = request.send_from(SOURCE, relay.ports.http)?;
    ensure!(response.is_success(), "a look-up got {}", response.body);
    Ok(())
}
