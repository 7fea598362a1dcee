//! Who may do what: what an edge decides of a client and its mail, as pure functions.
//!
//! | stage | function | the question |
//! |---|---|---|
//! | connect | [`connect`] | may the client talk to us, and may it relay without a login? |
//! | AUTH | [`offer`], [`bearer()`], [`login`] | may clients log in here; whose token is it; may this account, now that it is known? |
//! | MAIL | [`sender`] | may it send as this address? |
//! | RCPT | [`feedback()`], [`recipient`], [`routing`], [`recipient_exists`] | is mail to this address taken, and who answers for it? |
//! | end of content | [`content`], [`authentication()`], [`priority`] | may it write in the name of these authors; is it refused for failing DMARC; may its message go before others? |
//! | between tenants | [`is_external_to`], [`proves_authors`], [`null_sender`] | whose client is it, and whose is mail without a sender? |
//!
//! All of them have one shape: `fn(&Catalog, &Client, what came) -> Verdict<T>`, and leave out what they do not need. [`Client`] is all
//! that is known of a session. A verdict is one of four: accept (`Ok`), with an [`Admission`] for each recipient; hold, which is an admission that says why; defer and refuse, which
//! are a [`Refusal`] with a reply of 4yz or 5yz.
//!
//! A further rule is a function of this shape in a file of its own, and a line with `?` in
//! the function of its stage below. What it must know comes in as an argument: the driver asks DNS and the clock. What remembers
//! something between sessions is a value with a method of the same shape and the time as an argument, as [`HourlyLimits`] and
//! [`FailedLogins`].

use std::net::IpAddr;
use std::sync::Arc;

use mail::author::{AuthorError, Authors};
use mail::{Reply, ReversePath};
use resource::{Account, Catalog, ListenerSettings};

mod account;
mod authentication;
mod bearer;
mod failed_logins;
mod feedback;
mod hourly;
mod recent;
mod relay;
mod tenants;
mod verdict;

#[cfg(test)]
mod tests;

pub use account::{LoginOffer, login, offer};
pub use authentication::{Disposition, VerificationModes, authentication};
pub use bearer::{bearer, is_token};
pub use failed_logins::FailedLogins;
pub use feedback::feedback;
pub use hourly::{HourlyLimits, Quota, network_quota, quota};
pub use recent::RecentCache;
pub use relay::{Recipient, may_relay, recipient, recipient_exists, routing};
pub use tenants::{is_external_to, null_sender, proves_authors, readmit};
pub use verdict::{Admission, Refusal, Verdict};

/// What is known of who is at the other end of a session.
#[derive(Clone, Debug)]
pub struct Client {
    /// Where it came in, as that was declared.
    pub listener: Arc<ListenerSettings>,
    /// Its own address; `None`: it is hidden behind somebody else's, and no network permits the client anything.
    pub address: Option<IpAddr>,
    /// The connection is under TLS.
    pub tls: bool,
    /// The account that it logged in to, or is about to, as it was declared then ([`Account::logged_in_with`]).
    pub account: Option<Arc<Account>>,
}

/// A client connected; `None` as catalog: no configuration has come yet. True: it may relay, or is about to log in, so its mistakes of form
/// are put right.
///
/// # Errors
/// 421 4.3.2 while there is no configuration.
pub fn connect(catalog: Option<&Catalog>, client: &Client) -> Verdict<bool> {
    let Some(catalog) = catalog else {
        return Err(Refusal::from_reply(Reply::no_configuration()));
    };
    // Old devices must get as far as the login.
    let logs_in = client.listener.submission && offer(catalog, client).is_some();
    Ok(logs_in || submits(catalog, client))
}

/// Whether what a client sends is a submission (RFC 6409), so that its header is put in order: it logged in, or may relay from where it is.
pub fn submits(catalog: &Catalog, client: &Client) -> bool {
    let own = client.address;
    client.account.is_some() || own.is_some_and(|own| catalog.has_principal(own))
}

/// MAIL.
///
/// # Errors
/// 553 5.7.1 for an address that is none of the account's.
pub fn sender(catalog: &Catalog, client: &Client, sender: &ReversePath) -> Verdict {
    account::owns_sender(catalog, client, sender)
}

/// All content came.
///
/// # Errors
/// 550 5.7.1 for an author who is none of the account's.
pub fn content(
    catalog: &Catalog,
    client: &Client,
    authors: Result<&Authors, &AuthorError>,
) -> Verdict {
    account::owns_authors(catalog, client, authors)
}

/// The priority of a message for which MAIL `requested` with MT-PRIORITY; `admissions`: one a recipient.
///
/// Anybody may let other mail go first. More than 0 is for submitters (RFC 6710 section 4.1), and only among their own tenant's mail. A
/// message has one priority, so a single recipient without a principal lowers it for all.
pub fn priority(requested: i8, admissions: &[Admission]) -> i8 {
    let is_own = |admission: &Admission| admission.principal.is_some();
    match requested <= 0 || admissions.iter().all(is_own) {
        true => requested,
        false => 0,
    }
}
