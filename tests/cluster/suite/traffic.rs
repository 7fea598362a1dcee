//! Background mail traffic for disruption tests. A client records which messages got 250, an
//! external next hop stores what it receives, and the two are compared at the end.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::kubernetes::{TEST_HOST_IP, TEST_HOST_IPV6};
use harness::process::client::SubmissionOutcome;
use harness::process::{
    FakeNextHop, FinalDotVerdict, LoadGenerator, MailWorkload, VerdictFn, check_delivery,
};
use harness::wait::{check_time_limit, hang_timeout};
use tokio::runtime::Runtime;

use crate::relay::Relay;
use crate::smtp;

/// Number of concurrent SMTP sessions.
const CONCURRENT_SMTP_SESSIONS: usize = 4;
/// Pause between messages in one session. Gives about 40 messages per second, which leaves capacity
/// on a two-core machine.
const PAUSE_BETWEEN_MESSAGES: Duration = Duration::from_millis(100);
/// Time after which an undelivered message counts as lost. Deferred mail is retried after five
/// minutes.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(400);

/// A continuous mail load through the relay, with its receiving server.
pub struct BackgroundMailTraffic<'a> {
    relay: &'a Relay<'a>,
    name: String,
    client: LoadGenerator,
    sink: FakeNextHop,
    runtime: Runtime,
}

impl<'a> BackgroundMailTraffic<'a> {
    /// Creates the domain `<name>.test`, routed to the test host, and starts sending once every
    /// edge accepts it.
    pub fn start(relay: &'a Relay<'a>, name: &str) -> Result<BackgroundMailTraffic<'a>> {
        BackgroundMailTraffic::start_with_verdicts(
            relay,
            name,
            Box::new(|_| FinalDotVerdict::Accept),
        )
    }

    /// Starts sending mail to the new domain `<name>.test`. `judge` decides the next hop's reply to
    /// each message.
    pub fn start_with_verdicts(
        relay: &'a Relay<'a>,
        name: &str,
        judge: VerdictFn,
    ) -> Result<BackgroundMailTraffic<'a>> {
        BackgroundMailTraffic::start_with_addresses_and_verdicts(
            relay,
            name,
            relay.edge_address()?,
            TEST_HOST_IP,
            judge,
        )
    }

    /// Like [`BackgroundMailTraffic::start`], with explicit edge and next hop addresses.
    pub fn start_with_addresses(
        relay: &'a Relay<'a>,
        name: &str,
        edge: SocketAddr,
        next_hop: IpAddr,
    ) -> Result<BackgroundMailTraffic<'a>> {
        BackgroundMailTraffic::start_with_addresses_and_verdicts(
            relay,
            name,
            edge,
            next_hop,
            Box::new(|_| FinalDotVerdict::Accept),
        )
    }

    fn start_with_addresses_and_verdicts(
        relay: &'a Relay<'a>,
        name: &str,
        edge: SocketAddr,
        next_hop: IpAddr,
        judge: VerdictFn,
    ) -> Result<BackgroundMailTraffic<'a>> {
        let runtime = Runtime::new()?;
        let sink = runtime.block_on(FakeNextHop::start_with_verdicts_at(next_hop, judge))?;
        let domain = format!("{name}.test");
        // Refer to the IPv6 next hop by name, so that the delivery nodes must look up an AAAA
        // record.
        let host = if next_hop == TEST_HOST_IPV6 {
            "host6.test".to_owned()
        } else {
            next_hop.to_string()
        };
        create_relay_domain_to_host(relay, name, &host, sink.port)?;
        let mut load = MailWorkload::new(u64::MAX, &[&domain]);
        load.connections = CONCURRENT_SMTP_SESSIONS;
        load.pause = PAUSE_BETWEEN_MESSAGES;
        let client = {
            let _inside = runtime.enter();
            LoadGenerator::start_with_addresses(vec![edge], load)
        };
        let traffic = BackgroundMailTraffic {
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
    pub fn acked_message_count(&self) -> u64 {
        self.client.attempt_log.acked_count()
    }

    /// Checks that every attempt so far got 250: none was deferred, and no connection broke.
    pub fn check_no_failures(&self) -> Result<()> {
        for attempt in self.client.attempt_log.attempts().values().flatten() {
            ensure!(attempt.outcome == SubmissionOutcome::Acked, "{attempt:?}");
        }
        Ok(())
    }

    /// Waits until `more` additional messages get 250.
    pub fn wait_for_acks(&self, more: u64) -> Result<()> {
        let count = self.acked_message_count() + more;
        self.runtime.block_on(self.client.wait_for_acks(count))
    }

    /// Stops sending, after every message in progress has got its 250.
    pub fn stop(&mut self) {
        self.runtime.block_on(self.client.stop());
    }

    /// Stops the traffic and checks it with [`BackgroundMailTraffic::verify_delivery`].
    pub fn stop_and_verify(mut self, max_gap: Duration) -> Result<()> {
        self.wait_for_acks(20)?;
        self.stop();
        self.verify_delivery(max_gap)
    }

    /// Checks that every acknowledged message arrives intact, with no unexplained duplicates and no
    /// permanent rejections. `max_gap` is the time limit between two 250 replies.
    pub fn verify_delivery(self, max_gap: Duration) -> Result<()> {
        let acked = self.acked_message_count();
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
        if let Some(fault) = tally.describe_violation() {
            bail!("{fault}");
        }
        let attempts = self.client.attempt_log.attempts();
        let ends = attempts.values().flatten().map(|attempt| attempt.ended);
        let (first, last) = (ends.clone().min(), ends.max());
        let (first, last) = first.zip(last).context("nothing was sent")?;
        let longest = self.client.attempt_log.longest_ack_gap(first, last);
        eprintln!("{}: {tally}; in {:?}", self.name, last - first);
        check_time_limit("the longest time without a 250", longest, max_gap)?;
        let delete = ["delete", "relaydomain", &self.name, "--ignore-not-found"];
        self.relay.kubectl(&delete).map(drop)
    }
}

/// Creates the domain `<name>.test`, routed to a port of the test host, and waits until every edge
/// accepts it.
pub fn create_relay_domain(relay: &Relay<'_>, name: &str, port: u16) -> Result<()> {
    create_relay_domain_to_host(relay, name, &TEST_HOST_IP.to_string(), port)
}

fn create_relay_domain_to_host(relay: &Relay<'_>, name: &str, host: &str, port: u16) -> Result<()> {
    relay.cluster.kubectl_apply(&format!(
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
    relay.poll_until_ok(&what, hang_timeout(), || {
        for pod in relay.pod_names("edgepool")? {
            let edge = relay.edge_pod_address(&pod)?;
            let answer = smtp::probe_rcpt_reply(edge, sender, recipient)?;
            ensure!(answer.starts_with("250"), "{pod}: {answer}");
        }
        Ok(())
    })
}
