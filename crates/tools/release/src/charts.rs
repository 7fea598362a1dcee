//! Packages the Helm charts, with the release's repository and architectures as their defaults.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::arch::{self, Arch};
use crate::file::{InMemoryFile, read_tree};
use crate::workspace::{DEFAULT_IMAGE_REPOSITORY, run_for_stdout, workspace_root};

/// Writes both charts into the directory `out`.
pub fn package_charts(repository: &str, architectures: &[Arch], out: &Path) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    for file in chart_files_with_defaults(repository, architectures)? {
        file.write_under(scratch.path())?;
    }
    let charts =
        ["postroad", "postroad-cluster"].map(|name| scratch.path().join("charts").join(name));
    let mut helm = Command::new("helm");
    run_for_stdout(
        helm.arg("package")
            .args(charts)
            .arg("--destination")
            .arg(out),
    )
    .map(drop)
}

/// Returns the chart files with the default repository and architectures replaced. The replacement
/// is textual, which keeps the YAML comments.
fn chart_files_with_defaults(
    repository: &str,
    architectures: &[Arch],
) -> Result<Vec<InMemoryFile>> {
    let mut files = read_tree("charts", &workspace_root().join("charts"))?;
    for (path, old, new) in [
        (
            "charts/postroad/values.yaml",
            format!("repository: {DEFAULT_IMAGE_REPOSITORY}"),
            format!("repository: {repository:?}"),
        ),
        (
            "charts/postroad/values.yaml",
            "architectures: [amd64, arm64]".to_owned(),
            format!("architectures: [{}]", arch::join_names(architectures)),
        ),
        (
            "charts/postroad-cluster/values.yaml",
            "architectures: [amd64, arm64]".to_owned(),
            format!("architectures: [{}]", arch::join_names(architectures)),
        ),
        (
            "charts/postroad-cluster/templates/test.yaml",
            format!("$repository := {DEFAULT_IMAGE_REPOSITORY:?}"),
            format!("$repository := {repository:?}"),
        ),
    ] {
        let file = files.iter_mut().find(|file| file.path == path);
        let file = file.with_context(|| format!("{path} is missing"))?;
        let text = str::from_utf8(&file.content)?;
        ensure!(text.contains(&old), "{path} no longer has `{old}`");
        file.content = text.replace(&old, &new).into_bytes();
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::workspace::VERSION;

    #[test]
    fn packaged_charts_name_the_release_and_its_image() {
        let files =
            chart_files_with_defaults("registry.test:5000/postroad", &[Arch::Arm64]).unwrap();
        let yaml = |path: &str| -> Value {
            let file = files.iter().find(|file| file.path == path).unwrap();
            serde_saphyr::from_slice(&file.content).unwrap()
        };
        let image = &yaml("charts/postroad/values.yaml")["image"];
        assert_eq!(image["repository"], "registry.test:5000/postroad");
        assert_eq!(image["architectures"], json!(["arm64"]));
        for name in ["postroad", "postroad-cluster"] {
            let chart = yaml(&format!("charts/{name}/Chart.yaml"));
            assert_eq!([&chart["version"], &chart["appVersion"]], [VERSION; 2]);
        }
    }
}
