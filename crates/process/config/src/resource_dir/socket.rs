//! Lets a command that edited a directory ask the local nodes whether they use the change.
//!
//! The command knows only the directory, and a node may not be able to write there. So a node
//! listens on an abstract Unix socket (Linux only) that is named after the directory's device and
//! inode. The name ends with a random number, so that no other user can take it first and hide the
//! node. On each connection the node reads the directory, writes one JSON `Answer`, and closes.
//! It reads nothing from the socket.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::{DIR_POLL_INTERVAL, WatchedDir};

/// Maximum bytes of the reason that a node gives for rejecting a directory: one screen, which fits
/// in the socket buffer. The node's log has the rest.
const CAUSE_BYTES_MAX: usize = 4096;
/// Maximum bytes of a node's JSON response. JSON needs at most six bytes per byte of the rejection
/// reason.
const RESPONSE_BYTES_MAX: u64 = 8 * CAUSE_BYTES_MAX as u64;
/// Delay after each connection to the status socket, so that a local user cannot keep the node
/// busy.
const DELAY_BETWEEN_CONNECTIONS: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct Answer {
    /// The reason why the node rejected the directory and keeps its previous config, if so.
    rejected: Option<String>,
    /// Why the node cannot use one of the alias files, if so. Older nodes leave this out.
    alias_fault: Option<String>,
}

/// Why a change is not known to be in effect on a node.
#[derive(Debug, thiserror::Error)]
pub enum NotInEffect {
    /// The node rejected the directory, for this reason.
    #[error(
        "the node rejected the configuration directory and is keeping its previous configuration: \
         {0}"
    )]
    Rejected(String),
    /// The node cannot use an alias file, for this reason.
    #[error("the node cannot use an alias file and is keeping its previous aliases: {0}")]
    AliasFile(String),
    /// The node did not answer within this time.
    #[error("the node did not confirm the change within {} s; check the node's log, or increase --wait", .0.as_secs())]
    Timeout(Duration),
    /// The node's socket failed.
    #[error("cannot query the node: {0}")]
    Io(#[from] io::Error),
}

/// A directory's device and inode numbers, which are the same for every path to it.
type DirId = (u64, u64);

fn dir_id(dir: &Metadata) -> DirId {
    (dir.dev(), dir.ino())
}

fn socket_name_prefix((device, inode): DirId) -> String {
    format!("postroad/files/{device:x}-{inode:x}/")
}

fn socket_name(id: DirId, number: u128) -> String {
    format!("\0{}{number:x}", socket_name_prefix(id))
}

/// The names of the sockets that exist for a directory.
async fn find_socket_names(id: DirId) -> io::Result<BTreeSet<String>> {
    let table = tokio::fs::read("/proc/net/unix").await?;
    let prefix = format!(" @{}", socket_name_prefix(id));
    let table = String::from_utf8_lossy(&table);
    let numbers = table.lines().filter_map(|line| {
        let (_, number) = line.split_once(&prefix)?;
        u128::from_str_radix(number, 16).ok()
    });
    Ok(numbers.map(|number| socket_name(id, number)).collect())
}

/// The node's end of the local Unix socket through which commands ask whether a directory change is
/// in effect.
pub struct StatusSocketServer {
    files: WatchedDir,
    id: Option<DirId>,
    listener: Option<UnixListener>,
}

impl StatusSocketServer {
    /// Binds the socket, after which commands can find the node.
    pub async fn bind(files: WatchedDir) -> StatusSocketServer {
        let mut server = StatusSocketServer {
            files,
            id: None,
            listener: None,
        };
        server.rebind_if_dir_replaced().await;
        server
    }

