//! Obtains the token for the gateway: the user's own, or a ServiceAccount's for users without one.

use std::env;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::Stdio;

use rpc::client::GatewayConnection;
use serde_json::{Value, json};
use terminal::Failure;
use tokio::process::Command;

use super::cluster::{
    KubectlCluster, OperatorPod, array_or_empty, find_by_field, with_rbac_advice,
};

/// Returns the user's own token, or `None` if the user has a client certificate or requested a
/// ServiceAccount.
pub async fn user_token(cluster: &KubectlCluster) -> Result<Option<String>, Failure> {
    let user = &cluster.config["users"][0]["user"];
    if cluster.kube.service_account.is_some() {
        return Ok(None);
    }
    if user["as"].is_string() {
        return Err(Failure::usage(
            "the kubeconfig context impersonates another user, which the operator's gateway does not support; use another --context, or --service-account",
        ));
    }
    if let Some(token) = &cluster.kube.token {
        return Ok(Some(token.trim().to_owned()));
    }
    if let Some(file) = user["tokenFile"].as_str() {
        let text = keys::read_text(&resolve_kubeconfig_path(cluster, file));
        let text = text.map_err(|error| {
            Failure::Failed(format!("cannot read the kubeconfig's tokenFile: {error}"))
        })?;
        return Ok(Some(text.trim_start_matches('\u{feff}').trim().to_owned()));
    }
    let oidc = user["auth-provider"]["config"]["id-token"].as_str();
    match user["token"].as_str().or(oidc) {
        Some(token) => Ok(Some(token.trim().to_owned())),
        None if user["exec"].is_object() => run_credential_plugin(cluster, &user["exec"]).await,
        None => Ok(None),
    }
}

/// Creates a ServiceAccount token that is valid for the gateway but not for the API server.
pub async fn create(cluster: &KubectlCluster, operator: &OperatorPod) -> Result<String, Failure> {
    let (namespace, account) = match &cluster.kube.service_account {
        Some(account) => (
            cluster
                .kube
                .as_tenant
                .as_ref()
                .unwrap_or(&cluster.namespace),
            account.clone(),
        ),
        None => (
            &cluster.operator_namespace,
            format!("{}-kubectl", operator.service_account),
        ),
    };
    let create = [
        "create",
        "token",
        "--audience",
        GatewayConnection::TOKEN_AUDIENCE,
        &account,
    ];
    let advice = "the operator's gateway requires a token: use --service-account with a ServiceAccount that you may create tokens for, or specify --token";
    let token = cluster.run_kubectl(namespace, &create).await;
    Ok(token
        .map_err(|failure| with_rbac_advice(failure, advice))?
        .trim()
        .to_owned())
}

/// Resolves a path from the kubeconfig. Such paths are relative to the kubeconfig file, and
/// `kubectl config view` prints them unresolved.
fn resolve_kubeconfig_path(cluster: &KubectlCluster, path: &str) -> PathBuf {
    let listed = env::var_os("KUBECONFIG").filter(|list| !list.is_empty());
    let files: Vec<PathBuf> = match (&cluster.kube.kubeconfig, listed) {
        (Some(file), _) => vec![file.into()],
        (None, Some(list)) => env::split_paths(&list).collect(),
        (None, None) => vec![env::home_dir().unwrap_or_default().join(".kube/config")],
    };
    let directories = files.iter().filter_map(|file| file.parent());
    let candidates: Vec<PathBuf> = directories.map(|dir| dir.join(path)).collect();
    let found = candidates.iter().find(|path| path.exists());
    found.or(candidates.first()).cloned().unwrap_or_default()
}

