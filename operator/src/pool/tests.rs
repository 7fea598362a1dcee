//! Assertions about the pods of all pools.

use serde_json::{Value, json};

/// Asserts that a pod meets the `restricted` Pod Security Standard.
pub fn assert_restricted_pod_security(pod: &Value) {
    let spec = &pod["spec"];
    assert_eq!(spec["securityContext"]["runAsNonRoot"], true);
    assert_eq!(
        spec["securityContext"]["seccompProfile"]["type"],
        "RuntimeDefault"
    );
    assert_eq!(
        spec["automountServiceAccountToken"], false,
        "a node needs no API server"
    );
    for container in spec["containers"].as_array().expect("containers") {
        let context = &container["securityContext"];
        assert_eq!(context["allowPrivilegeEscalation"], false);
        assert_eq!(context["readOnlyRootFilesystem"], true);
        assert_eq!(context["capabilities"]["drop"], json!(["ALL"]));
        let mounts = container["volumeMounts"].as_array().expect("mounts");
        assert!(
            mounts.iter().all(|mount| mount["subPath"].is_null()),
            "a subPath is never updated"
        );
    }
}
