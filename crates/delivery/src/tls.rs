//! TLS with next hops. What a host must do is its [`TlsPolicy`]: nothing, TLS where it offers it, TLS with any certificate, or TLS with a
//! certificate that is its own. A host that was found by MX has that from its domain's [`TlsRequirement`].
//!
//! Opportunistic TLS that fails is no reason to hold up mail (RFC 7435): that one connection is made again in clear. The next one tries
//! TLS anew, and a host that takes no mail in clear gets none.
//!
//! ```text
//! tls/trust.rs    which CA bundles apply to a connection
//! tls/dane.rs     whose certificate it is, by TLSA records
//! tls/own.rs      the certificate that this relay shows
//! ```

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use resource::TlsPolicy;
use resource::seal::CertificateBody;
use rustls_pki_types::ServerName;
use smtp::client::Tls;
use tls_policy::TlsRequirement;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::demands;
use crate::route::Hop;
use crate::tls_failure;

mod dane;
mod own;
mod trust;

pub(crate) use own::ClientCertificate;
pub use tls_client::{CaError, CertificateRejection, TlsClients};
pub(crate) use trust::{Trust, TrustChange};

/// How long a handshake may take: two round trips of an honest host, and then some.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// A host whose TLS fails is named in the log this often; in between only the metrics count it.
const HOST_LOG_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Hosts of which that is remembered. Above it all are forgotten, which costs a line each.
const LOGGED_HOSTS_MAX: usize = 10_000;

/// What TLS with next hops needs.
pub(crate) struct NextHopTls {
    pub(crate) trust: Arc<Trust>,
    /// When a host was named in the log.
    last_logged: Mutex<HashMap<SocketAddr, Instant>>,
}

/// A connection under TLS, and what is said of it in results and logs.
pub(crate) type TlsConnection = (Box<TlsStream<TcpStream>>, String);

impl NextHopTls {
    pub(crate) fn new(trust: Trust) -> NextHopTls {
        NextHopTls {
            trust: Arc::new(trust),
            last_logged: Mutex::default(),
        }
    }

