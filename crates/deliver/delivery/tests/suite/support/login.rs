//! The server side of SMTP AUTH, with test-defined accounts.

use std::collections::HashMap;

use sasl::server::{CredentialCheck, Exchange, ExchangeStep};
use sasl::{Mechanism, SALT_BYTES, ScramVerifier, line};
use test_support::smtp_server::{ServerAction, Step, reply_with};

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
    /// The unfinished logins, by connection.
    pub logins: HashMap<usize, Login>,
}

pub struct Login {
    mechanism: Mechanism,
    exchange: Exchange,
    username: String,
}

impl FakeAuthConfig {
    pub fn new<const N: usize>(
        mechanisms: &'static str,
        accounts: [(&'static str, &str); N],
    ) -> FakeAuthConfig {
        FakeAuthConfig {
            mechanisms,
            secrets: accounts
                .map(|(authenticated_user, secret)| (authenticated_user, secret.to_owned()))
                .into(),
            ..FakeAuthConfig::default()
        }
    }

    /// Adds the AUTH line to an EHLO reply that does not offer STARTTLS.
    pub fn advertise_in(&self, reply: &str) -> ServerAction {
        if self.mechanisms.is_empty() || reply.contains("STARTTLS") {
            return ServerAction::Normal;
        }
        let line = format!("\r\n250-AUTH {}\r\n", self.mechanisms);
        reply_with(&reply.replacen("\r\n", &line, 1))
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

    /// Answers AUTH or a response to a challenge. Disconnects if it is malformed.
    pub fn authenticate(&mut self, step: &Step) -> ServerAction {
        self.advance_login(step).unwrap_or(ServerAction::Disconnect)
    }

    fn advance_login(&mut self, step: &Step) -> Option<ServerAction> {
        let connection = step.message.connection;
        let (mut login, response) = match self.logins.remove(&connection) {
            Some(login) => (login, Some(step.line)),
            None => {
                let mut words = step.line.split(' ').skip(1);
                let mechanism = Mechanism::parse(words.next()?)?;
                let login = Login {
                    mechanism,
                    exchange: Exchange::new(mechanism),
                    username: String::new(),
                };
                (login, words.next())
            }
        };
        let exchange = &mut login.exchange;
        let mut next = match response {
            Some(response) => exchange.handle_response(&line::decode(response)?).ok()?,
            None => ExchangeStep::Challenge(exchange.initial_challenge()),
        };
        loop {
            next = match next {
                ExchangeStep::Challenge(bytes) => {
                    self.logins.insert(connection, login);
                    return Some(reply_with(&format!(
                        "334 {}",
                        line::encode(&bytes).expose()
                    )));
                }
                ExchangeStep::Ask(CredentialCheck::Verifiers { username }) => {
                    let password = self.secrets.get(username.as_str()).cloned();
                    let verifier = ScramVerifier::from_password(
                        &password.unwrap_or_default(),
                        [7; SALT_BYTES],
                    );
                    exchange.provide_verifiers(vec![verifier], "r3mote")
                }
                ExchangeStep::Ask(check) => {
                    let good = self.accepts_login(&check) && self.unusable != Some(login.mechanism);
                    login.username = check.username().to_owned();
                    self.attempts
                        .push((login.username.clone(), login.mechanism, good));
                    if good {
                        exchange.accept_login()
                    } else {
                        exchange.reject_login()
                    }
                }
                ExchangeStep::Accepted => return Some(ServerAction::LogIn(login.username)),
                ExchangeStep::Refused => {
                    return Some(reply_with("535 5.7.8 authentication failed"));
                }
            };
        }
    }
}
