//! Model checker that explores every order of events in two CA rotations. In each state, it checks
//! that all nodes and the operator trust each other.
//!
//! Each operator write is a separate event and the operator keeps no state, so crashes between two
//! requests are covered.

use std::collections::HashSet;

use rpc::pki::short_hash;

use crate::{
    Ca, CaSource, CaState, CertFingerprint, Leaf, LoadedCerts, Node, NodeReport, Phase,
    RotationStep, next_rotation_step,
};

/// Builds a model CA. Certificates are modeled as one letter: that of the CA, or of a leaf's
/// issuer.
fn ca(letter: &str) -> Ca {
    Ca {
        certificate: letter.into(),
        key: String::new(),
        not_before: 0,
        not_after: fingerprint(letter, true).not_after,
    }
}

fn fingerprint(text: &str, with_hash: bool) -> CertFingerprint {
    CertFingerprint {
        not_after: text.as_bytes()[0].into(),
        hash: with_hash.then(|| short_hash(text.as_bytes())),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CertFiles {
    bundle: String,
    leaf: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pod {
    reports_hashes: bool,
    secret: String,
    /// The files mounted in the pod. `None` if the pod is not scheduled.
    volume: Option<CertFiles>,
    /// The files that the process has loaded. `None` if the process is down.
    loaded: Option<CertFiles>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelState {
    state: CaState,
    bundle: String,
    pods: [Pod; 2],
}

/// An injected bug: returns whether the operator ignores a node in a given phase.
type IgnoresNode = fn(&Phase, &NodeReport) -> bool;

impl ModelState {
    fn observe(&self, pod: &Pod) -> Node {
        let answer = match (&pod.volume, &pod.loaded) {
            (None, _) => NodeReport::Unscheduled,
            (_, None) => NodeReport::Silent(String::new()),
            (_, Some(files)) => NodeReport::Loaded(LoadedCerts {
                bundle: fingerprint(&files.bundle, pod.reports_hashes),
                leaf: fingerprint(&files.leaf, pod.reports_hashes),
            }),
        };
        let leaf = Leaf {
            fingerprint: fingerprint(&pod.secret, true),
            signed_by_current_ca: pod.secret == self.state.signer.certificate,
        };
        Node {
            name: String::new(),
            leaf: Some(leaf),
            report: answer,
        }
    }

    /// Applies the operator's next write, if any.
    fn reconcile(&self, ignores_node: IgnoresNode) -> ModelState {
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
        match next_rotation_step(&self.state, &CaSource::Generated, Some(request), &nodes, 0) {
            RotationStep::Generate => next.state = self.state.begin(ca(request), Some(request)),
            RotationStep::Advance => next.state = self.state.advance(),
            RotationStep::Import(_) | RotationStep::Rest | RotationStep::Wait(_) => {}
        }
        next
    }

    /// Applies an event to a pod. The first [`PROGRESS_EVENT_COUNT`] events are normal progress,
    /// and the rest are faults.
    fn apply_event(&self, pod: usize, event: usize) -> ModelState {
        let mut next = self.clone();
        let pod = &mut next.pods[pod];
        match (event, pod.volume.as_mut()) {
            (0, _) => pod.secret.clone_from(&self.state.signer.certificate),
            (1, None) => {
                pod.volume = Some(CertFiles {
                    bundle: self.bundle.clone(),
                    leaf: pod.secret.clone(),
                })
            }
            // The kubelet learns of the ConfigMap and of the Secret separately.
            (1, Some(volume)) => volume.bundle.clone_from(&self.bundle),
            (2, Some(volume)) => volume.leaf.clone_from(&pod.secret),
            (3, Some(volume)) => pod.loaded = Some(volume.clone()),
            (4, _) => pod.loaded = None,
            (5, _) => (pod.volume, pod.loaded) = (None, None),
            _ => {}
        }
        next
    }

    fn all_trust_each_other(&self) -> bool {
        let operator = CertFiles {
            bundle: self.state.pair().certificate,
            leaf: self.state.signer.certificate.clone(),
        };
        let running = self.pods.iter().filter_map(|pod| pod.loaded.as_ref());
        let all: Vec<&CertFiles> = running.chain([&operator]).collect();
        all.iter()
            .all(|one| all.iter().all(|other| one.bundle.contains(&other.leaf)))
    }
}

const PROGRESS_EVENT_COUNT: usize = 4;
const EVENT_COUNT: usize = 6;

/// Returns all reachable states, or as an error a state in which some party is not trusted.
fn explore(ignores_node: IgnoresNode) -> Result<HashSet<ModelState>, String> {
    let mut open = vec![ModelState {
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
            loaded: None,
        }),
    }];
    let mut seen = HashSet::new();
    while let Some(model) = open.pop() {
        if !model.all_trust_each_other() {
            return Err(format!("{model:#?}"));
        }
        if seen.insert(model.clone()) {
            open.push(model.reconcile(ignores_node));
            open.extend(
                (0..2 * EVENT_COUNT).map(|n| model.apply_event(n / EVENT_COUNT, n % EVENT_COUNT)),
            );
        }
    }
    Ok(seen)
}

#[test]
fn rotation_preserves_trust_and_always_completes() {
    for mut world in explore(|_, _| false).unwrap_or_else(|world| panic!("{world}")) {
        // Two rotations take twelve operator writes, so 14 fault-free rounds must complete both.
        for _ in 0..14 {
            world = world.reconcile(|_, _| false);
            for n in 0..2 * PROGRESS_EVENT_COUNT {
                world = world.apply_event(n / PROGRESS_EVENT_COUNT, n % PROGRESS_EVENT_COUNT);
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
