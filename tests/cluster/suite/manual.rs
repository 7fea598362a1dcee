//! Runs, verbatim, the manual's Kubernetes commands that no other test covers.

use anyhow::{Context, ensure};
use harness::kubernetes::repo_root;
use harness::wait::hang_timeout;

use crate::readme::{manual_shell_block, section};
use crate::relay::Relay;
use crate::terminal::TempDirShell;

/// The manual's shell blocks to run, as (page, section, block index). The queries of
/// `docs/operations/kubernetes.md` are tested in `administrator.rs`, and the uninstall commands in
/// `uninstall.rs`.
const MANUAL_SHELL_BLOCKS: [(&str, &str, usize); 7] = [
    ("docs/guides/hostname.md", "\n## If no hostname is set\n", 0),
    ("docs/operations/uninstall.md", "\n## Check progress\n", 0),
    (
        "docs/operations/upgrade.md",
        "\n## Set `clientAddress`\n",
        0,
    ),
    (
        "docs/operations/upgrade.md",
        "\n## Set `clientAddress`\n",
        1,
    ),
    (
        "docs/operations/upgrade.md",
        "\n## Set `clientAddress`\n",
        2,
    ),
    ("docs/operations/scale.md", "\n## Pools\n", 0),
    (
        "docs/operations/kubernetes.md",
        "\n## Change the image\n",
        0,
    ),
];

/// The example domain of the conditions reference page.
const EXAMPLE_DOMAIN_MANIFEST: &str = "
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: example-com, namespace: mail}
spec: {domain: example.com, inbound: {targets: [{host: mx.example.com}]}}
";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn manual_commands_succeed() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        for (page, section, number) in MANUAL_SHELL_BLOCKS {
            let lines = manual_shell_block(page, section, number)?;
            // Skip the command that scales the queue pool. `scale.rs` tests it and waits for the
            // scaling to finish.
            let lines = lines
                .lines()
                .filter(|line| !line.contains("scale queuepool"));
            let lines: Vec<_> = lines.collect();
            let output = cluster.run_shell(&lines.join("\n"));
            output.with_context(|| format!("{page},{section}"))?;
        }
        // Run the uninstall commands as server-side dry runs, because other tests still need the
        // relay.
        let dry = "kubectl() { command kubectl \"$@\" --dry-run=server; }";
        let remove = manual_shell_block(
            "docs/operations/uninstall.md",
            "\n## If the operator is already gone\n",
            0,
        )?;
        cluster.run_shell(&format!("{dry}\n{remove}"))?;
        let page = std::fs::read_to_string(repo_root().join("docs/operations/uninstall.md"))?;
        for command in page.split('`').filter(|span| span.starts_with("kubectl ")) {
            let guard = if command.contains(" get ") { "" } else { dry };
            cluster.run_shell(&format!("{guard}\n{command}"))?;
        }
        cluster.kubectl_apply(EXAMPLE_DOMAIN_MANIFEST)?;
        cluster.run_shell(&manual_shell_block("docs/reference/conditions.md", "", 0)?)?;
        relay.kubectl(&["delete", "relaydomain", "example-com"])?;
        relay.wait_for_replicas("edgepool", 4)?;
        let stated = relay.get_jsonpath("edgepool/postroad", "{.spec.clientAddress}")?;
        ensure!(stated == "Connection", "{stated}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn keys_are_diagnosed_rotated_and_revoked_as_the_manual_says() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let page = "docs/guides/dkim-keys.md";
        let step = |number| manual_shell_block(page, "\n## Automatic keys on Kubernetes\n", number);
        let label = "postroad.dev/relay-domain=example-com";
        let secrets = || relay.kubectl(&["get", "secrets", "-l", label, "-o", "name"]);
        relay.kubectl(&["delete", "secrets", "-l", label])?;
        cluster.run_shell(&crate::readme::install_step_commands(1)?)?;
        relay.poll_until_ok(
            "the records are shown, and reported as unpublished",
            hang_timeout(),
            || {
                let records = cluster.run_shell(&step(0)?)?;
                ensure!(records.matches("\tv=DKIM1").count() == 2, "{records}");
                let output = cluster.run_shell(&section(
                    "docs/operations/troubleshooting-kubernetes.md",
                    "Find the condition",
                )?)?;
                ensure!(output.contains("DKIMReady=False"), "{output}");
                Ok(())
            },
        )?;
        let logs = cluster.run_shell(&section(
            "docs/operations/troubleshooting-kubernetes.md",
            "Pods and logs",
        )?)?;
        for prefix in ["[pod/postroad-queue", "[pod/postroad-operator"] {
            ensure!(logs.contains(prefix), "{logs}");
        }

        let old = secrets()?;
        cluster.run_shell(&step(1)?)?;
        // A key and its Secret have the same name.
        let key = relay.poll_until_ok("a new key exists", hang_timeout(), || {
            let keys = relay.kubectl(&["get", "dkimkeys", "-l", label, "-o", "name"])?;
            let mut names = keys.lines().filter_map(|key| key.rsplit('/').next());
            let new = names.find(|name| !old.contains(*name));
            new.map(str::to_owned).context("only the old keys exist")
        })?;
        cluster.run_shell(&step(2)?.replace("KEY", &key))?;
        relay.poll_until_ok("the revoked private key is deleted", hang_timeout(), || {
            let left = secrets()?;
            ensure!(!left.lines().any(|name| name.ends_with(&key)), "{left}");
            Ok(())
        })?;
        relay.kubectl(&["delete", "relaydomain", "example-com"])?;

        let terminal = TempDirShell::open(cluster, &[])?;
        for number in 0..2 {
            terminal.run(&manual_shell_block(page, "\n## Create a key\n", number)?)?;
        }
        relay
            .kubectl(&["delete", "secret", "shop-rsa", "shop-ed25519"])
            .map(drop)
    });
}
