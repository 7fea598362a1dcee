//! Builds, pushes, signs, installs and runs the image with the manual's commands, using a real
//! registry on loopback.

use std::fs;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use harness::child::Process;
use harness::kubernetes::{KubernetesCluster, POSTROAD_IMAGE};
use harness::wait::hang_timeout;
use serde_json::json;

use crate::readme::section;
use crate::relay::{OPERATOR_NAMESPACE, Relay};
use crate::terminal::TempDirShell;

const MANUAL_PAGE: &str = "docs/operations/image.md";

/// Shell script that checks the pushed image. The registry must have the digest of the build, and
/// the image must contain the attested SBOM. SPDX's validator must accept the SBOM, which must list
/// the binaries by checksum and every crate whose source paths occur in them.
const SBOM_CHECK_SCRIPT: &str = r#"
[ "$(tar -xOf postroad.tar index.json | jq -r '.manifests[0].digest')" = "$digest" ]
skopeo copy "docker://$repository@$digest" dir:pulled
tar -xf "pulled/$(jq -r '.layers[0].digest[7:]' pulled/manifest.json)"
sbom=postroad.$(dpkg --print-architecture).spdx.json
cmp usr/share/sbom/postroad.spdx.json $sbom
jq -e --slurpfile sbom $sbom '.payload | @base64d | fromjson | .predicate == $sbom[0]' postroad.attestation.json
PYTHONPATH=$tools/spdx-tools python3 -m spdx_tools.spdx.clitools.pyspdxtools --infile $sbom
jq -r '.packages[] | select(.packageFileName) | "\(.checksums[0].checksumValue)  \(.packageFileName)"' $sbom | sha256sum --check
jq -r '.packages[] | "\(.name)-\(.versionInfo)"' $sbom | sort >listed
LC_ALL=C grep -aohE 'registry/src/[[:alnum:]._-]+/[[:alnum:]._+-]+/src/' bin/* | cut -d/ -f4 | sort -u >linked
[ -z "$(comm -13 listed linked)" ]
"#;

/// Shell script that checks the OLM bundle. The API server must accept every manifest and example,
/// and the bundle must grant the same permissions as the Helm chart.
const OLM_BUNDLE_CHECK_SCRIPT: &str = r#"
kubectl apply --server-side -f "$tools/clusterserviceversions.yaml"
trap 'kubectl delete -f "$tools/clusterserviceversions.yaml"' EXIT
until kubectl get clusterserviceversions; do [ "$SECONDS" -lt 60 ]; sleep 1; done
check() { kubectl apply --server-side --force-conflicts --dry-run=server --validate=strict "$@"; }
check -f bundle/manifests
check -f bundle/manifests/*.clusterserviceversion.yaml -o json >csv.json
jq '.metadata.annotations["alm-examples"] | fromjson[]' csv.json | check -f -
jq '.spec.install.spec.deployments[] | {apiVersion: "apps/v1", kind: "Deployment", metadata: {name}, spec}' csv.json | check -f -
[ "$(jq -r '.spec.install.spec.deployments[0].spec.template.spec.containers[0].image' csv.json)" = "$repository@$digest" ]
diff <(jq -r '.spec.customresourcedefinitions.owned[].name' csv.json | sort) <(kubectl api-resources --api-group=postroad.dev -o name | sort)
kubectl get clusterrole postroad-operator system:auth-delegator -o json \
    | jq -e --slurpfile csv csv.json '[.items[].rules[]] - [$csv[0].spec.install.spec.clusterPermissions[].rules[]] == []'
skopeo inspect "docker://$repository-bundle:0.2.0" | jq -e '.Labels["operators.operatorframework.io.bundle.package.v1"] == "postroad"'
"#;

/// Shell script that sets up a sandbox for Podman, with loopback networking only and private
/// `/etc`, `/run` and `/var/lib`.
const SANDBOX_SETUP_SCRIPT: &str = r#"
ip link set lo up
cp -a /etc etc
mount --bind etc /etc
# crun refuses hybrid cgroups, and root in a sandbox may not raise its limits to Podman's defaults.
printf '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\n[engine]\nruntime = "runc"\n' >/etc/containers/containers.conf
for directory in /run /var/lib /dev/shm; do mount -t tmpfs none "$directory"; done
mkdir -p data /etc/postroad /var/lib/postroad
mount --bind data /var/lib/postroad
cp "$checkout"/docs/examples/relay/* /etc/postroad
trap 'podman logs postroad; podman rm --force --time 0 postroad' EXIT
retry() { for _ in $(seq 60); do if "$@"; then return; fi; sleep 0.5; done; false; }
"#;

/// Shell script that sends a message to the container and checks that it is stored in the volume.
/// The message stays queued because the next hop is down.
const CONTAINER_CHECK_SCRIPT: &str = "
retry swaks --server 127.0.0.1:2525 --helo client.test --from alice@example.com --to bob@example.com --body in-the-volume --hide-all
podman exec postroad postroad queue summary | grep '^1 message'
grep -rq in-the-volume /var/lib/postroad
";

/// The Postroad container image, pushed to a local registry. The registry runs until this value is
/// dropped.
struct PushedImage<'a> {
    _registry: Process,
    terminal: TempDirShell<'a>,
    repository: String,
    digest: String,
}

impl<'a> PushedImage<'a> {
    fn new(cluster: &'a KubernetesCluster, more_tools: &[&str]) -> Result<PushedImage<'a>> {
        let tools = [["docker-registry", "skopeo"].as_slice(), more_tools].concat();
        let terminal = TempDirShell::open(cluster, &tools)?;
        let address = format!("127.0.0.1:{}", free_port::free_port()?);
        let settings = json!({
            "version": "0.1", "http": {"addr": address},
            "storage": {"filesystem": {"rootdirectory": terminal.file_path("registry")}},
        });
        fs::write(terminal.file_path("registry.json"), settings.to_string())?;
        let mut serve = Command::new(terminal.tools.join("docker-registry"));
        serve.arg("serve").arg(terminal.file_path("registry.json"));
        let registry = Process::start(
            "the registry",
            serve.stdout(Stdio::null()).stderr(Stdio::null()),
        )?;
        cluster.poll_until_ok("the registry listens", hang_timeout(), || {
            Ok(TcpStream::connect(&address)?)
        })?;
        fs::create_dir_all(terminal.file_path(".config/containers"))?;
        fs::write(
            terminal.file_path(".config/containers/registries.conf"),
            format!("[[registry]]\nlocation = '{address}'\ninsecure = true\n"),
        )?;
        terminal.run(&section(MANUAL_PAGE, "Build")?)?;
        let push = section(MANUAL_PAGE, "Push")?.replace("registry.example.com", &address);
        ensure!(
            push.contains(&address),
            "{MANUAL_PAGE} names another registry"
        );
        terminal.run(&push)?;
        Ok(PushedImage {
            _registry: registry,
            repository: format!("{address}/postroad"),
            digest: fs::read_to_string(terminal.file_path("postroad.digest"))?,
            terminal,
        })
    }

    /// Runs shell commands with `$repository` and `$digest` set to the pushed image, as the
    /// manual's commands expect.
    fn run_shell(&self, lines: &str) -> Result<String> {
        let (repository, digest) = (&self.repository, &self.digest);
        self.terminal
            .run(&format!("repository={repository} digest={digest}\n{lines}"))
    }
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn the_pushed_image_has_a_signature_a_valid_sbom_and_a_valid_bundle() {
    crate::with_diagnostics("mail", |cluster| {
        Relay::install_or_reset(cluster)?;
        let pushed = PushedImage::new(
            cluster,
            &["jq", "cosign", "spdx-tools", "clusterserviceversions.yaml"],
        )?;
        for heading in ["Sign", "Verify", "OLM bundle"] {
            pushed.run_shell(&section(MANUAL_PAGE, heading)?)?;
        }
        pushed.run_shell(SBOM_CHECK_SCRIPT)?;
        pushed.run_shell(OLM_BUNDLE_CHECK_SCRIPT)?;
        pushed.run_shell(
            "cargo run -p release -- image --out again.tar\ncmp postroad.tar again.tar",
        )?;
        pushed.run_shell("rm cosign.key cosign.pub\ncosign generate-key-pair")?;
        let verified = pushed.run_shell(&section(MANUAL_PAGE, "Verify")?);
        ensure!(verified.is_err(), "another key verifies the signature");
        Ok(())
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn charts_install_by_digest_and_upgrade_reaches_all_pools() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let pushed = PushedImage::new(cluster, &[])?;
        let image = format!("{}@{}", pushed.repository, pushed.digest);
        // The Kubernetes node cannot reach the registry on this machine's loopback, so pull the
        // image into its containerd with `ctr`.
        let socket = cluster.dir.join("containerd.sock");
        pushed.run_shell(&format!(
            "ctr --address '{}' --namespace k8s.io images pull --plain-http {image}",
            socket.display()
        ))?;
        relay.uninstall()?;
        pushed.run_shell(&section(MANUAL_PAGE, "Install by digest")?)?;
        relay.wait_for_image(&image)?;
        let path = "{.spec.template.spec.containers[0].image}";
        let operator =
            cluster.get_jsonpath(OPERATOR_NAMESPACE, "deployment/postroad-operator", path)?;
        ensure!(operator == image, "the operator runs {operator}");
        let hook = pushed.run_shell(r#"helm template charts/postroad-cluster --kube-version 1.33.0 --show-only templates/test.yaml \
                --set "test.to=bob@example.com,cluster.image=$repository@$digest""#)?;
        ensure!(hook.contains(&image), "helm test runs:\n{hook}");

        relay.patch_spec("relaycluster", &json!({"image": POSTROAD_IMAGE}))?;
        relay.wait_for_image(POSTROAD_IMAGE)?;
        // Uninstall, so that the next test installs the charts with their defaults.
        relay.uninstall()
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn podman_runs_the_image_with_its_queue_in_a_volume() -> Result<()> {
    let cluster = KubernetesCluster::find_running()?;
    let terminal = TempDirShell::open(&cluster, &["podman"])?;
    let lines = section("docs/operations/container.md", "Run in a container")?;
    let (build, start) = lines.split_once('\n').unwrap_or_default();
    terminal.run(build)?;
    fs::write(
        terminal.file_path("machine"),
        [SANDBOX_SETUP_SCRIPT, start, CONTAINER_CHECK_SCRIPT].concat(),
    )?;
    let unshare = "unshare --mount --net --pid --fork --mount-proc --kill-child";
    terminal.run(&format!(
        "checkout=$checkout {unshare} timeout 120 bash -eux machine"
    ))?;
    Ok(())
}
