//! Checks that every YAML snippet in the manual is valid when combined with the README's example
//! config.
#![allow(clippy::disallowed_methods, reason = "the test reads the manual")]

use std::fs;
use std::path::Path;

/// First lines of snippets that configure other programs.
const NON_POSTROAD_SNIPPET_PREFIXES: &[&str] = &[
    "apiVersion: v1",
    "transport_socket:",
    "global:",
    "volumes:",
    "dns:\n  zones:",
    "certManager:",
    "edge:\n  spec:",
];

/// YAML of the RelayDomain that the manual's SubmissionAccount snippets send from.
const ACCOUNT_SENDER_DOMAIN_YAML: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
    metadata: {name: shop, namespace: team-a}\nspec: {domain: shop.example, outbound: {}}\n";

/// Wraps a YAML fragment in the resource that it belongs to.
fn wrap_in_resource(fragment: &str) -> String {
    let head = "apiVersion: postroad.dev/v1alpha1\nmetadata: {name: snippet}";
    let nested = fragment.replace('\n', "\n    ");
    match fragment.split(':').next().unwrap_or_default() {
        "apiVersion" => fragment.to_owned(),
        "kind" => format!("{head}\n{fragment}"),
        "spec" if fragment.contains("\n  domain:") => {
            format!("{head}\nkind: RelayDomain\n{fragment}")
        }
        "spec" => format!("{head}\nkind: RelayCluster\n{fragment}"),
        "service" => format!("{head}\nkind: EdgePool\nspec:\n    {nested}"),
        "smartHost" => format!("{head}\nkind: DeliveryPool\nspec:\n  egress:\n    {nested}"),
        _ => panic!("say in this test what the snippet is part of:\n{fragment}"),
    }
}

fn split_yaml_documents(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n---\n")
}

#[test]
fn each_snippet_can_be_added_to_the_example() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let files = |dir: &str| {
        fs::read_dir(root.join(dir))
            .unwrap()
            .map(|one| one.unwrap().path())
    };
    let example: Vec<String> = files("docs/examples/relay")
        .map(|path| read(&path))
        .collect();
    let folders = ["getting-started", "guides", "operations", "design"];
    let pages = folders
        .iter()
        .flat_map(|folder| files(&format!("docs/{folder}")));
    let (mut checked, mut failures) = (0, Vec::new());
    for page in pages.chain([root.join("README.md")]) {
        for block in read(&page).split("```yaml\n").skip(1) {
            let block = block.split("```").next().unwrap();
            let ours = split_yaml_documents(block).filter(|one| {
                !NON_POSTROAD_SNIPPET_PREFIXES
                    .iter()
                    .any(|line| one.starts_with(line))
            });
            let mut all: Vec<String> = ours.map(wrap_in_resource).collect();
            checked += all.len();
            let has = |kind: &str| all.iter().any(|one| one.contains(kind));
            // A config directory may have only one EdgePool, so drop the example's EdgePool if the
            // snippet has one.
            let (has_pool, has_account) = (has("kind: EdgePool"), has("kind: SubmissionAccount"));
            let kept = example.iter().flat_map(|file| split_yaml_documents(file));
            let kept = kept.filter(|one| !(has_pool && one.contains("kind: EdgePool")));
            all.extend(
                kept.chain(has_account.then_some(ACCOUNT_SENDER_DOMAIN_YAML))
                    .map(str::to_owned),
            );
            if let Err(problems) =
                resource::compile_files_to_catalog(vec![("all.yaml".into(), all.join("\n---\n"))])
            {
                failures.push(format!("{}:\n{block}{problems}", page.display()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    assert!(checked > 20, "only {checked} snippets were found");
}
