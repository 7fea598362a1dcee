//! The questions that nodes ask of what was declared.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use mail::AddressDetail;

use crate::account::Accounts;
use crate::address_scope::{ForbiddenAddress, check_next_hop};
use crate::ca_bundle::CaBundle;
use crate::delivery_settings::{DEFAULT_POOL, DeliverySettings};
use crate::edge_settings::EdgeSettings;
use crate::kind::{EventSettings, RetrySpec, SuppressionSettings, Verification};
use crate::pacing::{Pacing, SharedLimits};
use crate::reach::RecipientRestrictions;
use crate::recipients::Recipients;
use crate::return_path::ReturnPaths;
use crate::route::{RetiredRoute, RetiredSender, SmartHost};
use crate::sink::Sink;
use crate::target::Target;
use crate::tenancy::RemovedDeclarations;
use crate::token_issuer::TokenIssuer;
use crate::wildcard::Declarations;

/// What it means that a domain's mail is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inbound {
    /// Tenant that answers for the mail.
    pub tenant: Arc<str>,
    /// Class of the mail.
    pub class: Arc<str>,
    /// Where it goes; empty: by MX.
    pub targets: Arc<[Target]>,
    /// Which of its addresses exist.
    pub recipients: Recipients,
    /// Whether the mail of others is verified, and may be refused for it.
    pub verification: Verification,
}

/// Who may send, and as whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// Tenant that answers for the mail.
    pub tenant: Arc<str>,
    /// Class of the mail.
    pub class: Arc<str>,
    /// For logs and traces: `network 10.0.0.0/8 of example.org`.
    pub name: Arc<str>,
    /// The `domain` of the RelayDomain that lets it send: its networks share their limits.
    pub domain: Arc<str>,
    /// Messages that they may send in an hour, at all edge nodes together; `None`: any number.
    pub messages_per_hour: Option<u32>,
    /// The same for recipients.
    pub recipients_per_hour: Option<u32>,
}

/// How the mail of one domain is signed (RFC 6376).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DkimSettings {
    /// Tenant that answers for the mail.
    pub tenant: Arc<str>,
    /// The domain, which is what `d=` says; `*.shop.example` signs for all below with `d=shop.example`.
    pub domain: Arc<str>,
    /// Keys of its own: selector, and name of the Secret that holds the private key.
    pub keys: Vec<(Arc<str>, Arc<str>)>,
    /// Mail waits while no key can sign; else it goes unsigned.
    pub defer_without_key: bool,
    /// Header fields to sign in addition to the usual ones, as they were written.
    pub sign_headers: Arc<[Arc<str>]>,
}

/// When deferred mail is tried again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetrySchedule {
    /// Wait after the first deferral.
    pub first: Duration,
    /// The longest wait.
    pub max: Duration,
    /// Age at which mail is returned.
    pub give_up_after: Duration,
    /// Age at which the sender is told of the delay; `None`: never.
    pub delay_notice_after: Option<Duration>,
}

impl Default for RetrySchedule {
    fn default() -> RetrySchedule {
        RetrySchedule::from(&RetrySpec::default())
    }
}

impl From<&RetrySpec> for RetrySchedule {
    fn from(spec: &RetrySpec) -> RetrySchedule {
        let hours = |n: u32| Duration::from_secs(u64::from(n) * 3600);
        RetrySchedule {
            first: Duration::from_secs(spec.first_seconds.into()),
            max: Duration::from_secs(spec.max_seconds.into()),
            give_up_after: hours(spec.give_up_after_hours),
            delay_notice_after: (spec.delay_notice_after_hours > 0)
                .then(|| hours(spec.delay_notice_after_hours)),
        }
    }
}

/// A network whose clients may send from a domain.
#[derive(Clone, Debug)]
pub(crate) struct AllowedSender {
    pub network: IpNet,
    pub principal: Principal,
}

