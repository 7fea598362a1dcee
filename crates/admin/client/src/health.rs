//! Queries the queue nodes, and judges whether the queue is available.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::v1::{ConfigNode, NodeStatus};
use rpc::{CallError, QueueClient};
use terminal::Failure;
use terminal::table::{format_size, sanitize_for_terminal};

use crate::documents::describe_rejection;

/// A queue node's address, and its response.
pub type NodeStatusResult = (String, Result<NodeStatus, CallError>);
/// How long to wait for the addresses of shard leaders. A node in a new cluster learns its leaders
/// before their addresses, which the control Raft group sends twice a second.
const LEADER_ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the leader of the control Raft group to list the config documents that nodes
/// rejected.
const CONFIG_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the config status of the nodes of all roles. Empty if the control Raft group, whose
/// leader tracks that status, has no leader.
pub async fn fetch_node_config_status(
    client: &QueueClient,
    responses: &[NodeStatusResult],
) -> Vec<ConfigNode> {
    if !has_control_leader(responses) {
        return Vec::new();
    }
    match tokio::time::timeout(
        CONFIG_STATUS_TIMEOUT,
        client.config_client().writers_and_nodes(),
    )
    .await
    {
        Ok(Ok(view)) => view.nodes,
        _ => {
            eprintln!(
                "postroad: warning: cannot check whether any node rejected the configuration; run `postroad config status`"
            );
            Vec::new()
        }
    }
}

fn has_control_leader(responses: &[NodeStatusResult]) -> bool {
    let answers = responses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok());
    let mut groups = answers.flat_map(|status| &status.groups);
    groups.any(|one| one.group == queue::control::CONTROL_GROUP && one.role == "Leader")
}

/// The state of the queue nodes, for the console.
pub struct QueueHealth {
    /// For each node: id, address, version, groups led and followed, disk, live data and state.
    pub nodes: Vec<Vec<String>>,
    /// The problems found, each with its remedy.
    pub problems: Vec<String>,
}

/// Queries every node. A node that takes longer than `wait` counts as unresponsive.
///
/// # Errors
/// No node responds, or the caller lacks permission.
pub async fn fetch_queue_health(
    client: &QueueClient,
    wait: Duration,
) -> Result<QueueHealth, Failure> {
    // Wait until the client has received the cluster topology.
    client.history().shard_numbers().await?;
    let view = client.subscribe_topology().borrow().clone();
    let addresses: Vec<String> = view.node_addresses().values().cloned().collect();
    let statuses = addresses.into_iter().map(|address| async move {
        let status = tokio::time::timeout(wait, client.admin_client().node_status(&address)).await;
        let status = status.unwrap_or_else(|_| {
            Err(CallError::TimedOut {
                seconds: wait.as_secs(),
                last: "timed out".into(),
            })
        });
        (address, status)
    });
    let config = client.config_client();
    let config = tokio::time::timeout(wait, config.writers_and_nodes());
    let (responses, config) =
        futures::future::join(futures::future::join_all(statuses), config).await;
    let nodes = config.ok().and_then(Result::ok).map(|view| view.nodes);
    assess_health(&responses, &nodes.unwrap_or_default())
}

fn assess_health(
    responses: &[NodeStatusResult],
    config: &[ConfigNode],
) -> Result<QueueHealth, Failure> {
    if let Some((_, Err(error))) = responses.first()
        && responses.iter().all(|(_, status)| status.is_err())
    {
        return Err(error.clone().into());
    }
    let mut problems = Vec::from_iter(
        check_availability(responses)
            .err()
            .map(|failure| failure.to_string()),
    );
    for status in responses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
    {
        if status.disk.as_ref().is_some_and(|disk| disk.full) {
            problems.push(format!(
                "the disk of queue node {} is full; add disk space, or drop queued mail",
                status.node
            ));
        }
    }
    for node in config {
        for rejected in &node.rejected {
            let text = describe_rejection(node, rejected);
            problems.push(format!("{text}; fix the resource"));
        }
    }
    let nodes = responses
        .iter()
        .map(|one| node_table_row(one, false))
        .collect();
    Ok(QueueHealth { nodes, problems })
}

/// Queries every known node, and every leader that their responses name.
pub async fn query_nodes(client: &QueueClient) -> Vec<NodeStatusResult> {
    let responses = client.admin_client().all_node_statuses().await;
    let unqueried = unqueried_leaders(&responses);
    if unqueried.is_empty() {
        return responses;
    }
    let mut topology = client.subscribe_topology();
    let listed = topology.wait_for(|view| {
        unqueried
            .iter()
            .all(|n| view.node_addresses().contains_key(n))
    });
    let _ = tokio::time::timeout(LEADER_ADDRESSES_TIMEOUT, listed).await;
    client.admin_client().all_node_statuses().await
}

/// Returns the leaders that the responses name but that were not queried. Empty if any queried node
/// failed to respond.
fn unqueried_leaders(responses: &[NodeStatusResult]) -> Vec<u64> {
    let answers = responses.iter().map(|(_, status)| status.as_ref().ok());
    let answers: Vec<&NodeStatus> = answers.collect::<Option<_>>().unwrap_or_default();
    let groups = answers.iter().flat_map(|status| &status.groups);
    groups
        .map(|group| group.leader_node)
        .filter(|leader| *leader != 0 && answers.iter().all(|status| status.node != *leader))
        .collect()
}

