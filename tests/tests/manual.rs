//! Automated checks of the manual: links, the table of pages and documented versions.

use std::collections::{BTreeMap, BTreeSet};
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
    // The reference is generated from the operator's table.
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
fn the_page_of_formats_has_the_versions_of_the_code() {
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

const PROCESSES: &str = "tests/tests/processes/manual.rs";
const WEBHOOKS: &str = "tests/tests/processes/webhooks.rs";
const CLUSTER: &str = "tests/cluster/suite/manual.rs";
const MAINTENANCE: &str = "tests/cluster/suite/maintenance.rs";
const VOLUMES: &str = "tests/cluster/suite/volumes.rs";
const MONITORING: &str = "tests/cluster/suite/monitoring/mod.rs";
const README: &str = "tests/cluster/suite/readme.rs";
const ADMIN: &str = "tests/cluster/suite/administrator.rs";
const PLUGIN: &str = "tests/cluster/suite/plugin.rs";
const RELEASE: &str = "tests/cluster/suite/release.rs";
const SUPPRESS: &str = "crates/postroad/tests/suppress/mod.rs";
const HISTORY: &str = "crates/postroad/tests/history/mod.rs";
const UNINSTALL: &str = "tests/cluster/suite/uninstall.rs";
const IMAGE: &str = "tests/cluster/suite/image.rs";
const BACKUP: &str = "tests/cluster/suite/backup.rs";

/// Page, section, number of command blocks, and the test that runs them.
const RUN: &[(&str, &str, usize, &str)] = &[
    ("README.md", "Run it", 3, PROCESSES),
    ("docs/install.md", "Operator and relay", 1, README),
    ("docs/install.md", "A domain", 1, README),
    ("docs/install.md", "A first message", 1, README),
    ("docs/image.md", "Build", 1, IMAGE),
    ("docs/image.md", "Push", 1, IMAGE),
    ("docs/image.md", "Sign", 1, IMAGE),
    ("docs/image.md", "Verify", 1, IMAGE),
    ("docs/image.md", "Install by digest", 1, IMAGE),
    ("docs/image.md", "OLM bundle", 1, IMAGE),
    ("docs/machines.md", "A container", 1, IMAGE),
    ("docs/backup.md", "Back up", 1, BACKUP),
    ("docs/backup.md", "Restore", 1, BACKUP),
    ("docs/troubleshooting.md", "Find the condition", 1, CLUSTER),
    ("docs/troubleshooting.md", "Pods and logs", 1, CLUSTER),
    (
        "docs/dkim-keys.md",
        "Keys that the operator makes",
        3,
        CLUSTER,
    ),
    (
        "docs/certificates.md",
        "Rotate the CA",
        1,
        "tests/cluster/suite/authority.rs",
    ),
    (
        "docs/certificates.md",
        "When a rotation waits",
        1,
        "tests/cluster/suite/authority.rs",
    ),
    (
        "docs/certificates.md",
        "Use your own CA",
        1,
        "tests/cluster/suite/authority.rs",
    ),
    (
        "docs/certificates.md",
        "Certificates from cert-manager",
        1,
        "tests/cluster/suite/cert_manager.rs",
    ),
    (
        "docs/certificates.md",
        "Without a certificate",
        2,
        "tests/cluster/suite/cert_manager.rs",
    ),
    ("docs/dkim-keys.md", "Make one", 2, CLUSTER),
    ("docs/dkim-keys.md", "Its DNS record", 1, PROCESSES),
    ("docs/dkim-keys.md", "How keys travel", 1, PROCESSES),
    ("docs/did-it-arrive.md", "Did Bob get it?", 1, HISTORY),
    (
        "docs/did-it-arrive.md",
        "What became of this Message-ID?",
        1,
        HISTORY,
    ),
    (
        "docs/did-it-arrive.md",
        "Why is it still waiting?",
        1,
        HISTORY,
    ),
    ("docs/did-it-arrive.md", "What bounced?", 1, HISTORY),
    (
        "docs/did-it-arrive.md",
        "How did the last week go?",
        1,
        HISTORY,
    ),
    ("docs/hostname.md", "Without a name", 1, CLUSTER),
    ("docs/scale.md", "Pools", 1, CLUSTER),
    ("docs/scale.md", "Machines", 1, MAINTENANCE),
    ("docs/scale.md", "Volumes", 1, VOLUMES),
    ("docs/maintenance.md", "Drain a machine", 1, MAINTENANCE),
    ("docs/maintenance.md", "Load balancers", 1, MAINTENANCE),
    ("docs/maintenance.md", "Maintenance windows", 1, MAINTENANCE),
    (
        "docs/maintenance.md",
        "Override the windows",
        1,
        MAINTENANCE,
    ),
    ("docs/kubernetes.md", "Questions to the queue", 2, ADMIN),
    ("docs/kubernetes.md", "Another image", 1, CLUSTER),
    ("docs/kubectl.md", "Install", 1, PLUGIN),
    ("docs/kubectl.md", "Commands", 1, PLUGIN),
    ("docs/kubectl.md", "Give access", 1, PLUGIN),
    (
        "docs/kubectl.md",
        "An operator for one namespace",
        1,
        PLUGIN,
    ),
    ("docs/kubectl.md", "A bundle for a bug report", 1, PLUGIN),
    ("docs/machines.md", "One machine", 1, PROCESSES),
    ("docs/machines.md", "Three machines", 2, PROCESSES),
    ("docs/monitoring.md", "Prometheus", 1, MONITORING),
    ("docs/monitoring.md", "Dashboard", 1, MONITORING),
    ("docs/monitoring.md", "Read a node's metrics", 1, MONITORING),
    ("docs/suppression.md", "Add, list and remove", 1, SUPPRESS),
    ("docs/suppression.md", "Import", 1, SUPPRESS),
    ("docs/suppression.md", "Export", 1, SUPPRESS),
    ("docs/queue-commands.md", "`retry`", 1, PROCESSES),
    ("docs/relay-through-a-provider.md", "Try it", 3, PROCESSES),
    ("docs/send-from-your-application.md", "", 1, PROCESSES),
    ("docs/reference/conditions.md", "", 1, CLUSTER),
    ("docs/tls.md", "Next hops", 1, PROCESSES),
    ("docs/uninstall.md", "In short", 1, UNINSTALL),
    ("docs/uninstall.md", "How to look", 1, CLUSTER),
    ("docs/uninstall.md", "Mail that expires", 1, PROCESSES),
    ("docs/uninstall.md", "No operator runs any more", 1, CLUSTER),
    ("docs/upgrade.md", "On Kubernetes", 5, RELEASE),
    ("docs/upgrade.md", "The stored format", 1, PROCESSES),
    (
        "docs/upgrade.md",
        "From a version without `clientAddress`",
        3,
        CLUSTER,
    ),
    ("docs/webhooks.md", "Declare a sink", 1, WEBHOOKS),
    ("docs/webhooks.md", "Commands", 1, WEBHOOKS),
];

/// Page, section, the number of its blocks, and why no test runs them.
const NOT_RUN: &[(&str, &str, usize, &str)] = &[
    ("README.md", "Test it", 1, "it starts these tests"),
    (
        "docs/performance.md",
        "Failures, size and disks",
        1,
        "long measurements",
    ),
    (
        "docs/relay-through-a-provider.md",
        "Exchange Online",
        1,
        "it needs a Microsoft tenant",
    ),
];

/// Languages of blocks that may hold commands. A block that names no language counts too.
const SHELLS: [&str; 6] = ["", "sh", "bash", "shell", "console", "powershell"];

/// The number of command blocks in each section of a page.
fn command_blocks(page: &str) -> BTreeMap<&str, usize> {
    let mut found = BTreeMap::new();
    let (mut section, mut inside) = ("", false);
    for line in page.lines() {
        if let Some(language) = line.trim().strip_prefix("```") {
            inside = !inside;
            if inside && SHELLS.contains(&language) {
                *found.entry(section).or_insert(0) += 1;
            }
        } else if !inside {
            section = line.strip_prefix("## ").unwrap_or(section);
        }
    }
    found
}

#[test]
fn every_command_block_is_run_or_listed_with_its_reason() {
    for &(page, section, _, test) in RUN {
        let source = read(&root().join(test));
        let named = source.contains(page) && source.contains(section);
        assert!(named, "{test} does not read {page}, {section:?}");
    }
    for page in pages() {
        let name = page.strip_prefix(root()).unwrap().to_str().unwrap();
        if name != "README.md" && !name.starts_with("docs/") {
            continue;
        }
        let rows = RUN.iter().chain(NOT_RUN).filter(|row| row.0 == name);
        let listed: BTreeMap<&str, usize> = rows.map(|row| (row.1, row.2)).collect();
        let text = read(&page);
        assert_eq!(
            command_blocks(&text),
            listed,
            "{name}: run each block in a test and list it in RUN, or give the reason in NOT_RUN"
        );
    }
}
