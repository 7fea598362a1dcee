//! The client side of a SASL exchange.

use std::num::NonZeroU32;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use crate::verifier::{hmac_sha256, salted};
use crate::{Mechanism, Secret, scram};

/// Maximum number of SCRAM iterations that a server may request. That many take about 20 ms on a
/// thread that also delivers other tenants' mail. RFC 7677 section 4 recommends at least 4,096.
const ITERATIONS_MAX: u32 = 100_000;

/// The credentials that a client logs in with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Credentials {
    /// A name and a password.
    Password {
        /// The user name.
        username: String,
        /// The password.
        password: Secret,
    },
    /// A name and an access token of OAuth 2.0.
    Token {
        /// The user name.
        username: String,
        /// The token.
        token: Secret,
    },
}

/// Why a SASL exchange failed on the client side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExchangeError {
    /// The challenge is invalid for the mechanism.
    #[error("the server's challenge is not one of this mechanism")]
    Malformed,
    /// The server did not prove that it knows the password, so it may be an impostor.
    #[error("the server does not prove that it knows the password")]
    ServerNotVerified,
    /// The server requested too many SCRAM iterations.
    #[error(
        "the server asks for {0} SCRAM iterations (limit: {ITERATIONS_MAX}); lower the count on the server"
    )]
    TooManyIterations(u32),
}

/// Which of the server's mechanisms a client may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MechanismSelection {
    /// Any mechanism, strongest first.
    #[default]
    Any,
    /// Any mechanism, but this one first.
    Prefer(Mechanism),
    /// Only this mechanism.
    Only(Mechanism),
}

impl Credentials {
    /// The mechanisms that can use these credentials, in the order in which to try them.
    /// `offered` lists the server's mechanisms, separated by spaces.
    pub fn candidates(&self, offered: &str, selection: MechanismSelection) -> Vec<Mechanism> {
        let mut usable = match self {
            Credentials::Password { .. } => {
                vec![Mechanism::ScramSha256, Mechanism::Plain, Mechanism::Login]
            }
            // Try XOAUTH2 first, because it is the only token mechanism that Microsoft supports.
            Credentials::Token { .. } => vec![Mechanism::XOAuth2, Mechanism::OAuthBearer],
        };
        usable.retain(|one| {
            let mut words = offered.split_ascii_whitespace();
            words.any(|word| Mechanism::parse(word) == Some(*one))
        });
        match selection {
            MechanismSelection::Any => {}
            MechanismSelection::Prefer(first) => usable.sort_by_key(|one| *one != first),
            MechanismSelection::Only(only) => usable.retain(|one| *one == only),
        }
        usable
    }
}

/// The client's state in one SASL exchange.
#[derive(Debug)]
pub struct Exchange {
    state: ClientState,
}

#[derive(Debug)]
enum ClientState {
    /// LOGIN: the user name is sent next, then the password.
    SendUsername(String, Secret),
    SendPassword(Secret),
    /// SCRAM: waiting for the server-first message, with the salt and iteration count.
    AwaitServerFirst {
        password: Secret,
        bare: String,
        nonce: String,
    },
    /// SCRAM: waiting for this server signature.
    AwaitServerFinal(String),
    /// All credentials have been sent. If the server rejects a token, it sends the error as a
    /// challenge, which gets an empty response.
    Sent,
    /// OAUTHBEARER: the token is sent. An error challenge expects a one-byte response (RFC 7628
    /// section 3.2.3).
    BearerSent,
    /// SCRAM: the server signature is verified.
    ServerVerified,
}

impl Exchange {
    /// Starts an exchange and returns the mechanism's initial response, if any. `nonce` must be
    /// random, printable and free of commas.
    pub fn new(
        mechanism: Mechanism,
        credentials: &Credentials,
        nonce: &str,
    ) -> (Exchange, Option<Vec<u8>>) {
        let (Credentials::Password { username, .. } | Credentials::Token { username, .. }) =
            credentials;
        let secret = match credentials {
            Credentials::Password { password, .. } => password,
            Credentials::Token { token, .. } => token,
        };
        let text = secret.expose();
        let (state, initial) = match mechanism {
            Mechanism::Plain => (ClientState::Sent, Some(format!("\0{username}\0{text}"))),
            Mechanism::Login => (
                ClientState::SendUsername(username.clone(), secret.clone()),
                None,
            ),
            Mechanism::XOAuth2 => {
                let response = format!("user={username}\x01auth=Bearer {text}\x01\x01");
                (ClientState::Sent, Some(response))
            }
            Mechanism::OAuthBearer => {
                let username = scram::escape(username);
                let response = format!("n,a={username},\x01auth=Bearer {text}\x01\x01");
                (ClientState::BearerSent, Some(response))
            }
            Mechanism::ScramSha256 => {
                let username = scram::escape(&crate::saslprep_or_raw(username));
                let bare = format!("n={username},r={nonce}");
                let first = format!("n,,{bare}");
                let state = ClientState::AwaitServerFirst {
                    password: secret.clone(),
                    bare,
                    nonce: nonce.into(),
                };
                (state, Some(first))
            }
        };
        (Exchange { state }, initial.map(String::into_bytes))
    }

