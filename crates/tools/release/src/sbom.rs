//! The software bill of materials (SPDX 2.3): the crates that are linked into each program, Rust's
//! standard library and glibc.
//!
//! The crates come from `cargo tree`, which resolves features as the build does. `Cargo.lock` and
//! `cargo metadata` also list crates for tests, for build scripts and for features that are off.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use serde_json::{Value, json};

use crate::arch::Arch;
use crate::file::{InMemoryFile, sha256};
use crate::programs::RELEASED_PROGRAMS;
use crate::workspace::{VERSION, cargo, run_for_stdout, rustc_version_field, workspace_root};

/// A crate in the dependency graph.
struct Crate {
    name: String,
    version: String,
    license: String,
    /// SPDX ids of its direct dependencies.
    dependencies: BTreeSet<String>,
}

/// The SBOM of `programs`, which are in the order of [`RELEASED_PROGRAMS`].
pub fn build_spdx_document(
    arch: Arch,
    programs: &[InMemoryFile],
    created: &str,
) -> anyhow::Result<Value> {
    let mut tree = cargo();
    tree.args([
        "tree",
        "--locked",
        "--workspace",
        "--target",
        &arch.rust_target_triple(),
    ])
    .args(["--edges=normal,no-proc-macro", "--color=never"])
    .args(["--prefix=depth", "--format=|{p}|{l}|"]);
    let crates = linked_crates(parse_cargo_tree(&run_for_stdout(&mut tree)?)?)?;
    let lock = std::fs::read_to_string(workspace_root().join("Cargo.lock"))
        .context("cannot read Cargo.lock")?;
    let checksums = parse_lockfile_checksums(&lock);
    let runtime = runtime_libraries(arch)?;

    let mut packages = runtime.to_vec();
    let mut relationships = Vec::new();
    let mut relate = |from: &str, kind: &str, to: Value| {
        relationships.push(
            json!({"spdxElementId": from, "relationshipType": kind, "relatedSpdxElement": to}),
        );
    };
    for (id, one) in &crates {
        let mut entry = spdx_package(&one.name, &one.version, &one.license);
        // Workspace crates get no package URL, because scanners would confuse them with crates of
        // the same name on crates.io.
        if let Some(checksum) = checksums.get(id) {
            let (name, version) = (&one.name, one.version.replace('+', "%2B"));
            entry["downloadLocation"] = json!(format!(
                "https://crates.io/api/v1/crates/{name}/{version}/download"
            ));
            entry["checksums"] = json!([{"algorithm": "SHA256", "checksumValue": checksum}]);
            entry["externalRefs"] = spdx_external_refs(
                "PACKAGE-MANAGER",
                "purl",
                &format!("pkg:cargo/{name}@{version}"),
            );
        }
        let mut built = RELEASED_PROGRAMS.iter().zip(programs);
        if let Some((_, file)) = built.find(|((_, name), _)| spdx_id(name, VERSION) == *id) {
            entry["primaryPackagePurpose"] = json!("APPLICATION");
            entry["packageFileName"] = json!(format!(".{}", file.path));
            entry["checksums"] =
                json!([{"algorithm": "SHA256", "checksumValue": sha256(&file.content)}]);
            relate("SPDXRef-DOCUMENT", "DESCRIBES", json!(id));
            for library in &runtime {
                relate(id, "STATIC_LINK", library["SPDXID"].clone());
            }
        }
        for dependency in &one.dependencies {
            relate(id, "DEPENDS_ON", json!(dependency));
        }
        packages.push(entry);
    }
    // SPDX requires a namespace that is unique to the document. Hash the content, because a random
    // namespace would not be reproducible.
    let unique = sha256(json!([packages, created]).to_string().as_bytes());
    Ok(json!({
        "spdxVersion": "SPDX-2.3", "dataLicense": "CC0-1.0", "SPDXID": "SPDXRef-DOCUMENT",
        "name": format!("postroad-{VERSION}"),
        "documentNamespace": format!("https://postroad.dev/spdx/{unique}"),
        "creationInfo": {"created": created, "creators": [format!("Tool: postroad-release-{VERSION}")]},
        "packages": packages,
        "relationships": relationships,
    }))
}

/// Reads lines of the form `DEPTH|NAME vVERSION|LICENSE|` into crates by SPDX id.
fn parse_cargo_tree(tree: &str) -> anyhow::Result<BTreeMap<String, Crate>> {
    let mut crates: BTreeMap<String, Crate> = BTreeMap::new();
    let mut parents: Vec<String> = Vec::new();
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let (depth, one) = parse_cargo_tree_line(line)
            .with_context(|| format!("cannot read this line of cargo tree: {line}"))?;
        let id = spdx_id(&one.name, &one.version);
        parents.truncate(depth);
        if let Some(parent) = parents.last().and_then(|parent| crates.get_mut(parent)) {
            parent.dependencies.insert(id.clone());
        }
        parents.push(id.clone());
        crates.entry(id).or_insert(one);
    }
    Ok(crates)
}

