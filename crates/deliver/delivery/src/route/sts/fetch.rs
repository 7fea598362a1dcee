//! The request for a policy, over HTTPS (RFC 8461 section 3.3).

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use dns::{AddressAnswer, Resolver};
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use resource::{AddressScope, address_scope};
use rustls_pki_types::ServerName;
use tls_policy::sts::{POLICY_BYTES_MAX, POLICY_PATH, Policy, policy_host};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::connect::tls::{self, TlsClients};
use crate::http::{Dialer, Proxies, Url};
use FetchError::{InvalidResponse, Unavailable};

/// The port of policy hosts.
pub const HTTPS_PORT: u16 = crate::config::POLICY_PORT;
/// Timeout for a whole fetch. Mail waits for it, but it leaves time to try a second address.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response header size. CDNs send a few thousand bytes.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Why a policy could not be fetched. The messages refer to the policy host as "it".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// A temporary failure: the host or its name server did not respond, or asked to retry later.
    #[error("{0}")]
    Unavailable(String),
    /// An invalid response, which persists until the domain's owner fixes it.
    #[error("{0}")]
    InvalidResponse(String),
}

/// Fetches the policy of `domain`, whatever its TXT record says. `port` is [`HTTPS_PORT`] outside
/// tests.
///
/// # Errors
/// See [`FetchError`].
pub async fn fetch(
    domain: &str,
    resolver: &Resolver,
    proxies: &Proxies,
    tls: &TlsClients,
    port: u16,
) -> Result<Policy, FetchError> {
    let host = policy_host(domain);
    let url = Url {
        secure: true,
        authority: host.clone(),
        host,
        port,
        path: POLICY_PATH.to_owned(),
    };
    let asked = tokio::time::timeout(TIMEOUT, request_policy(&url, resolver, proxies, tls));
    let late = |_| Unavailable(format!("no answer within {} seconds", TIMEOUT.as_secs()));
    asked.await.map_err(late)?
}

async fn request_policy(
    url: &Url,
    resolver: &Resolver,
    proxies: &Proxies,
    tls: &TlsClients,
) -> Result<Policy, FetchError> {
    let name = ServerName::try_from(url.host.clone());
    let name = name.map_err(|_| InvalidResponse("no certificate can have its name".into()))?;
    let (addresses, proxy_may_resolve) = match resolver.addresses(&url.host).await {
        AddressAnswer::Found(all) => {
            let allowed = allowed_addresses(AddressAnswer::Found(all.clone()))?;
            // Given the name, a proxy might choose an address that was left out.
            let is_complete = allowed == all;
            (allowed, is_complete)
        }
        _ if proxies.applies_to(url) => (Vec::new(), true),
        unresolved => (allowed_addresses(unresolved)?, false),
    };
    let dialer = Dialer {
        resolver,
        proxies,
        proxy_may_resolve,
    };
    let dialed = dialer.connect(url, &addresses).await;
    let socket = dialed
        .map_err(|error| Unavailable(error.to_string()))?
        .socket;
    let handshake = TlsConnector::from(tls.verified.clone()).connect(name, socket);
    let stream = handshake.await.map_err(|error| {
        let text = format!("no TLS: {}", tls::describe_handshake_error(&error));
        match error
            .get_ref()
            .is_some_and(|inner| inner.is::<rustls::Error>())
        {
            true => InvalidResponse(text),
            false => Unavailable(text),
        }
    })?;
    // The library's own text may quote what the host sent.
    let no_http = |error: hyper::Error| match error.is_parse() {
        true => InvalidResponse("its answer is not HTTP".into()),
        false => Unavailable("it closed the connection without an answer".into()),
    };
    let mut client = http1::Builder::new();
    let client = client.max_buf_size(HEADER_BYTES_MAX);
    let (mut sender, connection) = client
        .handshake(TokioIo::new(stream))
        .await
        .map_err(no_http)?;
    let _driver = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = Request::get(url.path.as_str())
        .header(HOST, url.authority.as_str())
        // Some web firewalls refuse a request without it.
        .header(USER_AGENT, "Postroad")
        .body(Empty::<Bytes>::new())
        .map_err(|_| InvalidResponse("its name cannot stand in a request".into()))?;
    parse_response(sender.send_request(request).await.map_err(no_http)?).await
}

/// Returns the addresses that may be contacted. Private ones are allowed, as for MX hosts, because
/// internal domains use them. A server without a certificate for the policy host only sees a
/// handshake.
fn allowed_addresses(answer: AddressAnswer) -> Result<Vec<IpAddr>, FetchError> {
    let mut addresses = match answer {
        AddressAnswer::Found(addresses) => addresses,
        AddressAnswer::TempFail(why) => return Err(Unavailable(why)),
        AddressAnswer::NoAddress | AddressAnswer::NoDomain => {
            return Err(InvalidResponse("it has no address".into()));
        }
    };
    addresses.retain(|ip| address_scope(*ip) != AddressScope::Never);
    match addresses.is_empty() {
        true => Err(InvalidResponse(
            "it has only link-local or reserved addresses".into(),
        )),
        false => Ok(addresses),
    }
}

async fn parse_response(response: Response<Incoming>) -> Result<Policy, FetchError> {
    let status = response.status();
    let status_text = format!("it answers with the status {}", status.as_u16());
    match status {
        StatusCode::OK => {}
        _ if status.is_redirection() => {
            return Err(InvalidResponse(format!(
                "{status_text}, and senders must not follow a redirect"
            )));
        }
        StatusCode::TOO_MANY_REQUESTS => return Err(Unavailable(status_text)),
        _ if status.is_server_error() => return Err(Unavailable(status_text)),
        _ => return Err(InvalidResponse(status_text)),
    }
    // Prevents user-uploaded pages on the host from being taken as a policy (RFC 8461 section 3.2).
    let field = response.headers().get(CONTENT_TYPE);
    let media_type = field.and_then(|field| field.to_str().ok()?.split(';').next());
    if !media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("text/plain")) {
        return Err(InvalidResponse(
            "the media type of its answer is not text/plain".into(),
        ));
    }
    let body = Limited::new(response.into_body(), POLICY_BYTES_MAX).collect();
    let body = body
        .await
        .map_err(|error| match error.is::<LengthLimitError>() {
            true => InvalidResponse(format!(
                "its answer has more than {POLICY_BYTES_MAX} octets"
            )),
            false => Unavailable("its answer is cut short".into()),
        })?;
    let policy = Policy::parse(&body.to_bytes());
    policy.map_err(|error| InvalidResponse(format!("its policy is not valid: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_and_reserved_addresses_are_left_out() {
        let ips =
            |all: &[&str]| -> Vec<IpAddr> { all.iter().map(|ip| ip.parse().unwrap()).collect() };
        let left = |all: &[&str]| allowed_addresses(AddressAnswer::Found(ips(all)));
        assert_eq!(
            left(&["fe80::1", "192.0.2.1", "10.0.0.1"]),
            Ok(ips(&["192.0.2.1", "10.0.0.1"]))
        );
        assert!(matches!(
            left(&["fe80::1", "0.0.0.0"]),
            Err(InvalidResponse(_))
        ));
    }
}
