//! Handles AUTH: checks passwords and tokens, and delays failed attempts.

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use message::Reply;
use policy::{ClientContext, Refusal};
use sasl::server::CredentialCheck;
use smtp::server::Answer;

use super::SmtpSessionHandler;
use crate::{logins, permit};

/// Number of characters logged for an unknown username, since it may be a mistyped password.
const UNKNOWN_USERNAME_LOG_CHARS: usize = 3;

impl SmtpSessionHandler {
    pub(super) async fn handle_auth(&mut self, login: CredentialCheck) -> io::Result<Answer> {
        if self.node.config.accept_any_login {
            record_login_metric("accepted");
            return Ok(Answer::Accept);
        }
        // Send pending replies before the slow check.
        self.flush().await?;
        let catalog = match self.require_catalog() {
            Ok(catalog) => catalog,
            Err(refusal) => return Ok(Answer::Refuse(refusal.reply())),
        };
        let username = login.username().to_owned();
        if self.has_too_many_delayed_logins(&username) {
            record_login_metric("unavailable");
            return Ok(Answer::Refuse(Reply::too_many_sessions()));
        }
        let found = catalog.account(&username).cloned();
        // Treat an account without password verifiers (salted hashes) as unknown: its Secret is
        // missing or has not arrived.
        let found = found.filter(|account| !account.verifiers.is_empty());
        let mut client = self.policy_client();
        let mut matched_verifier = None;
        let knows_password = match login {
            CredentialCheck::Verifiers { .. } => {
                let cluster = self.node.appender.queue.current_topology();
                let verifiers = logins::scram_verifiers_or_decoy(
                    found.as_deref(),
                    &username,
                    cluster.cluster_id(),
                );
                self.pending_account = found;
                let nonce = format!("{:032x}", rand::random::<u128>());
                return Ok(Answer::Verifiers { verifiers, nonce });
            }
            CredentialCheck::Proven { proven, .. } => {
                client.account = self.pending_account.take();
                matched_verifier = proven;
                matched_verifier.is_some()
            }
            CredentialCheck::Password {
                expect_password_check: password,
                ..
            } if !policy::looks_like_jwt(password.expose()) => {
                client.account = found;
                let account = client.account.as_deref();
                let Ok(found) = self.node.logins.check_password(account, password).await else {
                    record_login_metric("unavailable");
                    return Ok(Answer::Refuse(Reply::auth_unavailable()));
                };
                matched_verifier = found;
                matched_verifier.is_some()
            }
            CredentialCheck::Token { token, .. }
            | CredentialCheck::Password {
                expect_password_check: token,
                ..
            } => {
                let now = util::clock::unix_seconds();
                match policy::authenticate_bearer(&catalog, &username, token.expose(), now) {
                    Ok(account) => client.account = Some(account),
                    Err(refusal) => {
                        record_login_metric("wrong_token");
                        return Ok(self.refuse_login(&client, &username, &refusal).await);
                    }
                }
                true
            }
        };
        Ok(match policy::check_login(&client, knows_password) {
            Ok(()) => {
                record_login_metric("accepted");
                self.account = client
                    .account
                    .map(|one| one.logged_in_with(matched_verifier));
                Answer::Accept
            }
            Err(refusal) => {
                record_login_metric(login_failure_label(&client, knows_password));
                self.refuse_login(&client, &username, &refusal).await
            }
        })
    }

    fn client_source_key(&self) -> Option<IpAddr> {
        let address = self.peer.address_for_limits(self.node.address_source());
        address.map(permit::source)
    }

    /// Returns true if more than half of the sessions allowed for the client's address are waiting
    /// out the delay after a failed login for this username. Further passwords are then not
    /// checked, since an undelayed reply would allow guessing at full speed.
    fn has_too_many_delayed_logins(&self, username: &str) -> bool {
        let (source, settings) = (self.client_source_key(), self.node.settings());
        let max_sessions = source.map_or(settings.connections, |_| settings.connections_per_source);
        let waiting =
            self.node
                .logins
                .failed
                .lock()
                .delayed_session_count(username, source, Instant::now());
        waiting > max_sessions / 2
    }

    /// Logs the failed login and returns the rejection after a delay.
    async fn refuse_login(
        &self,
        client: &ClientContext,
        username: &str,
        refusal: &Refusal,
    ) -> Answer {
        let first = username.chars().take(UNKNOWN_USERNAME_LOG_CHARS);
        let first: String = first.filter(|c| !c.is_control()).collect();
        let known = client.account.as_ref();
        let known = known.map(|account| account.username.to_string());
        let logged_username = known.unwrap_or_else(|| format!("{first}..."));
        let mechanism = self.smtp.pending_login_mechanism();
        self.logger()
            .login_refused(&logged_username, mechanism, &refusal.reason);
        let wait = self.node.logins.failed.lock().record_failure(
            username,
            self.client_source_key(),
            Instant::now(),
        );
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = self.node.draining.cancelled() => {}
        }
        Answer::Refuse(refusal.reply())
    }
}

/// Returns the metric label for a failed login.
fn login_failure_label(client: &ClientContext, knows_password: bool) -> &'static str {
    match &client.account {
        None => "unknown_username",
        Some(_) if !knows_password => "wrong_password",
        Some(account) if account.suspended => "suspended",
        Some(_) => "wrong_network",
    }
}

fn record_login_metric(outcome: &'static str) {
    metrics::counter!("postroad_logins_total", "outcome" => outcome).increment(1);
}
