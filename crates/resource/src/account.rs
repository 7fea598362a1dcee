//! Accounts, as edge nodes ask about them: who logs in, and which addresses are whose.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use mail::Mailbox;
use sasl::Verifier;

use crate::addresses::AddressPattern;
use crate::catalog::Catalog;
use crate::wildcard::Declarations;

/// Who logs in to send mail.
#[derive(Clone)]
pub struct Account {
    /// For logs and traces: `account ann@shop of team-a`.
    pub name: Arc<str>,
    /// What it logs in with, as it was declared.
    pub username: Arc<str>,
    /// Tenant that answers for its mail.
    pub tenant: Arc<str>,
    /// Class of its mail.
    pub class: Arc<str>,
    /// What is kept of its passwords: two while one is changed, none while nobody set one.
    pub verifiers: Vec<Verifier>,
    /// The ServiceAccount of its tenant whose tokens log in to it.
    pub service_account: Option<Arc<str>>,
    /// Networks that it logs in from; empty: any.
    pub networks: Vec<IpNet>,
    /// Messages that it may send in an hour, at all edge nodes together; `None`: any number.
    pub messages_per_hour: Option<u32>,
    /// The same for recipients.
    pub recipients_per_hour: Option<u32>,
    /// It may not log in.
    pub suspended: bool,
    pub(crate) senders: Arc<[AddressPattern]>,
    /// Whose each domain is.
    pub(crate) declared: Arc<Declarations>,
}

impl Account {
    /// The account as a session remembers it: with the one password that the client showed, or with none after a token. The session ends when
    /// that credential is withdrawn, even if the account keeps another.
    pub fn logged_in_with(&self, password: Option<Verifier>) -> Arc<Account> {
        Arc::new(Account {
            verifiers: password.into_iter().collect(),
            ..self.clone()
        })
    }

    /// The address is the account's: it covers it, and the domain is declared for outbound mail by the same tenant.
    pub fn may_send_as(&self, address: &Mailbox) -> bool {
        let destination = address.destination();
        let domain = destination.as_str();
        let owner = self
            .declared
            .sender(domain)
            .map(|declared| &declared.tenant);
        let mut senders = self.senders.iter();
        owner == Some(&self.tenant) && senders.any(|sender| sender.covers(address))
    }

    /// It may log in from there; `None`: nobody knows the client's address.
    pub fn may_log_in_from(&self, client: Option<IpAddr>) -> bool {
        let is_inside = |client: IpAddr| {
            let client = client.to_canonical();
            self.networks
                .iter()
                .any(|network| network.contains(&client))
        };
        self.networks.is_empty() || client.is_some_and(is_inside)
    }

    /// What it may send from, as it was declared.
    pub fn senders(&self) -> impl Iterator<Item = &AddressPattern> {
        self.senders.iter()
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Accounts by what they log in with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts {
    by_username: HashMap<String, Arc<Account>>,
    /// By `namespace/name` of the ServiceAccount.
    by_service_account: HashMap<String, Arc<Account>>,
}

impl Accounts {
    /// Of two of one name the first counts.
    pub fn add(&mut self, account: Account) {
        let account = Arc::new(account);
        if let Some(name) = &account.service_account {
            let name = format!("{}/{name}", account.tenant);
            let of = self.by_service_account.entry(name);
            of.or_insert_with(|| account.clone());
        }
        let name = normalize_username(&account.username);
        self.by_username.entry(name).or_insert(account);
    }
}

/// A name to log in with as it is compared: clients write it in any letter case.
pub(crate) fn normalize_username(username: &str) -> String {
    username.to_lowercase()
}

impl Catalog {
    /// The account that logs in with this name, in any letter case.
    pub fn account(&self, username: &str) -> Option<&Arc<Account>> {
        self.accounts.by_username.get(&normalize_username(username))
    }

    /// The account that logs in with the tokens of a ServiceAccount.
    pub fn account_by_service_account(
        &self,
        namespace: &str,
        service_account: &str,
    ) -> Option<&Arc<Account>> {
        let name = format!("{namespace}/{service_account}");
        self.accounts.by_service_account.get(&name)
    }

    /// Somebody may log in.
    pub fn has_accounts(&self) -> bool {
        !self.accounts.by_username.is_empty()
    }

    /// All accounts, in the order of their names.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        let mut all: Vec<_> = self.accounts.by_username.iter().collect();
        all.sort_by_key(|(name, _)| *name);
        all.into_iter().map(|(_, account)| account)
    }
}
