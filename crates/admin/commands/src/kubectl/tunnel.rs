//! `kubectl port-forward` to the gateway, for as long as one command runs.

use std::process::Stdio;
use std::time::Duration;

use terminal::Failure;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;

use super::cluster::{self, GATEWAY_ROLE_ADVICE, KubectlCluster, OperatorPod};

/// Timeout for `kubectl port-forward` to start listening, which takes a few requests to the API
/// server.
const PORT_FORWARD_OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The exit status that a shell reports for a process killed by SIGTERM.
const SIGTERM_EXIT_CODE: i32 = 128 + 15;

pub struct Tunnel {
    /// The local port, on 127.0.0.1.
    pub port: u16,
    kubectl: JoinHandle<Failure>,
}

impl Tunnel {
    pub async fn open(cluster: &KubectlCluster, operator: &OperatorPod) -> Result<Tunnel, Failure> {
        let terminate = signal(SignalKind::terminate()).map_err(Failure::failed)?;
        let mut child = cluster::kubectl_command(&cluster.kube)
            .args(["port-forward", "--address=127.0.0.1", "--namespace"])
            .arg(&cluster.operator_namespace)
            .arg(format!("pod/{}", operator.pod))
            .arg(format!(":{}", operator.port))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(cluster::kubectl_start_failure)?;
        let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let kubectl = tokio::spawn(wait_for_kubectl_exit(child, terminate));
        let announced = async {
            while let Ok(Some(line)) = lines.next_line().await {
                if let Some(port) = parse_forwarded_port(&line) {
                    return Some(port);
                }
            }
            None
        };
        let announced = tokio::time::timeout(PORT_FORWARD_OPEN_TIMEOUT, announced).await;
        match announced {
            Ok(Some(port)) => {
                // Keep draining stdout: kubectl prints a line for each connection, and would exit
                // on a closed pipe.
                tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
                Ok(Tunnel { port, kubectl })
            }
            Ok(None) => {
                let failure = kubectl.await.unwrap_or_else(Failure::failed);
                Err(cluster::with_rbac_advice(failure, GATEWAY_ROLE_ADVICE))
            }
            Err(_) => {
                stop_kubectl(kubectl).await;
                Err(Failure::Unreachable(format!(
                    "the port-forward to pod {} did not open within {} s; check that `kubectl port-forward` works in this cluster",
                    operator.pod,
                    PORT_FORWARD_OPEN_TIMEOUT.as_secs()
                )))
            }
        }
    }

    /// Runs `work` and closes the tunnel. Aborts `work` if kubectl exits, because another process
    /// could then take the port.
    pub async fn run_while_open(
        mut self,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let outcome = tokio::select! {
            outcome = work => outcome,
            cause = self.wait_until_ended() => return Err(tunnel_lost_error(cause)),
        };
        self.close().await;
        outcome
    }

    /// Waits for kubectl to end, and returns why. After that the tunnel must only be dropped.
    pub async fn wait_until_ended(&mut self) -> Failure {
        (&mut self.kubectl).await.unwrap_or_else(Failure::failed)
    }

    pub async fn close(self) {
        stop_kubectl(self.kubectl).await;
    }
}

fn tunnel_lost_error(cause: Failure) -> Failure {
    Failure::Unreachable(format!(
        "lost the port-forward to the operator ({cause}); run the command again"
    ))
}

/// Waits for kubectl to exit and returns the reason. On SIGTERM, kills kubectl and exits this
/// process. Ctrl-C reaches kubectl through the process group.
async fn wait_for_kubectl_exit(child: Child, mut terminate: Signal) -> Failure {
    let output = tokio::select! {
        output = child.wait_with_output() => Some(output),
        Some(()) = terminate.recv() => None,
    };
    match output {
        Some(Ok(output)) => cluster::classify_kubectl_error(&output.stderr),
        Some(Err(error)) => Failure::failed(error),
        None => std::process::exit(SIGTERM_EXIT_CODE),
    }
}

async fn stop_kubectl(kubectl: JoinHandle<Failure>) {
    kubectl.abort();
    // Wait for the aborted task, so that the kubectl child has been killed on return.
    let _ = kubectl.await;
}

fn parse_forwarded_port(line: &str) -> Option<u16> {
    let rest = line.strip_prefix("Forwarding from 127.0.0.1:")?;
    rest.split_once(' ')?.0.parse().ok()
}
