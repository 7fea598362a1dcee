//! Decides which DeliveryPools send a tenant's mail of a class. The answer depends only on the
//! configuration, so a pool that is down never passes its mail to another.

use std::collections::BTreeSet;
use std::fmt;
use std::iter::successors;
use std::net::IpAddr;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::document::{ClusterBody, Document};
use crate::encode::{FieldError, FieldErrorCollector};
use crate::kind::DeliveryPoolSpec;
use crate::kind::delivery_pool::serves::{SERVED_CLASSES_MAX, SERVED_TENANTS_MAX};
use crate::release::Release;
use crate::validate::parse_dns_label;

/// Mail class of incoming bounces and complaints. It separates them from the tenant's own mail in
/// reports and webhooks.
pub const FEEDBACK_MAIL_CLASS: &str = "feedback";
/// Mail class of the bounces and notices that the relay sends. With a class of their own, they do
/// not wait for the pool, pause or allowance that kept the failed mail from leaving.
pub const BOUNCE_MAIL_CLASS: &str = "bounce";

/// What the other nodes of a cluster need to know about one DeliveryPool.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PoolAssignment {
    /// The pool's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether the pool has `serves`, which limits it to certain tenants or traffic classes.
    #[prost(bool, tag = "2")]
    pub is_restricted: bool,
    /// The classes listed in the pool's `serves`.
    #[prost(string, repeated, tag = "3")]
    pub classes: Vec<String>,
    /// The tenants listed in the pool's `serves`.
    #[prost(string, repeated, tag = "4")]
    pub tenants: Vec<String>,
    /// The pool that sends the mail for which this pool has no warm-up allowance left.
    #[prost(string, optional, tag = "5")]
    pub overflow_pool: Option<String>,
    /// The source addresses that receivers see.
    #[prost(string, repeated, tag = "6")]
    pub addresses: Vec<String>,
}

/// How closely a pool matches some mail. The closest pools send it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Specificity {
    /// For bounces only: the pool serves other classes, of any tenant.
    OtherClass,
    /// For bounces only: the pool serves other classes of the tenant.
    TenantAndOtherClass,
    Unrestricted,
    Class,
    Tenant,
    TenantAndClass,
}

impl PoolAssignment {
    /// Reads from `spec` which mail the pool `name` sends, and from which addresses.
    pub fn new(name: &str, spec: &DeliveryPoolSpec) -> PoolAssignment {
        let serves = spec.serves.clone().unwrap_or_default();
        let sources = spec.egress.sources.iter();
        PoolAssignment {
            name: name.into(),
            is_restricted: spec.serves.is_some(),
            classes: serves.classes,
            tenants: serves.tenants,
            overflow_pool: spec.overflow_pool.clone(),
            addresses: sources.map(|source| source.address.clone()).collect(),
        }
    }

    /// Returns how closely this pool matches a tenant's mail of a class, or `None` if it does not
    /// match. The lists of names must be sorted.
    fn specificity(&self, tenant: &str, class: &str) -> Option<Specificity> {
        if !self.is_restricted {
            return Some(Specificity::Unrestricted);
        }
        let lists = |names: &[String], name: &str| {
            let found = || names.binary_search_by(|one| one.as_str().cmp(name));
            (!names.is_empty()).then(|| found().is_ok())
        };
        match (lists(&self.tenants, tenant), lists(&self.classes, class)) {
            (Some(true), Some(true)) => Some(Specificity::TenantAndClass),
            (Some(true), None) => Some(Specificity::Tenant),
            (None, Some(true)) => Some(Specificity::Class),
            (Some(true), _) if class == BOUNCE_MAIL_CLASS => Some(Specificity::TenantAndOtherClass),
            (None, Some(_)) if class == BOUNCE_MAIL_CLASS => Some(Specificity::OtherClass),
            _ => None,
        }
    }
}

