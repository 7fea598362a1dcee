//! Reports the state of a node's own directory to the queue, for `status` and `config status`.

use proto::v1::RejectedDocument;
use rpc::{QueueClient, Role};

use crate::resource_dir::WatchedDir as Files;
use crate::secret_files::SECRETS_DIR_NAME;

/// Continuously reports to the queue that this node reads its config from `files`, along with any
/// errors in them.
pub async fn report_local_config_to_queue(mut files: Files, queue: QueueClient, role: Role) {
    let mut stream = queue.config_client().watch();
    let mut revision = stream.next().await.revision;
    loop {
        let tenants = Vec::from_iter(files.status.borrow_and_update().tenants.clone());
        let path = files.path.display().to_string();
        let rejected = local_config_errors(&files, role);
        stream
            .acknowledge_local_files(revision, path, rejected, tenants)
            .await;
        tokio::select! {
            update = stream.next() => revision = update.revision,
            Ok(()) = files.status.changed() => {}
        }
    }
}

/// Returns the node's directory and Secret errors. Their keys are absolute paths, unlike document
/// keys.
pub(super) fn local_config_errors(files: &Files, role: Role) -> Vec<RejectedDocument> {
    let status = files.status.borrow();
    let directory_errors = status.rejected.iter().map(|cause| RejectedDocument {
        key: files.path.display().to_string(),
        text: format!("keeping the previous configuration: {cause}"),
    });
    // Report only Secret errors for this node's role, because a machine may hold only the Secrets
    // of its own role.
    let faults: &[String] = match role {
        Role::Edge => &status.edge_faults,
        Role::Delivery => &status.delivery_faults,
        _ => &[],
    };
    let secrets = faults.iter().map(|fault| RejectedDocument {
        key: files.path.join(SECRETS_DIR_NAME).display().to_string(),
        text: fault.clone(),
    });
    directory_errors.chain(secrets).collect()
}
