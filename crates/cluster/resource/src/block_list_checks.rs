//! Checks of the relay's own addresses and domains against DNS block lists: the settings, and what
//! is looked up.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::encode::FieldErrorCollector;
use crate::filters::{parse_block_list_answer, parse_block_list_zone};
#[cfg(feature = "kube")]
use crate::kind::edge_pool::filters::ZONE_OCTETS_MAX;
use crate::kind::edge_pool::filters::{ANSWERS_MAX, BLOCK_LISTS_MAX};
use crate::wildcard::{MATCH_ALL_WILDCARD, strip_wildcard_prefix};

/// Maximum entries in `addresses`: a /24 network.
const ADDRESSES_MAX: usize = 256;

/// DNS block lists (RFC 5782) on which the relay's own addresses and domains are looked up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct BlockListChecksSpec {
    /// Lists of IP addresses, on which the source addresses of all DeliveryPools are looked up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = BLOCK_LISTS_MAX)))]
    pub address_lists: Vec<CheckedListSpec>,
    /// Lists of domains, on which the outbound and return path domains and the relay's `hostname`
    /// are looked up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = BLOCK_LISTS_MAX)))]
    pub domain_lists: Vec<CheckedListSpec>,
    /// Further IP addresses that receivers see mail from, such as that of a NAT gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = ADDRESSES_MAX), inner(length(min = 2, max = 45)))
    )]
    pub addresses: Vec<String>,
}

/// A DNS block list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub struct CheckedListSpec {
    /// The list's DNS zone, like `zen.spamhaus.org`.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::host_name"),
        schemars(extend("maxLength" = ZONE_OCTETS_MAX))
    )]
    pub zone: String,
    /// DNS answers that mean a listing. Defaults to all of 127.0.0.0/8 except 127.0.0.1 and
    /// 127.255.255.0/24, which block lists use to report errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = ANSWERS_MAX), inner(length(max = 15)))
    )]
    pub answers: Vec<String>,
}

/// The validated `blockListChecks` of a RelayCluster, as its document carries them.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BlockListChecks {
    /// Lists of IP addresses.
    #[prost(message, repeated, tag = "1")]
    pub address_lists: Vec<CheckedList>,
    /// Lists of domains.
    #[prost(message, repeated, tag = "2")]
    pub domain_lists: Vec<CheckedList>,
    /// IP addresses to look up in addition to those of the pools.
    #[prost(string, repeated, tag = "3")]
    pub addresses: Vec<String>,
}

/// A validated DNS block list.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CheckedList {
    /// The DNS zone, which may start with a customer key.
    #[prost(string, tag = "1")]
    pub zone: String,
    /// The IPv4 addresses that mean a listing. Empty for the default.
    #[prost(fixed32, repeated, tag = "2")]
    answers: Vec<u32>,
}

impl CheckedList {
    /// Returns the DNS answers that mean a listing. Empty for the default.
    pub fn answers(&self) -> Vec<Ipv4Addr> {
        self.answers.iter().copied().map(Ipv4Addr::from).collect()
    }
}

impl BlockListChecksSpec {
    /// Validates the settings. Returns `None` if they name no list.
    pub(crate) fn encode(&self, check: &mut FieldErrorCollector) -> Option<BlockListChecks> {
        let field = "spec.blockListChecks.addresses";
        let addresses = check.parse_each(field, ADDRESSES_MAX, &self.addresses, |text| {
            let address = text.parse::<IpAddr>();
            address.map(|address| address.to_canonical().to_string())
        });
        if !self.addresses.is_empty() && self.address_lists.is_empty() {
            check.add_error(
                field,
                "no block list is named for these addresses; add `addressLists`",
            );
        }
        let checks = BlockListChecks {
            address_lists: encode_lists(check, "addressLists", &self.address_lists),
            domain_lists: encode_lists(check, "domainLists", &self.domain_lists),
            addresses,
        };
        (checks != BlockListChecks::default()).then_some(checks)
    }
}

fn encode_lists(
    check: &mut FieldErrorCollector,
    name: &str,
    specs: &[CheckedListSpec],
) -> Vec<CheckedList> {
    let field = format!("spec.blockListChecks.{name}");
    let numbered = check.enumerate_with_max_len(&field, BLOCK_LISTS_MAX, specs);
    let valid = numbered.filter_map(|(n, spec)| {
        let zone = parse_block_list_zone(&spec.zone);
        let zone = check.ok_or_record(&format!("{field}[{n}].zone"), zone);
        let field = format!("{field}[{n}].answers");
        let answers = check.parse_each(&field, ANSWERS_MAX, &spec.answers, |text| {
            parse_block_list_answer(text).map(u32::from)
        });
        Some(CheckedList {
            zone: zone?,
            answers,
        })
    });
    valid.collect()
}

/// What to look up on which block lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockListPlan {
    /// Lists of IP addresses.
    pub address_lists: Vec<CheckedList>,
    /// Lists of domains.
    pub domain_lists: Vec<CheckedList>,
    /// The addresses that receivers see mail from.
    pub addresses: BTreeSet<IpAddr>,
    /// The domains that receivers see in mail, as lower-case A-labels.
    pub domains: BTreeSet<String>,
    /// The DNS servers to ask. Empty for the system's.
    pub name_servers: Vec<SocketAddr>,
}

impl Catalog {
    /// Returns the lookups that the RelayCluster's `blockListChecks` asks for, if any.
    pub fn block_list_plan(&self) -> Option<BlockListPlan> {
        let checks = self.cluster.block_list_checks.as_ref()?;
        let mut plan = BlockListPlan {
            address_lists: checks.address_lists.clone(),
            domain_lists: checks.domain_lists.clone(),
            name_servers: self.cluster.resolvers.clone(),
            ..BlockListPlan::default()
        };
        if !plan.address_lists.is_empty() {
            let given = checks.addresses.iter().filter_map(|text| text.parse().ok());
            let of_pools = self.pool_assignments.source_addresses();
            plan.addresses = of_pools.chain(given).collect();
        }
        if !plan.domain_lists.is_empty() {
            let outbound = self.declarations.iter().filter(|one| one.outbound);
            let outbound = outbound.filter(|one| &*one.domain != MATCH_ALL_WILDCARD);
            let outbound = outbound.map(|one| strip_wildcard_prefix(&one.domain));
            let return_paths = self.return_path_domains().map(|(_, domain)| domain);
            let all = outbound.chain(return_paths).chain(self.hostname());
            plan.domains = all.map(str::to_owned).collect();
        }
        Some(plan)
    }
}
