//! The relay shared by all tests: both charts, installed with the commands of `docs/getting-started/kubernetes.md`.
//! Each test starts with the relay reset to the charts' defaults.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{KubernetesCluster, POSTROAD_IMAGE, repo_root};
use harness::wait::hang_timeout;
use serde_json::{Value, json};

use crate::{operator, readme};

/// Namespace of the relay.
pub const MAIL_NAMESPACE: &str = "mail";
/// Namespace of the operator.
pub const OPERATOR_NAMESPACE: &str = "postroad-system";
/// Release name and namespace of both charts, as in the manual. The dependent chart comes first.
const HELM_RELEASES: [(&str, &str); 2] =
    [("relay", MAIL_NAMESPACE), ("postroad", OPERATOR_NAMESPACE)];
/// Namespaces that tests make for tenants.
const TENANT_NAMESPACES: [&str; 5] = ["tenant", "many", "brief", "alone", "shop"];
/// The pools that the charts create, with their node counts.
const DEFAULT_POOL_SIZES: [(&str, usize); 3] =
    [("edgepool", 2), ("queuepool", 3), ("deliverypool", 2)];
/// The UID that the image runs as. Volume directories are chowned to it, because the kubelet does
/// not apply `fsGroup` to a hostPath volume.
pub const IMAGE_UID: u32 = 65532;
/// Number of volumes to provision: three for the initial queue, the rest for nodes that tests add.
const PERSISTENT_VOLUME_COUNT: usize = 48;
/// SMTP port of the edge Service: the `port` of the chart's listener.
pub const EDGE_SERVICE_PORT: u16 = 25;
/// SMTP port of each edge pod: its `containerPort`.
pub const EDGE_POD_PORT: u16 = 2525;
/// Timeout for pods to start, discover each other and elect leaders. This takes seconds on an idle
/// machine.
pub const POD_STARTUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Time from the first installation until the relay was ready. Set by the test that installed it.
pub static INSTALL_DURATION: OnceLock<Duration> = OnceLock::new();

/// Handle to the relay that the tests share.
pub struct Relay<'a> {
    /// The cluster in which the relay runs.
    pub cluster: &'a KubernetesCluster,
}

