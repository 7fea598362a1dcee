//! A bundle for the Operator Lifecycle Manager (format `registry+v1`), made from what Helm renders
//! of the charts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::{Value, json};

use crate::file::InMemoryFile;
use crate::workspace::{VERSION, run_for_stdout, workspace_root};

/// Placeholder for the namespace, which OLM chooses at installation.
const PLACEHOLDER_NAMESPACE: &str = "olm-placeholder";
/// Kubernetes kinds that the Operator Lifecycle Manager installs from standalone manifest files.
const STANDALONE_MANIFEST_KINDS: [&str; 6] = [
    "ClusterRole",
    "ConfigMap",
    "CustomResourceDefinition",
    "PodDisruptionBudget",
    "Role",
    "Service",
];
/// Helm `--set-json` arguments for the relay chart. The rendered resources become the bundle's
/// examples.
const EXAMPLE_HELM_ARGS: [&str; 2] = [
    r#"--set-json=domains={"example-com": {"domain": "example.com", "outbound": {}}}"#,
    r#"--set-json=accounts=[{"name": "shop", "secretName": "shop-smtp", "senders": ["example.com"]}]"#,
];

/// The flags of `release bundle`.
#[derive(Debug, Args)]
pub struct Settings {
    /// The image of operator and nodes
    #[arg(long, value_name = "REPOSITORY@sha256:DIGEST")]
    image: String,
    /// The directory to create for manifests/ and metadata/
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// The channel that subscriptions name
    #[arg(long, default_value = "alpha")]
    channel: String,
}

/// The content of `metadata/annotations.yaml`, and the labels of the bundle image.
pub fn annotations(settings: &Settings) -> Value {
    json!({
        "operators.operatorframework.io.bundle.mediatype.v1": "registry+v1",
        "operators.operatorframework.io.bundle.manifests.v1": "manifests/",
        "operators.operatorframework.io.bundle.metadata.v1": "metadata/",
        "operators.operatorframework.io.bundle.package.v1": "postroad",
        "operators.operatorframework.io.bundle.channels.v1": settings.channel,
        "operators.operatorframework.io.bundle.channel.default.v1": settings.channel,
    })
}

/// Writes the bundle's directory and returns its files.
pub fn write(settings: &Settings) -> Result<Vec<InMemoryFile>> {
    let directory = &settings.directory;
    // Refuse an existing directory, because manifests left from an older bundle would be installed
    // with the new ones.
    ensure!(
        !directory.exists(),
        "{} exists: remove it, or name another directory",
        directory.display()
    );
    let metadata = serde_saphyr::to_string(&json!({"annotations": annotations(settings)}))?;
    let mut files = vec![InMemoryFile::non_executable(
        "/metadata/annotations.yaml",
        metadata,
    )];
    for object in build_manifests(&settings.image)? {
        let (name, kind) = (
            str_or_empty(&object["metadata"]["name"]),
            str_or_empty(&object["kind"]),
        );
        let yaml = serde_saphyr::to_string(&object)?;
        ensure!(
            !yaml.contains(PLACEHOLDER_NAMESPACE),
            "the {kind} {name} depends on the release's namespace, which a bundle cannot know"
        );
        files.push(InMemoryFile::non_executable(
            &format!("/manifests/{name}.{}.yaml", kind.to_lowercase()),
            yaml,
        ));
    }
    for file in &files {
        file.write_under(directory)?;
    }
    Ok(files)
}

/// Returns the ClusterServiceVersion and the bundle's other objects.
fn build_manifests(image: &str) -> Result<Vec<Value>> {
    let (repository, digest) = image.split_once('@').with_context(|| {
        format!("the image {image} has no digest: write REPOSITORY@sha256:DIGEST")
    })?;
    let chart: Value = serde_saphyr::from_str(&fs::read_to_string(
        workspace_root().join("charts/postroad/Chart.yaml"),
    )?)?;
    let min_kube_version = str_or_empty(&chart["kubeVersion"])
        .trim_start_matches(">=")
        .trim_end_matches("-0");
    let repository = format!("--set-json=image.repository={}", json!(repository));
    let digest = format!("--set-json=image.digest={}", json!(digest));
    // Disable the chart's aggregated roles, because the Operator Lifecycle Manager creates them
    // itself.
    let values = [
        repository.as_str(),
        digest.as_str(),
        "--set=rbac.aggregate=false",
    ];
    let (strategy, mut objects) =
        extract_install_strategy(render_chart("postroad", min_kube_version, &values)?)?;
    let mut examples = render_chart("postroad-cluster", min_kube_version, &EXAMPLE_HELM_ARGS)?;
    examples.retain(|object| str_or_empty(&object["apiVersion"]).starts_with("postroad.dev/"));
    let owned: Vec<Value> = objects
        .iter()
        .filter(|object| object["kind"] == "CustomResourceDefinition")
        .map(owned_crd_entry)
        .collect();
    let modes = [
        "OwnNamespace",
        "SingleNamespace",
        "MultiNamespace",
        "AllNamespaces",
    ]
    .map(|mode| json!({"type": mode, "supported": mode == "AllNamespaces"}));
    let metadata = json!({
        "name": format!("postroad.v{VERSION}"),
        "labels": {
            "operatorframework.io/arch.amd64": "supported",
            "operatorframework.io/arch.arm64": "supported",
        },
        "annotations": {
            "alm-examples": serde_json::to_string_pretty(&examples)?,
            "capabilities": "Basic Install", "categories": "Networking",
            "containerImage": image, "description": chart["description"],
            "olm.skipRange": format!("<{VERSION}"),
            "operatorframework.io/suggested-namespace": "postroad-system",
        },
    });
    let spec = json!({
        "displayName": "Postroad", "description": chart["description"], "keywords": chart["keywords"],
        "provider": {"name": "Postroad", "url": chart["home"]},
        "version": VERSION, "minKubeVersion": min_kube_version, "installModes": modes,
        "customresourcedefinitions": {"owned": owned},
        "relatedImages": [{"name": "postroad", "image": image}],
        "install": {"strategy": "deployment", "spec": strategy},
    });
    objects.push(json!({"apiVersion": "operators.coreos.com/v1alpha1", "kind": "ClusterServiceVersion", "metadata": metadata, "spec": spec}));
    Ok(objects)
}

