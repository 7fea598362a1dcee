//! Submission accounts as edge nodes use them: login lookup and sender permissions.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use message::Mailbox;
use sasl::ScramVerifier;
use sasl::api_key::{AccountTag, ApiKeyHash};

use crate::addresses::AddressPattern;
use crate::decode::{DecodeError, decode_protobuf_body, zero_as_none};
use crate::document::{AccountBody, DocumentKey, DocumentKind};
use crate::kind::submission_account::encode::parse_api_key_hash;
use crate::kind::{AccountAccess, DEFAULT_MAIL_CLASS, SubmissionAccountSpec};
use crate::release::Additions;
use crate::validate::{parse_dns_label, parse_trusted_networks};
use crate::wildcard::DomainDeclarationIndex;

/// An account that logs in to submit mail.
#[derive(Clone)]
pub struct Account {
    /// For logs and traces: `account ann@shop of team-a`.
    pub name: Arc<str>,
    /// The login name, as declared.
    pub username: Arc<str>,
    /// The tenant responsible for the account's mail.
    pub tenant: Arc<str>,
    /// The mail class assigned to the account's messages.
    pub class: Arc<str>,
    /// The account sets its class. Otherwise the catalog gives it that of its first sender's domain.
    pub has_own_class: bool,
    /// Password verifiers: two during rotation, none if no password is set.
    pub verifiers: Vec<ScramVerifier>,
    /// The stored API keys, for the HTTP APIs.
    pub api_keys: Vec<ApiKeyHash>,
    /// The tenant's ServiceAccount whose tokens authenticate as this account.
    pub service_account: Option<Arc<str>>,
    /// Networks allowed to log in. Empty allows all.
    pub networks: Vec<IpNet>,
    /// Messages per hour across all edge nodes, or `None` for no limit.
    pub messages_per_hour: Option<u32>,
    /// Recipients per hour across all edge nodes, or `None` for no limit.
    pub recipients_per_hour: Option<u32>,
    /// The account may not log in.
    pub suspended: bool,
    /// The account may send with a From in a domain that the relay does not know.
    pub send_on_behalf: bool,
    pub(crate) sender_patterns: Arc<[AddressPattern]>,
    /// Domain declarations, for checking which tenant owns a domain.
    pub(crate) declared: Arc<DomainDeclarationIndex>,
    /// The fields that releases after 3 added.
    pub additions: Additions<SubmissionAccountSpec>,
}

impl Account {
    /// Decodes an account. It may send from no domain until the catalog adds the declarations.
    pub(crate) fn decode(key: &DocumentKey, body: &[u8]) -> Result<Account, DecodeError> {
        let body = decode_protobuf_body::<AccountBody>(body)?.with_all_credentials();
        let tag = AccountTag::new(&key.namespace, &key.name);
        let limits = body.limits.unwrap_or_default();
        Ok(Account {
            name: format!("account {} of {}", body.username, key.namespace).into(),
            username: body.username.into(),
            tenant: key.namespace.as_str().into(),
            class: match body.class.as_str() {
                "" => DEFAULT_MAIL_CLASS.into(),
                class => parse_dns_label(class)?.into(),
            },
            has_own_class: !body.class.is_empty(),
            verifiers: (body.verifiers.iter())
                .map(|text| text.parse::<ScramVerifier>())
                .collect::<Result<_, _>>()?,
            api_keys: (body.api_keys.iter())
                .map(|text| parse_api_key_hash(text, tag))
                .collect::<Result<_, _>>()?,
            service_account: (!body.service_account.is_empty())
                .then(|| body.service_account.into()),
            networks: parse_trusted_networks(&body.networks)?,
            messages_per_hour: zero_as_none(limits.messages_per_hour),
            recipients_per_hour: zero_as_none(limits.recipients_per_hour),
            suspended: body.suspended,
            send_on_behalf: body.send_on_behalf,
            sender_patterns: (body.senders.iter())
                .map(|text| AddressPattern::parse(text))
                .collect::<Result<_, _>>()?,
            declared: Arc::default(),
            additions: Additions::decode(DocumentKind::SubmissionAccount, &body.additions)?,
        })
    }

    /// Returns a copy of the account for an SMTP session, with only the verifier of the password
    /// that the client used, or none after a token login. The session ends when that credential is
    /// removed, even if the account has another.
    pub fn logged_in_with(&self, password: Option<ScramVerifier>) -> Arc<Account> {
        Arc::new(Account {
            verifiers: password.into_iter().collect(),
            api_keys: Vec::new(),
            ..self.clone()
        })
    }

    /// Returns what the account may do through the HTTP API besides sending.
    pub fn access(&self) -> AccountAccess {
        (self.additions.get()).map_or_else(AccountAccess::default, |spec| spec.access)
    }

    /// Returns true if the account's senders cover `address` and its tenant declares that domain
    /// for outbound mail.
    pub fn may_send_as(&self, address: &Mailbox) -> bool {
        let destination = address.destination();
        let domain = destination.as_str();
        let owner = self
            .declared
            .outbound_declaration_for(domain)
            .map(|declared| &declared.tenant);
        let mut senders = self.sender_patterns.iter();
        owner == Some(&self.tenant) && senders.any(|sender| sender.matches_address(address))
    }

    /// Returns true if the account may log in from `client`, which is `None` if the address is
    /// unknown.
    pub fn may_log_in_from(&self, client: Option<IpAddr>) -> bool {
        let is_inside = |client: IpAddr| {
            let client = client.to_canonical();
            self.networks
                .iter()
                .any(|network| network.contains(&client))
        };
        self.networks.is_empty() || client.is_some_and(is_inside)
    }

    /// Returns the declared sender patterns.
    pub fn sender_patterns(&self) -> impl Iterator<Item = &AddressPattern> {
        self.sender_patterns.iter()
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Accounts indexed by username, by ServiceAccount and by API key.
#[derive(Clone, Debug, Default)]
pub(crate) struct AccountIndex {
    pub by_username: HashMap<String, Arc<Account>>,
    /// Accounts keyed by the `namespace/name` of their Kubernetes ServiceAccount.
    pub by_service_account: HashMap<String, Arc<Account>>,
    /// One copy of an account for each of its API keys, with that key as its only credential. They
    /// are made here so that no request has to make one.
    pub by_api_key: HashMap<AccountTag, Vec<Arc<Account>>>,
}

impl AccountIndex {
    /// Adds an account. On a name conflict, the first account wins.
    pub fn add(&mut self, account: Account) {
        let account = Arc::new(account);
        if let Some(name) = &account.service_account {
            let name = format!("{}/{name}", account.tenant);
            let of = self.by_service_account.entry(name);
            of.or_insert_with(|| account.clone());
        }
        for key in &account.api_keys {
            let login = Account {
                verifiers: Vec::new(),
                api_keys: vec![key.clone()],
                ..Account::clone(&account)
            };
            let logins = self.by_api_key.entry(key.account()).or_default();
            logins.push(Arc::new(login));
        }
        let name = normalize_username(&account.username);
        self.by_username.entry(name).or_insert(account);
    }
}

/// Lowercases a username for case-insensitive comparison.
pub(crate) fn normalize_username(username: &str) -> String {
    username.to_lowercase()
}
