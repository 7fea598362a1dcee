//! The two senders under comparison: `postroad up`, and a Postfix with DANE and
//! `postfix-mta-sts-resolver`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use harness::child::{Process, run};
use harness::postfix::{Postfix, PostfixConfig};
use harness::process::node::program;
use harness::program::start;
use serde_json::Value;

use super::Case;
use super::internet::{Internet, UNBOUND};
use crate::world::{domain, poll_until};
use crate::{ARRIVAL_TIMEOUT, SmtpSession};

/// Default address of `postfix-mta-sts-resolver`.
const RESOLVER: &str = "127.0.0.1:8461";

#[derive(Clone, Copy, Debug)]
pub enum Sender {
    Postroad,
    Postfix,
}

impl Sender {
    pub const BOTH: [Sender; 2] = [Sender::Postroad, Sender::Postfix];

    fn address(self) -> &'static str {
        match self {
            Sender::Postroad => "127.0.0.1:2525",
            Sender::Postfix => "127.0.0.1:2526",
        }
    }
}

/// A sender's first delivery attempt, parsed from its log.
#[derive(Debug)]
pub struct Attempt {
    /// `true` if delivered, `false` if deferred.
    pub is_delivered: bool,
    pub is_verified: bool,
    pub reply: String,
}

pub struct Senders {
    postfix: Postfix,
    _others: [Process; 2],
    our_log: PathBuf,
}

impl Senders {
    pub fn start(internet: &Internet) -> Result<Senders> {
        let (dir, ca) = (internet.path(""), internet.path("ca.pem"));
        let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
                    spec: {dane: TrustResolver}\n";
        let origin = domain("origin.test", "127.0.0.1:26", "networks: [127.0.0.0/8]");
        fs::create_dir(internet.path("files"))?;
        fs::write(internet.path("files/all.yaml"), pool.to_owned() + &origin)?;
        let mut up = internet.command(std::path::absolute(program()?)?);
        up.args(["up", "--listen", Sender::Postroad.address()])
            .args(["--admin-listen", "off", "--log-format", "json"])
            .args(["--hostname", "postroad.test", "--disk-bytes", "4GiB"])
            .args(["--resolver", UNBOUND, "--tls-ca", "ca.pem", "-f", "files"]);
        fs::write(internet.path("resolver.yml"), "cache: {type: internal}\n")?;
        let mut resolver = internet.command("mta-sts-daemon");
        resolver
            .args(["-c", "resolver.yml"])
            .env("SSL_CERT_FILE", &ca)
            .env_remove("https_proxy")
            .env_remove("HTTPS_PROXY");
        let others = [
            start(&dir, "up", &mut up)?,
            start(&dir, "resolver", &mut resolver)?,
        ];
        let mut setup = PostfixConfig::new(Sender::Postfix.address())
            .set("myhostname", "sender.test")
            .set("inet_interfaces", "127.0.0.1")
            .set("smtpd_relay_restrictions", "permit_mynetworks, reject")
            .set("disable_dns_lookups", "no")
            .set("smtp_dns_support_level", "dnssec")
            .set("dnssec_probe", "")
            .set("smtp_tls_security_level", "dane")
            .set(
                "smtp_tls_policy_maps",
                &format!("socketmap:inet:{RESOLVER}:postfix"),
            )
            .set("smtp_tls_CAfile", &ca.to_string_lossy())
            .set("smtp_tls_loglevel", "1");
        setup.log = true;
        let postfix = Postfix::start(&internet.path("sender"), &setup, |name| {
            internet.command(name)
        })?;
        internet.wait_for_listener(RESOLVER)?;
        internet.wait_for_listener(Sender::Postroad.address())?;
        Ok(Senders {
            postfix,
            _others: others,
            our_log: internet.path("up.log"),
        })
    }

    /// Submits one message per case to each sender.
    pub fn send(&self, internet: &Internet, cases: &[Case]) -> Result<()> {
        internet.network.enter(|| {
            for sender in Sender::BOTH {
                poll_until(ARRIVAL_TIMEOUT, || {
                    SmtpSession::open(sender.address()).is_ok()
                });
                let mut dialogue = SmtpSession::open(sender.address())?;
                dialogue.expect("EHLO client.test", 250)?;
                for case in cases {
                    dialogue.expect("MAIL FROM:<sender@origin.test>", 250)?;
                    let to = format!("RCPT TO:<{}@{}>", case.user(sender), case.domain);
                    dialogue.expect(&to, 250)?;
                    dialogue.send_content(b"From: sender@origin.test\nSubject: TLS\n\ntext\n")?;
                }
            }
            Ok(())
        })?
    }

    /// Waits until `sender` has logged its first delivery attempt for `case`, and returns it.
    pub fn attempt(&self, sender: Sender, case: &Case) -> Result<Attempt> {
        let to = format!("{}@{}", case.user(sender), case.domain);
        let find = || match sender {
            Sender::Postroad => self.postroad_attempt(&to),
            Sender::Postfix => self.postfix_attempt(&to, &case.host),
        };
        poll_until(ARRIVAL_TIMEOUT, || find().is_some());
        find().with_context(|| format!("mail to {to} was neither delivered nor deferred"))
    }

    fn postroad_attempt(&self, to: &str) -> Option<Attempt> {
        let log = fs::read_to_string(&self.our_log).ok()?;
        let mut events = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let event = events.find(|event| {
            event["to"] == to && (event["message"] == "delivered" || event["message"] == "deferred")
        })?;
        Some(Attempt {
            is_delivered: event["message"] == "delivered",
            is_verified: event["tls"].as_str()?.contains("certificate checked"),
            reply: event["reply"].as_str()?.to_owned(),
        })
    }

    fn postfix_attempt(&self, to: &str, host: &str) -> Option<Attempt> {
        let log = self.postfix.log();
        let line = log
            .lines()
            .find(|line| line.contains(&format!("to=<{to}>")))?;
        let (_, status) = line.split_once("status=")?;
        let is_sent = status.starts_with("sent");
        (is_sent || status.starts_with("deferred")).then(|| Attempt {
            is_delivered: is_sent,
            is_verified: log.contains(&format!("Verified TLS connection established to {host}[")),
            reply: status.to_owned(),
        })
    }

    /// Runs `posttls-finger` on a case's domain and returns its finding.
    pub fn finger(&self, internet: &Internet, case: &Case) -> Result<&'static str> {
        let script = "posttls-finger -l dane -L summary \"$0\" 2>&1; true";
        let mut command = internet.command("sh");
        command.env("MAIL_CONFIG", internet.path("sender/etc"));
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
