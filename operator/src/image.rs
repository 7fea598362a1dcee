//! Chooses the pull policy of the node image and the CPU architectures on which it may be
//! scheduled.

use serde_json::{Value, json};

/// The charts' default repository. This project does not own the name, so anyone could publish an
/// image under it. It only names images that were loaded onto the machines.
const PLACEHOLDER_IMAGE_REPOSITORY: &str = "ghcr.io/postroad/postroad";
/// The label in which the kubelet reports its machine's architecture.
const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";

/// Returns the `imagePullPolicy` for an image: `Never` for the charts' placeholder repository,
/// otherwise `IfNotPresent`.
pub fn pull_policy(image: &str) -> &'static str {
    let version = image.strip_prefix(PLACEHOLDER_IMAGE_REPOSITORY);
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
    let Some(terms) = path.into_iter().try_fold(spec, field_or_insert) else {
        return;
    };
    if terms.is_null() {
        *terms = json!([{}]);
    }
    let required = json!({"key": ARCHITECTURE_LABEL, "operator": "In", "values": architectures});
    // Node selector terms are ORed, so add the architecture requirement to each of them.
    let terms = terms.as_array_mut().into_iter().flatten();
    for expressions in terms.filter_map(|term| field_or_insert(term, "matchExpressions")) {
        match expressions {
            Value::Null => *expressions = json!([required]),
            Value::Array(all) if all.iter().all(|one| one["key"] != ARCHITECTURE_LABEL) => {
                all.push(required.clone());
            }
            _ => {}
        }
    }
}

/// Returns a field of a JSON object, creating it if absent. Returns `None` if `value` is neither an
/// object nor null.
fn field_or_insert<'a>(value: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    (value.is_object() || value.is_null()).then(|| &mut value[name])
}

#[cfg(test)]
mod tests {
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

    fn pod_spec_with_affinity_terms(terms: Value) -> Value {
        json!({"affinity": {"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
        }}})
    }

    fn restricted_to_amd64(mut spec: Value) -> Value {
        require_architectures(&mut spec, &["amd64".to_owned()]);
        spec
    }

    #[test]
    fn every_affinity_term_requires_the_architectures() {
        let amd64 = json!({"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]});
        let disk = json!({"key": "disk", "operator": "Exists"});
        let name = json!({"key": "metadata.name", "operator": "In", "values": ["a"]});
        assert_eq!(
            restricted_to_amd64(json!({})),
            pod_spec_with_affinity_terms(json!([{"matchExpressions": [amd64]}]))
        );
        assert_eq!(
            restricted_to_amd64(pod_spec_with_affinity_terms(
                json!([{"matchExpressions": [disk]}, {"matchFields": [name]}])
            )),
            pod_spec_with_affinity_terms(json!([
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
            pod_spec_with_affinity_terms(json!([{"matchExpressions": [arm64]}])),
            json!({"affinity": {"nodeAffinity": "any"}}),
            pod_spec_with_affinity_terms(json!([7, {"matchExpressions": "any"}])),
        ] {
            assert_eq!(restricted_to_amd64(spec.clone()), spec);
        }
    }
}
