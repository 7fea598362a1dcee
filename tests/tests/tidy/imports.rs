//! Checks that no import cycle spans two directories of a crate. It follows `crate::` paths between
//! top-level modules, outside tests.

use std::collections::{BTreeMap, BTreeSet};

/// The direct dependencies of each crate or module.
pub type DependencyGraph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the transitive dependencies of `from`.
pub fn reachable_from<'a>(graph: &DependencyGraph<'a>, from: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut open: Vec<&'a str> = graph.get(from).into_iter().flatten().copied().collect();
    while let Some(next) = open.pop() {
        if found.insert(next) {
            open.extend(graph.get(next).into_iter().flatten().copied());
        }
    }
    found
}

/// Returns the first segment of each `crate::` path in a file.
fn imported_top_level_modules(text: &str) -> BTreeSet<&str> {
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    let mut names = BTreeSet::new();
    for (at, prefix) in code.match_indices("crate::") {
        let line = code[..at].rsplit('\n').next().unwrap_or_default();
        if line.trim_start().starts_with("//") {
            continue;
        }
        let rest = &code[at + prefix.len()..];
        let paths: Vec<&str> = match rest.strip_prefix('{') {
            Some(list) => list.split(';').next().unwrap_or(list).split(',').collect(),
            None => vec![rest],
        };
        for path in paths {
            let mut words = path
                .trim_start()
                .split(|c: char| !c.is_alphanumeric() && c != '_');
            names.extend(words.next());
        }
    }
    names
}

/// Returns the pairs of directories under `source` that import each other, directly or through
/// other modules.
fn find_directory_import_cycles(files: &[(String, String)], source: &str) -> Vec<String> {
    let mut graph = DependencyGraph::new();
    let mut folders: BTreeSet<&str> = BTreeSet::new();
    for (name, text) in files {
        let path = name
            .strip_prefix(source)
            .and_then(|path| path.strip_suffix(".rs"));
        let Some(path) = path.filter(|path| !path.contains("tests")) else {
            continue;
        };
        let folder = path.split_once('/').map(|(folder, _)| folder);
        folders.extend(folder);
        graph
            .entry(folder.unwrap_or(path))
            .or_default()
            .extend(imported_top_level_modules(text));
    }
    let mut found = Vec::new();
    for &one in &folders {
        for other in reachable_from(&graph, one) {
            if one < other && folders.contains(other) && reachable_from(&graph, other).contains(one)
            {
                found.push(format!("{source}: {one} <-> {other}"));
            }
        }
    }
    found
}

#[test]
fn no_import_cycle_spans_two_folders() {
    let files = super::repo_text_files();
    let mut found = Vec::new();
    for (name, package) in super::graph::workspace_packages() {
        // Exempt `delivery`, whose directories are stages of a message, not layers: a connection
        // takes items from its next hop, and the next hop starts connections. Test packages are
        // exempt too.
        if name == "delivery" || package.directory.starts_with("tests") {
            continue;
        }
        found.extend(find_directory_import_cycles(
            &files,
            &format!("{}/src/", package.directory),
        ));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn cycle_through_third_module_is_detected() {
    let files = [
        ("src/a/mod.rs", "use crate::{\n    Error, between};"),
        ("src/b/inner.rs", "use crate::a::Thing;"),
        ("src/between.rs", "fn f() { crate::b::g() }"),
    ];
    let mut files = files.map(|(name, text)| (name.to_owned(), text.to_owned()));
    assert_eq!(
        find_directory_import_cycles(&files, "src/"),
        ["src/: a <-> b"]
    );
    files[2].1.insert_str(0, "// ");
    assert!(find_directory_import_cycles(&files, "src/").is_empty());
}
