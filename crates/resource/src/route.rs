//! Where mail goes: servers that a domain declares, smart hosts, or the DNS.

use std::collections::HashSet;
use std::sync::Arc;

use sasl::Mechanism;

use crate::catalog::Catalog;
use crate::kind::OAuthCredential;
use crate::retired::RETIREMENT_GRACE_MS;
use crate::target::Target;
use crate::wildcard::{covers, wildcards_of};

/// A relay that takes our outbound mail.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SmartHost {
    /// The server.
    pub target: Target,
    /// How to log in there; `None`: without a login.
    pub login: Option<SmartHostLogin>,
    /// The address that all mail is sent from there; `None`: mail goes as it is.
    pub sender: Option<Arc<str>>,
    /// What it takes from all delivery nodes together.
    pub limits: SmartHostLimits,
    /// Header fields that it writes itself: no signature of ours covers them.
    pub rewrites: Arc<[Arc<str>]>,
    /// It refuses mail with more than one DKIM-Signature.
    pub single_signature: bool,
    /// Domains and wildcards whose mail goes there; empty: those that no host names.
    pub recipient_domains: Arc<[Arc<str>]>,
    /// The tenant whose RelayDomain declares it; `None` for a smart host of the pool.
    pub owner: Option<Arc<str>>,
}

impl SmartHost {
    /// The tenant to add to a key under which this host's limits are counted, so that tenants
    /// never share one. `None` with a login, whose credential already names a namespace.
    pub fn limits_scope(&self) -> Option<&str> {
        self.owner.as_deref().filter(|_| self.login.is_none())
    }
}

/// What a smart host takes from all delivery nodes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SmartHostLimits {
    /// Open connections; `None`: as many as the pool's limits allow.
    pub connections: Option<u32>,
    /// Messages a second; `None`: any number.
    pub messages_per_second: Option<u32>,
    /// Messages a minute; `None`: any number.
    pub messages_per_minute: Option<u32>,
    /// Messages an hour; `None`: any number.
    pub messages_per_hour: Option<u32>,
    /// Recipients in any 24 hours; `None`: any number.
    pub recipients_per_day: Option<u32>,
    /// Recipients in one transaction; `None`: any number.
    pub recipients_per_message: Option<u32>,
}

/// How to log in to a smart host. Its secret comes to delivery nodes by another way.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SmartHostLogin {
    /// Names the secret: `<namespace>/<secret>`. With workload identity, which has no secret, it
    /// is `<namespace>/`.
    pub credential: Arc<str>,
    /// Name to log in with; `None`: as the secret says.
    pub username: Option<Arc<str>>,
    /// The secret is a client's, for which tokens are to be had; `None`: it is a password.
    pub oauth: Option<Arc<OAuthClient>>,
    /// The only mechanism to use; `None`: the best one that the host offers.
    pub mechanism: Option<Mechanism>,
    /// The secret is a certificate with its key: the relay shows it in the TLS handshake, and says nothing more of itself.
    pub by_certificate: bool,
}

/// Where the tokens of a smart host come from (RFC 6749 section 4.4).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OAuthClient {
    /// The token endpoint, `https://`.
    pub token_url: Arc<str>,
    /// Id of the application at the provider.
    pub client_id: Arc<str>,
    /// What the token is asked for; empty: nothing is said of it.
    pub scope: Arc<str>,
    /// What is presented to get a token.
    pub credential: OAuthCredential,
}

/// Where a destination's mail goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// To one of these, in this order.
    Targets(Arc<[Target]>),
    /// To the first of these that takes it. There is at least one.
    SmartHosts(Arc<[SmartHost]>),
    /// By MX records (RFC 5321 section 5.1), or to the address of a literal.
    Mx,
}

/// Where mail goes that waits for a domain that is declared no more.
#[derive(Clone, Debug)]
pub(crate) struct RetiredRoute {
    pub targets: Arc<[Target]>,
    /// What came later was not accepted on its terms, ms since 1970.
    pub until_ms: u64,
}

