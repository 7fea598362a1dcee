//! SMTP AUTH with real clients: each supported mechanism, with and without TLS, and each client's
//! output on rejection.

use anyhow::{Context, Result, ensure};

use super::clients::{RECIPIENT, SmtpClientKind, TlsMode};
use super::relay::{AccountCredentials, NamespacedRelay, with_relay};

/// Resources for the login tests. The target of example.com does not listen, so accepted mail stays
/// queued.
const RESOURCES_YAML: &str = "\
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
const SENDER_DOMAIN: &str = "example.com";

impl NamespacedRelay {
    fn assert_client_can_send(
        &self,
        client: SmtpClientKind,
        security: TlsMode,
        mechanism: &str,
        account: &AccountCredentials,
    ) -> Result<()> {
        let (accepted, output) = client.send(self, security, mechanism, account)?;
        ensure!(
            accepted,
            "{client:?} could not send by {mechanism}, {security:?}:\n{output}\n{}",
            self.read_log()
        );
        Ok(())
    }

    /// Checks that the client's message is rejected, that its output shows the codes in `reply`,
    /// and that the relay does not log the password.
    fn assert_client_is_rejected(
        &self,
        client: SmtpClientKind,
        account: &AccountCredentials,
        reply: &str,
    ) -> Result<()> {
        let mechanism = client.sasl_mechanisms()[0];
        let (accepted, output) = client.send(self, TlsMode::StartTls, mechanism, account)?;
        // Some clients print text between the two codes.
        let shown = reply.split(' ').all(|code| output.contains(code));
        ensure!(
            !accepted && shown,
            "{client:?} does not show {reply}:\n{output}\n{}",
            self.read_log()
        );
        ensure!(
            !self.read_log().contains(&account.password),
            "a password is in the log"
        );
        Ok(())
    }
}

#[test]
fn every_client_logs_in_with_each_supported_mechanism() {
    with_relay(RESOURCES_YAML, |relay| {
        let account = relay.add_account("web", SENDER_DOMAIN)?;
        relay.start()?;
        let mut sent = 0;
        for client in SmtpClientKind::ALL {
            if !client.is_available()? {
                continue;
            }
            for security in [TlsMode::StartTls, TlsMode::Tls, TlsMode::Clear] {
                if !client.supports(security) {
                    continue;
                }
                for mechanism in client.sasl_mechanisms() {
                    relay.assert_client_can_send(client, security, mechanism, &account)?;
                    sent += 1;
                }
            }
        }
        let accepted = relay.queued_count(RECIPIENT)?;
        ensure!(
            accepted == sent,
            "{accepted} messages of {sent}:\n{}",
            relay.read_log()
        );
        Ok(())
    });
}

#[test]
fn every_client_shows_the_reason_for_a_rejected_login() {
    with_relay(RESOURCES_YAML, |relay| {
        let (web, former) = (
            &relay.add_account("web", SENDER_DOMAIN)?,
            &relay.add_account("former", SENDER_DOMAIN)?,
        );
        relay.run_account_command(&["suspend", "former"])?;
        // Use one account per client, because repeated failures for a name are delayed.
        let own = (0..SmtpClientKind::ALL.len())
            .map(|n| relay.add_account(&format!("app-{n}"), SENDER_DOMAIN));
        let own = own.collect::<Result<Vec<_>>>()?;
        relay.start()?;
        let foreign = AccountCredentials {
            sender: "boss@other.example".into(),
            ..web.clone()
        };
        for (n, client) in SmtpClientKind::ALL.into_iter().enumerate() {
            if !client.is_available()? {
                continue;
            }
            relay.assert_client_is_rejected(client, &foreign, "553 5.7.1")?;
            relay.assert_client_is_rejected(client, former, "535 5.7.13")?;
            let unknown = AccountCredentials {
                username: format!("nobody-{n}@default"),
                ..web.clone()
            };
            relay.assert_client_is_rejected(client, &unknown, "535 5.7.8")?;
            let wrong = AccountCredentials {
                password: "not-the-password".into(),
                ..own[n].clone()
            };
            relay.assert_client_is_rejected(client, &wrong, "535 5.7.8")?;
        }
        // Other accounts are unaffected.
        relay.assert_client_can_send(SmtpClientKind::Smtplib, TlsMode::StartTls, "PLAIN", web)
    });
}

#[test]
fn a_password_is_changed_without_a_refused_message() {
    with_relay(RESOURCES_YAML, |relay| {
        let old = relay.add_account("web", SENDER_DOMAIN)?;
        relay.start()?;
        let mut new = old.clone();
        relay.change_resources_and_wait(|| {
            let response = relay.run_account_command(&["password", "web", "-o", "json"])?;
            new.password = response["password"].as_str().context("a new one")?.into();
            Ok(())
        })?;
        // Test both kinds of mechanism: PLAIN sends the password, and SCRAM only proves knowledge
        // of it.
        let ways = [
            (SmtpClientKind::Smtplib, "PLAIN"),
            (SmtpClientKind::Msmtp, "SCRAM-SHA-256"),
        ];
        for account in [&old, &new] {
            for (client, mechanism) in ways {
                relay.assert_client_can_send(client, TlsMode::StartTls, mechanism, account)?;
            }
        }
        relay.change_resources_and_wait(|| {
            let done = relay.run_account_command(&["password", "web", "--drop-previous"]);
            done.map(drop)
        })?;
        relay.assert_client_can_send(SmtpClientKind::Smtplib, TlsMode::StartTls, "PLAIN", &new)?;
        relay.assert_client_is_rejected(SmtpClientKind::Smtplib, &old, "535 5.7.8")
    });
}
