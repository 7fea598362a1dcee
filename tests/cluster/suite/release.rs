//! Upgrades the first release under load with the manual's commands, rolls back while the storage
//! format is held, then completes the upgrade.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{POSTROAD_IMAGE, repo_root};
use harness::process::{FinalDotVerdict, VerdictFn};
use harness::wait::hang_timeout;
use parking_lot::Mutex;

use crate::readme::manual_shell_block;
use crate::relay::{MAIL_NAMESPACE, OPERATOR_NAMESPACE, Relay};
use crate::traffic::{self, BackgroundMailTraffic};
use crate::upgrade::check_rollout_order;

const MANUAL_PAGE: &str = "docs/operations/upgrade.md";
const KUBERNETES_SECTION_HEADING: &str = "\n## On Kubernetes\n";
/// The image that `tests/first-release-image` builds.
const FIRST_RELEASE_IMAGE: &str = "ghcr.io/postroad/postroad:f4e3126";
/// Longest allowed gap between 250 replies: one or two leader elections.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);
/// Number of messages that are deferred once, so that they stay queued during the upgrade.
const DEFERRED_MESSAGE_COUNT: u64 = 3;

/// The shell blocks of the Kubernetes section of `docs/operations/upgrade.md`, in page order.
#[derive(Clone, Copy, Debug)]
enum UpgradeGuideStep {
    Operator,
    Nodes,
    Hold,
    Back,
    Finish,
}

/// Runs shell commands with the kubectl plugin in `PATH` and `$previous` set to the first release's
/// image, as the upgrade page expects.
fn run_upgrade_shell(relay: &Relay<'_>, lines: &str) -> Result<String> {
    let test = std::env::current_exe()?;
    let programs = test.ancestors().nth(2).context("a test lies in `deps`")?;
    let plugins = tempfile::tempdir()?;
    let path = plugins.path();
    std::os::unix::fs::symlink(programs.join("postroad"), path.join("kubectl-postroad"))?;
    relay.cluster.run_shell(&format!(
        "PATH={path:?}:$PATH previous={FIRST_RELEASE_IMAGE}\n{lines}"
    ))
}

fn run_upgrade_step(relay: &Relay<'_>, step: UpgradeGuideStep) -> Result<String> {
    run_upgrade_shell(
        relay,
        &manual_shell_block(MANUAL_PAGE, KUBERNETES_SECTION_HEADING, step as usize)?,
    )
}

/// Repeats an upgrade step until its output contains `expected`.
fn run_step_until(relay: &Relay<'_>, step: UpgradeGuideStep, expected: &str) -> Result<()> {
    relay.poll_until_ok(
        &format!("the queue says {expected:?}"),
        hang_timeout(),
        || {
            let output = run_upgrade_step(relay, step)?;
            ensure!(output.contains(expected), "{output}");
            Ok(())
        },
    )
}

fn install_first_release(relay: &Relay<'_>) -> Result<()> {
    let script = repo_root().join("tests/first-release-image");
    let release = PathBuf::from(run(&mut Command::new(script))?.trim());
    let kinds = relay.kubectl(&["get", "customresourcedefinitions", "-o", "name"])?;
    ensure!(
        !kinds.contains("postroad.dev"),
        "Postroad was installed in this cluster before; run: tests/cluster/run release::"
    );
    relay.cluster.import_image(&release.join("image.tar"))?;
    relay.create_volumes_and_namespace()?;
    relay.cluster.run_shell(&format!(
        "cd {release:?}
         helm install postroad charts/postroad --namespace postroad-system --create-namespace --set image.tag=f4e3126 --wait
         helm install relay charts/postroad-cluster --namespace mail --set 'cluster.access.networks={{10.0.0.0/8}}'"
    ))?;
    relay.wait_for_image(FIRST_RELEASE_IMAGE)?;
    relay.wait_until_ready()
}

fn defer_first_messages_once() -> VerdictFn {
    let seen = Mutex::new(BTreeSet::new());
    Box::new(move |id| {
        if id < DEFERRED_MESSAGE_COUNT && seen.lock().insert(id) {
            FinalDotVerdict::Defer
        } else {
            FinalDotVerdict::Accept
        }
    })
}

#[test]
#[ignore = "needs a new cluster of tests/cluster/up, and builds the first release once"]
fn first_release_upgrades_and_rolls_back_under_load() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let relay = Relay { cluster };
        install_first_release(&relay)?;
        let traffic = BackgroundMailTraffic::start_with_verdicts(
            &relay,
            "release",
            defer_first_messages_once(),
        )?;
        let members = relay.pod_names("queuepool")?;
        let change = |step: UpgradeGuideStep, image: &str, domain: &str| -> Result<()> {
            let start = Instant::now();
            run_upgrade_step(&relay, step)?;
            relay.poll_until_ok(
                "an operator of today holds the Lease",
                hang_timeout(),
                || new_operator_leads(&relay),
            )?;
            // Declare a new domain to check that the operator can still configure the running
            // nodes. No mail is sent to it.
            traffic::create_relay_domain(&relay, domain, 9)?;
            relay.kubectl_wait(
                &format!("relaydomain/{domain}"),
                "condition=Programmed",
                hang_timeout(),
            )?;
            relay.wait_for_image(image)?;
            relay.wait_until_ready()?;
            ensure!(
                relay.pod_names("queuepool")? == members,
                "a queue node lost its data and was replaced"
            );
            eprintln!(
                "{step:?}: all nodes run {image} after {:?}",
                start.elapsed()
            );
            traffic.wait_for_acks(100)
        };

        change(UpgradeGuideStep::Operator, FIRST_RELEASE_IMAGE, "operator")?;
        // Rotate the CA while the nodes still run the first release, which acknowledges a rotation
        // only through certificate expiry times.
        crate::authority::rotate_ca(&relay)?;
        change(UpgradeGuideStep::Nodes, POSTROAD_IMAGE, "upgraded")?;
        check_rollout_order(&relay)?;
        run_step_until(&relay, UpgradeGuideStep::Hold, "is on hold")?;
        change(UpgradeGuideStep::Back, FIRST_RELEASE_IMAGE, "back")?;
        change(UpgradeGuideStep::Nodes, POSTROAD_IMAGE, "again")?;
        let state = run_upgrade_shell(&relay, "kubectl postroad upgrade --namespace mail")?;
        ensure!(state.contains("is on hold"), "{state}");
        run_step_until(
            &relay,
            UpgradeGuideStep::Finish,
            "the latest storage format is active",
        )?;
        traffic.wait_for_acks(200)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

fn new_operator_leads(relay: &Relay<'_>) -> Result<()> {
    let field =
        |object: &str, path: &str| relay.cluster.get_jsonpath(OPERATOR_NAMESPACE, object, path);
    let holder = field("lease/postroad-leader", "{.spec.holderIdentity}")?;
    let (pod, _) = holder.split_once('_').context("nobody holds it")?;
    let image = field(&format!("pod/{pod}"), "{.spec.containers[0].image}")?;
    ensure!(image == POSTROAD_IMAGE, "{pod} runs {image}");
    Ok(())
}

/// Runs the many-domains measurement against the first release, as a baseline for the `domains::`
/// tests.
#[test]
#[ignore = "needs a new cluster of tests/cluster/up, and builds the first release once"]
fn the_first_release_takes_many_domains() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let relay = Relay { cluster };
        install_first_release(&relay)?;
        crate::domains::create_and_delete_domains(&relay)
    });
}