impl RetiredRoute {
    /// Of a domain that was retired at this time.
    pub(crate) fn since(since_ms: u64, targets: Arc<[Target]>) -> RetiredRoute {
        let until_ms = since_ms.saturating_add(RETIREMENT_GRACE_MS);
        RetiredRoute { targets, until_ms }
    }
}

/// The smart hosts of mail that waits and came from a domain that is declared no more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetiredSender {
    pub tenant: Arc<str>,
    /// As it was declared.
    pub domain: Arc<str>,
    pub smart_hosts: Arc<[SmartHost]>,
}

/// The hosts that name a destination, else those that name no domain at all; `None`: the list has neither.
fn smart_hosts_for(hosts: &Arc<[SmartHost]>, destination: &str) -> Option<Arc<[SmartHost]>> {
    let is_general = |host: &SmartHost| host.recipient_domains.is_empty();
    let names_it = |host: &SmartHost| {
        let mut domains = host.recipient_domains.iter();
        domains.any(|domain| covers(domain, destination))
    };
    let chosen: Arc<[SmartHost]> = if hosts.iter().all(is_general) {
        hosts.clone()
    } else if hosts.iter().any(names_it) {
        hosts
            .iter()
            .filter(|host| names_it(host))
            .cloned()
            .collect()
    } else {
        hosts
            .iter()
            .filter(|host| is_general(host))
            .cloned()
            .collect()
    };
    (!chosen.is_empty()).then_some(chosen)
}

impl Catalog {
    /// Where mail to `destination` (lower-case A-label, or an address literal with its brackets) goes, whoever sent it.
    pub fn route(&self, destination: &str) -> Route {
        self.route_at(destination, u64::MAX)
    }

    /// The same for mail that came at this time, ms since 1970: to a domain that was declared then it goes as was declared then.
    /// By the domain's MX records it would perhaps come straight back.
    pub fn route_at(&self, destination: &str, arrived_ms: u64) -> Route {
        self.route_by(destination, arrived_ms, None)
    }

    /// The same for mail that `tenant` answers for, from an address of `sender_domain` (lower-case A-label): that domain's smart hosts
    /// come before the pool's where the tenant declared it.
    pub fn route_from(
        &self,
        destination: &str,
        arrived_ms: u64,
        tenant: &str,
        sender_domain: Option<&str>,
    ) -> Route {
        let own = sender_domain.and_then(|domain| self.smart_hosts_from(tenant, domain));
        self.route_by(destination, arrived_ms, own)
    }

    fn route_by(
        &self,
        destination: &str,
        arrived_ms: u64,
        own: Option<&Arc<[SmartHost]>>,
    ) -> Route {
        let declared = self.inbound(destination);
        let former = self.former(destination);
        let former = former.filter(|former| arrived_ms <= former.until_ms);
        let targets = declared.map(|inbound| &inbound.targets);
        let targets = targets.or_else(|| former.map(|former| &former.targets));
        match targets {
            Some(targets) if !targets.is_empty() => Route::Targets(targets.clone()),
            // A domain of ours goes to its own servers, never out to a smart host that would send it back.
            Some(_) => Route::Mx,
            None => {
                let mut lists = own.into_iter().chain([&self.smart_hosts]);
                let found = lists.find_map(|hosts| smart_hosts_for(hosts, destination));
                found.map_or(Route::Mx, Route::SmartHosts)
            }
        }
    }

    /// What a tenant declared for the mail from a domain of its own.
    fn smart_hosts_from(&self, tenant: &str, domain: &str) -> Option<&Arc<[SmartHost]>> {
        let declared = self.declared.sender(domain);
        if let Some(declared) = declared.filter(|declared| *declared.tenant == *tenant) {
            return self.smart_hosts_by_domain.get(&declared.domain);
        }
        let mut former = self.former_senders.iter();
        let found = former.find(|one| *one.tenant == *tenant && covers(&one.domain, domain));
        found.map(|one| &one.smart_hosts)
    }

