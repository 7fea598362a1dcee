//! `postroad status`: shows nodes, shards, leaders, disks, any rejected config, and mail in the
//! spool directory.

use admin_client::connect;
use admin_client::documents::describe_rejection;
use admin_client::health::{
    NodeStatusResult, check_availability, fetch_node_config_status, group_name, node_table_row,
    query_nodes,
};
use proto::v1::{ConfigNode, RejectedDocument};
use serde_json::{Value, json};
use settings::Output;
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::table;

use crate::spool::{SpoolReport, SpoolSelection};

/// Queries every queue node and prints its status.
///
/// # Errors
/// Exit code 1 if a shard has no leader or a node has stopped or is unresponsive, 3 if no node
/// responds. Rejected config and spooled mail do not affect the exit code, which rolling upgrades
/// rely on.
pub async fn run(settings: settings::Status) -> Result<(), Failure> {
    let spools = SpoolReport::read(&settings.connection, SpoolSelection::All);
    let client = connect(&settings.connection).inspect_err(|failure| match settings.output {
        Output::Json if matches!(failure, Failure::Unreachable(_)) => {
            print_stopped_up(&settings.connection, failure, &spools);
        }
        Output::Json => {}
        Output::Table => print!("{}", spools.summary()),
    })?;
    let responses = query_nodes(&client).await;
    let nodes = fetch_node_config_status(&client, &responses).await;
    let rejected: Vec<(&ConfigNode, &RejectedDocument)> = nodes
        .iter()
        .flat_map(|node| node.rejected.iter().map(move |one| (node, one)))
        .collect();
    match settings.output {
        Output::Json => {
            let rejected = rejected.iter().map(|(node, one)| {
                json!({
                    "role": node.role, "name": node.name, "key": one.key, "text": one.text,
                })
            });
            print_json(&json!({
                "nodes": responses.iter().map(node_json).collect::<Value>(),
                "rejected": rejected.collect::<Value>(),
                "spools": spools.to_json(),
            }));
        }
        Output::Table => {
            print_status_table(&responses, !rejected.is_empty(), settings.verbose);
            if !rejected.is_empty() {
                println!("\nconfiguration rejected:");
            }
            for (node, one) in rejected {
                println!("  {}", describe_rejection(node, one));
            }
            if !spools.is_empty() {
                print!("\n{}", spools.summary());
            }
        }
    }
    check_availability(&responses)
}

/// Prints the queue nodes of a stopped `postroad up` as JSON, in the form used for unresponsive
/// nodes.
fn print_stopped_up(connection: &settings::Connection, failure: &Failure, spools: &SpoolReport) {
    if let Ok(Some(up)) = data_dir::read(&connection.data) {
        let nodes = up.nodes.iter();
        let nodes = nodes
            .map(|node| json!({ "address": node.client_address(), "error": failure.to_string() }));
        let (nodes, spools) = (nodes.collect::<Value>(), spools.to_json());
        print_json(&json!({ "nodes": nodes, "rejected": [], "spools": spools }));
    }
}

fn print_status_table(responses: &[NodeStatusResult], is_rejected: bool, verbose: bool) {
    let rows: Vec<Vec<String>> = responses
        .iter()
        .map(|one| node_table_row(one, is_rejected))
        .collect();
    print!(
        "{}",
        table(
            &[
                "NODE", "ADDRESS", "VERSION", "LEADS", "FOLLOWS", "DISK", "LIVE", "STATE"
            ],
            &rows
        )
    );
    if !verbose {
        return;
    }
    for (address, status) in responses {
        let Ok(status) = status else { continue };
        println!("\nnode {} at {address}", status.node);
        let rows: Vec<Vec<String>> = status
            .groups
            .iter()
            .map(|group| {
                let progress: Vec<String> = group
                    .progress
                    .iter()
                    .map(|replica| {
                        format!("{}:{} {}", replica.node, replica.matched, replica.state)
                    })
                    .collect();
                vec![
                    group_name(group.group),
                    group.role.clone(),
                    group.term.to_string(),
                    group.leader_node.to_string(),
                    group.committed.to_string(),
                    group.applied.to_string(),
                    group.durable_applied.to_string(),
                    progress.join(", "),
                ]
            })
            .collect();
        let heading = [
            "SHARD",
            "ROLE",
            "TERM",
            "LEADER",
            "COMMITTED",
            "APPLIED",
            "FLUSHED",
            "REPLICAS",
        ];
        print!("{}", table(&heading, &rows));
    }
}

fn node_json((address, status): &NodeStatusResult) -> Value {
    let status = match status {
        Ok(status) => status,
        Err(error) => return json!({ "address": address, "error": error.to_string() }),
    };
    let disk = status.disk.clone().unwrap_or_default();
    let groups: Vec<Value> = status
        .groups
        .iter()
        .map(|g| {
            let replicas: Vec<Value> = g
                .progress
                .iter()
                .map(|r| {
                    json!({ "node": r.node, "matched": r.matched, "state": r.state,
                            "recent_active": r.recent_active })
                })
                .collect();
            json!({
                "group": g.group, "role": g.role, "term": g.term, "leader_node": g.leader_node,
                "first_index": g.first_index, "last_index": g.last_index,
                "committed": g.committed, "applied": g.applied,
                "durable_applied": g.durable_applied, "replicas": replicas,
            })
        })
        .collect();
    json!({
        "address": address, "node": status.node, "version": status.version, "shards": status.shards,
        "groups": groups,
        "disk": { "limit_bytes": disk.limit_bytes, "used_bytes": disk.used_bytes,
                  "free_segments": disk.free_segments, "full": disk.full, "stopped": disk.stopped,
                  "live_bytes": disk.live_bytes, "dead_bytes": disk.dead_bytes,
                  "collecting_bytes": disk.collecting_bytes },
    })
}
