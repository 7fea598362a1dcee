//! Filters that an edge applies before accepting mail: milters and DNS block lists.

use serde::{Deserialize, Serialize};

#[cfg(feature = "kube")]
use crate::kind::rules;

/// Maximum milters per EdgePool. Typical installations run two or three (spam, viruses,
/// signatures), and each adds latency.
pub(crate) const MILTERS_MAX: usize = 8;
/// Maximum configurable milter timeout in seconds: half of the time that a client waits for the
/// reply to a message (RFC 5321 section 4.5.3.2.6).
pub(crate) const MILTER_SECONDS_MAX: u32 = 300;
/// Maximum DNS block lists per EdgePool. Each costs a DNS query per new client, and few
/// installations use more than five.
pub(crate) const BLOCK_LISTS_MAX: usize = 16;
/// Maximum number of DNS answer addresses that may be configured to mean "listed" for one block
/// list. Large lists have about ten.
pub(crate) const ANSWERS_MAX: usize = 64;
/// Maximum length in bytes of a block list's zone, leaving room for the 32 labels of an IPv6
/// address (RFC 5782 section 2.4).
pub(crate) const ZONE_OCTETS_MAX: usize = crate::validate::DOMAIN_BYTES_MAX - 64;

/// A mail filter that uses the milter protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MilterSpec {
    /// Name of the milter in logs and metrics. Must be a DNS label.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub name: String,
    /// The milter's address: `HOST:PORT` or `unix:/PATH`.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::milter_address")
    )]
    pub address: String,
    /// Which mail the milter receives.
    #[serde(default)]
    pub mail: MilterMail,
    /// What happens to a message when the milter is unreachable, times out or violates the
    /// protocol.
    #[serde(default)]
    pub on_failure: MilterFailure,
    /// Timeout in seconds for each of the sender, a recipient and the content.
    #[serde(default = "milter_seconds")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = MILTER_SECONDS_MAX)))]
    pub timeout_seconds: u32,
}

/// Which mail is passed to a milter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum MilterMail {
    /// The milter checks every message.
    #[default]
    All,
    /// The milter checks only inbound mail: from clients that are not allowed to relay, and from
    /// one tenant to another.
    Inbound,
    /// The milter checks only mail from clients that are authenticated or in the `networks` of a
    /// RelayDomain.
    Submitted,
}

/// What happens to a message when a milter fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum MilterFailure {
    /// The message is deferred with a temporary failure.
    #[default]
    Defer,
    /// The message is accepted without being filtered by this milter.
    Accept,
    /// The message is rejected permanently.
    Reject,
    /// The message is accepted and held in the queue until it is released.
    Hold,
}

/// A DNS block list of client addresses (RFC 5782).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct BlockListSpec {
    /// The list's DNS zone, like `zen.spamhaus.org`.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::host_name"),
        schemars(extend("maxLength" = ZONE_OCTETS_MAX))
    )]
    pub zone: String,
    /// The action for mail from a listed client.
    #[serde(default)]
    pub action: BlockListAction,
    /// DNS answers that mean a client is listed. Defaults to all of 127.0.0.0/8 except 127.0.0.1
    /// and 127.255.255.0/24, which block lists use to report errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = ANSWERS_MAX), inner(length(max = 15))),
        schemars(extend("x-kubernetes-validations" = [rules::BLOCK_LIST_ANSWERS_LOOPBACK]))
    )]
    pub answers: Vec<String>,
}

/// The action for mail from a listed client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum BlockListAction {
    /// The mail is rejected.
    #[default]
    Reject,
    /// The mail is accepted, and a header with the name of the block list is added.
    Mark,
}

/// Returns the default milter timeout in seconds. Scanners take a few seconds for a large message.
fn milter_seconds() -> u32 {
    30
}
