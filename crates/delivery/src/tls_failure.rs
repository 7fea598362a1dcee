//! Why a handshake with a next hop failed.

use std::collections::HashSet;
use std::io;
use std::sync::{Mutex, PoisonError};

use rustls::{AlertDescription, CertificateError, Error};
use tls_client::CertificateRejection;

/// Hosts that a metric names; the others are counted together, because each name is a series of its own.
const HOSTS_NAMED_MAX: usize = 100;

/// Why there is no TLS.
pub(crate) struct HandshakeFailure {
    /// For people.
    pub(crate) text: String,
    /// The host has TLS, and none of its versions or ciphers is ours.
    pub(crate) is_unsupported: bool,
    /// It stays so until a person changes something.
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
            // Our own words about a certificate, without the library's around them.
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
    /// The host ended the handshake when it had seen the certificate of this relay.
    pub(crate) fn client_certificate_rejected(error: &io::Error) -> HandshakeFailure {
        HandshakeFailure {
            text: format!("it does not take this relay's certificate ({error})"),
            is_unsupported: false,
            is_persistent: true,
        }
    }

    /// Takes out all advice, which is for hosts that somebody declared here.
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

/// Counts a host that has only TLS that we do not speak.
pub(crate) fn count_unsupported(host: &str) {
    static NAMED: Mutex<Option<HashSet<String>>> = Mutex::new(None);
    let mut named = NAMED.lock().unwrap_or_else(PoisonError::into_inner);
    let named = named.get_or_insert_default();
    let host = match named.contains(host) || named.len() < HOSTS_NAMED_MAX {
        true => host.to_owned(),
        false => "(others)".to_owned(),
    };
    named.insert(host.clone());
    metrics::counter!("postroad_delivery_tls_unsupported_total", "host" => host).increment(1);
}