impl<'a> Relay<'a> {
    /// Installs the relay if needed and resets it to the charts' defaults.
    pub fn install_or_reset(cluster: &'a KubernetesCluster) -> Result<Relay<'a>> {
        // An earlier test may have failed while the API server was stopped.
        let started = cluster.script_command("apiserver").arg("start").status()?;
        ensure!(started.success(), "the API server does not come back");
        let relay = Relay { cluster };
        let mut both_deployed = true;
        for (release, namespace) in HELM_RELEASES {
            both_deployed &= is_helm_release_deployed(cluster, release, namespace)?;
        }
        if !both_deployed {
            // The manual's commands expect neither release to exist, but an aborted installation
            // may have left one.
            relay.force_delete_queues()?;
            relay.uninstall()?;
            relay.install()?;
        }
        relay.reset_to_chart_defaults()?;
        Ok(relay)
    }

    /// Creates the prerequisites: volumes, and a namespace that enforces the `restricted` pod
    /// security level.
    pub fn create_volumes_and_namespace(&self) -> Result<()> {
        self.create_volumes()?;
        self.cluster.kubectl_apply(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {MAIL_NAMESPACE}, labels: {{pod-security.kubernetes.io/enforce: restricted}}}}\n"
        ))
    }

    /// Installs both charts with the manual's commands.
    pub fn install(&self) -> Result<()> {
        self.create_volumes_and_namespace()?;
        let start = Instant::now();
        self.cluster
            .run_shell(&readme::install_step_commands(0)?)
            .context("the first commands of docs/getting-started/kubernetes.md")?;
        let took = start.elapsed();
        eprintln!("both charts are installed and the relay is ready after {took:?}");
        INSTALL_DURATION.get_or_init(|| took);
        Ok(())
    }

    /// Forces the deletion of queue pools that are waiting to drain. They would never finish,
    /// because their next hop stopped with an earlier test.
    fn force_delete_queues(&self) -> Result<()> {
        let force_annotation = "postroad.dev/force-forget=true";
        let annotate = [
            "annotate",
            "--overwrite",
            "queuepools",
            "--all",
            force_annotation,
        ];
        if self.kubectl(&annotate).is_err() {
            // No queue pool exists, or the CRD is not installed yet.
            return Ok(());
        }
        let waits = "jsonpath={.items[*].metadata.deletionTimestamp}";
        self.poll_until_ok("no queue waits for its mail", hang_timeout(), || {
            let waits = self.kubectl(&["get", "queuepools", "-o", waits])?;
            ensure!(waits.is_empty(), "deleted {waits}");
            Ok(())
        })?;
        // Wait for the operator to remove the draining delivery nodes, because it is uninstalled
        // next.
        self.poll_until_ok(
            "no nodes go on for a queue that is gone",
            hang_timeout(),
            || {
                let left = self.kubectl(&["get", "deployments,queuepools", "-o", "name"])?;
                ensure!(left.is_empty() || left.contains("queuepool"), "{left}");
                Ok(())
            },
        )
    }

    /// Uninstalls both charts, if present, and waits until no node runs.
    pub fn uninstall(&self) -> Result<()> {
        for (release, namespace) in HELM_RELEASES {
            let uninstall = ["uninstall", release, "--namespace", namespace];
            let mut uninstall = self.cluster.tool_command("helm4", &uninstall);
            run(uninstall.arg("--ignore-not-found"))?;
        }
        self.poll_until_ok("all pods are gone", POD_STARTUP_TIMEOUT, || {
            let pods = self.kubectl(&["get", "pods", "-o", "name"])?;
            ensure!(pods.is_empty(), "{pods}");
            Ok(())
        })
    }

    /// Creates hostPath volumes, because the cluster has no dynamic provisioner.
    fn create_volumes(&self) -> Result<()> {
        let mut all = String::new();
        for number in 0..PERSISTENT_VOLUME_COUNT {
            let path = self.cluster.dir.join("volumes").join(number.to_string());
            fs::create_dir_all(&path)?;
            chown(&path, Some(IMAGE_UID), Some(IMAGE_UID))?;
            let path = path.display();
            all.push_str(&format!(
                "---\napiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: volume-{number}}}\nspec:\n  capacity: {{storage: 20Gi}}\n  \
                 accessModes: [ReadWriteOnce]\n  persistentVolumeReclaimPolicy: Retain\n  hostPath: {{path: {path}}}\n"
            ));
        }
        // Always apply: an earlier run may have died after creating a directory but before creating
        // its volume.
        self.cluster.kubectl_apply(&all)
    }

    /// Undoes the changes of earlier tests, including failed ones. Deletes all domains, resets the
    /// cluster and pools to the chart's manifest, and waits until all nodes are ready.
    fn reset_to_chart_defaults(&self) -> Result<()> {
        let mut delete = vec!["delete", "namespace", "--ignore-not-found"];
        delete.extend(TENANT_NAMESPACES);
        // Deleting a namespace takes five seconds or more, so restore the rest meanwhile.
        self.cluster
            .kubectl(&[delete.as_slice(), &["--wait=false"]].concat())?;
        self.kubectl(&["delete", "relaydomains", "--all"])?;
        operator::reset_env(self)?;
        // Replace rather than merge, so that fields the chart omits, including the node count,
        // return to their defaults.
        let manifest = ["get", "manifest", "relay", "--namespace", MAIL_NAMESPACE];
        let manifest = run(&mut self.cluster.tool_command("helm4", &manifest))?;
        // Retry on conflict: the operator may write a status between kubectl's read and write.
        self.poll_until_ok("everything is as the chart made it", hang_timeout(), || {
            self.cluster
                .kubectl_with_stdin(&["replace", "-f", "-"], &manifest)
        })?;
        // Helm 4 only deletes objects with its ownership annotations, which the manifest lacks.
        let owned = ["annotate", "--overwrite", "-f", "-"];
        let by = [
            "meta.helm.sh/release-name=relay",
            "meta.helm.sh/release-namespace=mail",
        ];
        let annotate = [owned.as_slice(), &by].concat();
        self.cluster.kubectl_with_stdin(&annotate, &manifest)?;
        // A RelayCluster without an image keeps using its previous one.
        if self.get_jsonpath("relaycluster/postroad", "{.status.image}")? != POSTROAD_IMAGE {
            self.patch_spec("relaycluster", &json!({"image": POSTROAD_IMAGE}))?;
        }
        self.wait_for_image(POSTROAD_IMAGE)?;
        self.cluster.kubectl(&delete)?;
        self.wait_until_ready()
    }

    /// Waits until each pool has its default node count, all nodes are up to date, and the relay is
    /// ready.
    pub fn wait_until_ready(&self) -> Result<()> {
        for (pool, nodes) in DEFAULT_POOL_SIZES {
            self.wait_for_replicas(pool, nodes)?;
        }
        self.kubectl_wait(
            "relaycluster/postroad",
            "condition=Ready",
            POD_STARTUP_TIMEOUT,
        )
    }

    /// Waits until the default number of nodes run `image`.
    pub fn wait_for_image(&self, image: &str) -> Result<()> {
        let count: usize = DEFAULT_POOL_SIZES.iter().map(|(_, nodes)| nodes).sum();
        let nodes = ["get", "pods", "-l", "app.kubernetes.io/name=postroad"];
        let path = "jsonpath={.items[*].spec.containers[0].image}";
        self.poll_until_ok(
            &format!("every node has {image}"),
            POD_STARTUP_TIMEOUT,
            || {
                let images = self.kubectl(&[nodes.as_slice(), &["-o", path]].concat())?;
                let images: Vec<&str> = images.split_whitespace().collect();
                let new = images.iter().filter(|found| **found == image).count();
                ensure!((new, images.len()) == (count, count), "{images:?}");
                Ok(())
            },
        )
    }

    /// Merge-patches the spec of the relay's object of `kind`. `null` removes a field.
    pub fn patch_spec(&self, kind: &str, spec: &Value) -> Result<()> {
        let patch = json!({ "spec": spec }).to_string();
        self.kubectl(&["patch", kind, "postroad", "--type=merge", "-p", &patch])
            .map(drop)
    }

    /// Runs `kubectl scale` on a pool.
    pub fn scale_pool(&self, pool: &str, nodes: usize) -> Result<()> {
        let object = format!("{pool}/postroad");
        let replicas = format!("--replicas={nodes}");
        self.kubectl(&["scale", &object, &replicas]).map(drop)
    }

    /// Waits until a pool has `nodes` nodes, all up to date and ready, with no operation in
    /// progress.
    pub fn wait_for_replicas(&self, pool: &str, nodes: usize) -> Result<()> {
        let what = format!("{pool} has {nodes} nodes");
        let condition = |type_: &str, field: &str| {
            format!("{{.status.conditions[?(@.type=='{type_}')].{field}}}")
        };
        let fields = [
            "{.metadata.generation}".to_owned(),
            "{.status.observedGeneration}".to_owned(),
            condition("Ready", "observedGeneration"),
            condition("Ready", "status"),
            "{.status.replicas}".to_owned(),
            "{.status.updatedReplicas}".to_owned(),
            "{.status.readyReplicas}".to_owned(),
            condition("Progressing", "status"),
        ]
        .join("|");
        let number = nodes.to_string();
        self.poll_until_ok(&what, POD_STARTUP_TIMEOUT, || {
            let seen = self.get_jsonpath(&format!("{pool}/postroad"), &fields)?;
            let words: Vec<&str> = seen.split('|').collect();
            let generation = words[0];
            // Accept a missing Progressing condition: in the first release only queue pools have
            // it.
            let idle = ["False", ""].contains(words.last().unwrap_or(&""));
            ensure!(
                words[1..4] == [generation, generation, "True"]
                    && words[4..7].iter().all(|word| *word == number)
                    && idle,
                "generation|seen|judged|ready|nodes|updated|ready nodes|working: {seen}"
            );
            let pods = self.pod_names(pool)?;
            ensure!(pods.len() == nodes, "{pods:?}");
            Ok(())
        })
    }

    /// Returns the names of a pool's pods.
    pub fn pod_names(&self, pool: &str) -> Result<Vec<String>> {
        let component = pool.trim_end_matches("pool");
        let selector = format!("app.kubernetes.io/component={component}");
        let names = self.kubectl(&["get", "pods", "-l", &selector, "-o", "name"])?;
        let names = names.lines().map(|name| name.trim_start_matches("pod/"));
        Ok(names.map(str::to_owned).collect())
    }

    /// Runs `kubectl wait`.
    pub fn kubectl_wait(&self, object: &str, condition: &str, limit: Duration) -> Result<()> {
        let condition = format!("--for={condition}");
        let limit = format!("--timeout={}s", limit.as_secs());
        let waited = self.kubectl(&["wait", &condition, object, &limit]);
        waited.map(drop).with_context(|| {
            self.kubectl(&["get", object, "-o", "yaml"])
                .unwrap_or_else(|error| error.to_string())
        })
    }

    /// Polls a check until it succeeds or `limit` elapses.
    pub fn poll_until_ok<T>(
        &self,
        what: &str,
        limit: Duration,
        check: impl Fn() -> Result<T>,
    ) -> Result<T> {
        self.cluster.poll_until_ok(what, limit, check)
    }

    /// Runs `kubectl` in the relay's namespace and returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["--namespace", MAIL_NAMESPACE];
        all.extend(arguments);
        self.cluster.kubectl(&all)
    }

    /// Returns the field at JSONPath `path` of an object in the relay's namespace.
    pub fn get_jsonpath(&self, object: &str, path: &str) -> Result<String> {
        self.cluster.get_jsonpath(MAIL_NAMESPACE, object, path)
    }

    /// Returns the SMTP address of the edge Service.
    pub fn edge_address(&self) -> Result<SocketAddr> {
        let address = self.get_jsonpath("service/postroad-edge", "{.spec.clusterIP}")?;
        let address = address.parse().with_context(|| address.clone())?;
        Ok(SocketAddr::new(address, EDGE_SERVICE_PORT))
    }

    /// Returns the SMTP address of one edge pod, bypassing the Service. Pods listen on an
    /// unprivileged port.
    pub fn edge_pod_address(&self, pod: &str) -> Result<SocketAddr> {
        let address = self.get_jsonpath(&format!("pod/{pod}"), "{.status.podIP}")?;
        let address = address.parse().with_context(|| address.clone())?;
        Ok(SocketAddr::new(address, EDGE_POD_PORT))
    }
}

/// Returns whether a Helm release is fully deployed. A release whose installation was aborted does
/// not count.
fn is_helm_release_deployed(
    cluster: &KubernetesCluster,
    release: &str,
    namespace: &str,
) -> Result<bool> {
    let list = ["list", "--namespace", namespace, "--deployed", "--short"];
    let found = run(&mut cluster.tool_command("helm4", &list))?;
    Ok(found.lines().any(|name| name == release))
}

/// Returns the path of a chart.
pub fn chart(name: &str) -> PathBuf {
    repo_root().join("charts").join(name)
}
