//! Describes accounts. Password verifiers and API key hashes are never shown.

use resource::{Account, AccountAccess};
use sasl::api_key::ApiKeyHash;
use serde_json::{Value, json};

use super::to_strings;
use crate::account::describe_api_keys;

fn api_key_fingerprints(account: &Account) -> Vec<String> {
    account
        .api_keys
        .iter()
        .map(ApiKeyHash::fingerprint)
        .collect()
}

fn describe_senders(account: &Account) -> String {
    let mut senders = to_strings(account.sender_patterns()).join(", ");
    if account.send_on_behalf {
        senders += ", also on behalf of others";
    }
    senders
}

fn describe_access(account: &Account) -> &'static str {
    match account.access() {
        AccountAccess::Tenant => "",
        AccountAccess::OwnMail => "; it sees only its own mail",
        AccountAccess::SendOnly => "; it only sends",
    }
}

fn lacks_credentials(account: &Account) -> bool {
    account.verifiers.is_empty() && account.api_keys.is_empty()
}

/// Describes an account of a catalog, which has resolved its class.
pub fn describe_account(account: &Account) -> String {
    let caveat = match (account.suspended, lacks_credentials(account)) {
        (true, _) => "; the account is suspended",
        (_, true) => "; the account has no password yet",
        _ => "",
    };
    let (senders, keys) = (describe_senders(account), api_key_fingerprints(account));
    format!(
        "{} may log in and send as {senders} (tenant {}, class {}{}){}{caveat}",
        account.username,
        account.tenant,
        account.class,
        describe_api_keys(&keys),
        describe_access(account)
    )
}

/// Describes an account for a table's cell.
pub fn describe_account_briefly(account: &Account) -> String {
    let caveat = match (account.suspended, lacks_credentials(account)) {
        (true, _) => ", suspended",
        (_, true) => ", no password yet",
        _ => "",
    };
    let (senders, keys) = (describe_senders(account), api_key_fingerprints(account));
    format!(
        "{} may send as {senders}{}{caveat}",
        account.username,
        describe_api_keys(&keys)
    )
}

/// Returns the keys that `check` and `get` have in common.
pub fn account_json(account: &Account) -> Value {
    json!({
        "username": &*account.username, "senders": to_strings(account.sender_patterns()),
        "suspended": account.suspended, "passwords": account.verifiers.len(),
        "api_keys": api_key_fingerprints(account), "send_on_behalf": account.send_on_behalf,
        "networks": to_strings(&account.networks), "access": account.access(),
    })
}

pub fn hourly_limits_json(messages: Option<u32>, recipients: Option<u32>) -> Value {
    json!({ "messages_per_hour": messages, "recipients_per_hour": recipients })
}
