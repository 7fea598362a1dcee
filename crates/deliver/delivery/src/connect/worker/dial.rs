//! Connects to a hop and brings the session to the point where a transaction can start.

use std::sync::Arc;
use std::time::Instant;

use message::RelayMark;
use message::code::report::TLS_FAILED;
use proto::v1;
use resource::TlsPolicy;
use smtp::client::{Config, FailureScope, NextHop, Question, Stage, Timeouts, Tls};
use tls_policy::TlsRequirement;

use super::Worker;
use crate::attempt::{self, AttemptInfo};
use crate::clock::now;
use crate::connect::connection::{Connection, Event, OpenError, millis};
use crate::connect::login::Login;
use crate::connect::tls;
use crate::route::Hop;
use crate::route::guard;
use crate::route::tls_requirements;

impl Worker {
    /// Connects and runs the session until a transaction can start.
    ///
    /// If opportunistic TLS fails, reconnects in plaintext, since it offers no protection against
    /// an attacker anyway. That connection serves only the mail waiting now; the next one tries TLS
    /// again.
    pub(super) async fn dial(&self, hop: &Hop) -> Result<Connection, Box<v1::RecipientResult>> {
        let catalog = self.parts.live_config.catalog.borrow().clone();
        let test_domain = self.parts.live_config.config.test_domain;
        if let Err(refused) = guard::check_address(&catalog.unwrap_or_default(), hop, test_domain) {
            // RFC 3463 X.4.4: unable to route.
            let result = AttemptInfo::for_hop(hop, 0, 0).deferred("4.4.4", &refused.to_string());
            return Err(Box::new(v1::RecipientResult {
                never_reached: true,
                ..result
            }));
        }
        if let Some(quota_deferral) = self.quota_exhausted(hop) {
            return Err(Box::new(quota_deferral));
        }
        let ca_bundles = self.parts.tls.trust.bundles(hop).map_err(|missing| {
            // RFC 3463 X.3.5: system incorrectly configured.
            Box::new(AttemptInfo::for_hop(hop, 0, 0).deferred("4.3.5", &missing.to_string()))
        })?;
        let mut connection = match &hop.login {
            Some(login) => self.dial_and_log_in(hop, login).await?,
            None => self.dial_without_login(hop).await?,
        };
        connection.ca_bundles = ca_bundles;
        Ok(connection)
    }

    /// Returns whether the CA bundles for the connection's host have changed since the connection
    /// was opened.
    pub(super) fn trust_changed(&self, connection: &Connection) -> bool {
        let current = self.parts.tls.trust.bundles(&connection.hop);
        current.as_ref() != Ok(&connection.ca_bundles)
    }

    async fn dial_without_login(&self, hop: &Hop) -> Result<Connection, Box<v1::RecipientResult>> {
        let starttls = tls::starttls(hop);
        let dialed = match self.dial_once(hop, starttls, "", None).await {
            Err(SessionError::Tls(_, text)) if starttls == Tls::Opportunistic => {
                self.parts.tls.record_plaintext_fallback(hop, &text);
                self.dial_once(hop, Tls::Off, &text, None).await
            }
            outcome => outcome,
        };
        let mut connection =
            dialed.map_err(|error| error.apply_tls_policy(&hop.tls_requirement))?;
        self.note_tls(&mut connection);
        Ok(connection)
    }

    /// Remembers that a host supports TLS, or flags an unexpected plaintext connection.
    fn note_tls(&self, connection: &mut Connection) {
        let (hop, capabilities) = (&connection.hop, &self.parts.host_capabilities);
        if !connection.tls.is_empty() {
            return capabilities.note_tls(hop.address);
        }
        let is_withdrawn = hop.tls == TlsPolicy::Opportunistic && !connection.extensions().starttls;
        if is_withdrawn && capabilities.had_tls(hop.address) {
            self.parts.tls.record_downgrade(hop);
            connection.plaintext_reason = "the host offered STARTTLS before and no longer does";
        }
        if let TlsRequirement::Testing { .. } = hop.tls_requirement {
            tls_requirements::record_policy_result(&hop.tls_requirement, false);
            connection.plaintext_reason =
                "the domain's MTA-STS policy would forbid that, and is in the mode testing";
        }
    }

