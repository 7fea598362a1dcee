//! Access to the test cluster started by `tests/cluster/up`, and to an external mail server: a
//! Postfix in its own network namespace, on the same link as the Kubernetes node.

use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::child::run;
use crate::netns;
use crate::postfix::{self, Postfix, PostfixConfig};
use crate::wait::poll_until;

/// Address of the external mail server (see `tests/cluster/lib.sh`). `mx.test` in the cluster's
/// DNS.
pub const EXTERNAL_MX_ADDRESS: &str = "172.30.0.9";
/// Address at which pods reach the test host. `host.test` in the cluster's DNS.
pub const TEST_HOST_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 30, 255, 1));
/// IPv6 address at which pods reach the test host. `host6.test` in the cluster's DNS.
pub const TEST_HOST_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd30, 0x255, 0, 0, 0, 0, 0, 1));
/// The charts' default image, built by `tests/cluster/run`.
pub const POSTROAD_IMAGE: &str = concat!("ghcr.io/postroad/postroad:", env!("CARGO_PKG_VERSION"));
/// Network namespace of the external mail server.
const EXTERNAL_NETNS: &str = "postroad-world";
/// The user that owns the mailboxes.
const NOBODY_UID: u32 = 65534;
/// Bounds of the poll interval. Most checks run kubectl, which takes CPU from the system under
/// test.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Maximum number of condition lines, and separately of event lines, in failure diagnostics. A test
/// may have a thousand domains.
const DIAGNOSTIC_LINES_MAX: usize = 80;
/// A kubectl output template that prints each object with its generation, followed by its
/// conditions.
const CONDITIONS_GO_TEMPLATE: &str = "go-template={{range .items}}{{.kind}}/{{.metadata.name}}, generation {{.metadata.generation}}\n\
    {{with .status}}{{range .conditions}}  {{.type}}={{.status}} ({{.observedGeneration}}) {{.reason}}: {{.message}}\n{{end}}{{end}}{{end}}";

/// Handle to the test cluster.
#[derive(Debug)]
pub struct KubernetesCluster {
    /// The cluster's state directory.
    pub dir: PathBuf,
    programs: PathBuf,
}

impl KubernetesCluster {
    /// Finds the cluster in `POSTROAD_CLUSTER_DIR` or the default directory.
    ///
    /// # Errors
    /// Fails if no cluster is up.
    pub fn find_running() -> Result<KubernetesCluster> {
        let dir = std::env::var_os("POSTROAD_CLUSTER_DIR")
            .map_or_else(|| "/var/tmp/postroad-cluster".into(), PathBuf::from);
        let programs = fs::read_to_string(dir.join("bin"))
            .context("no test cluster is up; bring one up with: tests/cluster/up")?;
        Ok(KubernetesCluster {
            dir,
            programs: programs.trim().into(),
        })
    }

    /// Returns a command for a script in `tests/cluster`.
    pub fn script_command(&self, name: &str) -> Command {
        let mut command = Command::new(repo_root().join("tests/cluster").join(name));
        command.env("POSTROAD_CLUSTER_DIR", &self.dir);
        command
    }