    /// Serves status requests from commands until the future is dropped.
    pub async fn run(mut self) {
        loop {
            let accepted = match &self.listener {
                Some(listener) => timeout(DIR_POLL_INTERVAL, listener.accept()).await.ok(),
                None => {
                    sleep(DIR_POLL_INTERVAL).await;
                    None
                }
            };
            let bound_id = self.id;
            let dir = self.rebind_if_dir_replaced().await;
            if let (Some(Ok((stream, _))), Some(dir)) = (accepted, dir)
                && bound_id == self.id
            {
                // Ignore write errors: the command may have timed out and disconnected.
                let _ = self.write_status_response(stream, dir.uid()).await;
            }
            sleep(DELAY_BETWEEN_CONNECTIONS).await;
        }
    }

    /// Moves to another socket if the directory was replaced, and returns the directory's metadata.
    async fn rebind_if_dir_replaced(&mut self) -> Option<Metadata> {
        let dir = tokio::fs::metadata(&self.files.path).await.ok();
        let id = dir.as_ref().map(dir_id);
        if id != self.id {
            self.id = id;
            self.listener =
                id.and_then(|id| UnixListener::bind(socket_name(id, rand::random())).ok());
            if id.is_some() && self.listener.is_none() {
                let path = self.files.path.display();
                tracing::warn!(%path, "cannot bind a local socket; `postroad account` will not wait for this node to apply changes");
            }
        }
        dir
    }

    async fn write_status_response(&self, mut stream: UnixStream, owner: u32) -> io::Result<()> {
        let Some(status) = self.files.refresh_and_get_status().await else {
            return Ok(());
        };
        let trusted = [0, owner, rustix::process::geteuid().as_raw()];
        let is_trusted = trusted.contains(&stream.peer_cred()?.uid());
        let for_peer = |cause: &String| cause_for_peer(cause, is_trusted);
        let rejected = status.rejected.as_ref().map(for_peer);
        // The response has room for one cause.
        let alias_fault = status.alias_faults.first().filter(|_| rejected.is_none());
        let answer = serde_json::to_vec(&Answer {
            rejected,
            alias_fault: alias_fault.map(for_peer),
        })?;
        stream.write_all(&answer).await
    }
}

/// Returns the cause for a trusted peer, or else a generic text. Any local user can connect, and a
/// cause may quote files that the user cannot read.
fn cause_for_peer(cause: &str, is_trusted: bool) -> String {
    if is_trusted {
        cause[..cause.floor_char_boundary(CAUSE_BYTES_MAX)].to_owned()
    } else {
        "see the node's log or `postroad config status` for the cause".to_owned()
    }
}

/// Waits until the nodes on this machine that read `dir` use its current content, and returns their
/// number.
pub async fn wait_for_nodes(dir: &Path, wait: Duration) -> Result<usize, NotInEffect> {
    Ok(query_nodes(dir, wait).await?.len())
}

/// Like [`wait_for_nodes`], but also fails if a node cannot use an alias file. The caller may be
/// able to read a file that the node cannot.
pub async fn wait_for_aliases(dir: &Path, wait: Duration) -> Result<usize, NotInEffect> {
    let answers = query_nodes(dir, wait).await?;
    let nodes = answers.len();
    let fault = answers.into_iter().find_map(|answer| answer.alias_fault);
    fault.map_or(Ok(nodes), |fault| Err(NotInEffect::AliasFile(fault)))
}

/// Returns the answers of the nodes that read `dir`, unless one has rejected it.
async fn query_nodes(dir: &Path, wait: Duration) -> Result<Vec<Answer>, NotInEffect> {
    if !cfg!(target_os = "linux") {
        return Ok(Vec::new());
    }
    let id = dir_id(&tokio::fs::metadata(dir).await?);
    let names = find_socket_names(id).await?;
    let questions = names
        .into_iter()
        .map(|name| timeout(wait, query_node(name)));
    let mut answers = Vec::new();
    for answer in join_all(questions).await {
        let Some(answer) = answer.map_err(|_| NotInEffect::Timeout(wait))?? else {
            continue;
        };
        if let Some(cause) = answer.rejected {
            return Err(NotInEffect::Rejected(cause));
        }
        answers.push(answer);
    }
    Ok(answers)
}

