//! Mail servers that were declared by name or address, and how documents say them.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::address_scope::check_next_hop;
use crate::document::TargetBody;
use crate::encode::Validator;
use crate::validate::{parse_host, parse_secret_name};

/// A host name (lower-case A-label) or an address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Host {
    /// To be resolved to addresses (A and AAAA, never MX).
    Name(String),
    /// Used as it is.
    Ip(IpAddr),
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Name(name) => f.write_str(name),
            Host::Ip(ip) => write!(f, "{ip}"),
        }
    }
}

/// A mail server that was declared by name or address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// The server.
    pub host: Host,
    /// Its TCP port.
    pub port: u16,
    /// Whether mail goes there under TLS.
    pub tls: TlsPolicy,
    /// It speaks LMTP (RFC 2033): it answers for each recipient.
    pub lmtp: bool,
    /// The bundle that is trusted for this server only, beside the usual roots: a name for
    /// [`crate::Catalog::ca_bundle`].
    pub ca: Option<Arc<str>>,
}

/// Whether mail goes to a server under TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TlsPolicy {
    /// Never.
    Off,
    /// By STARTTLS where it is offered, without a look at the certificate; else in clear.
    #[default]
    Opportunistic,
    /// Only by STARTTLS, without a look at the certificate.
    Encrypted,
    /// Only by STARTTLS, and only to a server whose certificate is that of its host, of a known CA.
    Required,
    /// As required, but TLS begins with the connection (RFC 8314).
    Implicit,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Host::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            ref host => write!(f, "{host}:{}", self.port),
        }
    }
}

/// The host of a target or smart host. Names are checked when they have been resolved.
pub(crate) fn parse_next_hop(text: &str) -> Result<Host, String> {
    let host = parse_host(text)?;
    if let Host::Ip(ip) = host {
        check_next_hop(ip, None).map_err(|forbidden| forbidden.to_string())?;
    }
    Ok(host)
}

/// What nodes call a Secret's credential or CA bundle.
pub(crate) fn qualified_name(namespace: &str, secret: &str) -> Arc<str> {
    format!("{namespace}/{secret}").into()
}

/// The bundle that the `caSecretName` of the server at `field` names.
pub(crate) fn parse_ca(
    check: &mut Validator,
    field: &str,
    namespace: &str,
    secret: Option<&str>,
    tls: TlsPolicy,
) -> Option<Arc<str>> {
    let field = format!("{field}.caSecretName");
    let secret = check.value(&field, parse_secret_name(secret?))?;
    if !matches!(tls, TlsPolicy::Required | TlsPolicy::Implicit) {
        let text = "the server's certificate would not be checked; write `tls: Required`";
        check.fault(field, text);
    }
    Some(qualified_name(namespace, &secret))
}

/// A server for nodes.
pub(crate) fn target_body(target: &Target) -> TargetBody {
    let port = target.port.into();
    let ca = target.ca.as_deref().and_then(|name| name.split_once('/'));
    TargetBody {
        host: target.host.to_string(),
        port: if target.lmtp { 0 } else { port },
        lmtp_port: if target.lmtp { port } else { 0 },
        tls: match target.tls {
            TlsPolicy::Opportunistic => 0,
            TlsPolicy::Off => 1,
            TlsPolicy::Encrypted | TlsPolicy::Required => 2,
            TlsPolicy::Implicit => 3,
        },
        any_certificate: target.tls == TlsPolicy::Encrypted,
        ca_secret: ca.map_or("", |(_, secret)| secret).into(),
    }
}

/// Decodes a server of a RelayDomain in `namespace`.
///
/// # Errors
/// It cannot be used, and why.
pub(crate) fn decode_target(body: &TargetBody, namespace: &str) -> Result<Target, String> {
    let lmtp = body.lmtp_port > 0;
    let port = if lmtp { body.lmtp_port } else { body.port };
    let port = u16::try_from(port)
        .map_err(|_| format!("port {port} is not valid: ports are 1 to 65535"))?;
    let tls = match body.tls {
        0 => TlsPolicy::Opportunistic,
        1 => TlsPolicy::Off,
        2 if body.any_certificate => TlsPolicy::Encrypted,
        2 => TlsPolicy::Required,
        3 => TlsPolicy::Implicit,
        other => {
            return Err(format!(
                "this program knows no TLS policy {other}; upgrade it"
            ));
        }
    };
    Ok(Target {
        host: parse_host(&body.host)?,
        port,
        tls,
        lmtp,
        ca: (!body.ca_secret.is_empty()).then(|| qualified_name(namespace, &body.ca_secret)),
    })
}
