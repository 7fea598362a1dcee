//! Background mail traffic for disruption tests. A client records which messages got 250, an
//! external next hop stores what it receives, and the two are compared at the end.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::kubernetes::{HOST, HOST_V6};
use harness::process::client::Outcome;
use harness::process::{Client, Load, Sink, Verdict, VerdictFn, check_delivery};
use tokio::runtime::Runtime;

use crate::relay::{Relay, SHORT_TIMEOUT, STARTUP_TIMEOUT};
use crate::smtp;

/// Number of concurrent SMTP sessions.
const SESSIONS: usize = 4;
/// Pause between messages in one session. Gives about 40 messages per second, which leaves capacity
/// on a two-core machine.
const PAUSE: Duration = Duration::from_millis(100);
/// Time after which an undelivered message counts as lost. Deferred mail is retried after five
/// minutes.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(400);

/// A continuous mail load through the relay, with its receiving server.
pub struct Traffic<'a> {
    relay: &'a Relay<'a>,
    name: String,
    client: Client,
    sink: Sink,
    runtime: Runtime,
}

impl<'a> Traffic<'a> {
    /// Creates the domain `<name>.test`, routed to the test host, and starts sending once every
    /// edge accepts it.
    pub fn start(relay: &'a Relay<'a>, name: &str) -> Result<Traffic<'a>> {
        Traffic::start_with_verdicts(relay, name, Box::new(|_| Verdict::Accept))
    }

    /// Like `start`, but `judge` decides the next hop's reply to each message.
    pub fn start_with_verdicts(
        relay: &'a Relay<'a>,
        name: &str,
        judge: VerdictFn,
    ) -> Result<Traffic<'a>> {
        Traffic::begin(relay, name, relay.edge_address()?, HOST, judge)
    }

    /// Like [`Traffic::start`], with explicit edge and next hop addresses.
    pub fn start_with_addresses(
        relay: &'a Relay<'a>,
        name: &str,
        edge: SocketAddr,
        next_hop: IpAddr,
    ) -> Result<Traffic<'a>> {
        Traffic::begin(relay, name, edge, next_hop, Box::new(|_| Verdict::Accept))
    }

    fn begin(
        relay: &'a Relay<'a>,
        name: &str,
        edge: SocketAddr,
        next_hop: IpAddr,
        judge: VerdictFn,
    ) -> Result<Traffic<'a>> {
        let runtime = Runtime::new()?;
        let sink = runtime.block_on(Sink::start_with_verdicts_at(next_hop, judge))?;
        let domain = format!("{name}.test");
        // Refer to the IPv6 next hop by name, so that the delivery nodes must look up an AAAA
        // record.
        let host = if next_hop == HOST_V6 {
            "host6.test".to_owned()
        } else {
            next_hop.to_string()
        };
        declare_domain_at(relay, name, &host, sink.port)?;
        let mut load = Load::new(u64::MAX, &[&domain]);
        load.connections = SESSIONS;
        load.pause = PAUSE;
        let client = {
            let _inside = runtime.enter();
            Client::start_at(vec![edge], load)
        };
        let traffic = Traffic {
            relay,
            name: name.to_owned(),
            client,
            sink,
            runtime,
        };
        traffic.wait_for_acks(20)?;
        Ok(traffic)
    }

    /// Returns the number of messages that got 250.
    pub fn acked(&self) -> u64 {
        self.client.attempt_log.acked()
    }

    /// Checks that every attempt so far got 250: none was deferred, and no connection broke.
    pub fn check_no_failures(&self) -> Result<()> {
        for attempt in self.client.attempt_log.attempts().values().flatten() {
            ensure!(attempt.outcome == Outcome::Acked, "{attempt:?}");
        }
        Ok(())
    }

    /// Waits until `more` additional messages get 250.
    pub fn wait_for_acks(&self, more: u64) -> Result<()> {
        let count = self.acked() + more;
        self.runtime
            .block_on(self.client.wait_for_acks(count, STARTUP_TIMEOUT))
    }

    /// Stops sending, after every message in progress has got its 250.
    pub fn stop(&mut self) {
        self.runtime.block_on(self.client.stop());
    }

    /// Stops the traffic and checks it with [`Traffic::verify_delivery`].
    pub fn stop_and_verify(mut self, max_gap: Duration) -> Result<()> {
        self.wait_for_acks(20)?;
        self.stop();
        self.verify_delivery(max_gap)
    }

    /// Checks that every acknowledged message arrives intact, with no unexplained duplicates and no
    /// permanent rejections. No gap between 250 replies may exceed `max_gap`.
    pub fn verify_delivery(self, max_gap: Duration) -> Result<()> {
        let acked = self.acked();
        let end = Instant::now() + DELIVERY_TIMEOUT;
        let tally = loop {
            let tally = check_delivery(&self.client, &[&self.sink], &[]);
            if tally.lost.is_empty() {
                break tally;
            }
            if Instant::now() > end {
                bail!(
                    "{} of {acked} messages did not arrive: {tally}",
                    tally.lost.len()
                );
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        if let Some(fault) = tally.violation() {
            bail!("{fault}");
        }
        let attempts = self.client.attempt_log.attempts();
        let ends = attempts.values().flatten().map(|attempt| attempt.ended);
        let (first, last) = (ends.clone().min(), ends.max());
        let (first, last) = first.zip(last).context("nothing was sent")?;
        let longest = self.client.attempt_log.longest_ack_gap(first, last);
        eprintln!(
            "{}: {tally}; in {:?}, the longest without a 250: {longest:?}",
            self.name,
            last - first
        );
        ensure!(
            longest <= max_gap,
            "for {longest:?} nothing was accepted, and {max_gap:?} is the most for this"
        );
        let delete = ["delete", "relaydomain", &self.name, "--ignore-not-found"];
        self.relay.kubectl(&delete).map(drop)
    }
}

/// Creates the domain `<name>.test`, routed to a port of the test host, and waits until every edge
/// accepts it.
pub fn declare_domain(relay: &Relay<'_>, name: &str, port: u16) -> Result<()> {
    declare_domain_at(relay, name, &HOST.to_string(), port)
}

fn declare_domain_at(relay: &Relay<'_>, name: &str, host: &str, port: u16) -> Result<()> {
    relay.cluster.apply(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: mail}}\nspec:\n  \
         domain: {name}.test\n  inbound: {{targets: [{{host: '{host}', port: {port}}}]}}\n"
    ))?;
    wait_until_accepted(relay, &format!("anybody@{name}.test"))
}

/// Waits until every edge accepts mail to `recipient` from an arbitrary sender.
pub fn wait_until_accepted(relay: &Relay<'_>, recipient: &str) -> Result<()> {
    wait_until_accepted_from(relay, "sender@origin.test", recipient)
}

/// Waits until every edge accepts mail from `sender` to `recipient`.
pub fn wait_until_accepted_from(relay: &Relay<'_>, sender: &str, recipient: &str) -> Result<()> {
    let what = format!("every edge takes mail from {sender} to {recipient}");
    relay.until(&what, SHORT_TIMEOUT, || {
        for pod in relay.pods("edgepool")? {
            let edge = relay.edge_pod_address(&pod)?;
            let answer = smtp::rcpt_reply(edge, sender, recipient)?;
            ensure!(answer.starts_with("250"), "{pod}: {answer}");
        }
        Ok(())
    })
}