    /// Makes one connection attempt. `tls_failure` is the preceding TLS failure, if any.
    pub(super) async fn dial_once(
        &self,
        hop: &Hop,
        starttls: Tls,
        tls_failure: &str,
        login: Option<&Login>,
    ) -> Result<Connection, SessionError> {
        let start = now();
        let config = Arc::new(self.client_config(hop, starttls, login));
        let connect_timeout = self.settings.connect_timeout;
        let tls = &self.parts.tls;
        let reached = || AttemptInfo::for_hop(hop, 0, millis(now() - start));
        let failed = |text: String| {
            tracing::debug!(hop = %hop.address, text, "no TLS");
            let result = reached().deferred(&TLS_FAILED.to_string(), &text);
            SessionError::Tls(Box::new(result), text)
        };
        let opened = Connection::open(hop.clone(), config, connect_timeout, login, tls).await;
        let mut connection = match opened {
            Ok(connection) => connection,
            Err(OpenError::Tls(text)) => return Err(failed(text)),
            Err(OpenError::Unreachable(text)) => return Err(unreachable_error(hop, start, &text)),
        };
        tls_failure.clone_into(&mut connection.tls_failure);
        metrics::counter!("postroad_connections_total").increment(1);
        loop {
            match connection.next(std::future::pending()).await {
                Event::Ask(Question::Next) => return Ok(connection),
                Event::StartTls => {
                    connection = connection
                        .start_tls(tls)
                        .await
                        .map_err(|error| failed(error.to_string()))?
                }
                Event::Broken(failure) => {
                    tracing::debug!(hop = %hop.address, text = failure.text, stage = ?failure.stage, "no SMTP session");
                    if let Some(banner) = connection.unexpected_line() {
                        tracing::info!(hop = %hop.address, banner, "the next hop does not speak SMTP");
                    }
                    connection.flush().await;
                    let mut result =
                        Box::new(connection.attempt_info(start).session_failure(&failure));
                    if connection.is_client_certificate_rejection(&failure) {
                        result.text = format!(
                            "the host ended the session when it had seen this relay's certificate: {}",
                            result.text
                        );
                        return Err(SessionError::Login(result));
                    }
                    if failure.stage == Stage::Auth && failure.scope == FailureScope::Setup {
                        return Err(SessionError::Login(result));
                    }
                    self.record_session_failure(&failure, hop);
                    return Err(if connection.is_tls_failure(&failure) {
                        SessionError::Tls(result, failure.text)
                    } else {
                        SessionError::Other(result)
                    });
                }
                Event::Closed => {
                    let at = connection.attempt_info(start);
                    let result = at.deferred("4.4.2", "the session ended at its start");
                    return Err(SessionError::Other(Box::new(result)));
                }
                _ => {}
            }
        }
    }

    fn client_config(&self, hop: &Hop, tls: Tls, login: Option<&Login>) -> Config {
        let reply = self.settings.reply_timeout;
        let timeouts = Timeouts {
            greeting: reply,
            hello: reply,
            mail: reply,
            rcpt: reply,
            data: reply,
            block: reply,
            final_dot: self.settings.final_reply_timeout,
            ..Timeouts::default()
        };
        let next_hop = if self.next_hop.route.is_by_mx() {
            NextHop::Mx
        } else {
            NextHop::Declared
        };
        let login = login.and_then(|login| login.sasl_credentials.clone());
        let cluster = self.parts.queue.view();
        Config {
            timeouts,
            tls,
            next_hop,
            lmtp: hop.lmtp,
            chunking: self
                .parts
                .host_capabilities
                .may_use_bdat(hop.address, now()),
            pipelining: !self.next_hop.is_pipelining_disabled(now()),
            // Omit the cluster's relay marker when logging in, because our own edge nodes then
            // apply only the account's permissions.
            own_mark: login
                .is_none()
                .then(|| RelayMark::new(cluster.cluster_id())),
            login,
            mechanisms: self.parts.logins.mechanisms(hop),
            nonce: format!("{:032x}", rand::random::<u128>()),
            ..Config::new(self.parts.live_config.ehlo_host())
        }
    }
}

/// A failure to establish an SMTP session, with the result to report. TLS failures also carry a
/// description.
pub(super) enum SessionError {
    Tls(Box<v1::RecipientResult>, String),
    /// The host rejected the login and would do so again.
    Login(Box<v1::RecipientResult>),
    Other(Box<v1::RecipientResult>),
}

impl SessionError {
    /// Returns the result adjusted for the domain's TLS policy. An unauthenticated host can never
    /// cause a bounce.
    fn apply_tls_policy(self, demand: &TlsRequirement) -> Box<v1::RecipientResult> {
        let is_about_tls = matches!(self, SessionError::Tls(..));
        let mut result = self.into_result();
        if demand.requires_tls() {
            attempt::make_deferred(&mut result);
            if is_about_tls {
                tls_requirements::record_policy_result(demand, false);
                result.text = attempt::truncate_text(&tls_requirements::unmet_policy_message(
                    demand,
                    &result.text,
                ));
            }
        }
        result
    }

    pub(super) fn into_result(self) -> Box<v1::RecipientResult> {
        let (SessionError::Tls(result, _)
        | SessionError::Login(result)
        | SessionError::Other(result)) = self;
        result
    }
}

fn unreachable_error(hop: &Hop, start: Instant, text: &str) -> SessionError {
    let took = millis(now() - start);
    metrics::counter!("postroad_connections_failed_total").increment(1);
    tracing::debug!(hop = %hop.address, text, "no connection");
    // RFC 3463 X.4.1: no answer from host.
    let result = AttemptInfo::for_hop(hop, took, took).deferred("4.4.1", text);
    SessionError::Other(Box::new(v1::RecipientResult {
        never_reached: true,
        ..result
    }))
}

/// Chooses which of two hosts' failures to report. Prefers a deferral, since that host may still
/// accept the mail, then a host that replied, then one that was reached.
pub(super) fn failure_to_report(
    before: Option<v1::RecipientResult>,
    now: v1::RecipientResult,
) -> v1::RecipientResult {
    let rank = |result: &v1::RecipientResult| {
        (
            result.verdict() == v1::Verdict::Deferred,
            result.code != 0,
            !result.never_reached,
        )
    };
    let Some(before) = before else { return now };
    let reached = !before.never_reached || !now.never_reached;
    let mut kept = if rank(&now) >= rank(&before) {
        now
    } else {
        before
    };
    kept.never_reached = !reached;
    kept
}
