//! Connects to a hop and brings the session to the point where a transaction can start.

use std::sync::Arc;
use std::time::Instant;

use message::LoopDetectionMarker;
use message::code::report::TLS_FAILED;
use proto::v1;
use resource::TlsPolicy;
use smtp::client::{Config, FailureScope, NextHopKind, Question, Stage, StartTlsPolicy, Timeouts};
use tls_policy::TlsRequirement;

use super::ConnectionWorker;
use crate::attempt::{self, AttemptInfo};
use crate::clock::now;
use crate::connect::connection::{
    Connection, OpenConnectionError, SmtpSessionEvent, saturating_millis,
};
use crate::connect::login::ResolvedLogin;
use crate::connect::tls;
use crate::route::Hop;
use crate::route::guard;
use crate::route::sources::register_source_gauge;
use crate::route::tls_requirements;

impl ConnectionWorker {
    /// Connects and runs the session until a transaction can start.
    ///
    /// If opportunistic TLS fails, reconnects in plaintext, since it offers no protection against
    /// an attacker anyway. That connection serves only the mail waiting now; the next one tries TLS
    /// again.
    pub(super) async fn dial(&self, hop: &Hop) -> Result<Connection, Box<v1::RecipientResult>> {
        let catalog = self.context.live_config.catalog.borrow().clone();
        let test_domain = self.context.live_config.config.test_domain;
        if let Err(refused) =
            guard::check_hop_address_allowed(&catalog.unwrap_or_default(), hop, test_domain)
        {
            // RFC 3463 X.4.4: unable to route.
            let result = AttemptInfo::for_hop(hop, 0, 0)
                .local_deferral_result("4.4.4", &refused.to_string());
            return Err(Box::new(v1::RecipientResult {
                never_reached: true,
                ..result
            }));
        }
        if let Some(quota_deferral) = self.deferral_if_quota_exhausted(hop) {
            return Err(Box::new(quota_deferral));
        }
        let ca_bundles = self
            .context
            .tls
            .trust
            .ca_bundles_for_hop(hop)
            .map_err(|missing| {
                // RFC 3463 X.3.5: system incorrectly configured.
                Box::new(
                    AttemptInfo::for_hop(hop, 0, 0)
                        .local_deferral_result("4.3.5", &missing.to_string()),
                )
            })?;
        let pool = self.context.live_config.pool_name();
        let mut connection = match &hop.login {
            Some(login) => self.dial_and_log_in(hop, login).await?,
            None => self.dial_without_login(hop).await?,
        };
        (connection.ca_bundles, connection.pool) = (ca_bundles, pool);
        Ok(connection)
    }

    /// Returns whether the CA bundles for the connection's host have changed since the connection
    /// was opened.
    pub(super) fn ca_bundles_changed(&self, connection: &Connection) -> bool {
        let current = self.context.tls.trust.ca_bundles_for_hop(&connection.hop);
        current.as_ref() != Ok(&connection.ca_bundles)
    }

    async fn dial_without_login(&self, hop: &Hop) -> Result<Connection, Box<v1::RecipientResult>> {
        let starttls = tls::starttls_mode(hop);
        let dialed = match self.dial_once(hop, starttls, "", None).await {
            Err(SessionSetupError::Tls(_, text)) if starttls == StartTlsPolicy::Opportunistic => {
                self.context.tls.record_plaintext_fallback(hop, &text);
                self.dial_once(hop, StartTlsPolicy::Off, &text, None).await
            }
            outcome => outcome,
        };
        let mut connection =
            dialed.map_err(|error| error.apply_tls_policy(&hop.tls_requirement))?;
        self.record_tls_or_downgrade(&mut connection);
        Ok(connection)
    }

    /// Remembers that a host supports TLS, or flags an unexpected plaintext connection.
    fn record_tls_or_downgrade(&self, connection: &mut Connection) {
        let (hop, capabilities) = (&connection.hop, &self.context.host_capabilities);
        if !connection.tls.is_empty() {
            return capabilities.record_tls_support(hop.address);
        }
        let is_withdrawn = hop.tls == TlsPolicy::Opportunistic && !connection.extensions().starttls;
        if is_withdrawn && capabilities.supported_tls_before(hop.address) {
            self.context.tls.record_downgrade(hop);
            connection.plaintext_reason = "the host offered STARTTLS before and no longer does";
        }
        if let TlsRequirement::Testing { .. } = hop.tls_requirement {
            tls_requirements::record_policy_result(&hop.tls_requirement, false);
            connection.plaintext_reason =
                "the domain's MTA-STS policy would forbid plaintext, but is in testing mode";
        }
    }

