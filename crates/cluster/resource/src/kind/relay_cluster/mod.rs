//! RelayCluster: cluster-wide settings.

pub(crate) mod encode;
pub(crate) mod history;
pub(crate) mod pacing;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kind::common::{Condition, LocalRef, Retention, Template};
use crate::kind::maintenance::MaintenanceWindow;
#[cfg(feature = "kube")]
use crate::kind::rules;

/// Cluster-wide settings, including access control, DNS and retries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(kube::CustomResource, schemars::JsonSchema),
    kube(
        group = "postroad.dev",
        version = "v1alpha1",
        kind = "RelayCluster",
        namespaced,
        status = "RelayClusterStatus",
        derive = "PartialEq",
        shortname = "rc",
        category = "postroad",
        doc = "One mail relay: its certificates, keys and policies. Pools and domains refer to it by clusterRef.",
        printcolumn(
            name = "Edge",
            type_ = "string",
            json_path = ".status.edge",
            description = "edge nodes ready/desired"
        ),
        printcolumn(
            name = "Queue",
            type_ = "string",
            json_path = ".status.queue",
            description = "queue nodes ready/desired"
        ),
        printcolumn(
            name = "Delivery",
            type_ = "string",
            json_path = ".status.delivery",
            description = "delivery nodes ready/desired"
        ),
        printcolumn(
            name = "Ready",
            type_ = "string",
            json_path = ".status.conditions[?(@.type=='Ready')].status"
        ),
        printcolumn(
            name = "Reason",
            type_ = "string",
            json_path = ".status.conditions[?(@.type=='Ready')].reason",
            priority = 1
        ),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
        validation = crate::schema::short_name_rule()
    )
)]
#[serde(rename_all = "camelCase", default)]
pub struct RelayClusterSpec {
    /// Image of all nodes. Absent: the operator's `--node-image` at the time it first saw the
    /// cluster, so upgrading the operator alone replaces no pods.
    #[cfg_attr(feature = "kube", schemars(length(max = 512)))]
    pub image: Option<String>,
    /// Secrets that the image is pulled with.
    #[cfg_attr(feature = "kube", schemars(length(max = 8)))]
    pub image_pull_secrets: Vec<LocalRef>,
    /// Pauses the operator. It then only updates status and renews the certificates that nodes need
    /// to reach each other. All other changes wait, including `deletionPolicy`.
    pub paused: bool,
    /// When the operator may restart healthy pods for another image or `template`; empty: at any
    /// time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = 16)))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// Settings that are added to the pods of every pool.
    pub template: Template,
    /// Certificates between nodes.
    #[serde(rename = "internalTLS")]
    pub internal_tls: InternalTls,
    /// Host name of the relay, like `mail.example.org`, used in the greeting, EHLO, trace fields
    /// and the sender of bounces. A pool may override it. Absent: EHLO uses an address, and bounces
    /// come from a domain of the message's tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::written_name")
    )]
    pub hostname: Option<String>,
    /// Which namespaces may declare domains, and for which client networks.
    pub access: Access,
    /// Name servers, and where DKIM records are looked for.
    pub dns: Dns,
    /// Retry schedule for deferred mail.
    pub retry: RetrySpec,
    /// Restricts recipients, so that mail from test systems cannot reach customers.
    #[serde(skip_serializing_if = "DeliveryRules::is_none")]
    pub delivery: DeliveryRules,
    /// Delivery pacing: mailbox provider limits, tenant shares and reply rules.
    #[serde(skip_serializing_if = "history::is_default")]
    pub pacing: pacing::PacingSpec,
    /// How much history queue nodes keep.
    #[serde(skip_serializing_if = "history::is_default")]
    pub events: history::EventSettings,
    /// Automatic additions to the suppression list.
    #[serde(skip_serializing_if = "history::is_default")]
    pub suppression: history::SuppressionSettings,
    /// How much of senders' and recipients' addresses the logs of edge and delivery nodes show.
    pub log_addresses: LogAddresses,
    /// Whether the operator writes NetworkPolicies, which restrict who may connect to which pods.
    pub network_policy: Switch,
    /// What happens to the CA and the sealing key when the RelayCluster is deleted, and to
    /// generated DKIM keys when their RelayDomain is deleted. Changes also apply to existing keys.
    pub deletion_policy: Retention,
}

/// Restrictions on recipients. Delivery nodes that are older than these fields ignore them, so
/// upgrade those first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct DeliveryRules {
    /// Domains (`shop.example`), all domains below one (`*.shop.example`) and addresses
    /// (`ann@shop.example`) that mail is delivered to. Other mail goes to `redirectTo` or `catch`;
    /// without them it is returned as undeliverable. Empty, without either of them: mail is
    /// delivered to everybody.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 254)))
    )]
    pub only_to: Vec<String>,
    /// The address that gets all mail that `onlyTo` does not name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::address"))]
    pub redirect_to: Option<String>,
    /// The `postroad inbox` server that gets all mail that `onlyTo` does not name. It keeps one
    /// inbox for each tenant. Cannot be combined with `redirectTo`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catch: Option<CatchSpec>,
}