/// Runs a kubeconfig credential plugin and returns its token, or `None` if it returns only a client
/// certificate.
async fn run_credential_plugin(
    cluster: &KubectlCluster,
    plugin: &Value,
) -> Result<Option<String>, Failure> {
    let program = plugin["command"].as_str().unwrap_or_default();
    let failed = |reason: String| {
        Failure::Failed(format!(
            "the kubeconfig's credential plugin {program} failed: {reason}; check that kubectl itself can log in"
        ))
    };
    let mut command = if program.contains('/') {
        Command::new(resolve_kubeconfig_path(cluster, program))
    } else {
        Command::new(program)
    };
    command.args(
        array_or_empty(&plugin["args"])
            .iter()
            .filter_map(Value::as_str),
    );
    let variables = array_or_empty(&plugin["env"]).iter();
    command.envs(variables.filter_map(|one| one["name"].as_str().zip(one["value"].as_str())));
    let interactive = plugin["interactiveMode"] != "Never" && std::io::stdin().is_terminal();
    if !interactive {
        command.stdin(Stdio::null());
    }
    let mut request = json!({
        "apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": interactive},
    });
    if plugin["provideClusterInfo"].as_bool() == Some(true) {
        request["spec"]["cluster"] = exec_credential_cluster_info(cluster)?;
    }
    command.env("KUBERNETES_EXEC_INFO", request.to_string());
    // Inherit stderr, because the plugin may print login instructions.
    let child = command.stdout(Stdio::piped()).spawn();
    let child = child.map_err(|error| failed(error.to_string()))?;
    let output = child.wait_with_output().await;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    let credential: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let status = &credential["status"];
    match status["token"].as_str().filter(|token| !token.is_empty()) {
        Some(token) => Ok(Some(token.to_owned())),
        None if status["clientCertificateData"].is_string() => Ok(None),
        None => Err(failed(
            "the output is not a valid ExecCredential JSON object".into(),
        )),
    }
}

fn exec_credential_cluster_info(cluster: &KubectlCluster) -> Result<Value, Failure> {
    let declared = &cluster.config["clusters"][0]["cluster"];
    let mut info = declared.clone();
    if let Some(file) = declared["certificate-authority"].as_str() {
        let pem = keys::read_with_size_limit(&resolve_kubeconfig_path(cluster, file))
            .map_err(Failure::failed)?;
        info["certificate-authority-data"] = json!(keys::base64::encode(&pem));
    }
    if let Some(found) = find_by_field(
        &declared["extensions"],
        "name",
        "client.authentication.k8s.io/exec",
    ) {
        info["config"] = found["extension"].clone();
    }
    Ok(info)
}

#[cfg(test)]
mod tests {
    use settings::Kube;

    use super::*;

    async fn token_for_kubeconfig_user(user: Value) -> Result<Option<String>, Failure> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), "\u{feff}abc\r\n").unwrap();
        let cluster = KubectlCluster {
            kube: Kube {
                kubeconfig: Some(dir.path().join("config").display().to_string()),
                ..Kube::default()
            },
            config: json!({"users": [{"user": user}]}),
            namespace: String::new(),
            operator_namespace: String::new(),
        };
        user_token(&cluster).await
    }

    fn user_with_credential_plugin(script: &str, status: Value) -> Value {
        let answer = json!({"status": status}).to_string();
        json!({"exec": {"command": "sh", "args": ["-c", script], "env": [{"name": "ANSWER", "value": answer}]}})
    }

    const PRINT_CREDENTIAL_SCRIPT: &str =
        r#"case $KUBERNETES_EXEC_INFO in *ExecCredential*) echo "$ANSWER";; esac"#;

    #[tokio::test]
    async fn every_kind_of_token_in_a_kubeconfig_is_found() {
        for user in [
            json!({"token": "abc"}),
            json!({"tokenFile": "token"}),
            json!({"auth-provider": {"config": {"id-token": "abc"}}}),
            user_with_credential_plugin(PRINT_CREDENTIAL_SCRIPT, json!({"token": "abc"})),
        ] {
            assert_eq!(
                token_for_kubeconfig_user(user).await,
                Ok(Some("abc".into()))
            );
        }
    }

    /// Token errors must not fall back to the ServiceAccount, which may have more permissions than
    /// the user meant to use.
    #[tokio::test]
    async fn only_a_client_certificate_falls_back_to_the_service_account() {
        for user in [
            json!({"client-certificate": "a.crt"}),
            user_with_credential_plugin(
                PRINT_CREDENTIAL_SCRIPT,
                json!({"clientCertificateData": "a"}),
            ),
        ] {
            assert_eq!(token_for_kubeconfig_user(user).await, Ok(None));
        }
        for (user, cause) in [
            (json!({"tokenFile": "missing"}), "tokenFile"),
            (json!({"token": "abc", "as": "bob"}), "impersonates"),
            (
                user_with_credential_plugin("exit 7", json!({})),
                "exit status: 7",
            ),
            (
                user_with_credential_plugin("echo hello", json!({})),
                "not a valid ExecCredential",
            ),
        ] {
            let error = token_for_kubeconfig_user(user)
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
