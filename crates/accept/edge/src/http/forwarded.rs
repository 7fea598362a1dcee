//! Finds the client behind a trusted HTTP proxy, from `X-Forwarded-For` and `X-Forwarded-Proto`.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;

/// What a trusted proxy says about a request's client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ForwardedClient {
    /// The client's address, or `None` if the proxy gave no valid one.
    pub address: Option<IpAddr>,
    /// Whether the client used HTTPS, or `None` if the proxy does not say.
    pub is_https: Option<bool>,
}

impl ForwardedClient {
    /// Reads the header fields of a request that came from a trusted proxy. Each proxy appends the
    /// address that it saw, so the client is the last one that is not trusted. Anything before it
    /// is the client's own claim.
    pub fn from_headers(headers: &HeaderMap, is_trusted: impl Fn(IpAddr) -> bool) -> Self {
        let mut hops = list_from_the_end(headers, "x-forwarded-for").map(parse_address);
        let scheme = list_from_the_end(headers, "x-forwarded-proto").next();
        ForwardedClient {
            address: hops.find(|hop| !hop.is_some_and(&is_trusted)).flatten(),
            is_https: scheme.map(|scheme| scheme.eq_ignore_ascii_case(b"https")),
        }
    }
}

/// Returns the comma-separated elements of all fields named `name`, the last one first.
fn list_from_the_end<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a [u8]> {
    let fields = headers.get_all(name).into_iter().rev();
    let elements = fields.flat_map(|field| field.as_bytes().rsplit(|byte| *byte == b','));
    elements.map(<[u8]>::trim_ascii)
}

/// Parses an IP address. Some proxies add the port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    let address = text.parse::<IpAddr>().ok().or_else(with_port)?;
    Some(address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(name: &'static str, fields: &[&str]) -> ForwardedClient {
        let mut headers = HeaderMap::new();
        for field in fields {
            headers.append(name, field.parse().unwrap());
        }
        ForwardedClient::from_headers(&headers, |address| address.to_string().starts_with("10."))
    }

    #[test]
    fn client_is_the_last_untrusted_address() {
        for (fields, client) in [
            (&["192.0.2.1"][..], Some("192.0.2.1")),
            (&["127.0.0.1, 192.0.2.1, 10.0.0.2"], Some("192.0.2.1")),
            (
                &["127.0.0.1", "192.0.2.1:4711", "10.0.0.2"],
                Some("192.0.2.1"),
            ),
            (
                &["[2001:db8::1]:4711, ::ffff:10.0.0.2"],
                Some("2001:db8::1"),
            ),
            (&["127.0.0.1, unknown"], None),
            (&["127.0.0.1,"], None),
            (&["10.0.0.2"], None),
            (&[], None),
        ] {
            let client = client.map(|client| client.parse::<IpAddr>().unwrap());
            let found = forwarded("x-forwarded-for", fields).address;
            assert_eq!(found, client, "{fields:?}");
        }
    }

    #[test]
    fn only_the_last_scheme_counts() {
        let is_https = |fields: &[&str]| forwarded("x-forwarded-proto", fields).is_https;
        assert_eq!(is_https(&["HTTPS"]), Some(true));
        assert_eq!(is_https(&["https, http"]), Some(false));
        assert_eq!(is_https(&["https", "http"]), Some(false));
        assert_eq!(is_https(&[]), None);
    }
}
