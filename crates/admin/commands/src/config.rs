//! `postroad apply`, `get` and `config status`: write and inspect the config stored in the queue.

use std::time::{Duration, Instant};

use admin_client::connect;
use admin_client::documents::{describe_rejection, node_label};
use proto::v1::{ConfigAudience, ConfigDocument, ConfigNode, RejectedDocument};
use resource::{Document, DocumentAudience, FeatureLevelRequirement};
use rpc::QueueClient;
use rpc::client::{ConfigChangeSet, ConfigView, PutError};
use serde_json::{Value, json};
use settings::{Apply, ConfigCommand, ConfigStatus, Output, PruneMode};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use crate::{prune, removal, seal_secrets};

/// Interval between polls for the nodes' acknowledgements of a config revision.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `postroad apply`.
///
/// # Errors
/// Exit code 1 if the config is rejected or not applied by all nodes in time, 3 if the queue is
/// unreachable.
pub async fn apply(settings: Apply) -> Result<(), Failure> {
    let (mut compiled, notes) = config::compile_dir(&settings.files).map_err(Failure::failed)?;
    let warnings = compiled.warnings.iter().map(ToString::to_string);
    for warning in notes.into_iter().chain(warnings) {
        eprintln!("postroad: warning: {warning}");
    }
    if compiled.is_empty() {
        let dir = settings.files.display();
        eprintln!("postroad: warning: {dir} contains no resources");
    }
    for pool in compiled
        .pools
        .iter()
        .filter(|pool| pool.starts_with("QueuePool"))
    {
        eprintln!(
            "postroad: skipped {pool}: queue nodes are configured by their command-line flags or by the operator"
        );
    }
    let client = connect(&settings.connection)?;
    // Read the secrets first: an account's document shows its API keys only then.
    let secrets = seal_secrets::seal_secrets(&client, &settings, &mut compiled).await?;
    let declared = compiled.documents.iter().chain(&compiled.pool_documents);
    let requirements = declared.filter_map(FeatureLevelRequirement::for_document);
    if let Some(highest) = requirements.max_by_key(|one| one.feature_level) {
        let view = client.config_client().writers_and_nodes().await?;
        let known = view.check_nodes_support_field(&highest.field, highest.feature_level);
        known.map_err(Failure::failed)?;
    }
    let all = compiled
        .documents
        .iter()
        .chain(&compiled.pool_documents)
        .chain(&secrets);
    let upserts: Vec<ConfigDocument> = all.map(to_wire).collect();
    let count = upserts.len();
    let revision = match settings.prune {
        Some(PruneMode::Complete) => {
            let gone = prune::removed_keys(&client, &settings.writer, &upserts).await?;
            removal::confirm_removal(&gone, &upserts, settings.yes)?;
            prune::put_and_prune(&client, &settings.writer, upserts).await?
        }
        None => {
            let change = ConfigChangeSet {
                upserts,
                ..ConfigChangeSet::default()
            };
            let put = client
                .config_client()
                .put(&settings.writer, None, change)
                .await;
            put.map_err(put_error_to_failure)?
        }
    };
    let revision = prune::delete_stale_table_parts(&client, &settings, &compiled, revision).await?;
    let began = Instant::now();
    let mut view = wait_for_revision(&client, revision, Duration::from_secs(settings.wait)).await?;
    let elapsed = began.elapsed();
    warn_about_local_config(&view);
    if settings.output == Output::Json {
        print_json(
            &json!({ "revision": revision, "documents": count, "waited_ms": elapsed.as_millis() as u64,
                            "nodes": nodes_json(&view, revision) }),
        );
    } else {
        println!("{count} document(s) written; the configuration is now at revision {revision}");
    }
    if settings.wait == 0 {
        return Ok(());
    }
    // Only warn about errors in a node's local resource directory (`-f`), because they are
    // unrelated to the applied config.
    for node in &mut view.nodes {
        for rejected in node
            .rejected
            .iter()
            .filter(|one| is_local_directory_rejection(one))
        {
            eprintln!("postroad: warning: {}", describe_rejection(node, rejected));
        }
        node.rejected
            .retain(|one| !is_local_directory_rejection(one));
    }
    check_nodes_applied_revision(&view, revision)?;
    if settings.output == Output::Table {
        let elapsed = elapsed.as_millis();
        if view.nodes.iter().any(uses_queue_config) {
            println!(
                "in effect on {} within {elapsed} ms",
                format_node_counts(&view)
            )
        } else {
            println!(
                "not in effect on any node: no running node uses the configuration stored in the \
                 queue"
            )
        }
    }
    Ok(())
}

