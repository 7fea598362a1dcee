//! Handles AUTH: checks passwords and tokens, and delays failed attempts.

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use message::Reply;
use policy::{Client, Refusal};
use sasl::server::Login;
use smtp::server::Answer;

use super::SessionDriver;
use crate::{logins, permit};

/// Number of characters logged for an unknown username, since it may be a mistyped password.
const UNKNOWN_USERNAME_LOG_CHARS: usize = 3;

impl SessionDriver {
    pub(super) async fn log_in(&mut self, login: Login) -> io::Result<Answer> {
        if self.node.config.accept_any_login {
            count_login("accepted");
            return Ok(Answer::Accept);
        }
        // Send pending replies before the slow check.
        self.flush().await?;
        let catalog = match self.catalog() {
            Ok(catalog) => catalog,
            Err(refusal) => return Ok(Answer::Refuse(refusal.reply())),
        };
        let username = login.username().to_owned();
        if self.has_too_many_delayed_logins(&username) {
            count_login("unavailable");
            return Ok(Answer::Refuse(Reply::too_many_sessions()));
        }
        let found = catalog.account(&username).cloned();
        // Treat an account without verifiers as unknown: its Secret is missing or has not arrived.
        let found = found.filter(|account| !account.verifiers.is_empty());
        let mut client = self.client();
        let mut matched_verifier = None;
        let knows_password = match login {
            Login::Verifiers { .. } => {
                let cluster = self.node.appender.queue.view();
                let verifiers =
                    logins::verifiers(found.as_deref(), &username, cluster.cluster_id());
                self.pending_account = found;
                let nonce = format!("{:032x}", rand::random::<u128>());
                return Ok(Answer::Verifiers { verifiers, nonce });
            }
            Login::Proven { proven, .. } => {
                client.account = self.pending_account.take();
                matched_verifier = proven;
                matched_verifier.is_some()
            }
            Login::Password { password, .. } if !policy::is_token(password.expose()) => {
                client.account = found;
                let account = client.account.as_deref();
                let Ok(found) = self.node.logins.check_password(account, password).await else {
                    count_login("unavailable");
                    return Ok(Answer::Refuse(Reply::auth_unavailable()));
                };
                matched_verifier = found;
                matched_verifier.is_some()
            }
            Login::Token { token, .. }
            | Login::Password {
                password: token, ..
            } => {
                let now = util::clock::unix_seconds();
                match policy::authenticate_bearer(&catalog, &username, token.expose(), now) {
                    Ok(account) => client.account = Some(account),
                    Err(refusal) => {
                        count_login("wrong_token");
                        return Ok(self.refuse_login(&client, &username, &refusal).await);
                    }
                }
                true
            }
        };
        Ok(match policy::check_login(&client, knows_password) {
            Ok(()) => {
                count_login("accepted");
                self.account = client
                    .account
                    .map(|one| one.logged_in_with(matched_verifier));
                Answer::Accept
            }
            Err(refusal) => {
                count_login(login_failure_label(&client, knows_password));
                self.refuse_login(&client, &username, &refusal).await
            }
        })
    }

    fn source(&self) -> Option<IpAddr> {
        let address = self.peer.address_for_limits(self.node.address_source());
        address.map(permit::source)
    }

    /// Returns true if failed logins for this username occupy more than half of the source's
    /// sessions. Further passwords are then not checked, since an undelayed reply would allow
    /// guessing at full speed.
    fn has_too_many_delayed_logins(&self, username: &str) -> bool {
        let (source, settings) = (self.source(), self.node.settings());
        let max_sessions = source.map_or(settings.connections, |_| settings.connections_per_source);
        let waiting =
            self.node
                .logins
                .failed
                .lock()
                .delayed_sessions(username, source, Instant::now());
        waiting > max_sessions / 2
    }

    /// Logs the failed login and returns the rejection after a delay.
    async fn refuse_login(&self, client: &Client, username: &str, refusal: &Refusal) -> Answer {
        let first = username.chars().take(UNKNOWN_USERNAME_LOG_CHARS);
        let first: String = first.filter(|c| !c.is_control()).collect();
        let known = client.account.as_ref();
        let known = known.map(|account| account.username.to_string());
        let logged_username = known.unwrap_or_else(|| format!("{first}..."));
        let mechanism = self.smtp.pending_login_mechanism();
        self.log()
            .login_refused(&logged_username, mechanism, &refusal.reason);
        let wait =
            self.node
                .logins
                .failed
                .lock()
                .record_failure(username, self.source(), Instant::now());
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = self.node.draining.cancelled() => {}
        }
        Answer::Refuse(refusal.reply())
    }
}

/// Returns the metric label for a failed login.
fn login_failure_label(client: &Client, knows_password: bool) -> &'static str {
    match &client.account {
        None => "unknown_username",
        Some(_) if !knows_password => "wrong_password",
        Some(account) if account.suspended => "suspended",
        Some(_) => "wrong_network",
    }
}

fn count_login(outcome: &'static str) {
    metrics::counter!("postroad_logins_total", "outcome" => outcome).increment(1);
}
