//! The full, plural and short names of each resource kind, as kubectl accepts them.

use crate::yaml_tree::is_same_word;

/// Names of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceKindNames {
    /// The kind's name, as written in a resource's `kind:` field.
    pub kind: &'static str,
    /// The plural name used in Kubernetes API paths.
    pub plural: &'static str,
    /// The short name for kubectl.
    pub short: &'static str,
}

/// All kinds, in the order in which they are read.
pub const RESOURCE_KINDS: [ResourceKindNames; 8] = [
    kind_names("RelayCluster", "relayclusters", "rc"),
    kind_names("EdgePool", "edgepools", "ep"),
    kind_names("QueuePool", "queuepools", "qp"),
    kind_names("DeliveryPool", "deliverypools", "dp"),
    kind_names("RelayDomain", "relaydomains", "rdom"),
    kind_names("SubmissionAccount", "submissionaccounts", "sacc"),
    kind_names("DkimKey", "dkimkeys", "dkey"),
    kind_names("EventSink", "eventsinks", "esink"),
];

const fn kind_names(
    kind: &'static str,
    plural: &'static str,
    short: &'static str,
) -> ResourceKindNames {
    ResourceKindNames {
        kind,
        plural,
        short,
    }
}

/// Looks up a kind by any of its names, ignoring case.
pub fn find_kind_by_name(text: &str) -> Option<&'static str> {
    let is = |name: &str| is_same_word(name, text);
    let found = RESOURCE_KINDS
        .iter()
        .find(|one| is(one.kind) || is(one.plural) || is(one.short));
    found.map(|one| one.kind)
}
