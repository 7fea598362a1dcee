//! RelayCluster: cluster-wide settings.

pub(crate) mod encode;
pub(crate) mod history;
pub(crate) mod pacing;
pub(crate) mod reputation;
pub(crate) mod tracing;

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
        doc = "A Postroad mail relay, with its certificates, keys and policies. Pools and domains reference it with clusterRef.",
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
    /// OpenTelemetry traces. Only the operator reads this; without Kubernetes, set the variables
    /// in each node's environment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing: Option<tracing::TracingSpec>,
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
    /// Name servers, and where records are published and looked for.
    pub dns: Dns,
    /// Retry schedule for deferred mail.
    pub retry: RetrySpec,
    /// Restricts recipients, so that mail from test systems cannot reach customers.
    #[serde(skip_serializing_if = "DeliveryRules::is_none")]
    pub delivery: DeliveryRules,
    /// Delivery pacing: mailbox provider limits, tenant shares and reply rules.
    #[serde(skip_serializing_if = "history::is_default")]
    pub pacing: pacing::PacingSpec,
    /// Fixed limits on tenants' queued mail. The limits of other tenants shrink with the free space.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = 256)))]
    pub queue_limits: Vec<QueueLimitSpec>,
    /// How much history queue nodes keep.
    #[serde(skip_serializing_if = "history::is_default")]
    pub events: history::EventSettings,
    /// Automatic additions to the suppression list.
    #[serde(skip_serializing_if = "history::is_default")]
    pub suppression: history::SuppressionSettings,
    /// Watches the bounce and complaint rates of each account and sender domain. `{}` turns it on
    /// with the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reputation: Option<reputation::ReputationSpec>,
    /// DNS block lists on which the relay's own addresses and domains are looked up every hour.
    #[serde(skip_serializing_if = "history::is_default")]
    pub block_list_checks: crate::BlockListChecksSpec,
    /// How much of senders' and recipients' addresses the logs and traces of nodes show.
    pub log_addresses: LogAddresses,
    /// Whether the operator writes NetworkPolicies, which restrict who may connect to which pods.
    pub network_policy: Switch,
    /// What happens to the CA and the sealing key when the RelayCluster is deleted, and to
    /// generated DKIM keys when their RelayDomain is deleted. Changes also apply to existing keys.
    pub deletion_policy: Retention,
}

/// A fixed limit on one tenant's queued mail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub struct QueueLimitSpec {
    /// The tenant's namespace.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub tenant: String,
    /// Disk space on each queue node for the tenant's outbound mail, and as much again for its
    /// inbound mail, as a Kubernetes quantity of at least 1Mi. Half of it may be scheduled or held.
    #[cfg_attr(feature = "kube", schemars(length(max = 32)))]
    pub size: String,
}

/// Restrictions on which recipients receive mail. Older delivery nodes ignore these fields, so
/// upgrade all delivery nodes before setting them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct DeliveryRules {
    /// Recipients that mail may be delivered to: domains (`shop.example`), all subdomains of a
    /// domain (`*.shop.example`) or addresses (`ann@shop.example`). All other mail goes to
    /// `redirectTo` or `catch`, or bounces if neither is set. If the list is empty and neither is
    /// set, delivery is unrestricted.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 254)))
    )]
    pub only_to: Vec<String>,
    /// Address that receives all mail for recipients that do not match `onlyTo`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::address"))]
    pub redirect_to: Option<String>,
    /// The `postroad inbox` server that receives all mail for recipients that do not match
    /// `onlyTo`. It keeps one inbox per tenant. Cannot be combined with `redirectTo`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catch: Option<CatchSpec>,
}

/// The SMTP address of a `postroad inbox` server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub struct CatchSpec {
    /// Hostname or IP address.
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
    /// Log the whole address: `bob@example.org`.
    #[default]
    Full,
    /// Log only the domain: `*@example.org`.
    Domain,
    /// Hide the whole address: it is logged as `*`.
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

/// Whether the feature is enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum Switch {
    /// The feature is enabled.
    #[default]
    Enabled,
    /// The feature is disabled.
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