    /// Runs lines in Bash from the repository root. `helm` is Helm 4.
    ///
    /// # Errors
    /// Fails if a line fails. The error includes the output.
    pub fn run_shell(&self, lines: &str) -> Result<String> {
        let names = tempfile::tempdir()?;
        for (name, program) in [("helm", "helm4"), ("kubectl", "kubectl")] {
            std::os::unix::fs::symlink(self.programs.join(program), names.path().join(name))?;
        }
        let mut path = OsString::from(names.path());
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_default());
        let mut shell = self.command_with_kubeconfig("bash".as_ref(), &["-euxc", lines]);
        run(shell.env("PATH", path).current_dir(repo_root()))
    }

    /// Adds a tag to the image on every node.
    ///
    /// # Errors
    /// Fails if `ctr` fails.
    pub fn tag_image(&self, name: &str) -> Result<()> {
        self.ctr_images_on_every_node(&["tag", "--force", POSTROAD_IMAGE, name])
    }

    /// Loads an image archive on every node.
    ///
    /// # Errors
    /// Fails if `ctr` fails.
    pub fn import_image(&self, archive: &Path) -> Result<()> {
        self.ctr_images_on_every_node(&["import", &archive.to_string_lossy()])
    }

    fn ctr_images_on_every_node(&self, arguments: &[&str]) -> Result<()> {
        let mut sockets = vec![self.dir.join("containerd.sock")];
        for entry in fs::read_dir(&self.dir)? {
            let socket = entry?.path().join("containerd.sock");
            if socket.exists() {
                sockets.push(socket);
            }
        }
        for socket in sockets {
            let mut ctr = Command::new("ctr");
            ctr.arg("--address").arg(socket);
            run(ctr
                .args(["--namespace", "k8s.io", "images"])
                .args(arguments))?;
        }
        Ok(())
    }

    /// Returns an unstarted `kubectl` command with these arguments.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        self.tool_command("kubectl", arguments)
    }

    /// Returns a command for `kubectl`, `helm3` or `helm4` with the cluster's kubeconfig.
    pub fn tool_command(&self, program: &str, arguments: &[&str]) -> Command {
        self.command_with_kubeconfig(&self.programs.join(program), arguments)
    }

    /// Returns a command for Debian's promtool, which `tests/cluster/install` puts next to the
    /// cluster's programs.
    pub fn promtool_command(&self) -> Command {
        let beside = self.programs.parent().unwrap_or(&self.programs);
        Command::new(beside.join("promtool"))
    }

    fn command_with_kubeconfig(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        let kubeconfig = self.dir.join("admin.conf");
        command.env("KUBECONFIG", kubeconfig).args(arguments);
        command
    }

    /// Runs `kubectl` and returns its stdout.
    ///
    /// # Errors
    /// Fails if `kubectl` fails. The error includes its output.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.kubectl_command(arguments)).map(|text| text.trim_end().to_owned())
    }

    /// Runs `kubectl apply` on YAML documents.
    ///
    /// # Errors
    /// Returns the API server's error.
    pub fn kubectl_apply(&self, documents: &str) -> Result<()> {
        self.kubectl_with_stdin(&["apply", "-f", "-"], documents)
    }

    /// Runs `kubectl` with `documents` on stdin.
    ///
    /// # Errors
    /// Returns the API server's error.
    pub fn kubectl_with_stdin(&self, arguments: &[&str], documents: &str) -> Result<()> {
        let mut kubectl_apply = self
            .kubectl_command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut input = kubectl_apply.stdin.take().context("it is piped")?;
        input.write_all(documents.as_bytes())?;
        drop(input);
        let output = kubectl_apply.wait_with_output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{stderr}\nin:\n{documents}");
        Ok(())
    }

    /// Returns an object's field by JSONPath, such as `{.status.podIP}`. A missing field is empty.
    ///
    /// # Errors
    /// Fails if the object does not exist.
    pub fn get_jsonpath(&self, namespace: &str, object: &str, path: &str) -> Result<String> {
        let output = format!("jsonpath={path}");
        self.kubectl(&["-n", namespace, "get", object, "-o", &output])
    }

    /// Polls a check until it succeeds.
    ///
    /// # Errors
    /// Returns the last error if `limit` elapses.
    pub fn poll_until_ok<T>(
        &self,
        what: &str,
        limit: Duration,
        check: impl Fn() -> Result<T>,
    ) -> Result<T> {
        let end = Instant::now() + limit;
        loop {
            let begun = Instant::now();
            match check() {
                Ok(value) => return Ok(value),
                Err(error) if Instant::now() > end => {
                    return Err(error.context(format!("{what}: not so within {limit:?}")));
                }
                Err(_) => std::thread::sleep(
                    (4 * begun.elapsed()).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX),
                ),
            }
        }
    }

    /// Returns diagnostics for a namespace: pods, conditions, events and the tail of each log.
    pub fn diagnostics(&self, namespace: &str) -> String {
        let ask = |arguments: &[&str]| {
            let mut all = vec!["-n", namespace];
            all.extend(arguments);
            self.kubectl(&all).unwrap_or_else(|error| error.to_string())
        };
        let kinds = "relayclusters,queuepools,deliverypools,edgepools,relaydomains";
        let conditions = ask(&["get", kinds, "-o", CONDITIONS_GO_TEMPLATE]);
        let conditions: Vec<&str> = conditions.lines().take(DIAGNOSTIC_LINES_MAX).collect();
        let events = ask(&["get", "events", "--sort-by=.lastTimestamp"]);
        let events: Vec<&str> = events.lines().collect();
        let mut text = format!(
            "== namespace {namespace}\n{}\n{}\n{}\n",
            ask(&["get", "pods,pvc,pdb", "-o", "wide"]),
            conditions.join("\n"),
            events[events.len().saturating_sub(DIAGNOSTIC_LINES_MAX)..].join("\n"),
        );
        for pod in ask(&["get", "pods", "-o", "name"]).lines() {
            let log = ask(&["logs", "--tail=40", pod]);
            text.push_str(&format!("-- {pod}\n{log}\n"));
            // Only restarted containers have a previous log.
            let before = ["-n", namespace, "logs", "--previous", "--tail=40", pod];
            if let Ok(log) = self.kubectl(&before) {
                text.push_str(&format!("-- {pod}, before its last start\n{log}\n"));
            }
        }
        text
    }
}