/// Waits until all nodes have acknowledged `revision` or `wait` has elapsed, and returns their
/// status.
async fn wait_for_revision(
    client: &QueueClient,
    revision: u64,
    wait: Duration,
) -> Result<ConfigView, Failure> {
    let until = Instant::now() + wait;
    loop {
        let view = client.config_client().writers_and_nodes().await?;
        let all = view.nodes.iter().all(|node| node.acknowledged >= revision);
        if all || Instant::now() >= until {
            return Ok(view);
        }
        tokio::time::sleep(ACK_POLL_INTERVAL).await;
    }
}

/// Returns whether the node uses the config stored in the queue.
fn uses_queue_config(node: &ConfigNode) -> bool {
    node.files.is_empty()
}

/// Formats node counts, like `2 edge, 1 delivery and 3 queue node(s)`.
fn format_node_counts(view: &ConfigView) -> String {
    let nodes = || view.nodes.iter().filter(|node| uses_queue_config(node));
    let count = |role: &str| nodes().filter(|node| node.role == role).count();
    format!(
        "{} edge, {} delivery and {} queue node(s)",
        count("edge"),
        count("delivery"),
        count("queue")
    )
}

/// Fails if a node has not acknowledged `revision` or rejects part of it.
fn check_nodes_applied_revision(view: &ConfigView, revision: u64) -> Result<(), Failure> {
    let mut faults = Vec::new();
    for node in &view.nodes {
        if node.acknowledged < revision {
            faults.push(format!(
                "{} has not acknowledged revision {revision} yet",
                node_label(node)
            ));
        }
        faults.extend(
            node.rejected
                .iter()
                .map(|one| describe_rejection(node, one)),
        );
    }
    if faults.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(faults.join("\n")))
    }
}

/// Returns whether the rejection is of a node's local resource directory, rather than of a config
/// document stored in the queue.
fn is_local_directory_rejection(rejected: &RejectedDocument) -> bool {
    rejected.key.starts_with('/')
}

/// Warns about nodes that read their own directory and ignore the config stored in the queue.
pub(super) fn warn_about_local_config(view: &ConfigView) {
    for node in view.nodes.iter().filter(|node| !node.files.is_empty()) {
        eprintln!(
            "postroad: warning: {} reads its configuration from {} (-f) and ignores `postroad apply`; edit that directory, or start the node without -f",
            node_label(node),
            sanitize_for_terminal(&node.files)
        );
    }
}

pub(super) fn put_error_to_failure(error: PutError) -> Failure {
    match error {
        PutError::Call(error) => error.into(),
        other => Failure::failed(other),
    }
}

pub(super) fn to_wire(document: &Document) -> ConfigDocument {
    let audience = match document.audience {
        DocumentAudience::All => ConfigAudience::All,
        DocumentAudience::Edge => ConfigAudience::Edge,
        DocumentAudience::Delivery => ConfigAudience::Delivery,
        DocumentAudience::Queue => ConfigAudience::Queue,
    };
    ConfigDocument {
        key: document.key.to_string(),
        generation: document.generation,
        audience: audience.into(),
        sha256: bytes::Bytes::copy_from_slice(&document.body_sha256()),
        body: document.body.clone(),
    }
}

/// Runs `postroad config status`.
///
/// # Errors
/// Exit code 1 if a node lacks the newest revision or rejects part of it, 3 if the queue is
/// unreachable.
pub async fn run(command: ConfigCommand) -> Result<(), Failure> {
    let ConfigCommand::Status(settings) = command;
    print_config_status(settings).await
}

