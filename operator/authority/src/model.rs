//! Model checker that explores every order of events in two CA rotations. In each state, it checks
//! that all nodes and the operator trust each other.
//!
//! Each operator write is a separate event and the operator keeps no state, so crashes between two
//! requests are covered.

use std::collections::HashSet;

use rpc::pki::short_hash;

use crate::{
    Ca, CaState, CertFingerprint, Leaf, LoadedCerts, Node, NodeReport, Phase, Source, Step, decide,
};

/// Builds a model CA. Certificates are modeled as one letter: that of the CA, or of a leaf's
/// issuer.
fn ca(letter: &str) -> Ca {
    Ca {
        certificate: letter.into(),
        key: String::new(),
        not_before: 0,
        not_after: mark(letter, true).not_after,
    }
}

fn mark(text: &str, with_hash: bool) -> CertFingerprint {
    CertFingerprint {
        not_after: text.as_bytes()[0].into(),
        hash: with_hash.then(|| short_hash(text.as_bytes())),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Files {
    bundle: String,
    leaf: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pod {
    reports_hashes: bool,
    secret: String,
    /// The files mounted in the pod. `None` if the pod is not scheduled.
    volume: Option<Files>,
    /// The files that the process has loaded. `None` if the process is down.
    memory: Option<Files>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    state: CaState,
    bundle: String,
    pods: [Pod; 2],
}

/// An injected bug: returns whether the operator ignores a node in a given phase.
type IgnoresNode = fn(&Phase, &NodeReport) -> bool;

impl World {
    fn observe(&self, pod: &Pod) -> Node {
        let answer = match (&pod.volume, &pod.memory) {
            (None, _) => NodeReport::Unscheduled,
            (_, None) => NodeReport::Silent(String::new()),
            (_, Some(files)) => NodeReport::Loaded(LoadedCerts {
                bundle: mark(&files.bundle, pod.reports_hashes),
                leaf: mark(&files.leaf, pod.reports_hashes),
            }),
        };
        let leaf = Leaf {
            mark: mark(&pod.secret, true),
            by_signer: pod.secret == self.state.signer.certificate,
        };
        Node {
            name: String::new(),
            leaf: Some(leaf),
            report: answer,
        }
    }

    /// Applies the operator's next write, if any.
    fn reconcile(&self, ignores_node: IgnoresNode) -> World {
        let mut next = self.clone();
        next.bundle = self.state.bundle();
        if next != *self {
            return next;
        }
        let nodes = self.pods.iter().map(|pod| self.observe(pod));
        let nodes: Vec<Node> = nodes
            .filter(|node| !ignores_node(&self.state.phase, &node.report))
            .collect();
        // The second rotation is requested while the first is in progress.
        let request = if self.state.request.is_none() {
            "B"
        } else {
            "C"
        };
        match decide(&self.state, &Source::Generated, Some(request), &nodes, 0) {
            Step::Generate => next.state = self.state.begin(ca(request), Some(request)),
            Step::Advance => next.state = self.state.advance(),
            Step::Import(_) | Step::Rest | Step::Wait(_) => {}
        }
        next
    }

    /// Applies an event to a pod. The first [`PROGRESS`] events are normal progress, and the rest
    /// are faults.
    fn apply_event(&self, pod: usize, event: usize) -> World {
        let mut next = self.clone();
        let pod = &mut next.pods[pod];
        match (event, pod.volume.as_mut()) {
            (0, _) => pod.secret.clone_from(&self.state.signer.certificate),
            (1, None) => {
                pod.volume = Some(Files {
                    bundle: self.bundle.clone(),
                    leaf: pod.secret.clone(),
                })
            }
            // The kubelet learns of the ConfigMap and of the Secret separately.
            (1, Some(volume)) => volume.bundle.clone_from(&self.bundle),
            (2, Some(volume)) => volume.leaf.clone_from(&pod.secret),
            (3, Some(volume)) => pod.memory = Some(volume.clone()),
            (4, _) => pod.memory = None,
            (5, _) => (pod.volume, pod.memory) = (None, None),
            _ => {}
        }
        next
    }

    fn all_trust_each_other(&self) -> bool {
        let operator = Files {
            bundle: self.state.pair().certificate,
            leaf: self.state.signer.certificate.clone(),
        };
        let running = self.pods.iter().filter_map(|pod| pod.memory.as_ref());
        let all: Vec<&Files> = running.chain([&operator]).collect();
        all.iter()
            .all(|one| all.iter().all(|other| one.bundle.contains(&other.leaf)))
    }
}

const PROGRESS: usize = 4;
const EVENTS: usize = 6;

/// Returns all reachable states, or as an error a state in which some party is not trusted.
fn explore(ignores_node: IgnoresNode) -> Result<HashSet<World>, String> {
    let mut open = vec![World {
        state: CaState {
            signer: ca("A"),
            phase: Phase::Stable,
            request: None,
        },
        bundle: "A".into(),
        pods: [true, false].map(|reports_hashes| Pod {
            reports_hashes,
            secret: "A".into(),
            volume: None,
            memory: None,
        }),
    }];
    let mut seen = HashSet::new();
    while let Some(world) = open.pop() {
        if !world.all_trust_each_other() {
            return Err(format!("{world:#?}"));
        }
        if seen.insert(world.clone()) {
            open.push(world.reconcile(ignores_node));
            open.extend((0..2 * EVENTS).map(|n| world.apply_event(n / EVENTS, n % EVENTS)));
        }
    }
    Ok(seen)
}

#[test]
fn rotation_preserves_trust_and_always_completes() {
    for mut world in explore(|_, _| false).unwrap_or_else(|world| panic!("{world}")) {
        // Two rotations take twelve writes.
        for _ in 0..14 {
            world = world.reconcile(|_, _| false);
            for n in 0..2 * PROGRESS {
                world = world.apply_event(n / PROGRESS, n % PROGRESS);
            }
        }
        assert_eq!(
            (&world.state.phase, world.bundle.as_str()),
            (&Phase::Stable, "C")
        );
    }
}

#[test]
fn the_model_finds_a_gap_when_an_acknowledgement_is_skipped() {
    assert!(explore(|phase, _| matches!(phase, Phase::Distributing(_))).is_err());
    assert!(explore(|phase, _| matches!(phase, Phase::Reissuing(_))).is_err());
    assert!(explore(|_, answer| matches!(answer, NodeReport::Silent(_))).is_err());
    assert!(explore(|_, answer| matches!(answer, NodeReport::Unscheduled)).is_err());
}
