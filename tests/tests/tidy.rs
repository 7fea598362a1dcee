//! Repository rules that the compiler does not check: crate dependencies, file layout and cited RFCs.

#[path = "tidy/graph.rs"]
mod graph;
#[path = "tidy/imports.rs"]
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use graph::{GRAPH, TEST_PACKAGES};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package lies in the workspace")
        .into()
}

/// Returns the path and content of every tracked or unignored text file.
fn files() -> Vec<(String, String)> {
    let out = Command::new("git")
        .args([
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
            "-z",
        ])
        .current_dir(root())
        .output()
        .expect("git lists the files of the tree");
    assert!(out.status.success(), "{out:?}");
    let names = String::from_utf8(out.stdout).expect("names of files are UTF-8");
    names
        .split_terminator('\0')
        .filter_map(|name| Some((name.into(), fs::read_to_string(root().join(name)).ok()?)))
        .collect()
}

fn is_rust(name: &str) -> bool {
    name.ends_with(".rs") && !name.contains("/src/gen/")
}

/// Returns each workspace package with its normal dependencies.
fn packages() -> BTreeMap<String, BTreeSet<String>> {
    let out = Command::new(env!("CARGO"))
        .args([
            "metadata",
            "--format-version",
            "1",
            "--no-deps",
            "--offline",
        ])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(out.status.success(), "{out:?}");
    let metadata: serde_json::Value = serde_json::from_slice(&out.stdout).expect("it is JSON");
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let all = metadata["packages"].as_array().expect("there are packages");
    all.iter()
        .map(|package| {
            let dependencies = package["dependencies"].as_array().into_iter().flatten();
            let used = dependencies
                .filter(|dependency| dependency["kind"].is_null())
                .map(|dependency| text(&dependency["name"]));
            (text(&package["name"]), used.collect())
        })
        .collect()
}

