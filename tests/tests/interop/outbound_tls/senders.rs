//! The two senders under comparison: `postroad up`, and a Postfix with DANE and
//! `postfix-mta-sts-resolver`.

use std::fs;

use anyhow::{Context, Result};
use harness::child::{Process, run, start_with_log_file};
use harness::postfix::{Postfix, PostfixConfig};
use harness::relay::Relay;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;
use serde_json::Value;

use super::TlsTestCase;
use super::internet::{IsolatedTestNetwork, UNBOUND_IP};
use crate::world::{new_relay, relay_domain_yaml};

/// Default address of `postfix-mta-sts-resolver`.
const MTA_STS_RESOLVER_ADDRESS: &str = "127.0.0.1:8461";

#[derive(Clone, Copy, Debug)]
pub enum SendingMta {
    Postroad,
    Postfix,
}

impl SendingMta {
    pub const BOTH: [SendingMta; 2] = [SendingMta::Postroad, SendingMta::Postfix];

    fn listen_address(self) -> &'static str {
        match self {
            SendingMta::Postroad => "127.0.0.1:2525",
            SendingMta::Postfix => "127.0.0.1:2526",
        }
    }
}

/// A sender's first delivery attempt, parsed from its log.
#[derive(Debug)]
pub struct LoggedDeliveryAttempt {
    /// `true` if delivered, `false` if deferred.
    pub is_delivered: bool,
    pub is_verified: bool,
    pub reply: String,
}

pub struct SendingServers {
    postfix: Postfix,
    _others: [Process; 2],
    pub relay: Relay,
}

impl SendingServers {
    pub fn start(internet: &IsolatedTestNetwork) -> Result<SendingServers> {
        let (dir, ca) = (internet.file_path(""), internet.file_path("ca.pem"));
        let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
                    spec: {dane: TrustResolver}\n";
        let origin = relay_domain_yaml("origin.test", "127.0.0.1:26", "networks: [127.0.0.0/8]");
        let mut relay = new_relay(UNBOUND_IP)?;
        relay.launcher = internet.command_in_network(relay.launcher.get_program());
        relay.write_file("all.yaml", pool.to_owned() + &origin)?;
        let listen = SendingMta::Postroad.listen_address();
        let flags = [
            "--listen",
            listen,
            "--log-format",
            "json",
            "--tls-ca",
            "ca.pem",
        ];
        fs::write(
            internet.file_path("resolver.yml"),
            "cache: {type: internal}\n",
        )?;
        let mut resolver = internet.command_in_network("mta-sts-daemon");
        resolver
            .args(["-c", "resolver.yml"])
            .env("SSL_CERT_FILE", &ca)
            .env_remove("https_proxy")
            .env_remove("HTTPS_PROXY");
        let others = [
            relay.start(&flags)?,
            start_with_log_file(&dir, "resolver", &mut resolver)?,
        ];
        let mut setup = PostfixConfig::new(SendingMta::Postfix.listen_address())
            .with_parameter("myhostname", "sender.test")
            .with_parameter("inet_interfaces", "127.0.0.1")
            .with_parameter("smtpd_relay_restrictions", "permit_mynetworks, reject")
            .with_parameter("disable_dns_lookups", "no")
            .with_parameter("smtp_dns_support_level", "dnssec")
            .with_parameter("dnssec_probe", "")
            .with_parameter("smtp_tls_security_level", "dane")
            .with_parameter(
                "smtp_tls_policy_maps",
                &format!("socketmap:inet:{MTA_STS_RESOLVER_ADDRESS}:postfix"),
            )
            .with_parameter("smtp_tls_CAfile", &ca.to_string_lossy())
            .with_parameter("smtp_tls_loglevel", "1");
        setup.log = true;
        let postfix = Postfix::start(&internet.file_path("sender"), &setup, |name| {
            internet.command_in_network(name)
        })?;
        internet.wait_for_listener(MTA_STS_RESOLVER_ADDRESS)?;

        Ok(SendingServers {
            postfix,
            _others: others,
            relay,
        })
    }

    /// Submits one message per case to each sender.
    pub fn submit_test_messages(
        &self,
        internet: &IsolatedTestNetwork,
        cases: &[TlsTestCase],
    ) -> Result<()> {
        internet.network.run_inside(|| {
            for sender in SendingMta::BOTH {
                poll_until(|| SmtpSession::open(sender.listen_address()).is_ok());
                let mut dialogue = SmtpSession::open(sender.listen_address())?;
                dialogue.expect("EHLO client.test", 250)?;
                for case in cases {
                    dialogue.expect("MAIL FROM:<sender@origin.test>", 250)?;
                    let to = format!("RCPT TO:<{}@{}>", case.mailbox_name(sender), case.domain);
                    dialogue.expect(&to, 250)?;
                    dialogue.send_content(b"From: sender@origin.test\nSubject: TLS\n\ntext\n")?;
                }
            }
            Ok(())
        })?
    }

    /// Waits until `sender` has logged its first delivery attempt for `case`, and returns it.
    pub fn wait_for_first_attempt(
        &self,
        sender: SendingMta,
        case: &TlsTestCase,
    ) -> Result<LoggedDeliveryAttempt> {
        let to = format!("{}@{}", case.mailbox_name(sender), case.domain);
        let find = || match sender {
            SendingMta::Postroad => self.find_attempt_in_postroad_log(&to),
            SendingMta::Postfix => self.find_attempt_in_postfix_log(&to, &case.host),
        };
        poll_until(|| find().is_some());
        find().with_context(|| format!("mail to {to} was neither delivered nor deferred"))
    }

    fn find_attempt_in_postroad_log(&self, to: &str) -> Option<LoggedDeliveryAttempt> {
        let log = self.relay.read_log();
        let mut events = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let event = events.find(|event| {
            event["to"] == to && (event["message"] == "delivered" || event["message"] == "deferred")
        })?;
        Some(LoggedDeliveryAttempt {
            is_delivered: event["message"] == "delivered",
            is_verified: event["tls"].as_str()?.contains("certificate checked"),
            reply: event["reply"].as_str()?.to_owned(),
        })
    }

    fn find_attempt_in_postfix_log(&self, to: &str, host: &str) -> Option<LoggedDeliveryAttempt> {
        let log = self.postfix.read_log();
        let line = log
            .lines()
            .find(|line| line.contains(&format!("to=<{to}>")))?;
        let (_, status) = line.split_once("status=")?;
        let is_sent = status.starts_with("sent");
        (is_sent || status.starts_with("deferred")).then(|| LoggedDeliveryAttempt {
            is_delivered: is_sent,
            is_verified: log.contains(&format!("Verified TLS connection established to {host}[")),
            reply: status.to_owned(),
        })
    }

    /// Runs `posttls-finger` on a case's domain and returns its finding.
    pub fn run_posttls_finger(
        &self,
        internet: &IsolatedTestNetwork,
        case: &TlsTestCase,
    ) -> Result<&'static str> {
        let script = "posttls-finger -l dane -L summary \"$0\" 2>&1; true";
        let mut command = internet.command_in_network("sh");
        command.env("MAIL_CONFIG", internet.file_path("sender/etc"));
        let output = run(command.args(["-c", script, &case.domain]))?;
        let findings = [
            ("Verified TLS connection", "verified"),
            ("TLS connection established", "not verified"),
            ("TLSA lookup error", "lookup error"),
            ("< 221 ", "no TLS"),
        ];
        let found = findings.iter().find(|(words, _)| output.contains(words));
        Ok(found
            .with_context(|| format!("posttls-finger says:\n{output}"))?
            .1)
    }
}
