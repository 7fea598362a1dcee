//! One-time login links, which become a session cookie.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, header};

/// The login token and session secret of one web server process.
#[derive(Debug)]
pub struct LoginSecrets {
    token: u128,
    is_token_used: AtomicBool,
    session: u128,
    /// The session cookie's name. It includes the port, because browsers share cookies between
    /// ports.
    cookie_name: String,
    address: SocketAddr,
}

impl LoginSecrets {
    /// Generates the secrets for a server at `address`.
    pub fn new(address: SocketAddr) -> LoginSecrets {
        LoginSecrets {
            token: rand::random(),
            is_token_used: AtomicBool::new(false),
            session: rand::random(),
            cookie_name: format!("postroad-{}", address.port()),
            address,
        }
    }

    /// Returns the one-time login URL.
    pub fn one_time_login_url(&self) -> String {
        format!("http://{}/login?token={:032x}", self.address, self.token)
    }

    /// Exchanges the token for a `Set-Cookie` value, once.
    pub(crate) fn redeem_token_for_cookie(&self, token: &str) -> Option<String> {
        let is_valid =
            matches_secret(token, self.token) && !self.is_token_used.swap(true, Ordering::Relaxed);
        let (name, session) = (&self.cookie_name, self.session);
        is_valid.then(|| format!("{name}={session:032x}; Path=/; HttpOnly; SameSite=Strict"))
    }

    pub(crate) fn has_session(&self, headers: &HeaderMap) -> bool {
        let values = headers.get_all(header::COOKIE).iter();
        let cookies = values
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(';'));
        cookies
            .filter_map(|cookie| cookie.trim().split_once('='))
            .any(|(name, value)| name == self.cookie_name && matches_secret(value, self.session))
    }
}

/// Returns whether `hex` equals `secret`. Compares as integers, so that timing does not reveal how
/// many digits match.
fn matches_secret(hex: &str, secret: u128) -> bool {
    u128::from_str_radix(hex, 16).is_ok_and(|given| given ^ secret == 0)
}
