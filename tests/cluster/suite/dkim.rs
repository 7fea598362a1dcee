//! DKIM test helpers. A Knot server outside the cluster publishes the domain's records, and dkimpy,
//! an independent implementation, verifies the signatures.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::ExternalMailServer;
use harness::wait::hang_timeout;
use serde_json::{Value, json};

use crate::operator;
use crate::relay::{MAIL_NAMESPACE, Relay};
use crate::smtp;
use crate::traffic::wait_until_accepted_from;

use test_support::knot;

pub use knot::Knot;

/// Address of the external name server to which CoreDNS forwards `signed.test` and `example.com`
/// (see `tests/cluster/up`).
pub const NAME_SERVER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 30, 0, 9));
/// Annotation that speeds up the operator's clock 600 times, so that a one-hour waiting period in
/// the DKIM key lifecycle takes six seconds.
pub const FAST_CLOCK_ANNOTATION: (&str, &str) = ("postroad.dev/test-clock-divisor", "600");
/// CoreDNS forwards this domain and its subdomains to the external name server.
pub const TEST_DNS_ZONE: &str = "signed.test";
/// The network from which the test host submits mail.
pub const TEST_HOST_CIDR: &str = "172.30.255.0/30";
/// Start of the Python scripts, whose first argument is the name server's address. Knot does not
/// follow a CNAME into another zone, so `texts` does.
const RESOLVER_SCRIPT: &str = r#"
import dkim, dns.resolver, sys
resolver = dns.resolver.Resolver(configure=False)
resolver.nameservers = [sys.argv[1]]
def texts(name):
    answer = resolver.resolve(name, "TXT", raise_on_no_answer=False)
    if answer.rrset is None and answer.canonical_name != answer.qname:
        return texts(answer.canonical_name)
    return [b"".join(record.strings) for record in answer.rrset or []]
"#;
/// Reads messages that are separated by NUL, and prints the message's index, the selector, the
/// domain and the verification result of each DKIM signature.
const VERIFIER_SCRIPT: &str = r#"
def txt(name, timeout=5):
    [text] = texts(name.decode())
    return text
for number, text in enumerate(sys.stdin.buffer.read().split(b"\0")):
    message = dkim.DKIM(text)
    count = sum(name.lower() == b"dkim-signature" for name, _ in message.headers)
    for index in range(count):
        good = message.verify(index, dnsfunc=txt)
        print(number, message.selector.decode(), message.domain.decode(), good)
"#;

/// A domain whose mail is signed.
pub struct SigningTestDomain<'a> {
    /// The relay under test.
    pub relay: &'a Relay<'a>,
    /// The external mail server that receives the domain's messages.
    pub external_server: &'a ExternalMailServer,
    /// Name of the domain's RelayDomain resource.
    pub resource_name: &'a str,
    /// The DNS name.
    pub name: &'a str,
}

/// Runs a key lifecycle test with the operator's accelerated clock. The zone is served without keys
/// at first. Each test uses its own zone, because queued mail keeps the keys of a deleted domain
/// alive.
pub fn with_fast_clock(
    object: &str,
    test: impl FnOnce(&SigningTestDomain<'_>, &mut Knot) -> Result<()>,
) {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        operator::restart_with_env(&relay, operator::ENABLE_TEST_CLOCK_ENV)?;
        let world = ExternalMailServer::start()?;
        let name = format!("{object}.{TEST_DNS_ZONE}");
        let domain = SigningTestDomain {
            relay: &relay,
            external_server: &world,
            resource_name: object,
            name: &name,
        };
        let mut server = domain.start_name_server();
        test(&domain, &mut server)
    });
}

