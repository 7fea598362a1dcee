//! What an edge asks before it takes mail: milters, and DNS block lists.

use serde::{Deserialize, Serialize};

/// Milters of one pool. Sites run two or three (spam, viruses, signatures), and each adds to the time that a client waits.
pub(crate) const MILTERS_MAX: usize = 8;
/// Longest timeout of a milter, seconds: half of what a client waits for the reply to a message (RFC 5321 section 4.5.3.2.6).
pub(crate) const MILTER_SECONDS_MAX: u32 = 300;
/// Block lists of one pool. Each costs a question to the DNS for every new client; few sites ask more than five.
pub(crate) const BLOCK_LISTS_MAX: usize = 16;
/// Answers that are named for one block list; the large lists have about ten.
pub(crate) const ANSWERS_MAX: usize = 64;
/// Octets of a block list's zone: the 32 labels of an IPv6 address must fit before it (RFC 5782 section 2.4).
pub(crate) const ZONE_OCTETS_MAX: usize = crate::validate::DOMAIN_BYTES_MAX - 64;

/// A mail filter that speaks the milter protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MilterSpec {
    /// Its name in logs and metrics, a DNS label.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::label"))]
    pub name: String,
    /// Where it listens: `HOST:PORT`, or `unix:/PATH`.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::milter_address")
    )]
    pub address: String,
    /// Which mail it sees.
    #[serde(default)]
    pub mail: MilterMail,
    /// What happens to a message when the milter cannot be reached, is too slow, or breaks the protocol.
    #[serde(default)]
    pub on_failure: MilterFailure,
    /// How long it may take for one message, seconds.
    #[serde(default = "milter_seconds")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = MILTER_SECONDS_MAX)))]
    pub timeout_seconds: u32,
}

/// Which mail a milter sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum MilterMail {
    /// Every message.
    #[default]
    All,
    /// Mail of clients that may not relay.
    Inbound,
    /// Mail of clients that logged in, or are in the `networks` of a RelayDomain.
    Submitted,
}

/// What happens to a message when a milter fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum MilterFailure {
    /// The client is told to try again later.
    #[default]
    Defer,
    /// It is taken without this milter.
    Accept,
    /// It is refused for good.
    Reject,
    /// It is taken, and held in the queue until somebody releases it.
    Hold,
}

/// A DNS block list of client addresses (RFC 5782).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct BlockListSpec {
    /// Its zone, like `zen.spamhaus.org`.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::host_name"),
        schemars(extend("maxLength" = ZONE_OCTETS_MAX))
    )]
    pub zone: String,
    /// What happens to the mail of a client that it lists.
    #[serde(default)]
    pub action: BlockListAction,
    /// Answers that mean that a client is listed. Absent: all of 127.0.0.0/8, except 127.0.0.1 and 127.255.255.0/24, with which lists
    /// report errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = ANSWERS_MAX), inner(length(max = 15))),
        schemars(extend("x-kubernetes-validations" = [{"rule": "self.all(a, a.startsWith('127.') && isIP(a))", "message": "each answer is an address in 127.0.0.0/8, like 127.0.0.2"}]))
    )]
    pub answers: Vec<String>,
}

/// What happens to the mail of a client that a block list has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum BlockListAction {
    /// It is refused.
    #[default]
    Reject,
    /// It is taken, and its header says that the client is listed.
    Mark,
}

/// Scanners take a few seconds for a large message.
fn milter_seconds() -> u32 {
    30
}
