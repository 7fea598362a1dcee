//! Account authorization: who may log in, and which sender and author addresses an account may use.

use std::sync::Arc;

use message::author::{AuthorAddresses, AuthorError};
use message::{Host, Mailbox, Reply, ReversePath};
use resource::{Account, AuthUse, Catalog};

use crate::{ClientContext, PolicyResult, Refusal};

/// Maximum number of allowed senders listed in a rejection.
const LISTED_SENDERS_MAX: usize = 3;

/// The AUTH options offered to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SmtpAuthOptions {
    /// AUTH is allowed without TLS.
    pub allows_plaintext: bool,
    /// AUTH is required before sending mail.
    pub required: bool,
    /// Bearer tokens are accepted.
    pub accepts_tokens: bool,
}

/// Returns the AUTH options for a client, or `None` if AUTH is off, or is optional and no accounts
/// exist.
pub fn smtp_auth_options(catalog: &Catalog, client: &ClientContext) -> Option<SmtpAuthOptions> {
    let listener = &client.listener;
    let required = match listener.auth {
        AuthUse::Off => return None,
        AuthUse::Optional if !catalog.has_accounts() => return None,
        AuthUse::Optional => false,
        AuthUse::Required => true,
    };
    Some(SmtpAuthOptions {
        allows_plaintext: is_in_cleartext_login_network(client),
        required,
        accepts_tokens: catalog.token_issuer().is_some(),
    })
}

/// Returns true if the listener lets the client's network log in without TLS.
pub(crate) fn is_in_cleartext_login_network(client: &ClientContext) -> bool {
    let mut networks = client.listener.cleartext_login_networks.iter();
    let own = client.address;
    own.is_some_and(|own| networks.any(|network| network.contains(&own)))
}

/// Decides whether a client may log in as its `account`. Without the correct password, the reply
/// does not reveal whether the account exists or what state it is in.
///
/// # Errors
/// 535 5.7.13 for a suspended account, otherwise 535 5.7.8.
pub fn check_login(client: &ClientContext, password_ok: bool) -> PolicyResult {
    let reason = match &client.account {
        None => "unknown username",
        Some(account) if password_ok => return may_log_in(account, client),
        Some(_) => "wrong password",
    };
    Err(Refusal::new(Reply::auth_failed(), reason))
}

fn may_log_in(account: &Account, client: &ClientContext) -> PolicyResult {
    if account.suspended {
        let reason = format!("{} is suspended", account.name);
        return Err(Refusal::new(Reply::account_suspended(), reason));
    }
    if !account.may_log_in_from(client.address) {
        let reason = match client.address {
            Some(address) => format!(
                "client address {address} is not in the allowed networks of {}",
                account.name
            ),
            None => format!(
                "{} may log in only from its allowed networks, and the client's address is unknown",
                account.name
            ),
        };
        return Err(Refusal::new(Reply::auth_failed(), reason));
    }
    Ok(())
}

/// Returns the current version of the session's account, or `None` if the client is not logged in.
///
/// # Errors
/// 421 4.7.0 if the client could no longer log in or its credential was removed. The client learns
/// the reason when it reconnects.
pub(crate) fn revalidate_session_account<'a>(
    catalog: &'a Catalog,
    client: &ClientContext,
) -> PolicyResult<Option<&'a Arc<Account>>> {
    let Some(at_login) = &client.account else {
        return Ok(None);
    };
    let is_same = |now: &&Arc<Account>| {
        let keeps_credential = match (at_login.verifiers.first(), at_login.api_keys.first()) {
            (Some(password), _) => now.verifiers.contains(password),
            (None, Some(key)) => now.api_keys.contains(key),
            (None, None) => now.service_account == at_login.service_account,
        };
        now.name == at_login.name && keeps_credential && may_log_in(now, client).is_ok()
    };
    match catalog.account(&at_login.username).filter(is_same) {
        Some(now) => Ok(Some(now)),
        None => {
            let reason = format!(
                "{} was changed or removed after the client logged in",
                at_login.name
            );
            Err(Refusal::new(Reply::account_changed(), reason))
        }
    }
}

/// Checks that a logged-in client's account may use the MAIL FROM address. Passes if the client is
/// not logged in.
pub(crate) fn check_account_sender(
    catalog: &Catalog,
    client: &ClientContext,
    sender: &ReversePath,
) -> PolicyResult {
    let Some(account) = revalidate_session_account(catalog, client)? else {
        return Ok(());
    };
    match sender {
        // Applications send DSNs with the null sender. The From field is checked instead.
        ReversePath::Null => Ok(()),
        ReversePath::Mailbox(address) => {
            check_address_allowed(account, address, Reply::sender_not_owned())
        }
    }
}

/// Checks that a logged-in client's account may use the addresses in the From and Sender fields.
/// Implements [`crate::check_authors`].
pub(crate) fn check_account_authors(
    catalog: &Catalog,
    client: &ClientContext,
    authors: Result<&AuthorAddresses, &AuthorError>,
) -> PolicyResult {
    let Some(account) = revalidate_session_account(catalog, client)? else {
        return Ok(());
    };
    let authors = authors.map_err(|error| {
        Refusal::with_visible_reason(Reply::author_not_owned(), error.to_string())
    })?;
    let check = |author| check_address_allowed(account, author, Reply::author_not_owned());
    let Some(foreign) = foreign_author(catalog, account, authors) else {
        return authors.all().try_for_each(check);
    };
    match &authors.sender[..] {
        [sender] => check(sender),
        _ => Err(Refusal::with_visible_reason(
            Reply::author_not_owned(),
            format!(
                "mail on behalf of {foreign} needs a Sender header with one of the account's \
                 addresses"
            ),
        )),
    }
}

/// Returns the only From address if the account may send on behalf of it: the account has
/// `sendOnBehalf`, may not send as the address, and no tenant owns its domain.
pub(crate) fn foreign_author<'a>(
    catalog: &Catalog,
    account: &Account,
    authors: &'a AuthorAddresses,
) -> Option<&'a Mailbox> {
    let [author] = &authors.from[..] else {
        return None;
    };
    let Host::Domain(domain) = author.host() else {
        return None;
    };
    let is_foreign = account.send_on_behalf
        && !account.may_send_as(author)
        && catalog.tenant_owning_domain(domain.as_str()).is_none();
    is_foreign.then_some(author)
}

fn check_address_allowed(account: &Account, address: &Mailbox, reply: Reply) -> PolicyResult {
    if account.may_send_as(address) {
        return Ok(());
    }
    let mut senders = account.sender_patterns().map(ToString::to_string);
    let mut own: Vec<String> = senders.by_ref().take(LISTED_SENDERS_MAX).collect();
    own.extend(senders.next().map(|_| "...".into()));
    let reason = format!(
        "{} may not send as {address} (allowed: {})",
        account.name,
        own.join(", ")
    );
    Err(Refusal::with_visible_reason(reply, reason))
}