/// The SMTP address of a `postroad inbox` server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub struct CatchSpec {
    /// Host name or IP address.
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 253)))]
    pub host: String,
    /// TCP port.
    #[serde(default = "inbox_port")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 65535)))]
    pub port: u16,
}

fn inbox_port() -> u16 {
    2526
}

impl DeliveryRules {
    /// Returns true if no rule is set.
    fn is_none(&self) -> bool {
        *self == DeliveryRules::default()
    }
}

/// How much of each email address is logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum LogAddresses {
    /// The whole address: `bob@example.org`.
    #[default]
    Full,
    /// Only the domain: `*@example.org`.
    Domain,
    /// Nothing: `*`.
    None,
}

impl From<LogAddresses> for message::AddressDetail {
    fn from(setting: LogAddresses) -> message::AddressDetail {
        match setting {
            LogAddresses::Full => message::AddressDetail::Full,
            LogAddresses::Domain => message::AddressDetail::Domain,
            LogAddresses::None => message::AddressDetail::None,
        }
    }
}

/// On or off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum Switch {
    /// On.
    #[default]
    Enabled,
    /// Off.
    Disabled,
}

/// Certificates between nodes: mutual TLS with a CA of the cluster's own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [rules::CA_OUTLIVES_LEAVES]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct InternalTls {
    /// Lifetime of a generated CA, days. The operator rotates it after two thirds.
    #[cfg_attr(feature = "kube", schemars(range(min = 30, max = 3650)))]
    pub ca_days: u32,
    /// Lifetime of a node's certificate, in days. It is renewed after two thirds.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 90)))]
    pub leaf_days: u32,
    /// Secret in the same namespace with a CA of your own, a root or an intermediate: `tls.crt` and
    /// `tls.key`, or `ca.crt` and `ca.key`. Changing the CA in it, or this field, starts a
    /// rotation. Absent: the operator generates the CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(
            length(min = 1, max = 253),
            regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
        )
    )]
    pub ca_secret_name: Option<String>,
}

impl Default for InternalTls {
    fn default() -> InternalTls {
        InternalTls {
            ca_days: 365,
            leaf_days: 30,
            ca_secret_name: None,
        }
    }
}

/// Which namespaces may declare domains, and for which client networks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Access {
    /// Namespaces whose RelayDomains are accepted.
    pub allowed_namespaces: AllowedNamespaces,
    /// Whether a claim to a domain needs the TXT record `_postroad-challenge.<domain>`. Absent:
    /// `Trust` when only the cluster's own namespace counts, else `DNS`.
    pub domain_ownership: Option<DomainOwnership>,
    /// Every network of a RelayDomain must lie inside one of these, never /0. An empty list allows
    /// none. So does an absent one, except that in files (`-f`) it does not restrict the
    /// RelayCluster's own namespace.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub networks: Vec<String>,
    /// Allows smart host token endpoints at loopback and private addresses. Anyone who declares a
    /// smart host chooses the URL, and nodes may reach otherwise inaccessible networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private_token_endpoints: bool,
    /// Private networks in which the receivers of EventSinks may be, as CIDR. Every admitted
    /// namespace can have requests sent there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub sink_networks: Vec<String>,
    /// Private and loopback networks in which targets, tenants' smart hosts and MX hosts may be, as
    /// CIDR. Absent: all. Empty: none. A DeliveryPool's smart hosts are not restricted. Link-local
    /// and metadata addresses are never allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub next_hop_networks: Option<Vec<String>>,
    /// Maximum lifetime of a ServiceAccount token that may log in, in seconds. A token outlives its
    /// pod by at most this time. Absent: 86400.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 600, max = 315_360_000)))]
    pub max_token_lifetime_seconds: Option<u32>,
}

impl Access {
    /// Returns how a namespace must prove that it owns a domain: the configured `domainOwnership`,
    /// or the default for the allowed namespaces.
    pub fn effective_domain_ownership(&self) -> DomainOwnership {
        let usual = match self.allowed_namespaces.from {
            NamespacesFrom::Same => DomainOwnership::Trust,
            NamespacesFrom::All | NamespacesFrom::Selector => DomainOwnership::DNS,
        };
        self.domain_ownership.unwrap_or(usual)
    }
}

/// Namespaces whose RelayDomains are accepted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [rules::SELECTOR_IFF_FROM_SELECTOR]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct AllowedNamespaces {
    /// Namespaces whose RelayDomains are accepted.
    pub from: NamespacesFrom,
    /// Chooses namespaces by their labels, with `from: Selector`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
}

/// Which namespaces are allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum NamespacesFrom {
    /// Only the RelayCluster's namespace.
    #[default]
    Same,
    /// Every namespace.
    All,
    /// Namespaces whose labels match `selector`.
    Selector,
}

/// A label selector. All requirements must match, and an empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct LabelSelector {
    /// Labels that a namespace must have, with these values.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub match_labels: BTreeMap<String, String>,
    /// Further requirements for labels.
    #[cfg_attr(feature = "kube", schemars(length(max = 16)))]
    pub match_expressions: Vec<LabelRequirement>,
}

