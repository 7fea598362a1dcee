//! Backward compatibility tests for commands, flags, variables, resource fields, chart values, gRPC
//! and metrics. `release-N.json` lists those of each release.

mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Surface {
    /// For each command: its flags, its environment variables, and its flag values prefixed with
    /// `=`.
    commands: BTreeMap<String, Vec<String>>,
    resources: Vec<String>,
    values: Vec<String>,
    wire: Vec<String>,
    metrics: Vec<String>,
}

/// Collects one section, selected by `part`, from the `release-N.json` interface list of every
/// release.
fn collect_from_all_releases<T: IntoIterator>(part: fn(Surface) -> T) -> Vec<T::Item> {
    [
        include_str!("release-1.json"),
        include_str!("release-2.json"),
        include_str!("release-3.json"),
    ]
    .into_iter()
    .flat_map(|list| part(serde_json::from_str(list).unwrap()))
    .collect()
}

fn repository_root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap().to_owned()
}

/// Returns the entries of `wanted` that are not in `current`.
fn missing_entries(wanted: &[String], current: &BTreeSet<String>) -> Vec<String> {
    let missing = wanted.iter().filter(|one| !current.contains(*one));
    missing.cloned().collect()
}

#[test]
fn cli_stays_compatible_with_each_release() {
    for (name, wanted) in collect_from_all_releases(|release| release.commands) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_postroad"));
        let output = command.args(name.split_whitespace()).arg("--help").output();
        let help = String::from_utf8(output.unwrap().stdout).unwrap();
        let split = |c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '_');
        let words: BTreeSet<&str> = help.split(split).collect();
        let known = |one: &&String| words.contains(one.strip_prefix('=').unwrap_or(one));
        let missing: Vec<_> = wanted.iter().filter(|one| !known(one)).collect();
        assert!(missing.is_empty(), "postroad {name}: {missing:?}");
    }
}

#[test]
fn resource_schemas_stay_compatible_with_each_release() {
    let mut current = BTreeSet::new();
    for file in fs::read_dir(repository_root().join("charts/postroad/definitions")).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let definition: Value = serde_saphyr::from_str(&text).unwrap();
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        for version in definition["spec"]["versions"].as_array().unwrap() {
            let base = format!("{kind}/{}", version["name"].as_str().unwrap());
            collect_schema_paths(&version["schema"]["openAPIV3Schema"], &base, &mut current);
        }
    }
    let missing = missing_entries(
        &collect_from_all_releases(|release| release.resources),
        &current,
    );
    assert!(missing.is_empty(), "{missing:?}");
}

/// Collects the paths of a schema: `.name` for a field, `[]` for list items and `=word` for an enum
/// value.
fn collect_schema_paths(schema: &Value, path: &str, into: &mut BTreeSet<String>) {
    into.insert(path.to_owned());
    for word in schema["enum"].as_array().into_iter().flatten() {
        into.insert(format!("{path}={}", word.as_str().unwrap_or_default()));
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        collect_schema_paths(field, &format!("{path}.{name}"), into);
    }
    if schema["items"].is_object() {
        collect_schema_paths(&schema["items"], &format!("{path}[]"), into);
    }
}

#[test]
fn every_chart_value_of_each_release_is_known() {
    let mut current = BTreeSet::new();
    for chart in ["postroad", "postroad-cluster"] {
        let file = repository_root().join(format!("charts/{chart}/values.yaml"));
        let values: Value = serde_saphyr::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        collect_key_paths(&values, chart, &mut current);
    }
    let missing = missing_entries(
        &collect_from_all_releases(|release| release.values),
        &current,
    );
    assert!(missing.is_empty(), "{missing:?}");
}

fn collect_key_paths(value: &Value, path: &str, into: &mut BTreeSet<String>) {
    into.insert(path.to_owned());
    for (name, inner) in value.as_object().into_iter().flatten() {
        collect_key_paths(inner, &format!("{path}.{name}"), into);
    }
}

#[test]
fn protobuf_stays_compatible_with_each_release() {
    let mut current = BTreeSet::new();
    for file in fs::read_dir(repository_root().join("proto/postroad/v1")).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        wire::collect_wire_definitions(&text, &mut current);
    }
    let missing = missing_entries(&collect_from_all_releases(|release| release.wire), &current);
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn every_metric_of_each_release_is_written() {
    let mut sources = String::new();
    for directory in ["crates", "operator"] {
        append_rust_sources(&repository_root().join(directory), &mut sources);
    }
    let written = |name: &&String| !sources.contains(&format!("\"{name}\""));
    let metrics = collect_from_all_releases(|release| release.metrics);
    let missing: Vec<_> = metrics.iter().filter(written).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Appends all non-test Rust sources below `directory` to `into`.
fn append_rust_sources(directory: &Path, into: &mut String) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("tests") {
            append_rust_sources(&path, into);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            into.push_str(&fs::read_to_string(path).unwrap());
        }
    }
}