/// Returns a Raft group's display name. Group 0 is the control group; shard s is group s + 1.
pub fn group_name(group: u32) -> String {
    match group {
        queue::control::CONTROL_GROUP => "control".into(),
        group => (group - 1).to_string(),
    }
}

/// Returns the cells of [`QueueHealth::nodes`]. `is_rejected` says that a node rejected config.
pub fn node_table_row((address, status): &NodeStatusResult, is_rejected: bool) -> Vec<String> {
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            let mut row = vec![String::from("?"), address.clone()];
            row.extend(["", "", "", "", ""].map(String::from));
            row.push(sanitize_for_terminal(&error.to_string()));
            return row;
        }
    };
    let leads = status.groups.iter().filter(|g| g.role == "Leader").count();
    let disk = status.disk.clone().unwrap_or_default();
    let state = match (disk.stopped.as_str(), disk.full) {
        ("", false) if is_rejected => "running; configuration rejected (see below)".into(),
        ("", false) => "ok".into(),
        ("", true) => "disk full".into(),
        (reason, _) => format!("stopped: {}", sanitize_for_terminal(reason)),
    };
    vec![
        status.node.to_string(),
        address.clone(),
        sanitize_for_terminal(&status.version),
        leads.to_string(),
        (status.groups.len() - leads).to_string(),
        format!(
            "{} of {}",
            format_size(disk.used_bytes),
            format_size(disk.limit_bytes)
        ),
        format!(
            "{} of {}",
            format_size(disk.live_bytes),
            format_size(disk.live_bytes + disk.dead_bytes)
        ),
        state,
    ]
}

/// Fails if a Raft group has no leader, or a node has stopped or does not respond.
pub fn check_availability(responses: &[NodeStatusResult]) -> Result<(), Failure> {
    let answered: Vec<&NodeStatus> = responses
        .iter()
        .filter_map(|(_, s)| s.as_ref().ok())
        .collect();
    if answered.is_empty() {
        let reason = responses
            .iter()
            .find_map(|(address, status)| Some(format!("{address}: {}", status.as_ref().err()?)));
        return Err(Failure::Unreachable(format!(
            "no queue node responded; {}",
            reason.unwrap_or_else(|| "no queue node addresses are known".into())
        )));
    }
    let mut led: BTreeMap<u32, bool> = BTreeMap::new();
    for group in answered.iter().flat_map(|status| &status.groups) {
        *led.entry(group.group).or_default() |= group.role == "Leader";
    }
    let leaderless: Vec<String> = led
        .iter()
        .filter(|(_, led)| !**led)
        .map(|(group, _)| group_name(*group))
        .collect();
    if !leaderless.is_empty() {
        return Err(Failure::Failed(format!(
            "no leader for {}; a Raft group needs a majority of its replicas running to elect a \
             leader",
            leaderless.join(", ")
        )));
    }
    let unresponsive = responses.len() - answered.len();
    let stopped = answered
        .iter()
        .filter(|s| s.disk.as_ref().is_some_and(|d| !d.stopped.is_empty()))
        .count();
    match unresponsive + stopped {
        0 => Ok(()),
        some => Err(Failure::Failed(format!(
            "{some} of {} queue nodes are stopped or unreachable; the queue is still available, but tolerates fewer failures",
            responses.len()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::GroupStatus;

    fn sample_node_status(node: u64, leaders: &[u64]) -> NodeStatusResult {
        let group = |leader: &u64| GroupStatus {
            leader_node: *leader,
            ..GroupStatus::default()
        };
        let status = NodeStatus {
            node,
            groups: leaders.iter().map(group).collect(),
            ..NodeStatus::default()
        };
        (format!("node-{node}:7100"), Ok(status))
    }

    #[test]
    fn rejection_is_an_error_and_unresponsive_node_is_a_problem() {
        let failing = |error| ("node-1:7100".to_owned(), Err(error));
        let refused = failing(CallError::Declined { text: "no".into() });
        assert_eq!(
            assess_health(&[refused], &[]).err(),
            Some(Failure::failed("no"))
        );
        let unresponsive = failing(CallError::TimedOut {
            seconds: 2,
            last: "timed out".into(),
        });
        let health = assess_health(&[unresponsive, sample_node_status(2, &[])], &[]).unwrap();
        assert_eq!((health.nodes.len(), health.problems.len()), (2, 1));
        assert!(
            assess_health(&[sample_node_status(2, &[])], &[])
                .unwrap()
                .problems
                .is_empty()
        );
    }

    #[test]
    fn waits_for_unqueried_leader_but_not_for_one_that_is_down() {
        assert_eq!(unqueried_leaders(&[sample_node_status(3, &[1, 0, 3])]), [1]);
        assert!(
            unqueried_leaders(&[sample_node_status(3, &[1]), sample_node_status(1, &[1])])
                .is_empty()
        );
        let unresponsive = CallError::TimedOut {
            seconds: 5,
            last: "connection refused".into(),
        };
        let down = ("node-1:7100".to_owned(), Err(unresponsive));
        assert!(unqueried_leaders(&[sample_node_status(3, &[1]), down]).is_empty());
    }
}