/// What was declared, compiled to the questions that nodes ask. The default is a relay that relays nothing.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// Why what is declared since is not in use.
    pub(crate) outdated: Option<Arc<str>>,
    /// Which declaration holds for a domain; the maps below are by what was declared.
    pub(crate) declared: Arc<Declarations>,
    pub(crate) removed: RemovedDeclarations,
    /// The private networks in which next hops may be; `None`: all.
    pub(crate) next_hop_networks: Option<Vec<IpNet>>,
    /// `None`: the default.
    pub(crate) token_lifetime_max: Option<Duration>,
    /// Who logs in.
    pub(crate) accounts: Accounts,
    pub(crate) token_issuer: Option<TokenIssuer>,
    pub(crate) inbound: HashMap<Arc<str>, Inbound>,
    /// Domains that are declared no more: nothing is accepted for them.
    pub(crate) retired: HashMap<Arc<str>, RetiredRoute>,
    /// Most specific network first, then by tenant and domain: the order in which a null sender finds its principal.
    pub(crate) allowed_senders: Vec<AllowedSender>,
    /// Where in `grants` a domain's networks are.
    pub(crate) senders: HashMap<Arc<str>, Vec<usize>>,
    /// The pool's smart hosts, in order.
    pub(crate) smart_hosts: Arc<[SmartHost]>,
    /// Those of the mail from a domain, by what was declared.
    pub(crate) smart_hosts_by_domain: HashMap<Arc<str>, Arc<[SmartHost]>>,
    /// Those of domains that are declared no more, for mail that waits.
    pub(crate) former_senders: Vec<RetiredSender>,
    /// Token endpoints may be at private addresses.
    pub(crate) private_token_endpoints: bool,
    /// Who may get mail.
    pub(crate) reachable: RecipientRestrictions,
    pub(crate) resolvers: Vec<SocketAddr>,
    pub(crate) retry: RetrySchedule,
    pub(crate) log_addresses: AddressDetail,
    pub(crate) dkim: Vec<DkimSettings>,
    pub(crate) edge: Option<EdgeSettings>,
    /// What the relay is called.
    pub(crate) hostname: Option<Arc<str>>,
    /// What its nodes at the edge are called, where their pool says so.
    pub(crate) edge_hostname: Option<Arc<str>>,
    /// What its delivery nodes are called, where their pool says so.
    pub(crate) delivery_hostname: Option<Arc<str>>,
    pub(crate) delivery: Option<DeliverySettings>,
    pub(crate) pacing: Arc<Pacing>,
    pub(crate) events: EventSettings,
    pub(crate) suppression: SuppressionSettings,
    pub(crate) sink_networks: Vec<IpNet>,
    pub(crate) cluster_namespace: Option<String>,
    pub(crate) sinks: Vec<Arc<Sink>>,
    pub(crate) return_paths: ReturnPaths,
    /// By `namespace/secret`; `None`: a directory names the Secret, but lacks it.
    pub(crate) ca_bundles: HashMap<Arc<str>, Option<CaBundle>>,
    /// Names of the bundles that the operator marked as a pool's.
    pub(crate) pool_cas: Vec<Arc<str>>,
}

impl Catalog {
    /// The same, with a note that what is declared since cannot be used, and why; `None`: this is what is declared.
    #[must_use]
    pub fn with_outdated(&self, reason: Option<&str>) -> Catalog {
        Catalog {
            outdated: reason.map(Into::into),
            ..self.clone()
        }
    }

    /// Why what is declared since is not in use.
    pub fn outdated(&self) -> Option<&str> {
        self.outdated.as_deref()
    }

    /// Mail to `domain` (lower-case A-label) is accepted on these terms; `None`: it is not ours.
    pub fn inbound(&self, domain: &str) -> Option<&Inbound> {
        self.inbound.get(self.declared.inbound(domain)?)
    }

    /// The principal of a client at `address` that sends from `domain`. `None` as domain is the null sender: it takes
    /// the most specific network that the client is in. Whoever asks knows that the address is the client's own
    /// ([`EdgeSettings::client_address`]).
    pub fn outbound_for(&self, address: IpAddr, domain: Option<&str>) -> Option<&Principal> {
        let address = address.to_canonical();
        let found = match domain {
            Some(domain) => {
                let declared = self.declared.outbound(domain)?;
                let mut own = self
                    .senders
                    .get(declared)?
                    .iter()
                    .map(|&n| &self.allowed_senders[n]);
                own.find(|allowed| allowed.network.contains(&address))
            }
            None => self
                .allowed_senders
                .iter()
                .find(|allowed| allowed.network.contains(&address)),
        };
        found.map(|allowed| &allowed.principal)
    }