    /// Makes one connection attempt. `tls_failure` is the preceding TLS failure, if any.
    pub(super) async fn dial_once(
        &self,
        hop: &Hop,
        starttls: StartTlsPolicy,
        tls_failure: &str,
        login: Option<&ResolvedLogin>,
    ) -> Result<Connection, SessionSetupError> {
        let start = now();
        let config = Arc::new(self.smtp_client_config(hop, starttls, login));
        let connect_timeout = self.settings.connect_timeout;
        let tls = &self.context.tls;
        let reached = || AttemptInfo {
            source_address: self.source_address_text(),
            ..AttemptInfo::for_hop(hop, 0, saturating_millis(now() - start))
        };
        let failed = |text: String| {
            tracing::debug!(hop = %hop.address, text, "failed to establish TLS with the next hop");
            let result = reached().local_deferral_result(&TLS_FAILED.to_string(), &text);
            SessionSetupError::Tls(Box::new(result), text)
        };
        let source = self.next_hop.source.as_deref();
        let source = source.map(|source| self.context.source_connector(source));
        let source = source.as_ref();
        let opened =
            Connection::open(hop.clone(), source, config, connect_timeout, login, tls).await;
        let mut connection = match opened {
            Ok(connection) => connection,
            Err(OpenConnectionError::Tls(text)) => return Err(failed(text)),
            Err(OpenConnectionError::Unreachable(text)) => {
                return Err(unreachable_error(
                    hop,
                    self.source_address_text(),
                    start,
                    &text,
                ));
            }
            Err(OpenConnectionError::SourceDown(error)) => {
                self.record_source_down(&error);
                let (source, text) = (self.source_address_text(), error.to_string());
                return Err(unreachable_error(hop, source, start, &text));
            }
        };
        if let Some(source) = &self.next_hop.source {
            register_source_gauge(source.address);
        }
        tls_failure.clone_into(&mut connection.tls_failure);
        metrics::counter!("postroad_connections_total").increment(1);
        loop {
            match connection.next(std::future::pending()).await {
                SmtpSessionEvent::Ask(Question::Next) => return Ok(connection),
                SmtpSessionEvent::StartTls => {
                    connection = connection
                        .start_tls(tls)
                        .await
                        .map_err(|error| failed(error.to_string()))?
                }
                SmtpSessionEvent::Broken(failure) => {
                    tracing::debug!(hop = %hop.address, text = failure.text, stage = ?failure.stage, "failed to establish an SMTP session with the next hop");
                    if let Some(banner) = connection.first_non_smtp_line() {
                        tracing::info!(hop = %hop.address, banner, "the next hop sent a response that is not SMTP");
                    }
                    connection.flush().await;
                    let mut result = Box::new(
                        connection
                            .attempt_info(start)
                            .session_failure_result(&failure),
                    );
                    if connection.is_client_certificate_rejection(&failure) {
                        result.text = format!(
                            "the server closed the session after this relay presented its certificate: {}",
                            result.text
                        );
                        return Err(SessionSetupError::Login(result));
                    }
                    if failure.stage == Stage::Auth && failure.scope == FailureScope::Setup {
                        return Err(SessionSetupError::Login(result));
                    }
                    self.record_session_failure(&failure, hop);
                    return Err(if connection.is_tls_failure(&failure) {
                        SessionSetupError::Tls(result, failure.text)
                    } else {
                        SessionSetupError::Other(result)
                    });
                }
                SmtpSessionEvent::Closed => {
                    let at = connection.attempt_info(start);
                    let result =
                        at.local_deferral_result("4.4.2", "the SMTP session closed during setup");
                    return Err(SessionSetupError::Other(Box::new(result)));
                }
                _ => {}
            }
        }
    }

    fn smtp_client_config(
        &self,
        hop: &Hop,
        tls: StartTlsPolicy,
        login: Option<&ResolvedLogin>,
    ) -> Config {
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
            NextHopKind::Mx
        } else {
            NextHopKind::Declared
        };
        let login = login.and_then(|login| login.sasl_credentials.clone());
        let cluster = self.context.queue.current_topology();
        Config {
            timeouts,
            tls,
            next_hop,
            lmtp: hop.lmtp,
            chunking: self
                .context
                .host_capabilities
                .may_use_bdat(hop.address, now()),
            pipelining: !self.next_hop.is_pipelining_disabled(now()),
            // The relay marker identifies this cluster to its own edge nodes. Omit it when logging
            // in, so that those nodes apply only the account's permissions.
            own_mark: login
                .is_none()
                .then(|| LoopDetectionMarker::new(cluster.cluster_id())),
            login,
            mechanisms: self.context.logins.mechanisms(hop),
            nonce: format!("{:032x}", rand::random::<u128>()),
            ..Config::new(
                self.context
                    .live_config
                    .ehlo_host(self.next_hop.source.as_deref()),
            )
        }
    }
}

/// A failure to establish an SMTP session, with the result to report. TLS failures also carry a
/// description.
pub(super) enum SessionSetupError {
    Tls(Box<v1::RecipientResult>, String),
    /// The host rejected the login and would do so again.
    Login(Box<v1::RecipientResult>),
    Other(Box<v1::RecipientResult>),
}

impl SessionSetupError {
    /// Returns the result adjusted for the domain's TLS policy. An unauthenticated host can never
    /// cause a bounce.
    fn apply_tls_policy(self, demand: &TlsRequirement) -> Box<v1::RecipientResult> {
        let is_about_tls = matches!(self, SessionSetupError::Tls(..));
        let mut result = self.into_recipient_result();
        if demand.requires_tls() {
            attempt::convert_to_deferral(&mut result);
            if is_about_tls {
                tls_requirements::record_policy_result(demand, false);
                result.text = attempt::truncate_reply_text(
                    &tls_requirements::unmet_policy_message(demand, &result.text),
                );
            }
        }
        result
    }

    pub(super) fn into_recipient_result(self) -> Box<v1::RecipientResult> {
        let (SessionSetupError::Tls(result, _)
        | SessionSetupError::Login(result)
        | SessionSetupError::Other(result)) = self;
        result
    }
}

fn unreachable_error(
    hop: &Hop,
    source_address: String,
    start: Instant,
    text: &str,
) -> SessionSetupError {
    let took = saturating_millis(now() - start);
    metrics::counter!("postroad_connections_failed_total").increment(1);
    tracing::debug!(hop = %hop.address, text, "failed to connect to the next hop");
    // RFC 3463 X.4.1: no answer from host.
    let result = AttemptInfo::for_hop(hop, took, took).local_deferral_result("4.4.1", text);
    SessionSetupError::Other(Box::new(v1::RecipientResult {
        never_reached: true,
        source_address,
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
