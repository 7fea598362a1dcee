//! Automated checks of the manual: links, the table of pages and documented versions.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent()
        .expect("the package lies in the workspace")
        .into()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the top-level Markdown files and every page under `docs`.
fn pages() -> Vec<PathBuf> {
    let mut pages = vec![
        root().join("README.md"),
        root().join("ARCHITECTURE.md"),
        root().join("CONTRIBUTING.md"),
        root().join("SECURITY.md"),
        root().join("tests/README.md"),
    ];
    for directory in ["docs", "docs/reference"] {
        let entries = fs::read_dir(root().join(directory)).expect("the manual is there");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        pages.extend(paths.filter(|path| path.extension().is_some_and(|ending| ending == "md")));
    }
    pages
}

/// Returns the lines outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut example = false;
    page.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        example ^= fence;
        !example && !fence
    })
}

/// Returns a page's link targets, excluding external ones.
fn links(page: &str) -> Vec<String> {
    let ends = prose(page).flat_map(|line| line.split("](").skip(1));
    let targets = ends.filter_map(|rest| rest.split_once(')').map(|(target, _)| target.to_owned()));
    targets.filter(|target| !target.contains("://")).collect()
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings = prose(page).filter(|line| line.starts_with('#'));
    let text = headings.map(|line| line.trim_start_matches('#').trim().to_lowercase());
    let name = |text: String| -> String {
        let kept = text
            .chars()
            .filter(|c| c.is_alphanumeric() || "-_ ".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    text.map(name).collect()
}

#[test]
fn no_links_are_broken() {
    let mut lost = Vec::new();
    for page in pages() {
        for link in links(&read(&page)) {
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = match path {
                "" => page.clone(),
                path => page
                    .parent()
                    .expect("a page lies in a directory")
                    .join(path),
            };
            let found =
                target.exists() && (anchor.is_empty() || anchors(&read(&target)).contains(anchor));
            if !found {
                lost.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(lost.is_empty(), "{}", lost.join("\n"));
}

#[test]
fn the_readme_names_every_page() {
    let links: BTreeSet<PathBuf> = links(&read(&root().join("README.md")))
        .iter()
        .map(|link| root().join(link.split('#').next().unwrap_or_default()))
        .collect();
    let pages = pages()
        .into_iter()
        .filter(|page| page.starts_with(root().join("docs")));
    let missing: Vec<PathBuf> = pages.filter(|page| !links.contains(page)).collect();
    assert!(missing.is_empty(), "not in the README's table: {missing:?}");
}

#[test]
fn troubleshooting_covers_exactly_the_condition_types() {
    let first_cells = |text: &str| -> BTreeSet<String> {
        let cells = text
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
        cells.map(|(name, _)| name.to_owned()).collect()
    };
    // Read the condition types from the reference page, which is generated from the operator's
    // table.
    let reference = read(&root().join("docs/reference/conditions.md"));
    let (types, _) = reference.split_once("\n## Reasons\n").unwrap();
    let types = first_cells(types);
    assert!(types.contains("Ready"), "{types:?}");
    let covered = first_cells(&read(&root().join("docs/troubleshooting.md")));
    let wrong: Vec<_> = types.symmetric_difference(&covered).collect();
    assert!(
        wrong.is_empty(),
        "add or remove these rows in docs/troubleshooting.md: {wrong:?}"
    );
}

/// Each storage format's source file, the text before its version number, and its name in
/// `docs/formats.md`.
const FORMATS: [(&str, &str, &str); 6] = [
    (
        "crates/queue/wal/src/record.rs",
        "const VERSION: u16 = ",
        "log records",
    ),
    (
        "crates/queue/replica/src/state/codec.rs",
        "const ROW_VERSION: u8 = ",
        "rows",
    ),
    (
        "crates/queue/node/src/identity/file.rs",
        "store identity, version ",
        "identity",
    ),
    (
        "crates/queue/replica/src/wire/snapshot.rs",
        "const FORMAT: u32 = ",
        "snapshots",
    ),
    (
        "crates/queue/state/src/version.rs",
        "const NEWEST: u32 = ",
        "state machine",
    ),
    (
        "crates/deliver/delivery/src/outcome/journal/mod.rs",
        r"postroad-sent\x00\x00\x0",
        "journal",
    ),
];

#[test]
fn formats_page_matches_versions_in_code() {
    let page = read(&root().join("docs/formats.md"));
    for (file, before, name) in FORMATS {
        let source = read(&root().join(file));
        let (_, rest) = source
            .split_once(before)
            .unwrap_or_else(|| panic!("{file} has no {before:?}"));
        let version: String = rest.chars().take_while(char::is_ascii_digit).collect();
        let row = format!("| {name} | {version} |");
        assert!(
            page.contains(&row),
            "docs/formats.md has no row `{row}`; say there what is new, and what an older program does"
        );
    }
}
