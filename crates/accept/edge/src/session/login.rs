//! Handles AUTH: checks passwords and tokens.

use std::io;
use std::pin::pin;

use message::Reply;
use policy::{ClientContext, Refusal};
use sasl::Mechanism;
use sasl::server::CredentialCheck;
use smtp::server::Answer;

use super::SmtpSessionHandler;
use crate::acceptance::{login_failure_label, record_login_metric};
use crate::logins;
use crate::transport::{is_closed, unless_client_leaves};

impl SmtpSessionHandler {
    pub(super) async fn handle_auth(&mut self, login: CredentialCheck) -> io::Result<Answer> {
        if self.client.node.config.accept_any_login {
            record_login_metric("accepted");
            return Ok(Answer::Accept);
        }
        // Send pending replies before the slow check.
        self.flush().await?;
        let catalog = match self.client.require_catalog() {
            Ok(catalog) => catalog,
            Err(refusal) => return Ok(Answer::Refuse(refusal.reply())),
        };
        let username = login.username().to_owned();
        if self.client.has_too_many_delayed_logins(&username) {
            record_login_metric("unavailable");
            return Ok(Answer::Refuse(Reply::too_many_sessions()));
        }
        let found = catalog.account(&username).cloned();
        // Treat an account without password verifiers (salted hashes) as unknown: its Secret is
        // missing or has not arrived.
        let found = found.filter(|account| !account.verifiers.is_empty());
        let mut client = self.client.policy_context();
        let mut matched_verifier = None;
        let knows_password = match login {
            CredentialCheck::Verifiers { .. } => {
                let cluster = self.client.node.appender.queue.current_topology();
                let verifiers = logins::scram_verifiers_or_decoy(
                    found.as_deref(),
                    &username,
                    cluster.cluster_id(),
                );
                self.pending_account = found;
                let nonce = format!("{:032x}", rand::random::<u128>());
                return Ok(Answer::Verifiers { verifiers, nonce });
            }
            CredentialCheck::Proven { proven, .. } => {
                client.account = self.pending_account.take();
                matched_verifier = proven;
                matched_verifier.is_some()
            }
            CredentialCheck::Password {
                expect_password_check: password,
                ..
            } if !policy::looks_like_jwt(password.expose()) => {
                client.account = found;
                let account = client.account.as_deref();
                let (checker, source) = (&self.client.node.logins, self.client.source_for_limits());
                let check = pin!(checker.check_password(source, &username, account, password));
                let checked = unless_client_leaves(check, || is_closed(&self.socket)).await;
                let Ok(found) = checked.ok_or(io::ErrorKind::ConnectionAborted)? else {
                    record_login_metric("unavailable");
                    return Ok(Answer::Refuse(Reply::auth_unavailable()));
                };
                matched_verifier = found;
                matched_verifier.is_some()
            }
            CredentialCheck::Token { token, .. }
            | CredentialCheck::Password {
                expect_password_check: token,
                ..
            } => {
                let now = util::clock::unix_seconds();
                match policy::authenticate_bearer(&catalog, &username, token.expose(), now) {
                    Ok(account) => client.account = Some(account),
                    Err(refusal) => {
                        let refused =
                            self.refuse_login(&client, &username, "wrong_token", &refusal);
                        return Ok(refused.await);
                    }
                }
                true
            }
        };
        Ok(match policy::check_login(&client, knows_password) {
            Ok(()) => {
                record_login_metric("accepted");
                self.client.account = client
                    .account
                    .map(|one| one.logged_in_with(matched_verifier));
                if !self.client.charge_connection_to(&self.client.owner()) {
                    return Ok(Answer::Refuse(Reply::too_many_sessions()));
                }
                Answer::Accept
            }
            Err(refusal) => {
                let outcome = login_failure_label(&client, knows_password);
                self.refuse_login(&client, &username, outcome, &refusal)
                    .await
            }
        })
    }

    /// Returns the rejection of a failed login, after a delay.
    async fn refuse_login(
        &self,
        client: &ClientContext,
        username: &str,
        outcome: &'static str,
        refusal: &Refusal,
    ) -> Answer {
        let account = client.account.as_deref();
        let mechanism = self.smtp.pending_login_mechanism().map(Mechanism::name);
        self.client
            .delay_failed_login(username, account, mechanism, outcome, &refusal.reason)
            .await;
        Answer::Refuse(refusal.reply())
    }
}
