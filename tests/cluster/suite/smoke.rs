//! Runs the image in a bare Pod under the `restricted` pod security level, and relays a message out
//! of the cluster.

use std::process::Command;
use std::time::Instant;

use anyhow::ensure;
use harness::child::run;
use harness::kubernetes::{EXTERNAL_MX_ADDRESS, ExternalMailServer, POSTROAD_IMAGE};
use harness::wait::hang_timeout;

use crate::run_in_own_namespace;

/// Manifest of a namespace with the `restricted` pod security level, and a ConfigMap for `postroad
/// up` with one domain that routes to an external mail server.
const NAMESPACE_AND_CONFIG_MANIFEST: &str = r#"
apiVersion: v1
kind: Namespace
metadata:
  name: smoke
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: resources, namespace: smoke}
data:
  example.yaml: |
    apiVersion: postroad.dev/v1alpha1
    kind: RelayDomain
    metadata: {name: example-com}
    spec:
      domain: example.com
      inbound: {targets: [{host: WORLD}]}
"#;
const POD_MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: up, namespace: smoke}
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 10
  securityContext:
    runAsNonRoot: true
    fsGroup: 65532
    seccompProfile: {type: RuntimeDefault}
  containers:
  - name: up
    image: IMAGE
    imagePullPolicy: Never
    args: [up, -f, /etc/postroad, --data, /var/lib/postroad, --listen, "0.0.0.0:2525", --admin-listen, "0.0.0.0:9090", --disk-bytes, 1GiB]
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    readinessProbe:
      httpGet: {path: /readyz, port: 9090}
      periodSeconds: 1
    volumeMounts:
    - {name: resources, mountPath: /etc/postroad}
    - {name: data, mountPath: /var/lib/postroad}
  volumes:
  - {name: resources, configMap: {name: resources}}
  - {name: data, emptyDir: {}}
"#;

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_bare_pod_under_restricted_security_relays_a_message_to_postfix() {
    run_in_own_namespace("smoke", |cluster| {
        let world = ExternalMailServer::start()?;
        let start = Instant::now();
        cluster
            .kubectl_apply(&NAMESPACE_AND_CONFIG_MANIFEST.replace("WORLD", EXTERNAL_MX_ADDRESS))?;
        // Pods are rejected until the default ServiceAccount exists, shortly after the namespace.
        cluster.poll_until_ok("the default service account", hang_timeout(), || {
            cluster.kubectl(&["-n", "smoke", "get", "serviceaccount", "default"])
        })?;
        cluster.kubectl_apply(&POD_MANIFEST.replace("IMAGE", POSTROAD_IMAGE))?;
        cluster.kubectl(&[
            "-n",
            "smoke",
            "wait",
            "--for=condition=Ready",
            "pod/up",
            "--timeout=5m",
        ])?;
        eprintln!("the pod is ready after {:?}", start.elapsed());

        let version = cluster.kubectl(&[
            "-n",
            "smoke",
            "exec",
            "up",
            "--",
            "/bin/postroad",
            "--version",
        ])?;
        ensure!(version.starts_with("postroad "), "{version}");
        let operator = cluster.kubectl(&[
            "-n",
            "smoke",
            "exec",
            "up",
            "--",
            "/bin/postroad-operator",
            "--version",
        ])?;
        ensure!(operator.starts_with("postroad-operator "), "{operator}");
        let address = cluster.get_jsonpath("smoke", "pod/up", "{.status.podIP}")?;
        run(Command::new("swaks")
            .args([
                "--server",
                &address,
                "--port",
                "2525",
                "--helo",
                "client.test",
            ])
            .args(["--from", "sender@origin.test", "--to", "alice@example.com"])
            .args(["--header", "Subject: from a pod", "--hide-all"]))?;
        let message = world.wait_for_messages("alice", 1)?.remove(0);
        ensure!(message.contains("Subject: from a pod"), "{message}");
        eprintln!("the message arrived after {:?}", start.elapsed());
        Ok(())
    });
}