async fn print_config_status(settings: ConfigStatus) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let view = client.config_client().writers_and_nodes().await?;
    let documents: u32 = view.writers.iter().map(|writer| writer.documents).sum();
    if settings.output == Output::Json {
        let writers: Vec<Value> = view
            .writers
            .iter()
            .map(|w| json!({ "name": w.name, "revision": w.revision, "documents": w.documents }))
            .collect();
        print_json(
            &json!({ "revision": view.revision, "documents": documents, "writers": writers,
                            "nodes": nodes_json(&view, view.revision) }),
        );
        return check_nodes_applied_revision(&view, view.revision);
    }
    println!("revision {}, {documents} document(s)", view.revision);
    if !view.writers.is_empty() {
        let rows: Vec<Vec<String>> = view
            .writers
            .iter()
            .map(|w| {
                vec![
                    sanitize_for_terminal(&w.name),
                    w.documents.to_string(),
                    w.revision.to_string(),
                ]
            })
            .collect();
        print!("\n{}", table(&["WRITER", "DOCUMENTS", "REVISION"], &rows));
    }
    let rows: Vec<Vec<String>> = view
        .nodes
        .iter()
        .map(|node| node_table_row(node, view.revision))
        .collect();
    print!("\n{}", table(&["ROLE", "NODE", "REVISION", "STATE"], &rows));
    check_nodes_applied_revision(&view, view.revision)
}

fn node_table_row(node: &ConfigNode, revision: u64) -> Vec<String> {
    let state = match (node.acknowledged, node.rejected.len()) {
        (_, 0) if !uses_queue_config(node) => {
            format!("reads {} (-f)", sanitize_for_terminal(&node.files))
        }
        _ if !uses_queue_config(node) => format!(
            "reads {} (-f); configuration rejected",
            sanitize_for_terminal(&node.files)
        ),
        (0, _) if revision > 0 => "no revision acknowledged yet".to_owned(),
        (old, _) if old < revision => "behind".to_owned(),
        (_, 0) => "up to date".to_owned(),
        (_, rejected) => format!("rejected {rejected} document(s)"),
    };
    vec![
        node.role.clone(),
        sanitize_for_terminal(&node.name),
        node.acknowledged.to_string(),
        state,
    ]
}

fn nodes_json(view: &ConfigView, revision: u64) -> Vec<Value> {
    let nodes = view.nodes.iter().map(|node| {
        let rejected: Vec<Value> = node
            .rejected
            .iter()
            .map(|one| json!({ "key": one.key, "text": one.text }))
            .collect();
        let ca = data_encoding::HEXLOWER.encode(&node.ca_hash);
        json!({ "role": node.role, "name": node.name, "acknowledged": node.acknowledged,
                "current": node.acknowledged >= revision, "rejected": rejected, "ca_sha256": ca,
                "files": (!node.files.is_empty()).then_some(&node.files) })
    });
    nodes.collect()
}

/// Formats the first six bytes of a hash in hexadecimal, for comparing documents.
pub(super) fn short_hash(hash: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&hash[..hash.len().min(6)])
}

#[cfg(test)]
mod tests {
    use resource::document::sha256;

    use super::*;

    #[test]
    fn error_names_lagging_nodes_and_rejected_documents() {
        let node = |name: &str, acknowledged, rejected| ConfigNode {
            role: "edge".into(),
            name: name.into(),
            acknowledged,
            rejected,
            ..Default::default()
        };
        let mut view = ConfigView {
            nodes: vec![node("e1", 7, vec![])],
            ..Default::default()
        };
        assert_eq!(check_nodes_applied_revision(&view, 7), Ok(()));
        let rejected = RejectedDocument {
            key: "RelayDomain/a/b".into(),
            text: "no".into(),
        };
        view.nodes.push(node("e2", 6, vec![rejected]));
        let text = check_nodes_applied_revision(&view, 7)
            .unwrap_err()
            .to_string();
        assert_eq!(
            text,
            "edge node e2 has not acknowledged revision 7 yet\nedge node e2 rejected RelayDomain/a/b: no"
        );
    }

    #[test]
    fn wire_document_carries_hash_of_its_body() {
        let text = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: d}\nspec: {domain: a.example, inbound: {}}\n";
        let compiled = resource::compile_dir(vec![("d.yaml".into(), text.into())]).unwrap();
        let wire = to_wire(&compiled.documents[0]);
        assert_eq!(
            (wire.key.as_str(), &wire.sha256[..]),
            ("RelayDomain/default/d", &sha256(&wire.body)[..])
        );
    }
}
