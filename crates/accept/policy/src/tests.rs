//! Shared test fixtures: two tenants, clients inside and outside their networks, and an account.

use std::time::Instant;

use message::{Destination, Mailbox};
use resource::{AuthUse, ListenerProtocol, TlsMode};
use sasl::ScramVerifier;

use super::*;

mod account;
mod api_key;
mod authentication;
mod bearer;
mod expansion;
mod header;
mod priorities;
mod relay;
mod sender;
mod srs;

const TWO_TENANT_CONFIG: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: team-a}
spec: {domain: shop.example, inbound: {}, outbound: {networks: [10.0.0.0/8], limits: {messagesPerHour: 7}}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: news, namespace: team-a}
spec: {domain: news.example, outbound: {class: bulk, networks: [10.0.0.0/8]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: bank, namespace: team-b}
spec: {domain: bank.example, inbound: {}}
";

/// Returns a catalog with an account for the first tenant. `more` is appended to its spec.
fn catalog_with_account(password: &str, more: &str) -> Catalog {
    let verifier = ScramVerifier::from_password(password, [1; sasl::SALT_BYTES]);
    let text = format!(
        "{TWO_TENANT_CONFIG}---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {{name: ann, namespace: team-a}}
spec: {{senders: [shop.example, ann@news.example], verifiers: ['{verifier}']{more}}}
"
    );
    resource::compile_files_to_catalog(vec![("t.yaml".into(), text)]).expect("a good document")
}

fn two_tenant_catalog() -> Catalog {
    resource::compile_files_to_catalog(vec![("t.yaml".into(), TWO_TENANT_CONFIG.into())])
        .expect("a good document")
}

#[expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]
pub fn now() -> Instant {
    Instant::now()
}

fn submission_listener(auth: AuthUse) -> Arc<ListenerSettings> {
    Arc::new(ListenerSettings {
        name: "submission".into(),
        port: 587,
        declared_port: 587,
        protocol: ListenerProtocol::Submission,
        submission: true,
        tls: TlsMode::Optional,
        auth,
        cleartext_login_networks: vec!["192.168.0.0/16".parse().unwrap()],
        allowed_networks: Vec::new(),
    })
}

/// Returns a client at `address` that is not logged in.
fn anonymous_client_at(address: Option<&str>) -> ClientContext {
    ClientContext {
        listener: submission_listener(AuthUse::Optional),
        address: address.map(|address| address.parse().unwrap()),
        tls: true,
        account: None,
    }
}

/// Returns a logged-in client outside all permitted networks.
fn logged_in_client(catalog: &Catalog) -> ClientContext {
    let mut client = anonymous_client_at(Some("192.0.2.1"));
    client.account = catalog.account("Ann@team-a").cloned();
    assert_eq!(check_login(&client, true), Ok(()));
    client
}

fn parse_return_path(text: &str) -> ReversePath {
    ReversePath::parse(text, false).unwrap()
}

fn reply_text_or_yes<T: std::fmt::Debug>(verdict: PolicyResult<T>) -> String {
    verdict.map_or_else(|refusal| refusal.reply().to_string(), |_| "yes".into())
}

/// Evaluates the first RCPT of a transaction.
fn evaluate_first_rcpt(
    catalog: &Catalog,
    client: &ClientContext,
    sender: Option<&str>,
    to: &str,
) -> PolicyResult<RecipientAdmission> {
    let question = RecipientCheckInput {
        sender,
        destination: &Destination::from_canonical(to),
        postmaster: false,
        first_admission: None,
    };
    authorize_recipient(catalog, client, question)
}