impl fmt::Display for PoolAssignment {
    /// Describes the pool's mail, like `mail of class bulk`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (classes, tenants) = (self.classes.join(", "), self.tenants.join(", "));
        match (classes.as_str(), tenants.as_str()) {
            _ if !self.is_restricted => write!(f, "the mail that no other pool serves"),
            ("", "") => write!(f, "only the overflow of other pools"),
            (_, "") => write!(f, "mail of class {classes}"),
            ("", _) => write!(f, "mail of tenant {tenants}"),
            _ => write!(f, "mail of tenant {tenants} in class {classes}"),
        }?;
        match &self.overflow_pool {
            Some(pool) => write!(f, ", with overflow to pool {pool}"),
            None => Ok(()),
        }
    }
}

/// The assignments of all DeliveryPools of a cluster. Empty if every pool takes all mail and sends
/// it from its nodes' default addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolAssignments(Arc<[PoolAssignment]>);

impl FromIterator<PoolAssignment> for PoolAssignments {
    fn from_iter<I: IntoIterator<Item = PoolAssignment>>(pools: I) -> PoolAssignments {
        let mut pools = Vec::from_iter(pools);
        let is_plain = |pool: &PoolAssignment| {
            !pool.is_restricted && pool.overflow_pool.is_none() && pool.addresses.is_empty()
        };
        if pools.iter().all(is_plain) {
            return PoolAssignments::default();
        }
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        for pool in &mut pools {
            pool.classes.sort();
            pool.tenants.sort();
        }
        PoolAssignments(pools.into())
    }
}

impl PoolAssignments {
    /// Collects the assignments of pools, given with their names.
    pub fn of_specs<'a>(
        pools: impl IntoIterator<Item = (&'a str, &'a DeliveryPoolSpec)>,
    ) -> PoolAssignments {
        let pools = pools.into_iter();
        pools
            .map(|(name, spec)| PoolAssignment::new(name, spec))
            .collect()
    }

    /// Returns the pools, sorted by name.
    pub fn pools(&self) -> &[PoolAssignment] {
        &self.0
    }

    /// Returns the pool with this name.
    pub fn pool(&self, name: &str) -> Option<&PoolAssignment> {
        let index = self.0.binary_search_by(|pool| pool.name.as_str().cmp(name));
        self.0.get(index.ok()?)
    }

    /// Returns whether any pool has `serves`. Otherwise every node takes all mail.
    pub fn divides_mail(&self) -> bool {
        self.0.iter().any(|pool| pool.is_restricted)
    }

    /// Returns the names of the pools that send a tenant's mail of a class. Feedback that no pool
    /// serves goes to all of them, because the relay itself creates that class.
    pub fn pools_serving(&self, tenant: &str, class: &str) -> impl Iterator<Item = &str> {
        let pools = self.0.iter();
        let best = pools
            .filter_map(|pool| pool.specificity(tenant, class))
            .max();
        let is_served = best.is_some() || class == FEEDBACK_MAIL_CLASS;
        let pools = self.0.iter();
        pools
            .filter(move |pool| is_served && pool.specificity(tenant, class) == best)
            .map(|pool| pool.name.as_str())
    }

    /// Returns whether the nodes of `pool` send a tenant's mail of a class. Mail that they take
    /// only as another pool's overflow does not count.
    pub fn serves(&self, pool: &str, tenant: &str, class: &str) -> bool {
        // The scheduler asks this for every node, so most nodes are ruled out without comparing
        // all pools.
        let can_match = |own: &PoolAssignment| {
            own.specificity(tenant, class).is_some() || class == FEEDBACK_MAIL_CLASS
        };
        let is_closest = || self.pools_serving(tenant, class).any(|name| name == pool);
        self.pool(pool).is_some_and(can_match) && is_closest() || !self.divides_mail()
    }

    /// Returns whether the nodes of `pool` can get a tenant's mail of a class, as their own or as
    /// overflow. An empty `tenant` or `class` stands for any.
    pub fn may_send(&self, pool: &str, tenant: &str, class: &str) -> bool {
        // If a pool lists no names, the empty name stands for a name that no other pool lists.
        fn names_to_try<'a>(given: &'a str, listed: &'a [String]) -> Vec<&'a str> {
            if given.is_empty() && !listed.is_empty() {
                listed.iter().map(String::as_str).collect()
            } else {
                vec![given]
            }
        }
        let serves_some = |one: &PoolAssignment| {
            let classes = names_to_try(class, &one.classes);
            names_to_try(tenant, &one.tenants).iter().any(|tenant| {
                let mut classes = classes.iter();
                classes.any(|class| self.serves(&one.name, tenant, class))
            })
        };
        let leads_to_pool = |first: &&PoolAssignment| {
            let chain = successors(Some(*first), |one| self.pool(one.overflow_pool.as_deref()?));
            // Overflow pools may form a cycle.
            chain.take(self.0.len()).any(|one| one.name == pool)
        };
        !self.divides_mail() || self.0.iter().filter(leads_to_pool).any(serves_some)
    }

    /// Returns the source addresses of all pools.
    pub fn source_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.0.iter().flat_map(|pool| &pool.addresses);
        all.filter_map(|text| text.parse().ok())
    }

    /// Returns the pools whose `overflowPool` is not another declared pool.
    pub fn pools_with_invalid_overflow(&self) -> impl Iterator<Item = &PoolAssignment> {
        self.0.iter().filter(|pool| {
            let overflow = pool.overflow_pool.as_deref();
            overflow.is_some_and(|name| name == pool.name || self.pool(name).is_none())
        })
    }

    /// Adds the assignments to a RelayCluster's document. The operator sends no DeliveryPools to
    /// the queue nodes, and in one document the assignments of all pools change together.
    ///
    /// # Errors
    /// The document would be too large.
    pub fn add_to_cluster_document(&self, document: &mut Document) -> Result<(), FieldError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let pools = ClusterBody {
            delivery_pools: self.0.to_vec(),
            ..ClusterBody::default()
        };
        let setting = "a DeliveryPool's serves, overflowPool or sources";
        document.require(setting, Release::Three);
        document.merge_cluster_body(&pools)
    }
}