    /// What is shown to a host that knows this relay by a certificate.
    ///
    /// # Errors
    /// It cannot be used, as what follows the name of its Secret.
    pub(crate) fn client_certificate(
        &self,
        certificate: &CertificateBody,
    ) -> Result<ClientCertificate, &'static str> {
        ClientCertificate::new(certificate)
    }

    /// The handshake, in which this relay shows its `own` certificate if there is one.
    ///
    /// # Errors
    /// Why there is none, for people.
    pub(crate) async fn handshake(
        &self,
        hop: &Hop,
        own: Option<&ClientCertificate>,
        socket: TcpStream,
    ) -> Result<TlsConnection, String> {
        let checked = trust::checks_certificate(hop);
        let clients = self.trust.for_hop(hop);
        let TlsClients {
            unverified: any,
            verified: known,
            ..
        } = clients.map_err(|missing| missing.to_string())?;
        let (config, host) = match (&hop.demand, own) {
            (TlsRequirement::Dane(dane), _) => (dane::config(&known, dane.clone()), dane.base()),
            (_, Some(own)) => (own.config(&known), &*hop.host),
            (_, None) if checked => (known, &*hop.host),
            (_, None) => (any, &*hop.host),
        };
        let failed = |text: &str| {
            metrics::counter!("postroad_delivery_tls_failed_total").increment(1);
            format!("no TLS with {} [{}]: {text}", hop.host, hop.address)
        };
        let name = match ServerName::try_from(host.to_owned()) {
            Ok(name) => name,
            // Only the name counts (RFC 8461 section 4.2): whoever forges an MX record also chooses its address.
            Err(_) if hop.demand == TlsRequirement::Certificate => {
                return Err(failed("no certificate can have its name"));
            }
            // What cannot stand in a certificate as a name is known by its address.
            Err(_) => ServerName::from(hop.address.ip()),
        };
        let handshake_result = TlsConnector::from(config).connect(name.clone(), socket);
        let handshake_result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake_result).await;
        let stream = handshake_result
            .map_err(|_| failed(&format!("no handshake within {HANDSHAKE_TIMEOUT:?}")))?
            .map_err(|error| {
                let mut failure = tls_failure::HandshakeFailure::from_io_error(&error);
                if hop.login.is_some() {
                    failure.strip_any_certificate_advice();
                }
                if hop.demand.requires_tls() {
                    failure.strip_advice();
                }
                if own.is_some_and(ClientCertificate::was_presented) {
                    failure = tls_failure::HandshakeFailure::client_certificate_rejected(&error);
                }
                if failure.is_unsupported {
                    tls_failure::count_unsupported(&hop.host);
                }
                // Opportunistic TLS goes on in clear, which is said there.
                if failure.is_persistent && hop.tls != TlsPolicy::Opportunistic {
                    let what = "TLS with a next hop must be, and fails: its mail waits";
                    self.warn_rate_limited(hop, &failure.text, what);
                }
                failed(&failure.text)
            })?;
        let mut facts = session_info(stream.get_ref().1, checked);
        match own.map(ClientCertificate::was_presented) {
            Some(true) => facts.push_str(", own certificate shown"),
            Some(false) => facts.push_str(", own certificate not asked for"),
            None => {}
        }
        if hop.demand != TlsRequirement::Nothing {
            let fault = self.testing_mode_violation(&hop.demand, stream.get_ref().1, &name);
            demands::record_policy_result(&hop.demand, fault.is_none());
            facts = match fault {
                Some(fault) => format!("{facts}, MTA-STS testing would fail: {fault}"),
                None => format!("{facts}, {}", hop.demand),
            };
        }
        Ok((Box::new(stream), facts))
    }

    /// What a policy in the mode `testing` would have against a connection if it were enforced.
    fn testing_mode_violation(
        &self,
        demand: &TlsRequirement,
        connection: &rustls::ClientConnection,
        name: &ServerName<'_>,
    ) -> Option<&'static str> {
        let TlsRequirement::Testing { is_listed } = demand else {
            return None;
        };
        if !is_listed {
            return Some("host not listed");
        }
        let chain = connection.peer_certificates().unwrap_or_default();
        let is_known = self.trust.for_pool().trusts(chain, name);
        (!is_known).then_some("certificate not valid")
    }

    /// For hosts that must show a certificate of their own.
    pub(crate) fn verifying_connector(&self) -> TlsConnector {
        TlsConnector::from(self.trust.for_pool().verified)
    }

    /// The mail goes in clear now, because of `reason`.
    pub(crate) fn record_plaintext_fallback(&self, hop: &Hop, reason: &str) {
        metrics::counter!("postroad_delivery_clear_fallbacks_total").increment(1);
        let what = "TLS with a next hop failed: this connection is made again in clear, the next one tries TLS first";
        self.warn_rate_limited(hop, reason, what);
    }

    /// A host that had TLS no longer offers it. No policy says that it must, so its mail goes in clear.
    pub(crate) fn record_downgrade(&self, hop: &Hop) {
        metrics::counter!("postroad_delivery_tls_downgrades_total").increment(1);
        let what = "a next hop that had TLS gets mail in clear: its set-up has changed, or something on the way alters its replies";
        self.warn_rate_limited(hop, "it no longer offers STARTTLS", what);
    }

    /// Says in the log what is wrong with a host, unless that was said lately.
    fn warn_rate_limited(&self, hop: &Hop, reason: &str, what: &str) {
        let now = crate::clock::now();
        // Each change is one call that does not panic half way.
        let mut last_logged = self
            .last_logged
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let lately = |at: &Instant| now.saturating_duration_since(*at) < HOST_LOG_INTERVAL;
        if last_logged.get(&hop.address).is_some_and(lately) {
            return;
        }
        if last_logged.len() >= LOGGED_HOSTS_MAX {
            last_logged.clear();
        }
        last_logged.insert(hop.address, now);
        tracing::warn!(host = hop.host, address = %hop.address, reason, "{what}");
    }
}

/// Describes a failed handshake with a host that nobody declared, where no advice applies.
pub(crate) fn describe_handshake_error(error: &std::io::Error) -> String {
    let mut failure = tls_failure::HandshakeFailure::from_io_error(error);
    failure.strip_advice();
    failure.text
}

/// What to do about STARTTLS with a host.
pub(crate) fn starttls(hop: &Hop) -> Tls {
    match hop.tls {
        TlsPolicy::Off => Tls::Off,
        TlsPolicy::Opportunistic => Tls::Opportunistic,
        TlsPolicy::Encrypted | TlsPolicy::Required | TlsPolicy::Implicit => Tls::Required,
    }
}

/// A host that refuses this relay speaks of TLS.
pub(crate) fn mentions_tls(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["tls", "ssl", "encrypt"]
        .iter()
        .any(|word| text.contains(word))
}

/// `TLSv1.3 TLS_AES_256_GCM_SHA384, certificate not checked`.
fn session_info(connection: &rustls::ClientConnection, checked: bool) -> String {
    let version = match connection.protocol_version() {
        Some(rustls::ProtocolVersion::TLSv1_2) => "TLSv1.2",
        Some(rustls::ProtocolVersion::TLSv1_3) => "TLSv1.3",
        _ => "TLS",
    };
    metrics::counter!("postroad_delivery_tls_sessions_total", "version" => version).increment(1);
    let suite = connection.negotiated_cipher_suite();
    let cipher = suite.and_then(|suite| suite.suite().as_str());
    let checked = if checked { "checked" } else { "not checked" };
    // As IANA calls it.
    let cipher = cipher.unwrap_or_default().replace("TLS13_", "TLS_");
    format!("{version} {cipher}, certificate {checked}")
}
