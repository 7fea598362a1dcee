//! Computes config rollout progress by comparing node acknowledgements with the ready pods. Pure.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::ConfigNode;
use resource::Audience;

/// Maximum number of pending pods named in a status message.
const LISTED_PODS_MAX: usize = 3;

/// The ready pods by role, and their config acknowledgements.
#[derive(Debug, Default)]
pub struct ReadyNodes {
    edge: BTreeSet<String>,
    delivery: BTreeSet<String>,
    acks: BTreeMap<String, ConfigNode>,
}

/// The rollout progress of a config document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutProgress {
    /// Every node that needs the document has it.
    Done,
    /// Some nodes lack the document. Holds a status message.
    Waits(String),
    /// A node cannot use the document. Holds a status message.
    Rejected(String),
}

impl ReadyNodes {
    /// Creates the view from the ready pods' names and the acknowledgements that the queue has
    /// received.
    pub fn new(
        edge: BTreeSet<String>,
        delivery: BTreeSet<String>,
        acks: Vec<ConfigNode>,
    ) -> ReadyNodes {
        let acks = acks
            .into_iter()
            .map(|node| (node.name.clone(), node))
            .collect();
        ReadyNodes {
            edge,
            delivery,
            acks,
        }
    }

    /// Returns the progress of a document written at `revision`, across the nodes in `audience`.
    pub fn progress(&self, key: &str, revision: u64, audience: Audience) -> RolloutProgress {
        let gets = |role| [Audience::All, role].contains(&audience);
        let delivery = self.delivery.iter().filter(|_| gets(Audience::Delivery));
        let edge = self.edge.iter().filter(|_| gets(Audience::Edge));
        self.progress_among(delivery.chain(edge), key, revision)
    }

    /// Returns the progress of a document written at `revision`, across `pods`.
    pub fn progress_among<'a>(
        &self,
        pods: impl Iterator<Item = &'a String>,
        key: &str,
        revision: u64,
    ) -> RolloutProgress {
        let mut missing = Vec::new();
        let mut all = 0;
        for pod in pods {
            all += 1;
            let Some(node) = self.acks.get(pod) else {
                missing.push(pod.as_str());
                continue;
            };
            // The node is on an older revision, so its rejections refer to the previous document.
            if node.acknowledged < revision {
                missing.push(pod);
                continue;
            }
            let mut rejected = node.rejected.iter();
            if let Some(rejected) = rejected.find(|rejected| rejected.key == key) {
                return RolloutProgress::Rejected(format!(
                    "{pod} cannot use it: {}",
                    rejected.text
                ));
            }
        }
        match missing.as_slice() {
            [] if all == 0 => RolloutProgress::Waits("no node that should have it is ready".into()),
            [] => RolloutProgress::Done,
            missing => {
                let named = missing
                    .iter()
                    .take(LISTED_PODS_MAX)
                    .copied()
                    .collect::<Vec<_>>()
                    .join(", ");
                RolloutProgress::Waits(match missing.len().saturating_sub(LISTED_PODS_MAX) {
                    0 => format!("{named} did not say yet that it is in effect there"),
                    more => format!(
                        "{named} and {more} more did not say yet that it is in effect there"
                    ),
                })
            }
        }
    }

    /// Returns the number of ready nodes.
    pub fn total(&self) -> usize {
        self.edge.len() + self.delivery.len()
    }

    /// Returns the number of ready nodes that have acknowledged `revision`.
    pub fn count_at_revision(&self, revision: u64) -> usize {
        let pods = self.edge.iter().chain(&self.delivery);
        let acks = pods.filter_map(|pod| self.acks.get(pod));
        acks.filter(|node| node.acknowledged >= revision).count()
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::RejectedDocument;

    use super::*;

    fn node(name: &str, acknowledged: u64, rejected: &[&str]) -> ConfigNode {
        let reject = |key: &&str| RejectedDocument {
            key: (*key).into(),
            text: "no".into(),
        };
        ConfigNode {
            name: name.into(),
            acknowledged,
            rejected: rejected.iter().map(reject).collect(),
            ..ConfigNode::default()
        }
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn document_is_done_when_all_ready_pods_acknowledge() {
        let acks = vec![
            node("e1", 5, &[]),
            node("d1", 7, &["b"]),
            node("gone", 0, &[]),
        ];
        let nodes = ReadyNodes::new(set(&["e1"]), set(&["d1"]), acks);
        assert_eq!(nodes.progress("a", 5, Audience::All), RolloutProgress::Done);
        assert!(
            matches!(nodes.progress("a", 6, Audience::All), RolloutProgress::Waits(text) if text.starts_with("e1 "))
        );
        assert_eq!(
            nodes.progress("a", 6, Audience::Delivery),
            RolloutProgress::Done,
            "edges do not get it"
        );
        assert!(matches!(
            nodes.progress("b", 5, Audience::All),
            RolloutProgress::Rejected(_)
        ));
        assert_eq!(
            nodes.progress("b", 5, Audience::Edge),
            RolloutProgress::Done,
            "delivery nodes do not get it"
        );
        assert!(
            matches!(
                nodes.progress("b", 8, Audience::All),
                RolloutProgress::Waits(_)
            ),
            "it spoke of the previous one"
        );
        assert_eq!(
            (
                nodes.count_at_revision(5),
                nodes.count_at_revision(6),
                nodes.total()
            ),
            (2, 1, 2)
        );

        let silent = ReadyNodes::new(
            set(&["e1", "e2"]),
            set(&["d1"]),
            vec![node("e1", 9, &[]), node("d1", 9, &[])],
        );
        assert!(
            matches!(
                silent.progress("a", 1, Audience::All),
                RolloutProgress::Waits(_)
            ),
            "a ready pod that the queue does not know"
        );
        let nobody = ReadyNodes::new(set(&[]), set(&[]), vec![node("e1", 9, &[])]);
        assert!(matches!(
            nobody.progress("a", 1, Audience::All),
            RolloutProgress::Waits(_)
        ));
    }
}
