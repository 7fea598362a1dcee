//! Tests `kubectl postroad` against a real API server: the documented commands, role permissions
//! and the support bundle.

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::kubernetes::HOST;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::readme::shell_block;
use crate::relay::{OPERATOR_NAMESPACE, Relay, SHORT_TIMEOUT};
use crate::{smtp, traffic};

const PAGE: &str = "docs/kubectl.md";
const SUPPORT: &str = "system:serviceaccount:mail:support";
const SENDER: &str = "quentin@sender.test";
const RECIPIENT: &str = "rosalind@plugin.test";
/// Flag that selects the kubeconfig of a user who has only a token.
pub const AS_SUPPORT: &str = "--kubeconfig support.conf";
/// A withdrawn role must stop working within this time.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A home directory with the plugin installed.
pub struct Workstation<'a> {
    pub relay: &'a Relay<'a>,
    pub home: TempDir,
}

impl Workstation<'_> {
    pub fn shell(&self, lines: &str) -> Result<String> {
        let test = std::env::current_exe()?;
        let programs = test.ancestors().nth(2).context("a test lies in `deps`")?;
        let (home, programs) = (self.home.path().display(), programs.display());
        let setup = format!("export HOME={home} PATH={home}/.local/bin:{programs}:$PATH; cd");
        self.relay.cluster.shell(&format!("{setup}\n{lines}"))
    }

    pub fn run_section(&self, name: &str) -> Result<String> {
        self.shell(&shell_block(PAGE, &format!("\n## {name}\n"), 0)?)
    }

    /// Runs a `kubectl postroad queue` subcommand on the test message, selected by its recipient.
    fn run_queue_command(&self, command: &str, flags: &str) -> Result<String> {
        self.shell(&format!(
            "kubectl postroad queue {command} --recipient {RECIPIENT} -o json {flags}"
        ))
    }

    fn expect_denied(&self, command: &str, flags: &str, reason: &str) -> Result<()> {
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
        self.shell(&format!(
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
        let relay = Relay::ready(cluster)?;
        let station = Workstation {
            relay: &relay,
            home: tempfile::tempdir()?,
        };
        station.run_section("Install")?;
        station.clean_up()?;
        // Run the manual's commands as the cluster administrator, who authenticates with a client
        // certificate.
        let output = station.run_section("Commands")?;
        ensure!(
            output.contains("LEADS") && output.contains("WRITER"),
            "{output}"
        );
        station.run_section("Give access")?;
        station.run_section("An operator for one namespace")?;

        // The next hop's port is closed again, so the message stays in the queue.
        let port = TcpListener::bind((HOST, 0))?.local_addr()?.port();
        traffic::declare_domain(&relay, "plugin", port)?;
        let message = format!("From: {SENDER}\r\nSubject: waits\r\n\r\nHello.");
        let reply = smtp::send(relay.edge_address()?, SENDER, RECIPIENT, &message)?;
        ensure!(reply.starts_with("250"), "{reply}");

        let outcome = check_roles(&station).and_then(|()| check_bundle(&station, &reply));
        outcome.and(station.clean_up())
    });
}

fn check_roles(station: &Workstation<'_>) -> Result<()> {
    let relay = station.relay;
    let lacks = |verb: &str| format!("{SUPPORT:?} cannot {verb} relayclusters.postroad.dev");
    station.write_kubeconfig()?;
    station.expect_denied("hold", AS_SUPPORT, &lacks("update"))?;
    relay.until("the viewer sees the message wait", SHORT_TIMEOUT, || {
        let seen = station.run_queue_command("list --state Waiting", AS_SUPPORT)?;
        ensure!(seen.contains(SENDER), "{seen}");
        Ok(())
    })?;
    for command in ["trace --to", "log --since 1h --to", "report --domain"] {
        relay.until("the viewer reads the history", SHORT_TIMEOUT, || {
            let seen = station.shell(&format!(
                "kubectl postroad {command} @plugin.test {AS_SUPPORT}"
            ))?;
            ensure!(seen.contains("plugin.test"), "{seen}");
            Ok(())
        })?;
    }
    station.expect_denied("list -n default", AS_SUPPORT, &lacks("get"))?;
    station.expect_denied(
        "list",
        "-n mail --token wrong",
        "does not accept your token",
    )?;
    station.expect_denied("list", "-n mail --relay other", "has no relay other")?;

    station.shell(
        "kubectl -n mail create rolebinding support-acts --clusterrole=postroad-operator-queue-admin --serviceaccount=mail:support",
    )?;
    relay.until("the hold has the user's name", SHORT_TIMEOUT, || {
        station.run_queue_command("hold", AS_SUPPORT)?;
        let seen = station.run_queue_command("list", AS_SUPPORT)?;
        ensure!(seen.contains(&format!("held by {SUPPORT}")), "{seen}");
        Ok(())
    })?;

    relay.kubectl(&["delete", "rolebinding", "support", "support-acts"])?;
    let start = Instant::now();
    relay.until("the withdrawn role is refused", REVOCATION_TIMEOUT, || {
        station.expect_denied("list", AS_SUPPORT, &lacks("get"))
    })?;
    eprintln!("a withdrawn role was refused after {:?}", start.elapsed());

    station.shell(&format!(
        "kubectl -n {OPERATOR_NAMESPACE} delete rolebinding support"
    ))?;
    relay.until("a user without any role is refused", SHORT_TIMEOUT, || {
        station.expect_denied("list", AS_SUPPORT, "cannot list resource \"pods\"")
    })
}

fn check_bundle(station: &Workstation<'_>, reply: &str) -> Result<()> {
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
    station.shell("postroad pki init --cluster pasted --out pasted")?;
    let key = fs::read_to_string(station.home.path().join("pasted/ca.key"))?;
    relay.kubectl(&[
        "annotate",
        "relaydomain/plugin",
        &format!("postroad.dev/note={key}"),
    ])?;

    station.run_section("A bundle for a bug report")?;
    let all = station.shell("find postroad-bundle -type f -exec cat {} +")?;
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