/// One requirement of a [`LabelSelector`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct LabelRequirement {
    /// Key of the label.
    #[cfg_attr(feature = "kube", schemars(length(max = 317)))]
    pub key: String,
    /// How the value of the label is compared.
    pub operator: LabelOperator,
    /// Values to compare it with; empty for `Exists` and `DoesNotExist`.
    #[serde(default)]
    #[cfg_attr(feature = "kube", schemars(length(max = 32), inner(length(max = 63))))]
    pub values: Vec<String>,
}

/// How a label is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum LabelOperator {
    /// The label has one of the values.
    In,
    /// The label is absent or has none of the values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
}

impl LabelSelector {
    /// Returns true if `labels` meet all requirements.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let named = |(key, value): (&String, &String)| labels.get(key) == Some(value);
        let expressed = |one: &LabelRequirement| {
            let found = labels.get(&one.key);
            match one.operator {
                LabelOperator::In => found.is_some_and(|value| one.values.contains(value)),
                LabelOperator::NotIn => !found.is_some_and(|value| one.values.contains(value)),
                LabelOperator::Exists => found.is_some(),
                LabelOperator::DoesNotExist => found.is_none(),
            }
        };
        self.match_labels.iter().all(named) && self.match_expressions.iter().all(expressed)
    }
}

/// Whether a namespace must prove that a domain is its own. Absent: `Trust` when only the cluster's
/// own namespace may declare domains, else `DNS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum DomainOwnership {
    /// No proof is needed.
    Trust,
    /// The TXT record `_postroad-challenge.<domain>` proves it; `status.ownershipRecord` has its
    /// value.
    DNS,
}

/// Name servers, and where DKIM records are looked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Dns {
    /// DNS servers as `ip` or `ip:port`. Empty uses the system's resolv.conf.
    #[cfg_attr(feature = "kube", schemars(length(max = 8), inner(length(max = 53))))]
    pub resolvers: Vec<String>,
    /// Where a DKIM record must have been seen before its key signs.
    pub key_check: KeyCheck,
}

/// Where a DKIM record must have been seen before its key signs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum KeyCheck {
    /// At all authoritative servers of the domain.
    #[default]
    Authoritative,
    /// At the resolvers.
    Resolver,
    /// Nowhere: for closed networks.
    None,
}

/// Retry schedule for deferred mail: exponential backoff from `firstSeconds` to `maxSeconds`, with
/// ±10% jitter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [
        rules::RETRY_MAX_AT_LEAST_FIRST,
        rules::DELAY_NOTICE_BEFORE_GIVE_UP,
    ]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct RetrySpec {
    /// Wait after the first deferral, seconds.
    #[cfg_attr(feature = "kube", schemars(range(min = 30, max = 3600)))]
    pub first_seconds: u32,
    /// Maximum delay between attempts, in seconds; at least `firstSeconds`.
    #[cfg_attr(feature = "kube", schemars(range(min = 30, max = 86400)))]
    pub max_seconds: u32,
    /// Age in hours at which mail is bounced. RFC 5321 section 4.5.4.1 recommends four to five
    /// days.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 720)))]
    pub give_up_after_hours: u32,
    /// Age in hours at which a delay notification is sent, at most `giveUpAfterHours`; 0: never.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 720)))]
    pub delay_notice_after_hours: u32,
}

impl Default for RetrySpec {
    fn default() -> RetrySpec {
        RetrySpec {
            first_seconds: 300,
            max_seconds: 14_400,
            give_up_after_hours: 120,
            delay_notice_after_hours: 4,
        }
    }
}

/// Observed state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct RelayClusterStatus {
    /// Most recently observed generation of the spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, MaintenanceWindowOpen,
    /// CertificateAuthorityReady, ConfigSynced, HostnameQualified, Programmed.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::conditions"))]
    pub conditions: Vec<Condition>,
    /// Image of the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 512)))]
    pub image: Option<String>,
    /// Id of the queue that was made for this cluster.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 36)))]
    pub cluster_id: Option<String>,
    /// Revision of the configuration that the queue holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_revision: Option<i64>,
    /// How many nodes have that revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<ProgrammedNodes>,
    /// Edge nodes, `ready/desired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 23)))]
    pub edge: Option<String>,
    /// Queue nodes, `ready/desired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 23)))]
    pub queue: Option<String>,
    /// Delivery nodes, `ready/desired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 23)))]
    pub delivery: Option<String>,
    /// When the next maintenance window opens.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::date_time"))]
    pub next_maintenance_window: Option<String>,
    /// When the CA's certificate expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::date_time"))]
    pub ca_not_after: Option<String>,
    /// Value of the annotation `postroad.dev/rotate-ca` whose rotation is complete. Absent during a
    /// rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 253)))]
    pub ca_rotation: Option<String>,
}

/// How many nodes have acknowledged the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct ProgrammedNodes {
    /// Nodes that have the newest revision.
    pub programmed: i32,
    /// Ready nodes.
    pub total: i32,
}