    /// Some mail goes another way because of who sent it: a RelayDomain has smart hosts of its own, or had while some of it came.
    pub fn routes_by_sender(&self) -> bool {
        !self.smart_hosts_by_domain.is_empty() || !self.former_senders.is_empty()
    }

    /// The tenants of which that is so.
    pub fn tenants_routed_by_sender(&self) -> HashSet<Arc<str>> {
        let declared = self.smart_hosts_by_domain.keys();
        let declared = declared.filter_map(|domain| self.declared.named(domain));
        let former = self.former_senders.iter().map(|one| one.tenant.clone());
        let tenants = declared.map(|declared| declared.tenant.clone());
        tenants.chain(former).collect()
    }

    /// Tenants for whose mail other smart hosts were declared `before`.
    pub fn tenants_with_changed_smart_hosts(&self, before: &Catalog) -> HashSet<Arc<str>> {
        let declared = |catalog: &Catalog| -> Vec<(Arc<str>, Arc<str>)> {
            let domains = catalog.smart_hosts_by_domain.keys();
            let named = domains.filter_map(|domain| {
                let declared = catalog.declared.named(domain)?;
                Some((declared.tenant.clone(), domain.clone()))
            });
            named.collect()
        };
        let all = declared(before).into_iter().chain(declared(self));
        let moved = all.filter(|(tenant, domain)| {
            before.smart_hosts_from(tenant, domain) != self.smart_hosts_from(tenant, domain)
        });
        moved.map(|(tenant, _)| tenant).collect()
    }

    /// Every credential that a smart host needs, `<namespace>/<secret>`, each once and in order.
    pub fn credentials(&self) -> impl Iterator<Item = &str> {
        let own = self.smart_hosts_by_domain.values();
        let former = self.former_senders.iter().map(|one| &one.smart_hosts);
        let all = std::iter::once(&self.smart_hosts).chain(own).chain(former);
        let logins = all.flat_map(|hosts| hosts.iter().filter_map(|host| host.login.as_ref()));
        let names: std::collections::BTreeSet<&str> =
            logins.map(|login| &*login.credential).collect();
        names.into_iter().filter(|name| !name.ends_with('/'))
    }

    /// What was declared of a domain, or of all around it, and is declared no more.
    fn former(&self, domain: &str) -> Option<&RetiredRoute> {
        if self.retired.is_empty() {
            return None;
        }
        let own = self.retired.get(domain);
        own.or_else(|| wildcards_of(domain).find_map(|one| self.retired.get(one.as_str())))
    }

    /// Keeps the route of a domain that is declared no more. Of several of one name the last one counts.
    pub(crate) fn keep_route(&mut self, domain: &Arc<str>, former: RetiredRoute) {
        let kept = self.retired.entry(domain.clone());
        let kept = kept.or_insert_with(|| former.clone());
        if kept.until_ms < former.until_ms {
            *kept = former;
        }
    }

    /// Keeps the smart hosts of mail from a domain that is declared no more, unless the same tenant declares it again.
    pub(crate) fn keep_sender(&mut self, former: RetiredSender) {
        let again = self.declared.named(&former.domain);
        let again = again.is_some_and(|live| live.outbound && live.tenant == former.tenant);
        let known =
            |one: &RetiredSender| (&one.tenant, &one.domain) == (&former.tenant, &former.domain);
        if !again && !former.smart_hosts.is_empty() && !self.former_senders.iter().any(known) {
            self.former_senders.push(former);
        }
    }

    /// Keeps those that what was declared before had.
    pub(crate) fn keep_senders_of(&mut self, before: &Catalog) {
        for (domain, smart_hosts) in &before.smart_hosts_by_domain {
            if let Some(declared) = before.declared.named(domain) {
                self.keep_sender(RetiredSender {
                    tenant: declared.tenant.clone(),
                    domain: domain.clone(),
                    smart_hosts: smart_hosts.clone(),
                });
            }
        }
        for former in &before.former_senders {
            self.keep_sender(former.clone());
        }
    }
}
