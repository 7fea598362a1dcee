//! Delivery pacing fields of a RelayCluster: providers, tenants and reply rules.

pub(crate) mod encode;

use serde::{Deserialize, Serialize};

use super::Switch;
use crate::kind::common::SharedLimitsSpec;
#[cfg(feature = "kube")]
use crate::kind::rules;

/// Delivery rate limits and throttling rules. The limits are shared by all delivery nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct PacingSpec {
    /// Additional mailbox providers and overrides for the built-in ones. All domains whose MX hosts
    /// belong to a provider share its limits and pauses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 128)),
        schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))
    )]
    pub providers: Vec<MailboxProviderSpec>,
    /// Weights and limits of tenants. A tenant that is not listed has weight 1 and no limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 512)),
        schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))
    )]
    pub tenants: Vec<TenantPacingSpec>,
    /// Rules for what to do when a next hop rejects or defers mail. They are checked before the
    /// built-in rules, and the first match applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = 128)))]
    pub replies: Vec<ReplyRuleSpec>,
    /// Whether the built-in reply rules apply after the rules in `replies`.
    pub built_in_replies: Switch,
    /// Next hops that get a message's envelope only after they have answered the previous message.
    /// An entry is a hostname, which includes its subdomains, an IP address, or `*` for all. It
    /// matches MX hosts, smart hosts and inbound targets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 100), inner(length(min = 1, max = 256)))
    )]
    pub send_ahead_exceptions: Vec<String>,
}

/// A mailbox provider that hosts mail for many domains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MailboxProviderSpec {
    /// Name of the provider. For a built-in provider, like `gmail`, the fields set here override
    /// the built-in values.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub name: String,
    /// Domain suffixes of the provider's MX hostnames, matched at label boundaries: `google.com`
    /// matches `aspmx.l.google.com`. If several providers match, the longest suffix wins. Required
    /// unless the provider is built in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 256)))
    )]
    pub mx: Vec<String>,
    /// Limits for the provider across all delivery nodes. An unset limit keeps its built-in value.
    #[serde(default, skip_serializing_if = "SharedLimitsSpec::is_none")]
    pub limits: SharedLimitsSpec,
    /// Maximum number of messages sent over one connection to the provider. Defaults to the
    /// provider's built-in value, if any, and otherwise to the DeliveryPool's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 10000)))]
    pub messages_per_connection: Option<u32>,
}

/// Delivery weight and limits of a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct TenantPacingSpec {
    /// The tenant's namespace.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub name: String,
    /// Relative weight of the tenant when several tenants have mail waiting for the same next hop.
    /// A tenant with weight 3 sends three messages for every message of a tenant with weight 1.
    #[serde(default = "default_weight")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 1000)))]
    pub weight: u32,
    /// Limits on the tenant's mail to all next hops, across all delivery nodes.
    #[serde(default, skip_serializing_if = "SharedLimitsSpec::is_none")]
    pub limits: SharedLimitsSpec,
}

/// Returns the default scheduling weight of a tenant, which sets its share of deliveries when
/// tenants compete for a next hop.
pub(crate) fn default_weight() -> u32 {
    1
}

/// A rule that maps SMTP replies to an action. A reply must meet all conditions that are set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [
        rules::FINAL_ACTION_NEEDS_PATTERN,
        rules::PAUSE_NEEDS_PAUSING_ACTION,
    ]))
)]
#[serde(rename_all = "camelCase")]
pub struct ReplyRuleSpec {
    /// Name of the rule, as `postroad why` shows it. A built-in rule of the same name no longer
    /// applies.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub name: String,
    /// The provider whose replies it matches, built in or of `providers`. Absent: any next hop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 63)))]
    pub provider: Option<String>,
    /// Reply codes in quotes, with `x` for any digit: `"421"`, `"4xx"`. Empty: any 4xx and 5xx.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(
            length(max = 16),
            inner(length(max = 3), regex(pattern = "^[45][0-9xX*]{2}$"))
        )
    )]
    pub codes: Vec<String>,
    /// Enhanced status codes, with `*` for any number: `4.7.28`, `4.7.*`. Empty: any, or none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(
            length(max = 64),
            inner(
                length(max = 9),
                regex(pattern = "^[45xX*]([.]([0-9]{1,3}|[xX*])){2}$")
            )
        )
    )]
    pub enhanced: Vec<String>,
    /// Phrases of which the reply must contain one, in any letter case. Mail addresses in the reply
    /// are not searched. Empty: any text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 200)))
    )]
    pub text: Vec<String>,
    /// What happens when a reply matches.
    pub action: ReplyAction,
    /// Length of the pause, seconds. Absent: 300 for `PauseProvider` and `PauseSender`, 2 for
    /// `SlowDown`. Other actions have no pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 86400)))]
    pub pause_seconds: Option<u32>,
}

/// What happens when a reply matches a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum ReplyAction {
    /// Pause briefly, then send to the provider at a lower rate, which recovers slowly.
    SlowDown,
    /// Open fewer connections to the provider.
    FewerConnections,
    /// Pause all mail to the provider, then resume with one connection.
    PauseProvider,
    /// Pause this tenant's mail to the provider.
    PauseSender,
    /// Defer this message only.
    RetryLater,
    /// Bounce the message.
    Return,
    /// Bounce the message, and add the recipient to the suppression list.
    Suppress,
}
