//! Access to the Kubernetes cluster through the kubectl in `PATH`.

use std::process::Stdio;

use serde_json::Value;
use settings::Kube;
use terminal::Failure;
use terminal::table::sanitize_for_terminal;
use tokio::process::Command;

/// The operator's default namespace. All namespaces are never searched, because anyone could label
/// a pod like the operator and receive the user's token.
const DEFAULT_OPERATOR_NAMESPACE: &str = "postroad-system";
pub const OPERATOR_POD_SELECTOR_FLAG: &str = "--selector=app.kubernetes.io/name=postroad-operator";
/// Timeout flag for kubectl, which has none by default. A minute is enough for a long log over a
/// slow link.
const REQUEST_TIMEOUT_FLAG: &str = "--request-timeout=60s";
/// Advice shown when the API server denies access to the operator's gateway, through which the
/// kubectl plugin reaches the queue.
pub const GATEWAY_ROLE_ADVICE: &str = "ask your cluster administrator to grant you the Role \
 RELEASE-operator-gateway (RELEASE is the Helm release name) in the operator's namespace, or check --operator-namespace";

pub struct KubectlCluster {
    pub kube: Kube,
    /// The kubeconfig, reduced to the chosen context. It holds credentials.
    pub config: Value,
    /// The relay's namespace.
    pub namespace: String,
    pub operator_namespace: String,
}

/// An operator pod that serves the gateway, through which the kubectl plugin reaches the queue.
pub struct OperatorPod {
    pub pod: String,
    pub port: u64,
    pub service_account: String,
}

impl KubectlCluster {
    pub async fn new(kube: Kube) -> Result<KubectlCluster, Failure> {
        let view = ["config", "view", "--minify", "--raw", "--output=json"];
        let config = parse(&output(kubectl_command(&kube).args(view)).await?)?;
        let of_context = config["contexts"][0]["context"]["namespace"].as_str();
        let namespace = kube
            .namespace
            .as_deref()
            .filter(|object_name| !object_name.is_empty());
        let operator_namespace = kube
            .operator_namespace
            .as_deref()
            .filter(|object_name| !object_name.is_empty());
        Ok(KubectlCluster {
            namespace: namespace.or(of_context).unwrap_or("default").to_owned(),
            operator_namespace: operator_namespace
                .unwrap_or(DEFAULT_OPERATOR_NAMESPACE)
                .to_owned(),
            kube,
            config,
        })
    }

    /// Pins the current kubeconfig context for later calls. Otherwise `kubectl config use-context`
    /// could cause this cluster's token to be sent to another cluster.
    pub fn pin_context(&mut self) {
        if let Some(object_name) = self.config["contexts"][0]["name"].as_str() {
            self.kube.context = Some(object_name.to_owned());
        }
    }

    /// Runs kubectl and returns its output.
    pub async fn run_kubectl(
        &self,
        namespace: &str,
        arguments: &[&str],
    ) -> Result<String, Failure> {
        let mut command = kubectl_command(&self.kube);
        command.args([REQUEST_TIMEOUT_FLAG, "--namespace", namespace]);
        output(command.args(arguments)).await
    }

    /// The objects that `kubectl get` lists.
    pub async fn list_objects(
        &self,
        namespace: &str,
        get_args: &[&str],
    ) -> Result<Vec<Value>, Failure> {
        let arguments = [["get", "--output=json"].as_slice(), get_args].concat();
        let list = parse(&self.run_kubectl(namespace, &arguments).await?)?;
        Ok(array_or_empty(&list["items"]).to_vec())
    }

    /// Returns the RelayCluster's name: from `--relay`, or else the only one in the namespace, or
    /// else the default name.
    pub async fn relay_cluster_name(&self) -> Result<String, Failure> {
        if let Some(relay) = &self.kube.relay {
            return Ok(relay.clone());
        }
        let relays = match self
            .list_objects(&self.namespace, &["relayclusters.postroad.dev"])
            .await
        {
            // The user need not have permission to list RelayClusters; fall back to the default
            // name.
            Err(Failure::Failed(_)) => Vec::new(),
            listed => listed?,
        };
        let names: Vec<&str> = relays.iter().map(name).collect();
        match names[..] {
            // Use the default name, because a queue can outlive its RelayCluster. The gateway
            // returns an error if no such queue exists.
            [] => Ok(resource::ClusterRef::default().name),
            [only] => Ok(only.to_owned()),
            _ => Err(Failure::Usage(format!(
                "namespace {} has multiple RelayClusters ({}); choose one with --relay",
                self.namespace,
                names.join(", ")
            ))),
        }
    }