fn parse_cargo_tree_line(line: &str) -> Option<(usize, Crate)> {
    let (depth, rest) = line.split_once('|')?;
    let mut words = rest.split([' ', '|']);
    // Convert the legacy license syntax `MIT/Apache-2.0` to an SPDX `OR` expression.
    let licenses: Vec<&str> = rest.rsplit('|').nth(1)?.split('/').map(str::trim).collect();
    let one = Crate {
        name: words.next()?.to_owned(),
        version: words.next()?.strip_prefix('v')?.to_owned(),
        license: licenses.join(" OR "),
        dependencies: BTreeSet::new(),
    };
    Some((depth.parse().ok()?, one))
}

/// Returns the crates reachable from the released binaries.
fn linked_crates(mut all: BTreeMap<String, Crate>) -> anyhow::Result<BTreeMap<String, Crate>> {
    let mut open = RELEASED_PROGRAMS
        .map(|(_, name)| spdx_id(name, VERSION))
        .to_vec();
    for id in &open {
        anyhow::ensure!(all.contains_key(id), "cargo tree does not list {id}");
    }
    let mut linked = BTreeMap::new();
    while let Some(id) = open.pop() {
        if let Some(one) = all.remove(&id) {
            open.extend(one.dependencies.iter().cloned());
            linked.insert(id, one);
        }
    }
    Ok(linked)
}

/// The checksums of downloaded crates, by SPDX id.
fn parse_lockfile_checksums(lock: &str) -> BTreeMap<String, &str> {
    fn lockfile_field<'a>(entry: &'a str, name: &str) -> Option<&'a str> {
        entry.lines().find_map(|line| {
            line.strip_prefix(name)?
                .strip_prefix(" = \"")?
                .strip_suffix('"')
        })
    }
    lock.split("[[package]]")
        .filter_map(|entry| {
            let id = spdx_id(
                lockfile_field(entry, "name")?,
                lockfile_field(entry, "version")?,
            );
            Some((id, lockfile_field(entry, "checksum")?))
        })
        .collect()
}

/// The libraries that the toolchain links into every program.
fn runtime_libraries(arch: Arch) -> anyhow::Result<[Value; 2]> {
    let print_macros = ["-E", "-dM", "-include", "features.h", "-xc", "/dev/null"];
    let macros = run_for_stdout(arch.toolchain_command("gcc").args(print_macros))?;
    let value = |name: &str| {
        let prefix = format!("#define {name} ");
        let value = macros.lines().find_map(|line| line.strip_prefix(&prefix));
        value.with_context(|| format!("the C compiler for {arch} does not use glibc"))
    };
    let glibc = format!("{}.{}", value("__GLIBC__")?, value("__GLIBC_MINOR__")?);
    let rust = rustc_version_field("release")?;
    let libraries = [
        ("glibc", glibc.as_str(), "LGPL-2.1-or-later", "gnu:glibc"),
        (
            "rust-std",
            rust.as_str(),
            "MIT OR Apache-2.0",
            "rust-lang:rust",
        ),
    ];
    Ok(libraries.map(|(name, version, license, product)| {
        let mut entry = spdx_package(name, version, license);
        let cpe = format!("cpe:2.3:a:{product}:{version}:*:*:*:*:*:*:*");
        entry["externalRefs"] = spdx_external_refs("SECURITY", "cpe23Type", &cpe);
        entry
    }))
}

fn spdx_package(name: &str, version: &str, license: &str) -> Value {
    let license = if license.is_empty() {
        "NOASSERTION"
    } else {
        license
    };
    json!({
        "SPDXID": spdx_id(name, version), "name": name, "versionInfo": version, "licenseDeclared": license,
        "downloadLocation": "NOASSERTION", "filesAnalyzed": false, "primaryPackagePurpose": "LIBRARY",
    })
}

fn spdx_external_refs(category: &str, kind: &str, locator: &str) -> Value {
    json!([{"referenceCategory": category, "referenceType": kind, "referenceLocator": locator}])
}

/// Returns a crate's SPDX identifier, which may contain only letters, digits, dots and hyphens.
fn spdx_id(name: &str, version: &str) -> String {
    format!("SPDXRef-{name}-{version}").replace(['_', '+'], "-")
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use super::*;

    #[test]
    fn lists_linked_crates_but_not_dev_or_build_dependencies() {
        let programs = RELEASED_PROGRAMS.map(|(name, _)| InMemoryFile::non_executable(name, name));
        let sbom =
            build_spdx_document(Arch::host().unwrap(), &programs, "1970-01-01T00:00:00Z").unwrap();
        let packages = sbom["packages"].as_array().unwrap();
        let find = |name: &str| packages.iter().find(|package| package["name"] == name);
        for name in ["raft", "kube-runtime", "aws-lc-sys", "glibc", "rust-std"] {
            assert!(find(name).unwrap()["externalRefs"].is_array(), "{name}");
        }
        for name in ["proptest", "lettre", "cc", "serde_derive", "windows-sys"] {
            assert_eq!(find(name), None);
        }
        assert!(find("queue").unwrap()["externalRefs"].is_null());
        let checksum = &find("operator").unwrap()["checksums"][0];
        assert_eq!(checksum["checksumValue"], sha256(b"postroad-operator"));
    }
}
