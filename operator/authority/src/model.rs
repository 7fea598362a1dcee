//! Model checker that explores every order of events in two CA rotations. In each state, it checks
//! that all nodes and the operator trust each other.
//!
//! Each operator write is a separate event and the operator keeps no state, so crashes between two
//! requests are covered.

use std::collections::HashSet;

use rpc::pki::sha256_first_48_bits;

use crate::{
    Ca, CaRotationPhase, CaSource, CaState, CertFingerprint, LoadedCerts, NodeCertReport,
    NodeCertStatus, RotationStep, StoredLeafCert, next_rotation_step,
};

/// Builds a model CA. Certificates are modeled as one letter: that of the CA, or of a leaf's
/// issuer.
fn model_ca(letter: &str) -> Ca {
    Ca {
        certificate: letter.into(),
        key: String::new(),
        not_before: 0,
        not_after: model_fingerprint(letter, true).not_after,
    }
}

fn model_fingerprint(text: &str, with_hash: bool) -> CertFingerprint {
    CertFingerprint {
        not_after: text.as_bytes()[0].into(),
        hash: with_hash.then(|| sha256_first_48_bits(text.as_bytes())),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelCertFiles {
    bundle: String,
    leaf: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelPod {
    reports_hashes: bool,
    secret: String,
    /// The files mounted in the pod. `None` if the pod is not scheduled.
    volume: Option<ModelCertFiles>,
    /// The files that the process has loaded. `None` if the process is down.
    loaded: Option<ModelCertFiles>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RotationModelState {
    state: CaState,
    bundle: String,
    pods: [ModelPod; 2],
}

/// An injected bug: returns whether the operator ignores a node in a given phase.
type IgnoreNodePredicate = fn(&CaRotationPhase, &NodeCertReport) -> bool;

impl RotationModelState {
    fn observe_pod(&self, pod: &ModelPod) -> NodeCertStatus {
        let answer = match (&pod.volume, &pod.loaded) {
            (None, _) => NodeCertReport::Unscheduled,
            (_, None) => NodeCertReport::Silent(String::new()),
            (_, Some(files)) => NodeCertReport::Loaded(LoadedCerts {
                bundle: model_fingerprint(&files.bundle, pod.reports_hashes),
                leaf: model_fingerprint(&files.leaf, pod.reports_hashes),
            }),
        };
        let leaf = StoredLeafCert {
            fingerprint: model_fingerprint(&pod.secret, true),
            signed_by_current_ca: pod.secret == self.state.signer.certificate,
        };
        NodeCertStatus {
            name: String::new(),
            leaf: Some(leaf),
            report: answer,
        }
    }

    /// Applies the operator's next write, if any.
    fn apply_operator_step(&self, ignores_node: IgnoreNodePredicate) -> RotationModelState {
        let mut next = self.clone();
        next.bundle = self.state.trust_bundle_pem();
        if next != *self {
            return next;
        }
        let nodes = self.pods.iter().map(|pod| self.observe_pod(pod));
        let nodes: Vec<NodeCertStatus> = nodes
            .filter(|node| !ignores_node(&self.state.phase, &node.report))
            .collect();
        // The second rotation is requested while the first is in progress.
        let request = if self.state.request.is_none() {
            "B"
        } else {
            "C"
        };
        match next_rotation_step(&self.state, &CaSource::Generated, Some(request), &nodes, 0) {
            RotationStep::Generate => {
                next.state = self.state.begin_rotation(model_ca(request), Some(request))
            }
            RotationStep::Advance => next.state = self.state.advance_rotation(),
            RotationStep::Import(_) | RotationStep::Idle | RotationStep::Wait(_) => {}
        }
        next
    }

    /// Applies an event to a pod. The first [`PROGRESS_EVENT_COUNT`] events are normal progress,
    /// and the rest are faults.
    fn apply_pod_event(&self, pod: usize, event: usize) -> RotationModelState {
        let mut next = self.clone();
        let pod = &mut next.pods[pod];
        match (event, pod.volume.as_mut()) {
            (0, _) => pod.secret.clone_from(&self.state.signer.certificate),
            (1, None) => {
                pod.volume = Some(ModelCertFiles {
                    bundle: self.bundle.clone(),
                    leaf: pod.secret.clone(),
                })
            }
            // The kubelet updates the mounted CA bundle (a ConfigMap) and the leaf certificate (a
            // Secret) separately, so these are two events.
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
        let operator = ModelCertFiles {
            bundle: self.state.signing_key_and_certs().certificate,
            leaf: self.state.signer.certificate.clone(),
        };
        let running = self.pods.iter().filter_map(|pod| pod.loaded.as_ref());
        let all: Vec<&ModelCertFiles> = running.chain([&operator]).collect();
        all.iter()
            .all(|one| all.iter().all(|other| one.bundle.contains(&other.leaf)))
    }
}

const PROGRESS_EVENT_COUNT: usize = 4;
const POD_EVENT_KIND_COUNT: usize = 6;

/// Returns all reachable states, or as an error a state in which some party is not trusted.
fn explore_reachable_states(
    ignores_node: IgnoreNodePredicate,
) -> Result<HashSet<RotationModelState>, String> {
    let mut open = vec![RotationModelState {
        state: CaState {
            signer: model_ca("A"),
            phase: CaRotationPhase::Stable,
            request: None,
        },
        bundle: "A".into(),
        pods: [true, false].map(|reports_hashes| ModelPod {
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
            open.push(model.apply_operator_step(ignores_node));
            open.extend((0..2 * POD_EVENT_KIND_COUNT).map(|n| {
                model.apply_pod_event(n / POD_EVENT_KIND_COUNT, n % POD_EVENT_KIND_COUNT)
            }));
        }
    }
    Ok(seen)
}

#[test]
fn rotation_preserves_trust_and_always_completes() {
    for mut world in
        explore_reachable_states(|_, _| false).unwrap_or_else(|world| panic!("{world}"))
    {
        // Two rotations take twelve operator writes, so 14 fault-free rounds must complete both.
        for _ in 0..14 {
            world = world.apply_operator_step(|_, _| false);
            for n in 0..2 * PROGRESS_EVENT_COUNT {
                world = world.apply_pod_event(n / PROGRESS_EVENT_COUNT, n % PROGRESS_EVENT_COUNT);
            }
        }
        assert_eq!(
            (&world.state.phase, world.bundle.as_str()),
            (&CaRotationPhase::Stable, "C")
        );
    }
}

#[test]
fn model_detects_lost_trust_when_a_node_is_ignored() {
    assert!(
        explore_reachable_states(|phase, _| matches!(phase, CaRotationPhase::Distributing(_)))
            .is_err()
    );
    assert!(
        explore_reachable_states(|phase, _| matches!(phase, CaRotationPhase::Reissuing(_)))
            .is_err()
    );
    assert!(
        explore_reachable_states(|_, answer| matches!(answer, NodeCertReport::Silent(_))).is_err()
    );
    assert!(
        explore_reachable_states(|_, answer| matches!(answer, NodeCertReport::Unscheduled))
            .is_err()
    );
}