    pub async fn find_operator_pod(&self) -> Result<OperatorPod, Failure> {
        let pods = self
            .list_objects(
                &self.operator_namespace,
                &["pods", OPERATOR_POD_SELECTOR_FLAG],
            )
            .await;
        let pods = pods.map_err(|failure| with_rbac_advice(failure, GATEWAY_ROLE_ADVICE))?;
        let found = pods
            .iter()
            .find_map(|pod| ready_gateway_pod(pod, &self.namespace));
        found.ok_or_else(|| {
            Failure::Unreachable(format!(
                "no ready operator pod in namespace {} provides access to the relay in namespace \
                 {}; check \
                 the operator's pods and version, or specify --operator-namespace",
                self.operator_namespace, self.namespace
            ))
        })
    }
}

/// Returns the pod's gateway if the pod is ready and watches the relay's namespace.
fn ready_gateway_pod(pod: &Value, namespace: &str) -> Option<OperatorPod> {
    let ready = find_by_field(&pod["status"]["conditions"], "type", "Ready")?["status"] == "True";
    let container = find_by_field(&pod["spec"]["containers"], "name", "operator")?;
    let mut arguments = array_or_empty(&container["args"]).iter();
    let watched = arguments.find_map(|flag| flag.as_str()?.strip_prefix("--watch-namespace="));
    let not_terminating = pod["metadata"]["deletionTimestamp"].is_null();
    let operator = OperatorPod {
        pod: name(pod).to_owned(),
        port: find_by_field(&container["ports"], "name", "gateway")?["containerPort"].as_u64()?,
        service_account: pod["spec"]["serviceAccountName"].as_str()?.to_owned(),
    };
    (ready && not_terminating && watched.is_none_or(|watched| watched == namespace))
        .then_some(operator)
}

pub fn array_or_empty(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub fn find_by_field<'a>(list: &'a Value, key: &str, value: &str) -> Option<&'a Value> {
    array_or_empty(list)
        .iter()
        .find(|entry| entry[key] == value)
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// The flags that are passed on to kubectl.
pub fn kubectl_flags(kube: &Kube) -> Vec<String> {
    let all = [
        ("kubeconfig", &kube.kubeconfig),
        ("context", &kube.context),
        ("token", &kube.token),
    ];
    all.into_iter()
        .filter_map(|(object_name, value)| Some(format!("--{object_name}={}", value.as_ref()?)))
        .collect()
}

pub fn kubectl_command(kube: &Kube) -> Command {
    let mut command = Command::new("kubectl");
    command
        .args(kubectl_flags(kube))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

pub fn kubectl_start_failure(error: std::io::Error) -> Failure {
    Failure::Unreachable(format!(
        "cannot start kubectl: {error}; check that kubectl is installed and in PATH"
    ))
}

/// Classifies kubectl's stderr as a rejection or an unreachable API server. kubectl exits with 1
/// for both.
pub fn classify_kubectl_error(stderr: &[u8]) -> Failure {
    let stderr = String::from_utf8_lossy(stderr);
    let last = stderr
        .trim()
        .lines()
        .rfind(|line| !line.starts_with("See 'kubectl"))
        .unwrap_or("exited without an error message");
    let text = format!("kubectl: {}", sanitize_for_terminal(last));
    let signs = ["Unable to connect", "The connection to", "lost connection"];
    if signs.iter().any(|sign| last.contains(sign)) {
        Failure::Unreachable(text)
    } else {
        Failure::Failed(text)
    }
}

/// Appends advice to an RBAC error.
pub fn with_rbac_advice(failure: Failure, advice: &str) -> Failure {
    match failure {
        Failure::Failed(text) if text.contains("forbidden") => {
            Failure::Failed(format!("{text}; {advice}"))
        }
        other => other,
    }
}

async fn output(command: &mut Command) -> Result<String, Failure> {
    let run_for_stdout = command.output().await.map_err(kubectl_start_failure)?;
    if run_for_stdout.status.success() {
        Ok(String::from_utf8_lossy(&run_for_stdout.stdout).into_owned())
    } else {
        Err(classify_kubectl_error(&run_for_stdout.stderr))
    }
}

fn parse(text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::Failed(format!("invalid JSON output from kubectl: {error}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn operator_must_be_ready_not_terminating_and_watch_namespace() {
        let pod = json!({
            "metadata": {"name": "a", "deletionTimestamp": null},
            "spec": {"serviceAccountName": "operator", "containers": [{
                "name": "operator", "args": ["run", "--watch-namespace=mail"],
                "ports": [{"name": "gateway", "containerPort": 9091}],
            }]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        assert_eq!(ready_gateway_pod(&pod, "mail").unwrap().port, 9091);
        assert!(ready_gateway_pod(&pod, "shop").is_none());
        for field in [
            "/metadata/deletionTimestamp",
            "/status/conditions/0/status",
            "/spec/containers/0/ports/0/name",
        ] {
            let mut pod = pod.clone();
            *pod.pointer_mut(field).unwrap() = json!("other");
            assert!(ready_gateway_pod(&pod, "mail").is_none(), "{field}");
        }
    }
}