/// Returns the repository root.
pub fn repo_root() -> PathBuf {
    let harness = Path::new(env!("CARGO_MANIFEST_DIR"));
    harness.ancestors().nth(2).unwrap_or(harness).to_owned()
}

/// A Postfix outside the cluster that receives mail for `example.com` and `world.test`. Stopped on
/// drop.
pub struct ExternalMailServer {
    // Declared before `dir`, so that the process stops before its files are deleted.
    _postfix: Postfix,
    dir: tempfile::TempDir,
}

impl ExternalMailServer {
    /// Starts the server and waits until it is ready. Requires root.
    ///
    /// # Errors
    /// Fails if Postfix is missing or does not start, or if no cluster is up.
    pub fn start() -> Result<ExternalMailServer> {
        postfix::check_installed()?;
        let dir = tempfile::Builder::new()
            .prefix("postroad-world-")
            .tempdir_in("/var/tmp")?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        let setup = mailbox_config(dir.path())?;
        let postfix = Postfix::start(dir.path(), &setup, |program| {
            netns::command_in(EXTERNAL_NETNS, program)
        })?;
        Ok(ExternalMailServer {
            _postfix: postfix,
            dir,
        })
    }

    /// Returns a command that runs in the external server's network namespace.
    pub fn command_in_netns(&self, program: &str) -> Command {
        netns::command_in(EXTERNAL_NETNS, program)
    }

    /// Waits until a user's mailbox has `messages` messages and returns them, oldest first.
    ///
    /// # Errors
    /// Fails if there are more, or still fewer after `limit`.
    pub fn wait_for_messages(&self, user: &str, messages: usize) -> Result<Vec<String>> {
        let new = self.dir.path().join("mail").join(user).join("new");
        poll_until(|| fs::read_dir(&new).map_or(0, Iterator::count) >= messages);
        let mut found = Vec::new();
        for entry in fs::read_dir(&new).into_iter().flatten() {
            let entry = entry?;
            let text = String::from_utf8_lossy(&fs::read(entry.path())?).into_owned();
            found.push((entry.metadata()?.modified()?, text));
        }
        found.sort();
        if found.len() != messages {
            let log = fs::read_to_string(self.dir.path().join("log/maillog")).unwrap_or_default();
            bail!(
                "{user} has {} message(s), not {messages}:\n{log}",
                found.len()
            );
        }
        Ok(found.into_iter().map(|(_, text)| text).collect())
    }
}

/// Users with a mailbox in both domains. Listed explicitly, because Postfix's virtual(8) does not
/// allow pattern substitution.
const MAILBOX_USERS: [&str; 8] = [
    "alice", "anna", "bert", "carl", "dora", "emil", "fred", "gina",
];

/// Returns a Postfix config with a mailbox for each user. Unknown recipients are rejected.
fn mailbox_config(dir: &Path) -> Result<PostfixConfig> {
    let mail = dir.join("mail");
    fs::create_dir_all(&mail)?;
    chown(&mail, Some(NOBODY_UID), Some(NOBODY_UID)).context("a Postfix of our own needs root")?;
    let users = dir.join("users");
    let lines = MAILBOX_USERS
        .map(|user| format!("{user}@example.com {user}/\n{user}@world.test {user}/\n"));
    fs::write(&users, lines.concat())?;
    let nobody = format!("static:{NOBODY_UID}");
    let mut setup = PostfixConfig::new(&format!("{EXTERNAL_MX_ADDRESS}:25"))
        .with_parameter("myhostname", "mx.test")
        .with_parameter("virtual_mailbox_domains", "example.com, world.test")
        .with_parameter("virtual_mailbox_base", &mail.display().to_string())
        .with_parameter(
            "virtual_mailbox_maps",
            &format!("texthash:{}", users.display()),
        )
        .with_parameter("virtual_uid_maps", &nobody)
        .with_parameter("virtual_gid_maps", &nobody)
        .with_parameter("smtpd_relay_restrictions", "reject_unauth_destination")
        .with_parameter("smtpd_client_connection_count_limit", "0");
    setup.log = true;
    Ok(setup)
}