/// Renders a chart with Helm and returns its objects, without their namespace and Helm's labels and
/// annotations.
fn render_chart(chart: &str, kubernetes: &str, values: &[&str]) -> Result<Vec<Value>> {
    let mut helm = Command::new("helm");
    helm.args(["template", "postroad"])
        .arg(workspace_root().join("charts").join(chart))
        .args([
            "--namespace",
            PLACEHOLDER_NAMESPACE,
            "--kube-version",
            kubernetes,
        ])
        .args(values);
    let yaml = run_for_stdout(&mut helm)?;
    let mut objects: Vec<Value> = serde_saphyr::from_multiple(&yaml)?;
    objects.retain(Value::is_object);
    for object in &mut objects {
        for (place, key) in [
            ("/metadata", "namespace"),
            ("/metadata/labels", "app.kubernetes.io/managed-by"),
            ("/metadata/labels", "helm.sh/chart"),
            ("/metadata/annotations", "helm.sh/resource-policy"),
        ] {
            if let Some(map) = object.pointer_mut(place).and_then(Value::as_object_mut) {
                map.remove(key);
            }
        }
    }
    Ok(objects)
}

/// Moves Deployments and ServiceAccount permissions into OLM's install strategy. Returns the
/// strategy and the remaining objects.
fn extract_install_strategy(objects: Vec<Value>) -> Result<(Value, Vec<Value>)> {
    let (bindings, mut objects): (Vec<Value>, Vec<Value>) = objects
        .into_iter()
        .partition(|object| object["roleRef"].is_object());
    let (mut namespaced, mut cluster_wide) = (Vec::new(), Vec::new());
    for binding in bindings {
        let (kind, name) = (&binding["roleRef"]["kind"], &binding["roleRef"]["name"]);
        let subject = &binding["subjects"][0];
        ensure!(
            subject["kind"] == "ServiceAccount" && binding["subjects"][1].is_null(),
            "a bundle can bind the role {name} only to one ServiceAccount"
        );
        let role = objects
            .iter()
            .position(|object| object["kind"] == *kind && object["metadata"]["name"] == *name);
        let account = &subject["name"];
        let runs = objects
            .iter()
            .any(|object| object["spec"]["template"]["spec"]["serviceAccountName"] == *account);
        let rules = match role {
            Some(role) if runs => objects.remove(role)["rules"].clone(),
            // Keep the role as a separate object, because administrators also bind it by name.
            Some(role) => objects[role]["rules"].clone(),
            // The install strategy takes inline rules and cannot refer to built-in roles, so spell
            // this role out.
            None if str_or_empty(name) == "system:auth-delegator" => json!([
                {"apiGroups": ["authentication.k8s.io"], "resources": ["tokenreviews"], "verbs": ["create"]},
                {"apiGroups": ["authorization.k8s.io"], "resources": ["subjectaccessreviews"], "verbs": ["create"]},
            ]),
            None => bail!("the chart binds the role {name} without defining it"),
        };
        let permission = json!({"serviceAccountName": account, "rules": rules});
        if binding["kind"] == "ClusterRoleBinding" {
            cluster_wide.push(permission);
        } else {
            namespaced.push(permission);
        }
    }
    let (mut deployments, mut rest) = (Vec::new(), Vec::new());
    for object in &objects {
        let metadata = &object["metadata"];
        match str_or_empty(&object["kind"]) {
            "Deployment" => deployments.push(json!({"name": metadata["name"], "label": metadata["labels"], "spec": object["spec"]})),
            // OLM creates the ServiceAccounts named in the permissions.
            "ServiceAccount" => {}
            kind if STANDALONE_MANIFEST_KINDS.contains(&kind) => rest.push(object.clone()),
            kind => bail!("the chart has a {kind}: add it to PLAIN_KINDS if OLM installs that kind"),
        }
    }
    let strategy = json!({"deployments": deployments, "permissions": namespaced, "clusterPermissions": cluster_wide});
    Ok((strategy, rest))
}

fn owned_crd_entry(definition: &Value) -> Value {
    let kind = &definition["spec"]["names"]["kind"];
    let version = &definition["spec"]["versions"][0];
    json!({
        "name": definition["metadata"]["name"], "version": version["name"], "kind": kind, "displayName": kind,
        "description": str_or_empty(&version["schema"]["openAPIV3Schema"]["description"]),
    })
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