impl SigningTestDomain<'_> {
    /// Deletes key Secrets left by an earlier run, which the operator would otherwise adopt.
    pub fn delete_old_keys(&self) -> Result<()> {
        let label = format!("postroad.dev/relay-domain={}", self.resource_name);
        let delete = ["delete", "secrets", "-l", &label];
        self.relay.kubectl(&delete).map(drop)
    }

    /// Applies the RelayDomain with this `outbound.dkim` and the accelerated clock. Waits until
    /// every edge accepts its mail from the test host.
    pub fn apply_relay_domain(&self, dkim: &Value) -> Result<()> {
        let relay = self.relay;
        relay.patch_spec(
            "relaycluster",
            &json!({"access": {"networks": [TEST_HOST_CIDR]}}),
        )?;
        let domain = json!({
            "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayDomain",
            "metadata": {"name": self.resource_name, "namespace": "mail", "annotations": {FAST_CLOCK_ANNOTATION.0: FAST_CLOCK_ANNOTATION.1}},
            "spec": {"domain": self.name, "outbound": {"networks": [TEST_HOST_CIDR], "dkim": dkim}},
        });
        relay.cluster.kubectl_apply(&domain.to_string())?;
        wait_until_accepted_from(relay, &format!("alice@{}", self.name), "anna@world.test")
    }

    /// Starts a name server for the domain's zone, without DKIM records.
    pub fn start_name_server(&self) -> Knot {
        let zone = self.zone_file_text(&[]);
        let zones = [(self.name, zone.as_str())];
        knot::Knot::start_with_command(NAME_SERVER_IP, 53, &zones, |program| {
            self.external_server.command_in_netns(program)
        })
    }

    /// Replaces the zone's TXT records with `records`.
    pub fn publish_txt_records(&self, server: &mut Knot, records: &[(String, String)]) {
        server.replace_zone(self.name, &self.zone_file_text(records));
    }

    /// Returns the zone file with these records. TXT values are split into strings of at most 255
    /// bytes.
    fn zone_file_text(&self, records: &[(String, String)]) -> String {
        let mut text = format!("@ 60 NS ns1\nns1 A {NAME_SERVER_IP}\nmx 5 A {NAME_SERVER_IP}\n");
        for (name, value) in records {
            let value: Vec<char> = value.chars().collect();
            let parts = value
                .chunks(255)
                .map(|part| format!(" \"{}\"", part.iter().collect::<String>()));
            text.push_str(&format!("{name}. 60 TXT{}\n", parts.collect::<String>()));
        }
        text
    }

    fn kubectl_resource_ref(&self) -> String {
        format!("relaydomain/{}", self.resource_name)
    }

    /// Waits until the status lists `count` DKIM records to publish, and returns their names and
    /// values.
    pub fn wait_for_records(&self, count: usize) -> Result<Vec<(String, String)>> {
        self.wait_for_records_in(MAIL_NAMESPACE, count)
    }

    /// Like `wait_for_records`, for a RelayDomain in `namespace`.
    pub fn wait_for_records_in(
        &self,
        namespace: &str,
        count: usize,
    ) -> Result<Vec<(String, String)>> {
        self.relay
            .poll_until_ok("keys are made", hang_timeout(), || {
                let reference = self.kubectl_resource_ref();
                let status = ["-n", namespace, "get", &reference, "-o", "json"];
                let object: Value = serde_json::from_str(&self.relay.cluster.kubectl(&status)?)?;
                let all = object["status"]["dnsRecords"].as_array();
                let keys = all
                    .into_iter()
                    .flatten()
                    .filter(|one| one["purpose"] == "DKIM");
                let text = |value: &Value| value.as_str().map(str::to_owned);
                let found: Vec<(String, String)> = keys
                    .filter_map(|one| text(&one["name"]).zip(text(&one["values"][0])))
                    .collect();
                ensure!(found.len() == count, "{found:?}");
                Ok(found)
            })
    }

    /// Waits until the active selectors satisfy the predicate, and returns them.
    pub fn wait_for_selectors(
        &self,
        what: &str,
        predicate: impl Fn(&BTreeSet<String>) -> bool,
    ) -> Result<BTreeSet<String>> {
        self.relay.poll_until_ok(what, hang_timeout(), || {
            let path = "{.status.activeSelectors[*]}";
            let active = self
                .relay
                .get_jsonpath(&self.kubectl_resource_ref(), path)?;
            let active: BTreeSet<String> = active.split_whitespace().map(str::to_owned).collect();
            ensure!(predicate(&active), "{active:?}");
            Ok(active)
        })
    }

    /// Sends a message to an external user, verifies all its signatures and returns their
    /// selectors.
    pub fn send_and_verify(&self, user: &str) -> Result<BTreeSet<String>> {
        self.send_message_to(user)?;
        self.verify_last_message(user, 1)
    }

    /// Sends a message from the domain to an external user.
    pub fn send_message_to(&self, user: &str) -> Result<()> {
        let pods = self.relay.pod_names("edgepool")?;
        let edge = self
            .relay
            .edge_pod_address(pods.first().context("no edge")?)?;
        let (from, to) = (format!("alice@{}", self.name), format!("{user}@world.test"));
        let message = format!("From: {from}\r\nTo: {to}\r\nSubject: signed?\r\n\r\nOne line.");
        let answer = smtp::send_message(edge, &from, &to, &message)?;
        ensure!(answer.starts_with("250"), "{answer}");
        Ok(())
    }

    /// Waits until the external user has `messages` messages. Verifies all signatures of the last
    /// one and returns their selectors.
    pub fn verify_last_message(&self, user: &str, messages: usize) -> Result<BTreeSet<String>> {
        let message = self.external_server.wait_for_messages(user, messages)?;
        let last = &message[messages.saturating_sub(1)..];
        self.verify_messages(last)?.pop().context("no message")
    }

    /// Verifies all signatures of the messages, and returns the selectors of each message.
    pub fn verify_messages(&self, messages: &[String]) -> Result<Vec<BTreeSet<String>>> {
        let mut verifier = python_command(VERIFIER_SCRIPT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut input = verifier.stdin.take().context("it is piped")?;
        input.write_all(messages.join("\0").as_bytes())?;
        drop(input);
        let output = verifier.wait_with_output()?;
        ensure!(
            output.status.success(),
            "cannot verify one of these:\n{}",
            messages.join("\n")
        );
        let mut selectors = vec![BTreeSet::new(); messages.len()];
        for line in String::from_utf8(output.stdout)?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let number: usize = words[0].parse()?;
            let message = &messages[number];
            ensure!(words[2..] == [self.name, "True"], "{line}:\n{message}");
            selectors[number].insert(words[1].to_owned());
        }
        Ok(selectors)
    }

    /// Returns the TXT records of a name, following CNAMEs.
    pub fn resolve_txt(&self, name: &str) -> Result<Vec<String>> {
        let script = "for text in texts(sys.argv[2]): print(text.decode())";
        let output = run(python_command(script).arg(name))?;
        Ok(output.lines().map(str::to_owned).collect())
    }

    /// Returns the target of a name's CNAME. Fails if it has none.
    pub fn resolve_cname(&self, name: &str) -> Result<String> {
        let script = "print(resolver.resolve(sys.argv[2], 'CNAME')[0].target)";
        let output = run(python_command(script).arg(name))?;
        Ok(output.trim().trim_end_matches('.').to_owned())
    }
}

fn python_command(script: &str) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", &format!("{RESOLVER_SCRIPT}{script}")]);
    command.arg(NAME_SERVER_IP.to_string());
    command
}