#[test]
fn crates_use_only_what_the_code_map_allows() {
    let packages = packages();
    let mut wrong = Vec::new();
    for (name, used) in &packages {
        if TEST_PACKAGES.contains(&name.as_str()) {
            continue;
        }
        let Some((_, workspace, libraries)) = GRAPH.iter().find(|(known, ..)| known == name) else {
            wrong.push(format!("{name} is not in the code map"));
            continue;
        };
        for dependency in used {
            let ours = packages.contains_key(dependency);
            let allowed = match libraries {
                _ if ours => workspace.contains(&dependency.as_str()),
                None => true,
                Some(libraries) => libraries.contains(&dependency.as_str()),
            };
            if !allowed {
                wrong.push(format!("{name} may not use {dependency}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The diagram omits an edge if a longer path leads to the same crate.
#[test]
fn the_architecture_draws_the_crate_graph() {
    let graph: imports::Graph<'_> = GRAPH
        .iter()
        .map(|(name, used, _)| (*name, used.iter().copied().collect()))
        .collect();
    let mut drawing = String::from("```mermaid\ngraph TD\n");
    for (name, used) in graph.iter().filter(|(_, used)| !used.is_empty()) {
        let indirect: BTreeSet<&str> = used
            .iter()
            .flat_map(|other| imports::reachable(&graph, other))
            .collect();
        let direct: Vec<&str> = used.difference(&indirect).copied().collect();
        drawing.push_str(&format!("    {name} --> {}\n", direct.join(" & ")));
    }
    drawing.push_str("```\n");
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    assert!(page.contains(&drawing), "ARCHITECTURE.md needs:\n{drawing}");
}

#[test]
fn core_crates_disallow_clock_access() {
    for (core, ..) in GRAPH.iter().filter(|(_, _, libraries)| libraries.is_some()) {
        let path = root().join("crates").join(core).join(".clippy.toml");
        let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        for name in ["std::time::Instant::now", "std::time::SystemTime::now"] {
            assert!(text.contains(name), "{} misses {name}", path.display());
        }
    }
}

/// Doctests are turned off in every manifest, so a Rust example would never be compiled.
#[test]
fn doc_comments_have_no_rust_examples() {
    for (name, text) in files().into_iter().filter(|(name, _)| is_rust(name)) {
        let fences = text.lines().filter_map(|line| {
            let comment = line.trim_start().strip_prefix("//")?;
            comment.strip_prefix(['/', '!'])?.trim().strip_prefix("```")
        });
        for language in fences.step_by(2) {
            assert_eq!(language, "text", "{name}: write the example as a test");
        }
    }
}

#[test]
fn every_file_has_a_module_comment() {
    let silent: Vec<String> = files()
        .into_iter()
        .filter(|(name, text)| is_rust(name) && !text.starts_with("//!"))
        .map(|(name, _)| name)
        .collect();
    assert!(silent.is_empty(), "these open without `//!`: {silent:?}");
}

/// A test file that no `mod` declares is never compiled, so its tests would silently not run.
#[test]
fn every_file_is_compiled() {
    let files = files();
    // Crate roots are found by Cargo or named in a manifest.
    let is_root = |name: &str, stem: &str| {
        let mut manifests = files
            .iter()
            .filter(|(path, _)| path.ends_with("Cargo.toml"));
        ["main", "lib", "mod"].contains(&stem)
            || manifests.any(|(path, text)| {
                let inside = name.strip_prefix(path.trim_end_matches("Cargo.toml"));
                inside.is_some_and(|inside| {
                    let alone = inside.matches('/').count() == 1;
                    alone && (inside.starts_with("tests/") || inside.starts_with("examples/"))
                        || inside == "build.rs"
                        || text.contains(&format!("path = \"{inside}\""))
                })
            })
    };
    let stray = files.iter().filter(|(name, _)| {
        let path = Path::new(name);
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        let (Some(stem), Some(place)) = (stem, path.parent()) else {
            return false;
        };
        let ways = [format!("mod {stem};"), format!("{stem}.rs\"]")];
        let declares = |(other, text): &(String, String)| {
            let beside = Path::new(other).parent();
            let near = beside == Some(place) || beside == place.parent();
            near && ways.iter().any(|way| text.contains(way))
        };
        is_rust(name) && !is_root(name, stem) && !files.iter().any(declares)
    });
    let stray: Vec<&String> = stray.map(|(name, _)| name).collect();
    assert!(stray.is_empty(), "no `mod` names these: {stray:?}");
}

#[test]
fn no_todo_or_unimplemented_macros() {
    // Concatenated, so that this file does not match itself.
    let macros = [["todo", "!("].concat(), ["unimplemented", "!("].concat()];
    let left: Vec<String> = files()
        .into_iter()
        .filter(|(name, text)| is_rust(name) && macros.iter().any(|word| text.contains(word)))
        .map(|(name, _)| name)
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn no_file_has_machine_specific_paths() {
    let places = ["home", "root", "work"].map(|place| format!("/{place}/"));
    let mut found = Vec::new();
    for (name, text) in files() {
        for (number, line) in text.lines().enumerate() {
            // Ignore matches inside a relative path or a URL.
            let absolute = places.iter().any(|place| {
                line.match_indices(place.as_str()).any(|(at, _)| {
                    !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '.' || c == '}')
                })
            });
            if absolute {
                found.push(format!("{name}:{}: {line}", number + 1));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn every_rfc_that_is_cited_is_in_the_table() {
    let table = fs::read_to_string(root().join("docs/rfcs.md")).expect("docs/rfcs.md");
    let listed = rfcs(&table);
    let mut unknown: BTreeMap<u32, String> = BTreeMap::new();
    for (name, text) in files() {
        if !(is_rust(&name) || name.ends_with(".proto")) || name.ends_with("tidy.rs") {
            continue;
        }
        for rfc in rfcs(&text) {
            if !listed.contains(&rfc) {
                unknown.entry(rfc).or_insert_with(|| name.clone());
            }
        }
    }
    assert!(unknown.is_empty(), "not in docs/rfcs.md: {unknown:?}");
}

/// Returns the RFC numbers cited in `text`.
fn rfcs(text: &str) -> BTreeSet<u32> {
    text.match_indices("RFC ")
        .filter_map(|(at, word)| {
            let rest = &text[at + word.len()..];
            let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
            rest[..digits].parse().ok()
        })
        .collect()
}
