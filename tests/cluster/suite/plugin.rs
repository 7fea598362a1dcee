//! Tests `kubectl postroad` against a real API server: the documented commands, role permissions
//! and the support bundle.

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::kubernetes::TEST_HOST_IP;
use harness::wait::{check_time_limit, hang_timeout};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::readme::manual_shell_block;
use crate::relay::{OPERATOR_NAMESPACE, Relay};
use crate::{smtp, traffic};

const MANUAL_PAGE: &str = "docs/operations/kubectl.md";
const SUPPORT_USERNAME: &str = "system:serviceaccount:mail:support";
const SENDER: &str = "quentin@sender.test";
const RECIPIENT: &str = "rosalind@plugin.test";
/// Flag that selects the kubeconfig of a user who has only a token.
pub const SUPPORT_KUBECONFIG_FLAG: &str = "--kubeconfig support.conf";
/// A withdrawn role must stop working within this time.
const ROLE_REVOCATION_TIME_LIMIT: Duration = Duration::from_secs(60);

/// A simulated kubectl user's environment: a temporary home directory in which the `kubectl
/// postroad` plugin is installed.
pub struct KubectlUserEnv<'a> {
    pub relay: &'a Relay<'a>,
    pub home: TempDir,
}

impl KubectlUserEnv<'_> {
    pub fn run_shell(&self, lines: &str) -> Result<String> {
        let test = std::env::current_exe()?;
        let programs = test.ancestors().nth(2).context("a test lies in `deps`")?;
        let (home, programs) = (self.home.path().display(), programs.display());
        let setup = format!("export HOME={home} PATH={home}/.local/bin:{programs}:$PATH; cd");
        self.relay.cluster.run_shell(&format!("{setup}\n{lines}"))
    }

    pub fn run_manual_section(&self, name: &str) -> Result<String> {
        self.run_shell(&manual_shell_block(
            MANUAL_PAGE,
            &format!("\n## {name}\n"),
            0,
        )?)
    }

    /// Runs a `kubectl postroad queue` subcommand on the test message, selected by its recipient.
    fn run_queue_command(&self, command: &str, flags: &str) -> Result<String> {
        self.run_shell(&format!(
            "kubectl postroad queue {command} --recipient {RECIPIENT} -o json {flags}"
        ))
    }

    fn expect_queue_command_denied(&self, command: &str, flags: &str, reason: &str) -> Result<()> {
        match self.run_queue_command(command, flags) {
            Ok(output) => bail!("{command} was allowed: {output}"),
            Err(error) if error.to_string().contains(reason) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub fn write_kubeconfig(&self) -> Result<()> {
        let view = ["config", "view", "--minify", "--flatten", "-o", "json"];
        let mut config: Value = serde_json::from_str(&self.relay.kubectl(&view)?)?;
        let token = self.relay.kubectl(&["create", "token", "support"])?;
        config["users"][0]["user"] = json!({"token": token});
        config["contexts"][0]["context"]["namespace"] = json!("mail");
        Ok(fs::write(
            self.home.path().join("support.conf"),
            config.to_string(),
        )?)
    }

    pub fn clean_up(&self) -> Result<()> {
        self.run_shell(&format!(
            "kubectl -n mail delete --ignore-not-found serviceaccount/support rolebinding/support rolebinding/support-acts
             kubectl -n {OPERATOR_NAMESPACE} delete --ignore-not-found rolebinding/support clusterrolebinding/postroad-operator-auth-delegator"
        ))?;
        self.run_queue_command("drop --yes", "-n mail").map(drop)
    }
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn kubectl_plugin_enforces_rbac_and_redacts_bundle() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let station = KubectlUserEnv {
            relay: &relay,
            home: tempfile::tempdir()?,
        };
        station.run_manual_section("Install")?;
        station.clean_up()?;
        // Run the manual's commands as the cluster administrator, who authenticates with a client
        // certificate.
        let output = station.run_manual_section("Commands")?;
        ensure!(
            output.contains("LEADS") && output.contains("WRITER"),
            "{output}"
        );
        station.run_manual_section("Give access")?;
        station.run_manual_section("With a single-namespace operator")?;

        // Pick a free port and close it again. Nothing listens at this next hop, so the message
        // stays in the queue.
        let port = TcpListener::bind((TEST_HOST_IP, 0))?.local_addr()?.port();
        traffic::create_relay_domain(&relay, "plugin", port)?;
        let message = format!("From: {SENDER}\r\nSubject: waits\r\n\r\nHello.");
        let reply = smtp::send_message(relay.edge_address()?, SENDER, RECIPIENT, &message)?;
        ensure!(reply.starts_with("250"), "{reply}");

        let outcome =
            check_role_permissions(&station).and_then(|()| check_support_bundle(&station, &reply));
        outcome.and(station.clean_up())
    });
}