    /// Returns the response to the server's next challenge.
    ///
    /// # Errors
    /// Fails if the challenge is invalid or the server's proof is wrong.
    pub fn challenge(&mut self, bytes: &[u8]) -> Result<Vec<u8>, ExchangeError> {
        match std::mem::replace(&mut self.state, ClientState::Sent) {
            // Ignore the prompt text, which varies between servers.
            ClientState::SendUsername(username, password) => {
                self.state = ClientState::SendPassword(password);
                Ok(username.into_bytes())
            }
            ClientState::SendPassword(password) => Ok(password.expose().into()),
            ClientState::AwaitServerFirst {
                password,
                bare,
                nonce,
            } => {
                let text = std::str::from_utf8(bytes).map_err(|_| ExchangeError::Malformed)?;
                self.prove(text, &password, &bare, &nonce)
            }
            ClientState::AwaitServerFinal(signature) => {
                if bytes != format!("v={signature}").as_bytes() {
                    return Err(ExchangeError::ServerNotVerified);
                }
                self.state = ClientState::ServerVerified;
                Ok(Vec::new())
            }
            ClientState::BearerSent => Ok(vec![1]),
            ClientState::Sent | ClientState::ServerVerified => Ok(Vec::new()),
        }
    }

    /// Completes the exchange after the server reports success.
    ///
    /// # Errors
    /// Fails if the mechanism requires a server proof and none was verified.
    pub fn finish(&self) -> Result<(), ExchangeError> {
        match self.state {
            ClientState::AwaitServerFirst { .. } | ClientState::AwaitServerFinal(_) => {
                Err(ExchangeError::ServerNotVerified)
            }
            _ => Ok(()),
        }
    }