/// Which namespaces may configure domains, and which client networks they may allow.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Access {
    /// Namespaces whose RelayDomains are accepted.
    pub allowed_namespaces: AllowedNamespaces,
    /// Whether a namespace must prove that it owns a domain with the TXT record
    /// `_postroad-challenge.<domain>`. Defaults to `Trust` if only the RelayCluster's namespace is
    /// allowed, and to `DNS` otherwise.
    pub domain_ownership: Option<DomainOwnership>,
    /// Client networks that RelayDomains may allow; /0 is not permitted. Every network of a
    /// RelayDomain must be within one of these. If the list is empty or unset, no networks are
    /// allowed. Exception: with configuration files (`-f`) and no list, RelayDomains in the
    /// RelayCluster's own namespace may allow any network.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub networks: Vec<String>,
    /// Whether the OAuth token endpoints of smart hosts may have loopback or private addresses. If
    /// enabled, anyone who can configure a smart host can make nodes send requests to otherwise
    /// inaccessible networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private_token_endpoints: bool,
    /// Private networks that webhooks (EventSinks) may send requests to, in CIDR notation. Every
    /// allowed namespace can direct requests to these networks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub sink_networks: Vec<String>,
    /// Private and loopback networks that are allowed for inbound targets, tenants' smart hosts and
    /// MX hosts, in CIDR notation. If unset, all are allowed; if empty, none are. A DeliveryPool's
    /// smart hosts are not restricted. Link-local and cloud metadata addresses are never allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub next_hop_networks: Option<Vec<String>>,
    /// Maximum lifetime of a ServiceAccount token that is accepted for login, in seconds. A token
    /// stays usable for at most this long after its pod is deleted. Defaults to 86400.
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
    /// Additional label requirements that a namespace must meet.
    #[cfg_attr(feature = "kube", schemars(length(max = 16)))]
    pub match_expressions: Vec<LabelRequirement>,
}

/// A requirement of a label selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct LabelRequirement {
    /// Key of the label.
    #[cfg_attr(feature = "kube", schemars(length(max = 317)))]
    pub key: String,
    /// How the value of the label is compared.
    pub operator: LabelOperator,
    /// Values to compare the label with. Must be empty for `Exists` and `DoesNotExist`.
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

/// Whether a namespace must prove that it owns a domain. Defaults to `Trust` if only the
/// RelayCluster's namespace may configure domains, and to `DNS` otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum DomainOwnership {
    /// No proof of ownership is required.
    Trust,
    /// Ownership is proved by the TXT record `_postroad-challenge.<domain>`, with the value in the
    /// RelayDomain's `status.ownershipRecord`.
    DNS,
}

/// DNS resolvers, and how records are published and checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Dns {
    /// DNS servers as `ip` or `ip:port`. If empty, the system's resolv.conf is used.
    #[cfg_attr(feature = "kube", schemars(length(max = 8), inner(length(max = 53))))]
    pub resolvers: Vec<String>,
    /// Where a DKIM record must be visible before its key is used for signing.
    pub key_check: KeyCheck,
    /// Zones that external-dns manages, like `shop.example`. RelayDomains in these zones may have
    /// their records published with `outbound.dns`, if the operator's settings allow it too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(
            length(max = 1024),
            inner(length(max = 253), regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"))
        )
    )]
    pub publish_zones: Vec<String>,
    /// A zone that external-dns manages, for the records of RelayDomains whose DNS is elsewhere
    /// (`outbound.dns.mode: Delegated`). Changing it breaks their CNAMEs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::host_name"))]
    pub delegation_zone: Option<String>,
}

/// Where a DKIM record must be visible before its key is used for signing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum KeyCheck {
    /// The record must be visible on all authoritative DNS servers of the domain.
    #[default]
    Authoritative,
    /// The record must be visible through the DNS resolvers.
    Resolver,
    /// The record is not checked. Intended for isolated networks.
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
    /// CertificateAuthorityReady, ConfigSynced, HostnameQualified, MailServed,
    /// NotBlockListed, Programmed.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::conditions"))]
    pub conditions: Vec<Condition>,
    /// Container image that the nodes run.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 512)))]
    pub image: Option<String>,
    /// Unique ID of the queue that was created for this cluster.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 36)))]
    pub cluster_id: Option<String>,
    /// Revision of the configuration stored in the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_revision: Option<i64>,
    /// Number of nodes that have the current configuration revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<ProgrammedNodes>,
    /// Number of ready and desired edge nodes, like `2/3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 23)))]
    pub edge: Option<String>,
    /// Number of ready and desired queue nodes, like `2/3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 23)))]
    pub queue: Option<String>,
    /// Number of ready and desired delivery nodes, like `2/3`.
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
    /// Value of the `postroad.dev/rotate-ca` annotation for the last completed CA rotation. Unset
    /// while a rotation is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 253)))]
    pub ca_rotation: Option<String>,
}

/// How many nodes have acknowledged the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct ProgrammedNodes {
    /// Number of nodes that have the latest configuration revision.
    pub programmed: i32,
    /// Number of ready nodes.
    pub total: i32,
}
