//! Upgrades the first release under load with the manual's commands, rolls back while the storage
//! format is held, then completes the upgrade.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{IMAGE, repo_root};
use harness::process::{Verdict, VerdictFn};
use parking_lot::Mutex;

use crate::readme::shell_block;
use crate::relay::{MAIL_NAMESPACE, OPERATOR_NAMESPACE, Relay, SHORT_TIMEOUT};
use crate::traffic::{self, Traffic};
use crate::upgrade::check_rollout_order;

const PAGE: &str = "docs/upgrade.md";
const SECTION: &str = "\n## On Kubernetes\n";
/// The image that `tests/first-release-image` builds.
const FIRST_RELEASE_IMAGE: &str = "ghcr.io/postroad/postroad:f4e3126";
/// Longest allowed gap between 250 replies: one or two leader elections.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);
/// Number of messages that are deferred once, so that they stay queued during the upgrade.
const DEFERRED: u64 = 3;

/// The shell blocks of the Kubernetes section of `docs/upgrade.md`, in page order.
#[derive(Clone, Copy, Debug)]
enum Step {
    Operator,
    Nodes,
    Hold,
    Back,
    Finish,
}

/// Runs shell commands with the kubectl plugin in `PATH` and `$previous` set to the first release's
/// image, as the upgrade page expects.
fn shell(relay: &Relay<'_>, lines: &str) -> Result<String> {
    let test = std::env::current_exe()?;
    let programs = test.ancestors().nth(2).context("a test lies in `deps`")?;
    let plugins = tempfile::tempdir()?;
    let path = plugins.path();
    std::os::unix::fs::symlink(programs.join("postroad"), path.join("kubectl-postroad"))?;
    relay.cluster.shell(&format!(
        "PATH={path:?}:$PATH previous={FIRST_RELEASE_IMAGE}\n{lines}"
    ))
}

fn run_step(relay: &Relay<'_>, step: Step) -> Result<String> {
    shell(relay, &shell_block(PAGE, SECTION, step as usize)?)
}

/// Repeats an upgrade step until its output contains `expected`.
fn run_step_until(relay: &Relay<'_>, step: Step, expected: &str) -> Result<()> {
    relay.until(
        &format!("the queue says {expected:?}"),
        3 * SHORT_TIMEOUT,
        || {
            let output = run_step(relay, step)?;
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
    relay.prepare()?;
    relay.cluster.shell(&format!(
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
        if id < DEFERRED && seen.lock().insert(id) {
            Verdict::Defer
        } else {
            Verdict::Accept
        }
    })
}

#[test]
#[ignore = "needs a new cluster of tests/cluster/up, and builds the first release once"]
fn first_release_upgrades_and_rolls_back_under_load() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let relay = Relay { cluster };
        install_first_release(&relay)?;
        let traffic = Traffic::start_with_verdicts(&relay, "release", defer_first_messages_once())?;
        let members = relay.pods("queuepool")?;
        let change = |step: Step, image: &str, domain: &str| -> Result<()> {
            let start = Instant::now();
            run_step(&relay, step)?;
            relay.until(
                "an operator of today holds the Lease",
                2 * SHORT_TIMEOUT,
                || new_operator_leads(&relay),
            )?;
            // Declare a new domain to check that the operator can still configure the running
            // nodes. No mail is sent to it.
            traffic::declare_domain(&relay, domain, 9)?;
            relay.wait(
                &format!("relaydomain/{domain}"),
                "condition=Programmed",
                2 * SHORT_TIMEOUT,
            )?;
            relay.wait_for_image(image)?;
            relay.wait_until_ready()?;
            ensure!(
                relay.pods("queuepool")? == members,
                "a queue node lost its data and was replaced"
            );
            eprintln!(
                "{step:?}: all nodes run {image} after {:?}",
                start.elapsed()
            );
            traffic.wait_for_acks(100)
        };

        change(Step::Operator, FIRST_RELEASE_IMAGE, "operator")?;
        // Rotate the CA while the nodes still run the first release, which acknowledges a rotation
        // only through certificate expiry times.
        crate::authority::rotate(&relay)?;
        change(Step::Nodes, IMAGE, "upgraded")?;
        check_rollout_order(&relay)?;
        run_step_until(&relay, Step::Hold, "held back")?;
        change(Step::Back, FIRST_RELEASE_IMAGE, "back")?;
        change(Step::Nodes, IMAGE, "again")?;
        let state = shell(&relay, "kubectl postroad upgrade --namespace mail")?;
        ensure!(state.contains("held back"), "{state}");
        run_step_until(&relay, Step::Finish, "the newest stored format is in force")?;
        traffic.wait_for_acks(200)?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

fn new_operator_leads(relay: &Relay<'_>) -> Result<()> {
    let field = |object: &str, path: &str| relay.cluster.field(OPERATOR_NAMESPACE, object, path);
    let holder = field("lease/postroad-leader", "{.spec.holderIdentity}")?;
    let (pod, _) = holder.split_once('_').context("nobody holds it")?;
    let image = field(&format!("pod/{pod}"), "{.spec.containers[0].image}")?;
    ensure!(image == IMAGE, "{pod} runs {image}");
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