    fn prove(
        &mut self,
        first: &str,
        password: &Secret,
        bare: &str,
        client_nonce: &str,
    ) -> Result<Vec<u8>, ExchangeError> {
        let mut parts = first.split(',');
        let mut attribute =
            |name| scram::attribute(parts.next(), name).ok_or(ExchangeError::Malformed);
        let (nonce, salt, iterations) = (attribute("r")?, attribute("s")?, attribute("i")?);
        let salt = BASE64_STANDARD
            .decode(salt)
            .map_err(|_| ExchangeError::Malformed)?;
        let iterations: NonZeroU32 = iterations.parse().map_err(|_| ExchangeError::Malformed)?;
        if !nonce.starts_with(client_nonce) || nonce.len() == client_nonce.len() {
            return Err(ExchangeError::Malformed);
        }
        if iterations.get() > ITERATIONS_MAX {
            return Err(ExchangeError::TooManyIterations(iterations.get()));
        }
        let salted = salted(password.expose(), &salt, iterations);
        let without = format!("c=biws,r={nonce}");
        let auth_message = format!("{bare},{first},{without}");
        let proof = BASE64_STANDARD.encode(scram::proof(&salted, auth_message.as_bytes()));
        let server_key = hmac_sha256(&salted, b"Server Key");
        self.state =
            ClientState::AwaitServerFinal(scram::signature(&server_key, auth_message.as_bytes()));
        Ok(format!("{without},p={proof}").into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::{Login, Step};
    use crate::{SALT_BYTES, Verifier, server};

    fn password_credentials(password: &str) -> Credentials {
        Credentials::Password {
            username: "ann,=".into(),
            password: password.into(),
        }
    }

    /// Runs an exchange, and returns whether both sides consider it successful.
    fn log_in(mechanism: Mechanism, credentials: &Credentials, verifiers: &[Verifier]) -> bool {
        let (mut client, initial) = Exchange::new(mechanism, credentials, "c1ient");
        let mut server = server::Exchange::new(mechanism);
        let response = match initial {
            Some(initial) => initial,
            None => client.challenge(&server.initial_challenge()).unwrap(),
        };
        let mut step = server.response(&response).unwrap();
        loop {
            step = match step {
                Step::Challenge(bytes) => match client.challenge(&bytes) {
                    Ok(response) => server.response(&response).unwrap(),
                    Err(_) => return false,
                },
                Step::Ask(Login::Verifiers { .. }) => server.verifiers(verifiers.into(), "s3rver"),
                Step::Ask(login) => {
                    assert_eq!(login.username(), "ann,=");
                    let good = match &login {
                        Login::Password { password, .. } => {
                            verifiers.iter().any(|one| one.verifies(password.expose()))
                        }
                        Login::Proven { proven, .. } => proven.is_some(),
                        Login::Token { token, .. } => token.expose() == "t0k",
                        Login::Verifiers { .. } => false,
                    };
                    if good {
                        server.accepted()
                    } else {
                        server.refused()
                    }
                }
                Step::Accepted => return client.finish().is_ok(),
                Step::Refused => return false,
            };
        }
    }

    #[test]
    fn client_and_server_interoperate() {
        let verifier_for = |password| Verifier::from_password(password, [9; SALT_BYTES]);
        // Both passwords are valid during a rotation.
        let verifiers = [verifier_for("new"), verifier_for("old")];
        for mechanism in [Mechanism::ScramSha256, Mechanism::Plain, Mechanism::Login] {
            for (password, good) in [("new", true), ("old", true), ("older", false)] {
                let accepted = log_in(mechanism, &password_credentials(password), &verifiers);
                assert_eq!(accepted, good, "{mechanism} {password}");
            }
        }
        for mechanism in [Mechanism::OAuthBearer, Mechanism::XOAuth2] {
            for (token, good) in [("t0k", true), ("other", false)] {
                let credentials = Credentials::Token {
                    username: "ann,=".into(),
                    token: token.into(),
                };
                assert_eq!(
                    log_in(mechanism, &credentials, &[]),
                    good,
                    "{mechanism} {token}"
                );
            }
        }
    }

    #[test]
    fn server_without_valid_proof_is_rejected() {
        let (mut client, _) = Exchange::new(
            Mechanism::ScramSha256,
            &password_credentials("pencil"),
            "abc",
        );
        client.challenge(b"r=abcdef,s=AAAA,i=4096").unwrap();
        assert_eq!(
            client.finish(),
            Err(ExchangeError::ServerNotVerified),
            "it accepted too soon"
        );
        assert_eq!(
            client.challenge(b"v=AAAA"),
            Err(ExchangeError::ServerNotVerified)
        );
        let (mut client, _) = Exchange::new(
            Mechanism::ScramSha256,
            &password_credentials("pencil"),
            "abc",
        );
        let other = client.challenge(b"r=xyzdef,s=AAAA,i=4096");
        assert_eq!(other, Err(ExchangeError::Malformed), "not our nonce");
    }

    #[test]
    fn excessive_scram_iteration_count_is_rejected() {
        let (mut client, _) = Exchange::new(
            Mechanism::ScramSha256,
            &password_credentials("pencil"),
            "abc",
        );
        let response = client.challenge(b"r=abcdef,s=AAAA,i=100001");
        assert_eq!(response, Err(ExchangeError::TooManyIterations(100_001)));
    }

    #[test]
    fn strongest_offered_mechanism_is_chosen() {
        let token = Credentials::Token {
            username: "a".into(),
            token: "t".into(),
        };
        for (credentials, offered, chosen) in [
            (
                &password_credentials("p"),
                "LOGIN PLAIN SCRAM-SHA-256",
                Some(Mechanism::ScramSha256),
            ),
            (
                &password_credentials("p"),
                "LOGIN plain XOAUTH2",
                Some(Mechanism::Plain),
            ),
            (
                &password_credentials("p"),
                "LOGIN XOAUTH2",
                Some(Mechanism::Login),
            ),
            (&password_credentials("p"), "XOAUTH2 CRAM-MD5", None),
            (
                &token,
                "PLAIN OAUTHBEARER XOAUTH2",
                Some(Mechanism::XOAuth2),
            ),
            (&token, "PLAIN", None),
        ] {
            let candidates = credentials.candidates(offered, MechanismSelection::Any);
            assert_eq!(candidates.first().copied(), chosen, "{offered}");
        }
    }

    #[test]
    fn a_selection_reorders_or_restricts_the_candidates() {
        use Mechanism::{Login, Plain, ScramSha256, XOAuth2};
        let all = "LOGIN PLAIN SCRAM-SHA-256 XOAUTH2";
        for (offered, selection, expected) in [
            (
                all,
                MechanismSelection::Any,
                vec![ScramSha256, Plain, Login],
            ),
            (
                all,
                MechanismSelection::Prefer(Login),
                vec![Login, ScramSha256, Plain],
            ),
            ("PLAIN", MechanismSelection::Prefer(Login), vec![Plain]),
            (all, MechanismSelection::Only(Login), vec![Login]),
            ("PLAIN", MechanismSelection::Only(ScramSha256), vec![]),
            (all, MechanismSelection::Only(XOAuth2), vec![]),
        ] {
            let candidates = password_credentials("p").candidates(offered, selection);
            assert_eq!(candidates, expected, "{offered}, {selection:?}");
        }
    }
}