    /// The client is in a network that may send from some domain.
    pub fn has_principal(&self, address: IpAddr) -> bool {
        self.outbound_for(address, None).is_some()
    }

    /// The client is in a network that may send from some domain of this tenant.
    pub fn permits(&self, tenant: &str, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let mut all = self.allowed_senders.iter();
        all.any(|allowed| {
            *allowed.principal.tenant == *tenant && allowed.network.contains(&address)
        })
    }

    /// Whether mail servers at an address that a tenant chose may be connected to.
    ///
    /// # Errors
    /// They may not.
    pub fn check_next_hop(&self, ip: IpAddr) -> Result<(), ForbiddenAddress> {
        check_next_hop(ip, self.next_hop_networks.as_deref())
    }

    /// The smart hosts of the node's pool, which the administrator chose.
    pub fn pool_smart_hosts(&self) -> &[SmartHost] {
        &self.smart_hosts
    }

    /// The bundle that a [`Target::ca`] or [`DeliverySettings::ca`] names; `None` while it has not
    /// arrived.
    pub fn ca_bundle(&self, name: &str) -> Option<&CaBundle> {
        self.ca_bundles.get(name)?.as_ref()
    }

    /// The bundles of the DeliveryPools' `egress.caSecretName`, for the edges' recipient checks.
    pub fn pool_ca_bundles(&self) -> Vec<CaBundle> {
        let own = self.delivery.iter().flat_map(|pool| &pool.ca);
        let names = own.chain(&self.pool_cas);
        names
            .filter_map(|name| self.ca_bundle(name).cloned())
            .collect()
    }

    /// Keeps the bundles that only removed domains name, for the mail that still waits.
    fn keep_ca_bundles_of(&mut self, before: &Catalog) {
        let targets = self
            .retired
            .values()
            .flat_map(|former| former.targets.iter());
        let hosts = self
            .former_senders
            .iter()
            .flat_map(|former| former.smart_hosts.iter());
        let servers = targets.chain(hosts.map(|host| &host.target));
        for name in servers.filter_map(|server| server.ca.as_ref()) {
            let entry = self.ca_bundles.entry(name.clone());
            entry.or_insert_with(|| before.ca_bundle(name).cloned());
        }
    }

    /// Keeps signing for a domain that is declared no more, unless somebody says for the same tenant how it is signed.
    pub(crate) fn keep_signing(&mut self, former: DkimSettings) {
        let mut all = self.dkim.iter();
        if !all.any(|one| (&one.tenant, &one.domain) == (&former.tenant, &former.domain)) {
            self.dkim.push(former);
        }
    }

    /// What is declared in a directory after something else was, at `now_ms` since 1970: mail that waits for a domain that left it keeps
    /// its route and its signature for as long as the node runs.
    #[must_use]
    pub fn carry_over_from(mut self, before: &Catalog, now_ms: u64) -> Catalog {
        for (domain, former) in &before.retired {
            self.keep_route(domain, former.clone());
        }
        for (domain, inbound) in &before.inbound {
            if !self.inbound.contains_key(domain) {
                let targets = inbound.targets.clone();
                self.keep_route(domain, RetiredRoute::since(now_ms, targets));
            }
        }
        self.keep_senders_of(before);
        self.keep_ca_bundles_of(before);
        self.removed = before.removed.clone();
        for former in before.declared.all() {
            let live = self.declared.named(&former.domain);
            if live.is_none_or(|live| live.tenant != former.tenant) {
                self.removed.add(&former.domain, &former.tenant, now_ms);
            }
        }
        let is_declared = |domain: &str| self.declared.named(domain).is_some();
        let signed = before.dkim.iter();
        let gone: Vec<DkimSettings> = signed
            .filter(|dkim| !is_declared(&dkim.domain))
            .cloned()
            .collect();
        gone.into_iter().for_each(|dkim| self.keep_signing(dkim));
        self
    }

    /// The domains whose mail is to be signed.
    pub fn dkim(&self) -> &[DkimSettings] {
        &self.dkim
    }