/// Queries one node. Returns `None` if no node listens there or it has stopped.
async fn query_node(name: String) -> io::Result<Option<Answer>> {
    let mut bytes = Vec::new();
    let read = async {
        let stream = UnixStream::connect(name).await?;
        stream
            .take(RESPONSE_BYTES_MAX)
            .read_to_end(&mut bytes)
            .await
    };
    let result = read.await;
    match result {
        Ok(0) => Ok(None),
        Ok(_) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) => match error.kind() {
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Ok(None),
            _ => Err(error),
        },
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use test_support::DEADLINE;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::resource_dir::watch_dir;

    fn write_domain_resource(dir: &Path, name: &str) {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
             spec: {{domain: {name}.example, inbound: {{}}}}\n"
        );
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join(format!("{name}.yaml")), text).unwrap();
    }

    async fn bind(dir: &Path) -> (WatchedDir, StatusSocketServer) {
        let files = watch_dir(dir.into(), None, CancellationToken::new()).await;
        let files = files.unwrap();
        (files.clone(), StatusSocketServer::bind(files).await)
    }

    #[tokio::test]
    async fn wait_returns_once_every_node_applied_the_change() {
        let tempdir = tempfile::tempdir().unwrap();
        let (dir, link) = (tempdir.path().join("dir"), tempdir.path().join("link"));
        write_domain_resource(&dir, "one");
        std::os::unix::fs::symlink(&dir, &link).unwrap();
        assert_eq!(wait_for_nodes(&dir, DEADLINE).await.unwrap(), 0);
        let mut nodes = Vec::new();
        for path in [&dir, &link] {
            let (files, server) = bind(path).await;
            tokio::spawn(server.run());
            nodes.push(files.catalog);
        }
        write_domain_resource(&dir, "two");
        assert_eq!(wait_for_nodes(&dir, DEADLINE).await.unwrap(), 2);
        for node in &nodes {
            let catalog = node.borrow().clone().unwrap();
            assert!(catalog.inbound_settings_for("two.example").is_some());
        }

        // Replace the whole directory, as deployment tools do. The nodes must become reachable
        // under the new one.
        fs::rename(&dir, tempdir.path().join("old")).unwrap();
        write_domain_resource(&dir, "three");
        let found = async {
            while wait_for_nodes(&dir, DEADLINE).await.unwrap() < 2 {
                sleep(DIR_POLL_INTERVAL).await;
            }
        };
        timeout(DEADLINE, found).await.unwrap();
    }

    #[tokio::test]
    async fn an_alias_file_that_the_node_cannot_read_is_not_in_effect() {
        let dir = tempfile::tempdir().unwrap();
        let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: a}\n\
                    spec: {domain: a.example, outbound: {}, aliases: {files: [{path: list}]}}\n";
        fs::write(dir.path().join("a.yaml"), text).unwrap();
        let (_files, server) = bind(dir.path()).await;
        tokio::spawn(server.run());
        let result = wait_for_aliases(dir.path(), DEADLINE).await;
        assert!(
            matches!(result, Err(NotInEffect::AliasFile(_))),
            "{result:?}"
        );
        assert_eq!(wait_for_nodes(dir.path(), DEADLINE).await.unwrap(), 1);
        fs::write(dir.path().join("list"), "root: ann@b.example\n").unwrap();
        assert_eq!(wait_for_aliases(dir.path(), DEADLINE).await.unwrap(), 1);
    }

    #[tokio::test]
    async fn hung_node_times_out_instead_of_counting_as_stopped() {
        let dir = tempfile::tempdir().unwrap();
        write_domain_resource(dir.path(), "one");
        let _never_run = bind(dir.path()).await;
        let result = wait_for_nodes(dir.path(), Duration::from_millis(50)).await;
        assert!(matches!(result, Err(NotInEffect::Timeout(_))), "{result:?}");
    }

    #[test]
    fn other_users_do_not_see_the_cause() {
        assert_eq!(
            cause_for_peer("`hunter2` is wrong", true),
            "`hunter2` is wrong"
        );
        assert!(!cause_for_peer("`hunter2` is wrong", false).contains("hunter2"));
    }
}
