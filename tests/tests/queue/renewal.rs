//! `kubectl postroad console` outlives its token and its port-forward. The plugin, the gateway and
//! the queue are real; a script stands in for kubectl.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use gateway::{AccessReviewer, RbacVerb, RelayTarget, Status, User};
use harness::child::Process;
use harness::http::{Request, Response};
use harness::program::program;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message};
use harness::wait::{hang_timeout, wait_for};
use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use tokio::task::{JoinHandle, JoinSet};

use crate::kubectl::FakeKubernetes;

const RECIPIENT: &str = "bob@example.net";

/// A fake kubectl. Its port-forward announces the port from the file `port`, and exits when that
/// file changes.
const FAKE_KUBECTL_SCRIPT: &str = r#"#!/bin/sh
case "$*" in
*"config view"*) printf '{"users": [{"user": {"token": "%s"}}]}' "$(cat token)" ;;
*port-forward*)
    port=$(cat port) || exit 1
    echo "Forwarding from 127.0.0.1:$port -> 9091"
    while [ "$(cat port)" = "$port" ]; do sleep 0.1; done
    echo "lost connection to pod" >&2
    exit 1 ;;
*) echo '{"items": [{"metadata": {"name": "operator"},
    "spec": {"serviceAccountName": "operator", "containers": [
        {"name": "operator", "ports": [{"name": "gateway", "containerPort": 9091}]}]},
    "status": {"conditions": [{"type": "Ready", "status": "True"}]}}]}' ;;
esac
"#;

/// A fake token reviewer that accepts only the token that it currently holds.
struct SingleTokenReviewer(Mutex<&'static str>);

#[gateway::async_trait]
impl AccessReviewer for SingleTokenReviewer {
    async fn authenticate(&self, token: &str) -> Result<Option<User>, Status> {
        let is_valid = token == *self.0.lock();
        Ok(is_valid.then(|| User {
            username: Some("alice".into()),
            ..User::default()
        }))
    }

    async fn allows(&self, _: &User, _: RbacVerb, _: &RelayTarget) -> Result<bool, Status> {
        Ok(true)
    }
}

/// Forwards a free port to `target`. Aborting the task closes its connections.
async fn start_port_forward(target: u16) -> Result<(u16, JoinHandle<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let task = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            connections.spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", target)).await?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    Ok((port, task))
}

fn http_get(address: &str, path: &str, cookie: &str) -> Result<Response> {
    let request = Request::new("GET", &format!("/{path}")).with("Host", address);
    request.with("Cookie", cookie).send(address)
}

fn wait_for_mail(address: &str, cookie: &str) -> Result<()> {
    wait_for("the queue page", || {
        Ok(http_get(address, "queue", cookie)?
            .body
            .contains(RECIPIENT)
            .then_some(()))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_outlives_its_token_and_its_port_forward() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    let mut queue =
        InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default()).await?;
    let edge = queue.client_for_role("edge")?;
    edge.wait_for_topology(hang_timeout()).await?;
    let _ = append_message(&edge, RECIPIENT, &Bytes::from_static(b"Subject: a\r\n\r\n")).await;
    let valid = Arc::new(SingleTokenReviewer(Mutex::new("first")));
    let config = gateway::Config {
        reviewer: valid.clone(),
        directory: FakeKubernetes::new(dir.path(), &queue)?,
        state_dir: path("gateway"),
        cache_ttl: Duration::from_millis(500),
    };
    let gateway = gateway::serve(0, config).await?;
    let (first_port, first_forward) = start_port_forward(gateway).await?;
    let (second_port, _second_forward) = start_port_forward(gateway).await?;

    fs::write(path("token"), "first")?;
    fs::write(path("port"), first_port.to_string())?;
    fs::write(path("kubectl"), FAKE_KUBECTL_SCRIPT)?;
    fs::set_permissions(path("kubectl"), fs::Permissions::from_mode(0o755))?;
    symlink(fs::canonicalize(program()?)?, path("kubectl-postroad"))?;
    let mut plugin = Command::new(path("kubectl-postroad"));
    plugin
        .args(["console", "-n", "mail", "--relay", "postroad"])
        .args(["--web-listen", "127.0.0.1:0"])
        .env("PATH", format!("{}:/usr/bin:/bin", dir.path().display()))
        .current_dir(dir.path());
    let (_plugin, output) = Process::start_with_output(&mut plugin)?;
    let link = output.next_after("Console: http://");
    let (address, login) = link.split_once('/').context("no link")?;
    let response = http_get(address, login, "")?;
    let cookie = response.cookie()?;
    wait_for_mail(address, cookie)?;

    fs::write(path("token"), "second")?;
    *valid.0.lock() = "second";
    fs::write(path("port"), second_port.to_string())?;
    first_forward.abort();
    let _ = first_forward.await;
    wait_for_mail(address, cookie).context("the console did not recover")?;
    Ok(queue.stop_node(1).await??)
}
