//! Finds the queue and connects to it, and says who the caller is.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rpc::client::ClientConfig;
use rpc::{NodeTls, QueueClient};
use settings::Connection;
use terminal::Failure;

use crate::gateway;

/// Returns the data directory selected by the flags. Falls back to the directory of a running
/// `postroad dev` only if no other queue is specified.
pub fn selected_data_dir(flags: &Connection) -> &Path {
    if flags.queue.is_empty() && gateway::queue_client().is_none() {
        data_dir::resolve_data_dir(&flags.data)
    } else {
        flags.data.as_path()
    }
}

/// Returns a queue client that connects through the operator's gateway, to the queue given by the
/// flags, or to the `postroad up` running in the data directory.
pub fn connect(flags: &Connection) -> Result<QueueClient, Failure> {
    if let Some(client) = gateway::queue_client() {
        return Ok(client);
    }
    let data = selected_data_dir(flags);
    let mut endpoints = flags.queue.clone();
    if endpoints.is_empty() {
        ensure_readable(&data.join("up.json"))?;
        let found = data_dir::read(data)?.ok_or_else(|| {
            Failure::Unreachable(format!(
                "no queue found in data directory {}; start `postroad up`, specify its data \
                 directory with --data, or connect to a queue with --queue and --pki",
                data.display()
            ))
        })?;
        if data_dir::is_up_stopped(data) {
            return Err(Failure::Unreachable(format!(
                "`postroad up` is not running in {}; start it, or use --data to specify the data \
                 directory of a running relay",
                data.display()
            )));
        }
        endpoints = found
            .nodes
            .iter()
            .map(data_dir::Node::client_address)
            .collect();
    }
    let pki = match &flags.pki {
        Some(pki) => pki.clone(),
        None => data_dir::pki_dir(data, "admin"),
    };
    ensure_readable(&pki.join("tls.key"))?;
    let tls = NodeTls::load(&pki).map_err(Failure::failed)?;
    Ok(QueueClient::new(ClientConfig {
        endpoints,
        tls: Arc::new(tls),
        name: "admin".into(),
    }))
}

/// Fails with advice if permission to read `file` is denied. Data directories and keys are private
/// to their owner, but commands are often run by another user.
fn ensure_readable(file: &Path) -> Result<(), Failure> {
    match File::open(file) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Err(permission_denied_error(file))
        }
        // Other errors are reported when the file is read.
        _ => Ok(()),
    }
}

fn permission_denied_error(file: &Path) -> Failure {
    // A file in an inaccessible directory cannot be inspected, so use the owner of the nearest
    // visible ancestor.
    let mut seen = file.ancestors().filter_map(|path| path.metadata().ok());
    let owner = seen.next().map_or(0, |found| found.uid());
    Failure::Failed(format!(
        "cannot read {}: permission denied (owned by user ID {owner}); run this command as that user: sudo -u '#{owner}' postroad ...",
        file.display()
    ))
}

/// Returns the user name recorded for admin actions. The operator's gateway replaces it with the
/// authenticated user.
pub fn admin_user_name() -> String {
    std::env::var("USER").unwrap_or_else(|_| "admin".into())
}

/// The tenant that the queue limits this client to.
pub fn tenant_restriction(client: &QueueClient) -> Option<String> {
    gateway::as_tenant_flag().or_else(|| client.certificate_tenant())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_error_names_the_file_owner() {
        let dir = tempfile::tempdir().unwrap();
        let owner = dir.path().metadata().unwrap().uid();
        // The file does not exist, so it cannot be inspected, as in a directory that only its owner
        // may read.
        let message = permission_denied_error(&dir.path().join("up.json")).to_string();
        assert!(
            message.contains("up.json: permission denied (owned by user ID"),
            "{message}"
        );
        assert!(
            message.ends_with(&format!("sudo -u '#{owner}' postroad ...")),
            "{message}"
        );
    }
}