fn check_role_permissions(station: &KubectlUserEnv<'_>) -> Result<()> {
    let relay = station.relay;
    let lacks =
        |verb: &str| format!("{SUPPORT_USERNAME:?} cannot {verb} relayclusters.postroad.dev");
    station.write_kubeconfig()?;
    station.expect_queue_command_denied("hold", SUPPORT_KUBECONFIG_FLAG, &lacks("update"))?;
    relay.poll_until_ok("the viewer sees the message wait", hang_timeout(), || {
        let seen = station.run_queue_command("list --state Waiting", SUPPORT_KUBECONFIG_FLAG)?;
        ensure!(seen.contains(SENDER), "{seen}");
        Ok(())
    })?;
    for command in ["trace --to", "log --since 1h --to", "report --domain"] {
        relay.poll_until_ok("the viewer reads the history", hang_timeout(), || {
            let seen = station.run_shell(&format!(
                "kubectl postroad {command} @plugin.test {SUPPORT_KUBECONFIG_FLAG}"
            ))?;
            ensure!(seen.contains("plugin.test"), "{seen}");
            Ok(())
        })?;
    }
    station.expect_queue_command_denied(
        "list -n default",
        SUPPORT_KUBECONFIG_FLAG,
        &lacks("get"),
    )?;
    station.expect_queue_command_denied("list", "-n mail --token wrong", "rejected your token")?;
    station.expect_queue_command_denied(
        "list",
        "-n mail --relay other",
        "relay other not found",
    )?;

    station.run_shell(
        "kubectl -n mail create rolebinding support-acts --clusterrole=postroad-operator-queue-admin --serviceaccount=mail:support",
    )?;
    relay.poll_until_ok("the hold has the user's name", hang_timeout(), || {
        station.run_queue_command("hold", SUPPORT_KUBECONFIG_FLAG)?;
        let seen = station.run_queue_command("list", SUPPORT_KUBECONFIG_FLAG)?;
        ensure!(
            seen.contains(&format!("held by {SUPPORT_USERNAME}")),
            "{seen}"
        );
        Ok(())
    })?;

    relay.kubectl(&["delete", "rolebinding", "support", "support-acts"])?;
    let start = Instant::now();
    relay.poll_until_ok("the withdrawn role is refused", hang_timeout(), || {
        station.expect_queue_command_denied("list", SUPPORT_KUBECONFIG_FLAG, &lacks("get"))
    })?;
    check_time_limit(
        "refusing a withdrawn role",
        start.elapsed(),
        ROLE_REVOCATION_TIME_LIMIT,
    )?;

    station.run_shell(&format!(
        "kubectl -n {OPERATOR_NAMESPACE} delete rolebinding support"
    ))?;
    relay.poll_until_ok("a user without any role is refused", hang_timeout(), || {
        station.expect_queue_command_denied(
            "list",
            SUPPORT_KUBECONFIG_FLAG,
            "cannot list resource \"pods\"",
        )
    })
}

fn check_support_bundle(station: &KubectlUserEnv<'_>, reply: &str) -> Result<()> {
    let relay = station.relay;
    let logs = relay.kubectl(&[
        "logs",
        "-l",
        "app.kubernetes.io/component=edge",
        "--tail=-1",
    ])?;
    ensure!(
        logs.contains(RECIPIENT),
        "the logs have no address to remove"
    );
    // Simulate a private key pasted into an object that the bundle collects.
    station.run_shell("postroad pki init --cluster pasted --out pasted")?;
    let key = fs::read_to_string(station.home.path().join("pasted/ca.key"))?;
    relay.kubectl(&[
        "annotate",
        "relaydomain/plugin",
        &format!("postroad.dev/note={key}"),
    ])?;

    station.run_manual_section("Create a support bundle")?;
    let all = station.run_shell("find postroad-bundle -type f -exec cat {} +")?;
    let id = reply.rsplit(' ').next().unwrap_or(reply);
    for wanted in [
        id,
        "durable_applied",
        "postroad.dev/note",
        "a user requested a change",
    ] {
        ensure!(all.contains(wanted), "the bundle lacks {wanted:?}");
    }
    let key = key.lines().filter(|line| !line.starts_with('-'));
    for private in key.chain(["quentin", "rosalind", "\"kind\": \"Secret\""]) {
        ensure!(!all.contains(private), "the bundle has {private:?}");
    }
    let address = all
        .lines()
        .find(|line| line.replace("@sha256:", "").contains('@'));
    ensure!(address.is_none(), "{address:?}");
    Ok(())
}
