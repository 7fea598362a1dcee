//! SMTP AUTH with real clients: each supported mechanism, with and without TLS, and each client's
//! output on rejection.

use anyhow::{Context, Result, ensure};

use super::clients::{Client, RECIPIENT, Security};
use super::relay::{Account, Relay, with_relay};

/// Resources for the login tests. The target of example.com does not listen, so accepted mail stays
/// queued.
const RESOURCES: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: example-com}
spec: {domain: example.com, inbound: {targets: [{host: 127.0.0.1, port: 9}]}, outbound: {dkim: {mode: Off}}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: other}
spec: {domain: other.example, outbound: {dkim: {mode: Off}}}
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: edge}
spec:
  listeners:
    - {name: devices, protocol: Submission, port: 2525, clearTextLoginNetworks: [192.168.7.0/24]}
";
const DOMAIN: &str = "example.com";

impl Relay {
    fn must_accept(
        &self,
        client: Client,
        security: Security,
        mechanism: &str,
        account: &Account,
    ) -> Result<()> {
        let (accepted, output) = client.send(self, security, mechanism, account)?;
        ensure!(
            accepted,
            "{client:?} could not send by {mechanism}, {security:?}:\n{output}\n{}",
            self.log()
        );
        Ok(())
    }

    /// Checks that the client's message is rejected, that its output shows the codes in `reply`,
    /// and that the relay does not log the password.
    fn must_refuse(&self, client: Client, account: &Account, reply: &str) -> Result<()> {
        let mechanism = client.mechanisms()[0];
        let (accepted, output) = client.send(self, Security::StartTls, mechanism, account)?;
        // Some clients print text between the two codes.
        let shown = reply.split(' ').all(|code| output.contains(code));
        ensure!(
            !accepted && shown,
            "{client:?} does not show {reply}:\n{output}\n{}",
            self.log()
        );
        ensure!(
            !self.log().contains(&account.password),
            "a password is in the log"
        );
        Ok(())
    }
}

#[test]
fn every_client_logs_in_with_each_supported_mechanism() {
    with_relay(RESOURCES, |relay| {
        let account = relay.add_account("web", DOMAIN)?;
        relay.start()?;
        let mut sent = 0;
        for client in Client::ALL {
            if !client.is_available()? {
                continue;
            }
            for security in [Security::StartTls, Security::Tls, Security::Clear] {
                if !client.supports(security) {
                    continue;
                }
                for mechanism in client.mechanisms() {
                    relay.must_accept(client, security, mechanism, &account)?;
                    sent += 1;
                }
            }
        }
        let accepted = relay.queued_count(RECIPIENT)?;
        ensure!(
            accepted == sent,
            "{accepted} messages of {sent}:\n{}",
            relay.log()
        );
        Ok(())
    });
}

#[test]
fn every_client_shows_the_reason_for_a_rejected_login() {
    with_relay(RESOURCES, |relay| {
        let (web, former) = (
            &relay.add_account("web", DOMAIN)?,
            &relay.add_account("former", DOMAIN)?,
        );
        relay.run_account_command(&["suspend", "former"])?;
        // Use one account per client, because repeated failures for a name are delayed.
        let own = (0..Client::ALL.len()).map(|n| relay.add_account(&format!("app-{n}"), DOMAIN));
        let own = own.collect::<Result<Vec<_>>>()?;
        relay.start()?;
        let foreign = Account {
            sender: "boss@other.example".into(),
            ..web.clone()
        };
        for (n, client) in Client::ALL.into_iter().enumerate() {
            if !client.is_available()? {
                continue;
            }
            relay.must_refuse(client, &foreign, "553 5.7.1")?;
            relay.must_refuse(client, former, "535 5.7.13")?;
            let unknown = Account {
                username: format!("nobody-{n}@default"),
                ..web.clone()
            };
            relay.must_refuse(client, &unknown, "535 5.7.8")?;
            let wrong = Account {
                password: "not-the-password".into(),
                ..own[n].clone()
            };
            relay.must_refuse(client, &wrong, "535 5.7.8")?;
        }
        // Other accounts are unaffected.
        relay.must_accept(Client::Smtplib, Security::StartTls, "PLAIN", web)
    });
}

#[test]
fn a_password_is_changed_without_a_refused_message() {
    with_relay(RESOURCES, |relay| {
        let old = relay.add_account("web", DOMAIN)?;
        relay.start()?;
        let mut new = old.clone();
        relay.apply_change(|| {
            let response = relay.run_account_command(&["password", "web", "-o", "json"])?;
            new.password = response["password"].as_str().context("a new one")?.into();
            Ok(())
        })?;
        // Test both kinds of mechanism: PLAIN sends the password, and SCRAM only proves knowledge
        // of it.
        let ways = [(Client::Smtplib, "PLAIN"), (Client::Msmtp, "SCRAM-SHA-256")];
        for account in [&old, &new] {
            for (client, mechanism) in ways {
                relay.must_accept(client, Security::StartTls, mechanism, account)?;
            }
        }
        relay.apply_change(|| {
            let done = relay.run_account_command(&["password", "web", "--drop-previous"]);
            done.map(drop)
        })?;
        relay.must_accept(Client::Smtplib, Security::StartTls, "PLAIN", &new)?;
        relay.must_refuse(Client::Smtplib, &old, "535 5.7.8")
    });
}
