//! A shell for running manual pages whose commands write files or need extra tools. It runs in a
//! temporary directory that links to the charts.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use harness::child::run;
use harness::kubernetes::{KubernetesCluster, repo_root};

/// Shell functions that wrap the manual's tools: `cargo run -p release` reuses the test build, and
/// skopeo and cosign neither read nor write the user's settings.
const SHELL_FUNCTIONS: &str = r#"
set -o pipefail
cargo() {
    [ "${*:1:4}" = "run -p release --" ]
    shift 4
    [ "$1" != image ] || set -- image "${@: -2}" --dynamic --profile test --arch "$(dpkg --print-architecture)"
    (. "$checkout/tests/lib.sh" && unset -f cargo && release "$@")
}
skopeo() { HOME=$PWD command skopeo "$@"; }
cosign() { HOME=$PWD COSIGN_PASSWORD=test command cosign "$@"; }
"#;

/// A shell in a temporary directory that links to the charts.
pub struct TempDirShell<'a> {
    cluster: &'a KubernetesCluster,
    directory: tempfile::TempDir,
    /// The directory into which `tests/release/tools` installed the tools; `$tools` in the shell.
    pub tools: PathBuf,
}

impl<'a> TempDirShell<'a> {
    /// Creates a terminal and installs `tools` with the script `tests/release/tools`.
    pub fn open(cluster: &'a KubernetesCluster, tools: &[&str]) -> Result<TempDirShell<'a>> {
        let tools = run(Command::new(repo_root().join("tests/release/tools")).args(tools))?;
        let directory = tempfile::tempdir()?;
        std::os::unix::fs::symlink(repo_root().join("charts"), directory.path().join("charts"))?;
        Ok(TempDirShell {
            cluster,
            directory,
            tools: tools.trim_end().into(),
        })
    }

    /// Returns the path of a file in the working directory.
    pub fn file_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs the lines and returns their output. Files stay for the next call; variables do not.
    pub fn run(&self, lines: &str) -> Result<String> {
        let (tools, directory) = (self.tools.display(), self.directory.path().display());
        let test = std::env::current_exe()?;
        let programs = test.ancestors().nth(2).context("a test lies in `deps`")?;
        self.cluster.run_shell(&format!(
            "checkout=$PWD tools='{tools}'\nPATH=$tools:$PATH:{programs:?}\ncd '{directory}'{SHELL_FUNCTIONS}{lines}"
        ))
    }
}
