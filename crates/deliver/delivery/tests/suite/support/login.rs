//! The server side of SMTP AUTH, with test-defined accounts.

use std::collections::HashMap;

use parking_lot::Mutex;
use sasl::server::{CredentialCheck, Exchange, ExchangeStep};
use sasl::{Mechanism, SALT_BYTES, ScramVerifier, line};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

use super::remote::FakeSmtpState;

#[derive(Default)]
pub struct FakeAuthConfig {
    /// The mechanisms advertised in EHLO. Empty disables AUTH.
    pub mechanisms: &'static str,
    /// A mechanism that is advertised, but always refused.
    pub unusable: Option<Mechanism>,
    /// Valid passwords and tokens, by username.
    pub secrets: HashMap<&'static str, String>,
    /// Each login attempt: username, mechanism and success.
    pub attempts: Vec<(String, Mechanism, bool)>,
}

impl FakeAuthConfig {
    pub fn new<const N: usize>(
        mechanisms: &'static str,
        accounts: [(&'static str, &str); N],
    ) -> FakeAuthConfig {
        FakeAuthConfig {
            mechanisms,
            unusable: None,
            secrets: accounts
                .map(|(authenticated_user, secret)| (authenticated_user, secret.to_owned()))
                .into(),
            attempts: Vec::new(),
        }
    }

    /// Returns the AUTH line of the EHLO reply.
    pub fn ehlo_auth_line(&self) -> String {
        match self.mechanisms {
            "" => String::new(),
            mechanisms => format!("250-AUTH {mechanisms}\r\n"),
        }
    }

    fn accepts_login(&self, login: &CredentialCheck) -> bool {
        let secret = self.secrets.get(login.username());
        match login {
            CredentialCheck::Password {
                expect_password_check: password,
                ..
            } => secret.is_some_and(|one| one == password.expose()),
            CredentialCheck::Token { token, .. } => secret.is_some_and(|one| one == token.expose()),
            CredentialCheck::Proven { proven, .. } => proven.is_some(),
            CredentialCheck::Verifiers { .. } => false,
        }
    }
}

/// Runs the exchange after `AUTH`. Returns the username, or an empty string if rejected.
pub async fn handle_auth<S: AsyncRead + AsyncWrite + Unpin>(
    seen: &Mutex<FakeSmtpState>,
    command: &str,
    socket: &mut BufReader<S>,
) -> Option<String> {
    let mut words = command.split(' ').skip(1);
    let mechanism = Mechanism::parse(words.next()?)?;
    let mut exchange = Exchange::new(mechanism);
    let mut step = match words.next() {
        Some(initial) => exchange.handle_response(&line::decode(initial)?).ok()?,
        None => ExchangeStep::Challenge(exchange.initial_challenge()),
    };
    let mut authenticated_user = String::new();
    loop {
        step = match step {
            ExchangeStep::Challenge(bytes) => {
                let challenge = format!("334 {}\r\n", line::encode(&bytes).expose());
                socket.write_all(challenge.as_bytes()).await.ok()?;
                let mut response = String::new();
                socket.read_line(&mut response).await.ok()?;
                exchange.handle_response(&line::decode(&response)?).ok()?
            }
            ExchangeStep::Ask(CredentialCheck::Verifiers { username }) => {
                let seen = seen.lock();
                let password = seen.accounts.secrets.get(username.as_str()).cloned();
                let verifier =
                    ScramVerifier::from_password(&password.unwrap_or_default(), [7; SALT_BYTES]);
                exchange.provide_verifiers(vec![verifier], "r3mote")
            }
            ExchangeStep::Ask(login) => {
                let accounts = &mut seen.lock().accounts;
                let good = accounts.accepts_login(&login) && accounts.unusable != Some(mechanism);
                authenticated_user = login.username().to_owned();
                accounts
                    .attempts
                    .push((authenticated_user.clone(), mechanism, good));
                if good {
                    exchange.accept_login()
                } else {
                    exchange.reject_login()
                }
            }
            ExchangeStep::Accepted => {
                socket.write_all(b"235 2.7.0 welcome\r\n").await.ok()?;
                return Some(authenticated_user);
            }
            ExchangeStep::Refused => {
                let line = b"535 5.7.8 authentication failed\r\n";
                socket.write_all(line).await.ok()?;
                return Some(String::new());
            }
        };
    }
}
