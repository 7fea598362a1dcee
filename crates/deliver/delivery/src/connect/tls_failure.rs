//! Why a handshake with a next hop failed.

use std::collections::HashSet;
use std::io;

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error};
use tls_client::CertificateRejection;

/// Maximum distinct hosts in the metric. Others are counted together, to limit cardinality.
const HOSTS_NAMED_MAX: usize = 100;

/// A classified TLS handshake failure.
pub(crate) struct HandshakeFailure {
    /// A human-readable description.
    pub(crate) text: String,
    /// Whether the host shares no TLS version or cipher with this relay.
    pub(crate) is_unsupported: bool,
    /// Whether the failure persists until someone changes a config or certificate.
    pub(crate) is_persistent: bool,
}

impl HandshakeFailure {
    pub(crate) fn from_io_error(error: &io::Error) -> HandshakeFailure {
        let inner = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Error>());
        let is_unsupported = matches!(
            inner,
            Some(
                Error::PeerIncompatible(_)
                    | Error::AlertReceived(
                        AlertDescription::ProtocolVersion
                            | AlertDescription::HandshakeFailure
                            | AlertDescription::InsufficientSecurity
                    )
            )
        );
        let text = match inner {
            _ if is_unsupported => format!(
                "it offers only TLS that Postroad does not speak, as versions before 1.2 or ciphers without ECDHE ({error}); its administrator \
                 must upgrade it"
            ),
            Some(Error::InvalidMessage(_)) => format!("what it sent is no TLS ({error})"),
            // Use our own certificate error text without the library's wrapper.
            Some(Error::InvalidCertificate(CertificateError::Other(other))) => {
                CertificateRejection::from_io_error(error)
                    .map_or_else(|| other.0.to_string(), CertificateRejection::with_advice)
            }
            _ if error.kind() == io::ErrorKind::UnexpectedEof => {
                "it closed the connection during the handshake".into()
            }
            _ => error.to_string(),
        };
        HandshakeFailure {
            text,
            is_unsupported,
            is_persistent: is_unsupported || matches!(inner, Some(Error::InvalidCertificate(_))),
        }
    }
}

impl HandshakeFailure {
    /// Builds the failure for a host that aborted the handshake after seeing this relay's
    /// certificate.
    pub(crate) fn client_certificate_rejected(error: &io::Error) -> HandshakeFailure {
        HandshakeFailure {
            text: format!("it does not take this relay's certificate ({error})"),
            is_unsupported: false,
            is_persistent: true,
        }
    }

    /// Removes all advice from the text, since it only applies to configured hosts.
    pub(crate) fn strip_advice(&mut self) {
        if let Some(at) = self.text.find("; ") {
            self.text.truncate(at);
        }
    }

    /// Removes the closing advice to allow any certificate, for hosts where that is never allowed.
    pub(crate) fn strip_any_certificate_advice(&mut self) {
        if let Some(at) = self.text.find(", or write `tls: Encrypted`") {
            self.text.truncate(at);
        }
    }
}

/// Counts a host that supports only incompatible TLS versions or ciphers.
pub(crate) fn count_unsupported(host: &str) {
    static NAMED: Mutex<Option<HashSet<String>>> = Mutex::new(None);
    let mut named = NAMED.lock();
    let named = named.get_or_insert_default();
    let host = match named.contains(host) || named.len() < HOSTS_NAMED_MAX {
        true => host.to_owned(),
        false => "(others)".to_owned(),
    };
    named.insert(host.clone());
    metrics::counter!("postroad_delivery_tls_unsupported_total", "host" => host).increment(1);
}
