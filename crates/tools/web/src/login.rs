//! One-time login links, which become a session cookie.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, header};

/// The secrets of one server process.
#[derive(Debug)]
pub struct Login {
    token: u128,
    is_token_used: AtomicBool,
    session: u128,
    /// Browsers share cookies between ports, so each server has its own name.
    cookie_name: String,
    address: SocketAddr,
}

impl Login {
    /// Generates the secrets for a server at `address`.
    pub fn new(address: SocketAddr) -> Login {
        Login {
            token: rand::random(),
            is_token_used: AtomicBool::new(false),
            session: rand::random(),
            cookie_name: format!("postroad-{}", address.port()),
            address,
        }
    }

    /// The link that logs one browser in.
    pub fn link(&self) -> String {
        format!("http://{}/login?token={:032x}", self.address, self.token)
    }

    /// Exchanges the token for a `Set-Cookie` value, once.
    pub(crate) fn redeem(&self, token: &str) -> Option<String> {
        let is_valid =
            equals(token, self.token) && !self.is_token_used.swap(true, Ordering::Relaxed);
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
            .any(|(name, value)| name == self.cookie_name && equals(value, self.session))
    }
}

/// Compares as integers, so that timing does not reveal how many digits match.
fn equals(hex: &str, secret: u128) -> bool {
    u128::from_str_radix(hex, 16).is_ok_and(|given| given ^ secret == 0)
}
