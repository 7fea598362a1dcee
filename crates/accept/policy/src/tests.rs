//! Shared test fixtures: two tenants, clients inside and outside their networks, and an account.

use std::time::Instant;

use message::{Destination, Mailbox};
use resource::{AuthUse, TlsMode};
use sasl::Verifier;

use super::*;

mod account;
mod authentication;
mod bearer;
mod priorities;
mod relay;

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
    let verifier = Verifier::from_password(password, [1; sasl::SALT_BYTES]);
    let text = format!(
        "{TWO_TENANT_CONFIG}---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {{name: ann, namespace: team-a}}
spec: {{senders: [shop.example, ann@news.example], verifiers: ['{verifier}']{more}}}
"
    );
    resource::load_dir(vec![("t.yaml".into(), text)]).expect("a good document")
}

fn catalog() -> Catalog {
    resource::load_dir(vec![("t.yaml".into(), TWO_TENANT_CONFIG.into())]).expect("a good document")
}

#[expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]
pub fn now() -> Instant {
    Instant::now()
}

fn listener(auth: AuthUse) -> Arc<ListenerSettings> {
    Arc::new(ListenerSettings {
        name: "submission".into(),
        port: 587,
        declared_port: 587,
        submission: true,
        tls: TlsMode::Optional,
        auth,
        cleartext_login_networks: vec!["192.168.0.0/16".parse().unwrap()],
    })
}

/// Returns a client at `address` that is not logged in.
fn client_from(address: Option<&str>) -> Client {
    Client {
        listener: listener(AuthUse::Optional),
        address: address.map(|address| address.parse().unwrap()),
        tls: true,
        account: None,
    }
}

/// Returns a logged-in client outside all permitted networks.
fn logged_in_client(catalog: &Catalog) -> Client {
    let mut client = client_from(Some("192.0.2.1"));
    client.account = catalog.account("Ann@team-a").cloned();
    assert_eq!(check_login(&client, true), Ok(()));
    client
}

fn path(text: &str) -> ReversePath {
    ReversePath::parse(text, false).unwrap()
}

fn reply_text<T: std::fmt::Debug>(verdict: Verdict<T>) -> String {
    verdict.map_or_else(|refusal| refusal.reply().to_string(), |_| "yes".into())
}

/// Evaluates the first RCPT of a transaction.
fn rcpt(catalog: &Catalog, client: &Client, sender: Option<&str>, to: &str) -> Verdict<Admission> {
    let question = RecipientRequest {
        sender,
        destination: &Destination::from_canonical(to),
        postmaster: false,
        first_admission: None,
    };
    admit_recipient(catalog, client, question)
}
