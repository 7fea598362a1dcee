//! Counts, logs and delays failed logins, with passwords, tokens and API keys alike.

use std::net::IpAddr;
use std::time::Instant;

use policy::ClientContext;
use resource::Account;

use super::MailClient;
use crate::permit;

/// Number of characters logged for an unknown username, since it may be a mistyped password.
const UNKNOWN_USERNAME_LOG_CHARS: usize = 3;
/// The name under which all failed keys of a source are tracked. A wrong key has no username, and
/// no part of it may be stored. No account has this name, because it contains a space.
const KEY_TRACKING_NAME: &str = "api key";

impl MailClient {
    /// Returns true if more than half of the sessions allowed for the client's address are waiting
    /// out the delay after a failed login for this username. Further passwords are then not
    /// checked, since an undelayed reply would allow guessing at full speed.
    pub fn has_too_many_delayed_logins(&self, username: &str) -> bool {
        let (source, settings) = (self.source_for_limits(), self.node.settings());
        let max_sessions = source.map_or(settings.connections, |_| settings.connections_per_source);
        let mut failed = self.node.logins.failed.lock();
        failed.delayed_session_count(username, source, Instant::now()) > max_sessions / 2
    }

    /// Counts and logs a failed login as `username`, and returns when it may be answered. `outcome`
    /// is the label of the metric.
    pub async fn delay_failed_login(
        &self,
        username: &str,
        account: Option<&Account>,
        mechanism: Option<&str>,
        outcome: &'static str,
        reason: &str,
    ) {
        let first = username.chars().take(UNKNOWN_USERNAME_LOG_CHARS);
        let first: String = first.filter(|c| !c.is_control()).collect();
        let unknown = format!("{first}...");
        let logged_name = account.map_or(&*unknown, |account| &*account.username);
        record_login_metric(outcome);
        self.logger().login_refused(logged_name, mechanism, reason);
        self.wait_after_failure(username).await;
    }

    /// Like [`MailClient::delay_failed_login`], for a key or token of an HTTP request that was found
    /// to be wrong.
    ///
    /// Returns false at once if too many failures of the client's address are already waiting. The
    /// caller must then close the connection, so that valid keys behind that address still get one.
    /// Unlike a password, a key is too long to guess even at full speed.
    pub async fn delay_failed_key(
        &self,
        account: Option<&Account>,
        mechanism: &str,
        outcome: &'static str,
        reason: &str,
    ) -> bool {
        record_login_metric(outcome);
        if self.has_too_many_delayed_logins(KEY_TRACKING_NAME) {
            return false;
        }
        let logged_name = account.map_or("unknown", |account| &*account.username);
        self.logger()
            .login_refused(logged_name, Some(mechanism), reason);
        self.wait_after_failure(KEY_TRACKING_NAME).await;
        true
    }

    async fn wait_after_failure(&self, name: &str) {
        let (failed, source) = (&self.node.logins.failed, self.source_for_limits());
        let wait = failed.lock().record_failure(name, source, Instant::now());
        let delay = tokio::time::sleep(wait);
        self.node.draining.run_until_cancelled(delay).await;
    }

    /// Returns the address or network that limits count the client as, if it is known.
    pub fn source_for_limits(&self) -> Option<IpAddr> {
        let address = self.peer.address_for_limits(self.node.address_source());
        address.map(permit::source)
    }
}

/// Returns the metric label for a login that `policy::check_login` refused.
pub(crate) fn login_failure_label(client: &ClientContext, knows_password: bool) -> &'static str {
    match &client.account {
        None => "unknown_username",
        Some(_) if !knows_password => "wrong_password",
        Some(account) if account.suspended => "suspended",
        Some(_) => "wrong_network",
    }
}

pub(crate) fn record_login_metric(outcome: &'static str) {
    metrics::counter!("postroad_logins_total", "outcome" => outcome).increment(1);
}
