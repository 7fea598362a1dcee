//! Where the nodes' image may come from, and on which machines it can run.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::conditions::{Conditions, Reason};

/// The charts' default repository. This project does not own the name, so anyone could publish an
/// image under it. It only names images that were loaded onto the machines.
const PLACEHOLDER_REPOSITORY: &str = "ghcr.io/postroad/postroad";
/// The label in which the kubelet reports its machine's architecture.
const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// The `imagePullPolicy` for an image.
pub fn pull_policy(image: &str) -> &'static str {
    let version = image.strip_prefix(PLACEHOLDER_REPOSITORY);
    if version.is_some_and(|version| version.is_empty() || version.starts_with([':', '@'])) {
        "Never"
    } else {
        "IfNotPresent"
    }
}

/// Restricts a pod spec to machines with one of `architectures`, in addition to its own affinity.
///
/// Where the spec already selects by architecture, that wins: a RelayCluster may name an image with
/// other architectures than the operator's.
pub fn require_architectures(spec: &mut Value, architectures: &[String]) {
    if architectures.is_empty() || spec["nodeSelector"].get(ARCHITECTURE_LABEL).is_some() {
        return;
    }
    let path = [
        "affinity",
        "nodeAffinity",
        "requiredDuringSchedulingIgnoredDuringExecution",
        "nodeSelectorTerms",
    ];
    // A malformed affinity stays as it is, for the API server to report.
    let Some(terms) = path.into_iter().try_fold(spec, field) else {
        return;
    };
    if terms.is_null() {
        *terms = json!([{}]);
    }
    let required = json!({"key": ARCHITECTURE_LABEL, "operator": "In", "values": architectures});
    // Terms are alternatives, so each of them needs the requirement.
    let terms = terms.as_array_mut().into_iter().flatten();
    for expressions in terms.filter_map(|term| field(term, "matchExpressions")) {
        match expressions {
            Value::Null => *expressions = json!([required]),
            Value::Array(all) if all.iter().all(|one| one["key"] != ARCHITECTURE_LABEL) => {
                all.push(required.clone());
            }
            _ => {}
        }
    }
}

/// A field of an object, created if absent. `None` if `value` is neither an object nor null.
fn field<'a>(value: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    (value.is_object() || value.is_null()).then(|| &mut value[name])
}

/// The image that keeps a pod from starting because it is not on the machine and may not be pulled.
pub fn not_loaded(pod: &Pod) -> Option<&str> {
    let mut containers = pod.status.as_ref()?.container_statuses.iter().flatten();
    containers.find_map(|container| {
        let reason = container
            .state
            .as_ref()?
            .waiting
            .as_ref()?
            .reason
            .as_ref()?;
        (reason == "ErrImageNeverPull").then_some(container.image.as_str())
    })
}

/// Sets `Ready` to false, with the remedy, if one of `pods` waits for `image` to be loaded. Pods
/// with another image are ignored, because they are about to be replaced.
pub fn report_not_loaded(pods: &[Pod], image: &str, conditions: &mut Conditions<'_>) {
    let Some(pod) = pods.iter().find(|pod| not_loaded(pod) == Some(image)) else {
        return;
    };
    let message = format!(
        "pod {} cannot start: the image {image} is not on its machine, and the default repository \
         is a placeholder that is never pulled. Push the image to your registry and set spec.image \
         of the RelayCluster (chart value cluster.image), or load it onto every machine",
        pod.name_any()
    );
    conditions.set("Ready", false, Reason::ImageNotLoaded, message);
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn only_the_placeholder_repository_is_never_pulled() {
        for (image, policy) in [
            ("ghcr.io/postroad/postroad", "Never"),
            ("ghcr.io/postroad/postroad:0.2.0", "Never"),
            ("ghcr.io/postroad/postroad@sha256:00", "Never"),
            ("ghcr.io/example/postroad:0.2.0", "IfNotPresent"),
            ("cache.test/ghcr.io/postroad/postroad:1", "IfNotPresent"),
        ] {
            assert_eq!(pull_policy(image), policy, "{image}");
        }
    }

    fn with_terms(terms: Value) -> Value {
        json!({"affinity": {"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
        }}})
    }

    fn restricted(mut spec: Value) -> Value {
        require_architectures(&mut spec, &["amd64".to_owned()]);
        spec
    }

    #[test]
    fn every_affinity_term_requires_the_architectures() {
        let amd64 = json!({"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]});
        let disk = json!({"key": "disk", "operator": "Exists"});
        let name = json!({"key": "metadata.name", "operator": "In", "values": ["a"]});
        assert_eq!(
            restricted(json!({})),
            with_terms(json!([{"matchExpressions": [amd64]}]))
        );
        assert_eq!(
            restricted(with_terms(
                json!([{"matchExpressions": [disk]}, {"matchFields": [name]}])
            )),
            with_terms(json!([
                {"matchExpressions": [disk, amd64]},
                {"matchExpressions": [amd64], "matchFields": [name]},
            ]))
        );
    }

    #[test]
    fn a_declared_architecture_and_a_malformed_affinity_are_kept() {
        let arm64 = json!({"key": "kubernetes.io/arch", "operator": "In", "values": ["arm64"]});
        for spec in [
            json!({"nodeSelector": {"kubernetes.io/arch": "arm64"}}),
            with_terms(json!([{"matchExpressions": [arm64]}])),
            json!({"affinity": {"nodeAffinity": "any"}}),
            with_terms(json!([7, {"matchExpressions": "any"}])),
        ] {
            assert_eq!(restricted(spec.clone()), spec);
        }
    }

    #[test]
    fn an_image_that_is_not_loaded_stalls_the_cluster_until_another_is_declared() {
        let pod = |reason: &str| -> Pod {
            let container = json!({
                "name": "postroad", "image": "old", "imageID": "", "ready": false,
                "restartCount": 0, "state": {"waiting": {"reason": reason}},
            });
            serde_json::from_value(json!({"status": {"containerStatuses": [container]}})).unwrap()
        };
        for (reason, declared, stalled) in [
            ("ErrImageNeverPull", "old", true),
            ("ErrImageNeverPull", "new", false),
            ("ContainerCreating", "old", false),
        ] {
            let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
            conditions.set("Ready", false, Reason::PodsNotReady, "0 of 3");
            report_not_loaded(&[pod(reason)], declared, &mut conditions);
            conditions.summarize();
            assert_eq!(conditions.is("Stalled"), stalled, "{reason} {declared}");
        }
    }
}
