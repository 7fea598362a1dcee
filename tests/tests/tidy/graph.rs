//! Checks the dependencies between crates against the layout in `ARCHITECTURE.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use super::{imports, repo_root};

/// The directories of the shipped crates, lowest layer first. A crate may use its own group and
/// lower layers, but not the other groups of its layer.
const CRATE_LAYERS: &[&[&str]] = &[
    &["crates/base"],
    &["crates/mail"],
    &["proto"],
    &["crates/cluster"],
    &["crates/accept", "crates/queue", "crates/deliver"],
    &["crates/tools"],
    &["crates/process"],
    &["crates/admin"],
    &["crates/postroad", "operator"],
];

/// Crates that are synchronous and take time, randomness and I/O results as arguments.
const SANS_IO_CRATES: &[&str] = &[
    "api",
    "events",
    "key-lifecycle",
    "keys",
    "leader",
    "lease",
    "message",
    "pacing",
    "policy",
    "postfix-import",
    "queue",
    "resource",
    "sasl",
    "smtp",
    "tls-policy",
];

/// Libraries that bring an async runtime or sockets with them.
const IO_LIBRARIES: &[&str] = &[
    "axum",
    "hickory-resolver",
    "hyper",
    "mail-auth",
    "socket2",
    "tokio",
    "tokio-rustls",
    "tokio-util",
    "tonic",
];

/// A workspace member.
pub struct Package {
    /// The package's directory, relative to the repository root.
    pub directory: String,
    /// Normal dependencies, both workspace members and external crates.
    dependencies: BTreeSet<String>,
}

impl Package {
    /// Returns the index of the package's layer and its group, or `None` for a test package.
    fn layer_and_group(&self) -> Option<(usize, &'static str)> {
        CRATE_LAYERS.iter().enumerate().find_map(|(layer, groups)| {
            let directory = Path::new(&self.directory);
            let group = groups.iter().find(|group| directory.starts_with(group))?;
            Some((layer, *group))
        })
    }

    fn may_depend_on(&self, other: &Package) -> bool {
        match (self.layer_and_group(), other.layer_and_group()) {
            (Some(own), Some(other)) => other.0 < own.0 || other == own,
            (Some(_), None) => false,
            (None, _) => self.directory.starts_with("tests"),
        }
    }
}

/// Returns the workspace members by name.
pub fn workspace_packages() -> BTreeMap<String, Package> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(repo_root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{output:?}");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("valid JSON");
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let workspace = format!("{}/", text(&metadata["workspace_root"]));
    let members = metadata["packages"].as_array().expect("a list of packages");
    let package = |member: &serde_json::Value| {
        let manifest = text(&member["manifest_path"]).replacen(&workspace, "", 1);
        let dependencies = member["dependencies"].as_array().into_iter().flatten();
        let package = Package {
            directory: manifest.trim_end_matches("/Cargo.toml").to_owned(),
            dependencies: dependencies
                .filter(|dependency| dependency["kind"].is_null())
                .map(|dependency| text(&dependency["name"]))
                .collect(),
        };
        (text(&member["name"]), package)
    };
    members.iter().map(package).collect()
}

/// Returns the direct dependencies of the workspace member `name` and of all members that it uses.
fn transitive_dependencies(name: &str) -> BTreeSet<String> {
    let packages = workspace_packages();
    assert!(packages.contains_key(name), "no package is named {name}");
    let graph: imports::DependencyGraph<'_> = packages
        .iter()
        .map(|(name, package)| {
            let dependencies = package.dependencies.iter().map(String::as_str);
            (name.as_str(), dependencies.collect())
        })
        .collect();
    let reachable = imports::reachable_from(&graph, name);
    reachable.into_iter().map(str::to_owned).collect()
}

#[test]
fn crates_use_only_their_own_group_and_lower_layers() {
    let packages = workspace_packages();
    let mut violations = Vec::new();
    for (name, package) in &packages {
        for dependency in &package.dependencies {
            if let Some(other) = packages.get(dependency)
                && !package.may_depend_on(other)
            {
                violations.push(format!("{name} may not use {dependency}"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn upward_and_sideways_dependencies_are_rejected() {
    let may_depend_on = |from: &str, to: &str| {
        let [from, to] = [from, to].map(|directory| Package {
            directory: directory.to_owned(),
            dependencies: BTreeSet::new(),
        });
        from.may_depend_on(&to)
    };
    assert!(may_depend_on("crates/accept/edge", "crates/accept/policy"));
    assert!(may_depend_on("crates/accept/edge", "crates/mail/smtp"));
    assert!(!may_depend_on("crates/mail/smtp", "crates/cluster/events"));
    assert!(!may_depend_on("crates/accept/edge", "crates/queue/state"));
    assert!(!may_depend_on("crates/accept/edge", "tests/harness"));
    assert!(!may_depend_on("crates/ungrouped", "crates/base/util"));
}

#[test]
fn cores_depend_on_no_io_library() {
    for core in SANS_IO_CRATES {
        let dependencies = transitive_dependencies(core);
        for &library in IO_LIBRARIES {
            assert!(!dependencies.contains(library), "{core} pulls in {library}");
        }
    }
}

#[test]
fn cores_disallow_clock_access() {
    let packages = workspace_packages();
    for &core in SANS_IO_CRATES {
        let path = repo_root()
            .join(&packages[core].directory)
            .join(".clippy.toml");
        let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        for name in ["std::time::Instant::now", "std::time::SystemTime::now"] {
            assert!(text.contains(name), "{} misses {name}", path.display());
        }
    }
}

#[test]
fn webhook_and_doctor_do_not_depend_on_delivery() {
    for name in ["webhook", "doctor"] {
        assert!(
            !transitive_dependencies(name).contains("delivery"),
            "{name}"
        );
    }
}

#[test]
fn architecture_names_every_shipped_crate() {
    let page = fs::read_to_string(repo_root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    for package in workspace_packages()
        .values()
        .filter(|p| p.layer_and_group().is_some())
    {
        let name = package.directory.rsplit('/').next().expect("a name");
        let named = page.contains(&format!("`{name}`")) || page.contains(&format!("`{name}/`"));
        assert!(named, "ARCHITECTURE.md does not name {}", package.directory);
    }
}
