//! The full, plural and short names of each resource kind, as kubectl accepts them.

use crate::node::is_same_word;

/// Names of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KindNames {
    /// The kind's name, as written in a resource's `kind:` field.
    pub kind: &'static str,
    /// The plural name used in Kubernetes API paths.
    pub plural: &'static str,
    /// The short name for kubectl.
    pub short: &'static str,
}

/// All kinds, in the order in which they are read.
pub const KINDS: [KindNames; 8] = [
    names("RelayCluster", "relayclusters", "rc"),
    names("EdgePool", "edgepools", "ep"),
    names("QueuePool", "queuepools", "qp"),
    names("DeliveryPool", "deliverypools", "dp"),
    names("RelayDomain", "relaydomains", "rdom"),
    names("SubmissionAccount", "submissionaccounts", "sacc"),
    names("DkimKey", "dkimkeys", "dkey"),
    names("EventSink", "eventsinks", "esink"),
];

const fn names(kind: &'static str, plural: &'static str, short: &'static str) -> KindNames {
    KindNames {
        kind,
        plural,
        short,
    }
}

/// Looks up a kind by any of its names, ignoring case.
pub fn kind_named(text: &str) -> Option<&'static str> {
    let is = |name: &str| is_same_word(name, text);
    let found = KINDS
        .iter()
        .find(|one| is(one.kind) || is(one.plural) || is(one.short));
    found.map(|one| one.kind)
}
