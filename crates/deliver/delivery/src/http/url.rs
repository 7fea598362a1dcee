//! The URL of a token endpoint or a webhook receiver.

use std::net::IpAddr;

use hyper::Uri;
use hyper::http::uri::Scheme;

/// Port of HTTPS.
const HTTPS_PORT: u16 = 443;
/// Port of plain HTTP.
const HTTP_PORT: u16 = 80;
const NOT_HTTPS: &str = "it does not begin with https://";

/// A parsed HTTP or HTTPS URL. Whether its host may be contacted is checked separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// Whether the scheme is `https`.
    pub secure: bool,
    /// A name, or an address without brackets.
    pub host: String,
    /// The port, given or implied.
    pub port: u16,
    /// The value of the Host header field.
    pub authority: String,
    /// The path with the query.
    pub path: String,
}

impl Url {
    /// Parses an HTTPS URL.
    ///
    /// # Errors
    /// A description of the problem. It never quotes the URL, which may contain a password.
    pub fn parse(text: &str) -> Result<Url, &'static str> {
        let url = Url::parse_allowing_http(text)?;
        url.secure.then_some(url).ok_or(NOT_HTTPS)
    }

    /// Like [`Url::parse`], but also accepts plain HTTP.
    pub fn parse_allowing_http(text: &str) -> Result<Url, &'static str> {
        let uri: Uri = text.parse().map_err(|_| "it is no URL")?;
        let secure = uri.scheme() == Some(&Scheme::HTTPS);
        if !secure && uri.scheme() != Some(&Scheme::HTTP) {
            return Err(NOT_HTTPS);
        }
        let authority = uri.authority().ok_or("it names no host")?;
        if authority.as_str().contains('@') {
            return Err("it holds a user name");
        }
        let host = authority.host().trim_matches(['[', ']']);
        if host.is_empty() {
            return Err("it names no host");
        }
        let behind = authority.as_str().strip_prefix(authority.host());
        let port = match behind.and_then(|behind| behind.strip_prefix(':')) {
            Some(port) => port.parse().ok().filter(|port| *port > 0),
            None => Some(if secure { HTTPS_PORT } else { HTTP_PORT }),
        };
        let port = port.ok_or("its port is no number from 1 to 65535")?;
        let path = match uri.query() {
            Some(query) => format!("{}?{query}", uri.path()),
            None => uri.path().to_owned(),
        };
        Ok(Url {
            secure,
            host: host.to_owned(),
            port,
            authority: authority.to_string(),
            path,
        })
    }

    /// Returns the host if it is an IP address.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_requires_https_and_host_without_userinfo() {
        let url = Url::parse("https://login.example/t/oauth2/v2.0/token?a=b").unwrap();
        assert_eq!((url.host.as_str(), url.port), ("login.example", 443));
        assert_eq!(url.path, "/t/oauth2/v2.0/token?a=b");
        let url = Url::parse("https://[::1]:8443").unwrap();
        assert_eq!(url.address(), Some("::1".parse().unwrap()));
        assert_eq!((url.port, url.authority.as_str()), (8443, "[::1]:8443"));
        assert_eq!(url.path, "/");
        let url = Url::parse_allowing_http("http://hooks.example?a=b").unwrap();
        assert_eq!(
            (url.secure, url.port, url.path.as_str()),
            (false, 80, "/?a=b")
        );
        for wrong in [
            "http://login.example/token",
            "login.example/token",
            "/token",
            "https:///token",
            "https://ann:secret@login.example/token",
            "https://login.example:0/token",
            "https://login.example:99999/token",
            "ftp://login.example/token",
            "",
        ] {
            assert!(Url::parse(wrong).is_err(), "{wrong}");
        }
    }
}