impl Catalog {
    /// Returns which DeliveryPool sends which mail.
    pub fn pool_assignments(&self) -> &PoolAssignments {
        &self.pool_assignments
    }

    /// Returns the tenants and classes of the declared domains and accounts whose mail no pool
    /// serves.
    pub fn unserved_mail(&self) -> BTreeSet<(&str, &str)> {
        let pools = &self.pool_assignments;
        if !pools.divides_mail() {
            return BTreeSet::new();
        }
        let inbound = self.inbound_by_domain.values();
        let inbound = inbound.map(|one| (&*one.tenant, &*one.class));
        let networks = self.allowed_senders.iter().map(|one| &one.principal);
        let networks = networks.map(|one| (&*one.tenant, &*one.class));
        let accounts = self.accounts().map(|one| (&*one.tenant, &*one.class));
        let all = inbound.chain(networks).chain(accounts);
        all.filter(|(tenant, class)| pools.pools_serving(tenant, class).next().is_none())
            .collect()
    }
}

/// Explains why a tenant's mail of a class waits, and what to do.
pub fn describe_unserved_mail(tenant: &str, class: &str) -> String {
    format!(
        "no DeliveryPool serves class {class} of tenant {tenant}; add it to a pool's `serves`, or \
         add a pool without `serves`"
    )
}

/// Validates `serves` and `overflowPool`.
pub(crate) fn validate(check: &mut FieldErrorCollector, spec: &DeliveryPoolSpec) {
    if let Some(serves) = &spec.serves {
        for (field, max, names) in [
            ("spec.serves.classes", SERVED_CLASSES_MAX, &serves.classes),
            ("spec.serves.tenants", SERVED_TENANTS_MAX, &serves.tenants),
        ] {
            check.parse_each(field, max, names, |name| parse_dns_label(name));
        }
    }
    if let Some(name) = &spec.overflow_pool {
        check.ok_or_record("spec.overflowPool", parse_dns_label(name));
    }
}