    /// The `domain` of the RelayDomain that says who may send from a domain: its own, or a wildcard.
    pub fn outbound_declaration(&self, domain: &str) -> Option<&str> {
        self.declared.outbound(domain).map(|declared| &**declared)
    }

    /// When deferred mail is tried again.
    pub fn retry(&self) -> &RetrySchedule {
        &self.retry
    }

    /// How much of people's addresses logs show.
    pub fn log_addresses(&self) -> AddressDetail {
        self.log_addresses
    }

    /// DNS servers to ask; empty: as the system's resolv.conf says.
    pub fn resolvers(&self) -> &[SocketAddr] {
        &self.resolvers
    }

    /// Bounds of an edge node, when an EdgePool was declared.
    pub fn edge(&self) -> Option<&EdgeSettings> {
        self.edge.as_ref()
    }

    /// What the relay is called, when a RelayCluster says so. Which name a node has: [`crate::ProcessName`].
    pub fn hostname(&self) -> Option<&str> {
        self.hostname.as_deref()
    }

    /// What the node's EdgePool calls its nodes.
    pub fn edge_hostname(&self) -> Option<&str> {
        self.edge_hostname.as_deref()
    }

    /// What the node's DeliveryPool calls its nodes.
    pub fn delivery_hostname(&self) -> Option<&str> {
        self.delivery_hostname.as_deref()
    }

    /// What the relay's nodes that accept mail are called, as declared: an MX record that names one leads back here.
    pub fn own_names(&self) -> impl Iterator<Item = &str> {
        let names = [&self.edge_hostname, &self.hostname];
        names.into_iter().filter_map(|name| name.as_deref())
    }

    /// Settings of a delivery node: of the DeliveryPool that was declared, else the defaults.
    pub fn delivery(&self) -> DeliverySettings {
        self.delivery.clone().unwrap_or_default()
    }

    /// Providers, tenants' shares and reply rules: the built-in ones, with the RelayCluster's changes.
    pub fn pacing(&self) -> &Arc<Pacing> {
        &self.pacing
    }

    /// The name of the node's DeliveryPool, `default` when none is declared, and the limits of all its nodes together.
    pub fn pool_limits(&self) -> (&str, SharedLimits) {
        match &self.delivery {
            Some(settings) => (&*settings.pool, settings.pool_limits),
            None => (DEFAULT_POOL, SharedLimits::default()),
        }
    }

    /// Token endpoints of smart hosts may be at loopback and private addresses.
    pub fn private_token_endpoints(&self) -> bool {
        self.private_token_endpoints
    }

    /// How much history queue nodes keep.
    pub fn events(&self) -> EventSettings {
        self.events
    }

    /// How recipients are suppressed automatically.
    pub fn suppression(&self) -> SuppressionSettings {
        self.suppression
    }

    /// The RelayCluster's namespace, whose resources are the administrator's own.
    pub fn cluster_namespace(&self) -> &str {
        let declared = self.cluster_namespace.as_deref();
        declared.unwrap_or(crate::kind::DEFAULT_NAMESPACE)
    }

    /// Private networks in which webhook receivers may be.
    pub fn sink_networks(&self) -> &[IpNet] {
        &self.sink_networks
    }

    /// Nothing is accepted: no domain was declared that takes mail, and nobody may send.
    pub fn relays_nothing(&self) -> bool {
        self.inbound.is_empty() && self.allowed_senders.is_empty() && !self.has_accounts()
    }

    /// How many domains take mail, and how many networks may send.
    pub fn counts(&self) -> (usize, usize) {
        (self.inbound.len(), self.allowed_senders.len())
    }

    /// The domains that take mail, in order, as they were declared.
    pub fn inbound_domains(&self) -> impl Iterator<Item = (&str, &Inbound)> {
        let mut all: Vec<_> = self.inbound.iter().collect();
        all.sort_by_key(|(domain, _)| *domain);
        all.into_iter()
            .map(|(domain, inbound)| (&**domain, inbound))
    }

    /// The tenants and domains that may send, for `check` and `status`.
    pub fn senders(&self) -> impl Iterator<Item = (&str, IpNet, &Principal)> {
        self.allowed_senders.iter().map(|allowed| {
            (
                &*allowed.principal.domain,
                allowed.network,
                &allowed.principal,
            )
        })
    }
}
