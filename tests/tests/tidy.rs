//! Repository rules that the compiler does not check: crate dependencies, file layout and cited
//! RFCs.

#[path = "tidy/graph.rs"]
mod graph;
#[path = "tidy/imports.rs"]
mod imports;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package lies in the workspace")
        .into()
}

/// Returns the path and content of every tracked or unignored text file.
fn repo_text_files() -> Vec<(String, String)> {
    let out = Command::new("git")
        .args([
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
            "-z",
        ])
        .current_dir(repo_root())
        .output()
        .expect("git lists the files of the tree");
    assert!(out.status.success(), "{out:?}");
    let names = String::from_utf8(out.stdout).expect("names of files are UTF-8");
    names
        .split_terminator('\0')
        .filter_map(|name| {
            Some((
                name.into(),
                fs::read_to_string(repo_root().join(name)).ok()?,
            ))
        })
        .collect()
}

fn is_handwritten_rust_file(name: &str) -> bool {
    name.ends_with(".rs") && !name.contains("/src/gen/")
}

/// Doctests are turned off in every manifest, so a Rust example would never be compiled.
#[test]
fn doc_comments_have_no_rust_examples() {
    for (name, text) in repo_text_files()
        .into_iter()
        .filter(|(name, _)| is_handwritten_rust_file(name))
    {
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
    let silent: Vec<String> = repo_text_files()
        .into_iter()
        .filter(|(name, text)| is_handwritten_rust_file(name) && !text.starts_with("//!"))
        .map(|(name, _)| name)
        .collect();
    assert!(silent.is_empty(), "these open without `//!`: {silent:?}");
}

/// A test file that no `mod` declares is never compiled, so its tests would silently not run.
#[test]
fn every_file_is_compiled() {
    let files = repo_text_files();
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
    let mut texts_by_directory = HashMap::<_, Vec<_>>::new();
    for (name, text) in &files {
        let texts = texts_by_directory.entry(Path::new(name).parent());
        texts.or_default().push(text);
    }
    let stray = files.iter().filter(|(name, _)| {
        let path = Path::new(name);
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        let (Some(stem), Some(place)) = (stem, path.parent()) else {
            return false;
        };
        let ways = [format!("mod {stem};"), format!("{stem}.rs\"]")];
        let mut near = [Some(place), place.parent()]
            .into_iter()
            .filter_map(|directory| texts_by_directory.get(&directory))
            .flatten();
        is_handwritten_rust_file(name)
            && !near.any(|text| ways.iter().any(|way| text.contains(way)))
            && !is_root(name, stem)
    });
    let stray: Vec<&String> = stray.map(|(name, _)| name).collect();
    assert!(stray.is_empty(), "no `mod` names these: {stray:?}");
}

#[test]
fn no_todo_or_unimplemented_macros() {
    // Concatenated, so that this file does not match itself.
    let macros = [["todo", "!("].concat(), ["unimplemented", "!("].concat()];
    let left: Vec<String> = repo_text_files()
        .into_iter()
        .filter(|(name, text)| {
            is_handwritten_rust_file(name) && macros.iter().any(|word| text.contains(word))
        })
        .map(|(name, _)| name)
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn no_file_has_machine_specific_paths() {
    let places = ["home", "root", "work"].map(|place| format!("/{place}/"));
    let mut found = Vec::new();
    for (name, text) in repo_text_files() {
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
    let table =
        fs::read_to_string(repo_root().join("docs/design/rfcs.md")).expect("docs/design/rfcs.md");
    let listed = cited_rfc_numbers(&table);
    let mut unknown: BTreeMap<u32, String> = BTreeMap::new();
    for (name, text) in repo_text_files() {
        if !(is_handwritten_rust_file(&name) || name.ends_with(".proto"))
            || name.ends_with("tidy.rs")
        {
            continue;
        }
        for rfc in cited_rfc_numbers(&text) {
            if !listed.contains(&rfc) {
                unknown.entry(rfc).or_insert_with(|| name.clone());
            }
        }
    }
    assert!(
        unknown.is_empty(),
        "not in docs/design/rfcs.md: {unknown:?}"
    );
}

/// Returns the RFC numbers cited in `text`.
fn cited_rfc_numbers(text: &str) -> BTreeSet<u32> {
    text.match_indices("RFC ")
        .filter_map(|(at, word)| {
            let rest = &text[at + word.len()..];
            let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
            rest[..digits].parse().ok()
        })
        .collect()
}
