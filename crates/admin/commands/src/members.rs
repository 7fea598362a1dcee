//! `postroad members list|add|remove|move-leaders` and `postroad queue groups`: queue membership
//! and Raft group placement.

use std::time::Duration;

use admin_client::connect;
use proto::v1::{AddNodeRequest, MemberGroup, MemberNode, MembersResponse};
use serde_json::{Value, json};
use settings::{MembersCommand, Output};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{format_time_span, sanitize_for_terminal, table};

/// Interval between polls while a node is being removed.
const NODE_REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a `postroad members` subcommand.
pub async fn run(command: MembersCommand) -> Result<(), Failure> {
    match command {
        MembersCommand::List(settings) => list_members(settings).await,
        MembersCommand::Add(settings) => {
            let client = connect(&settings.connection)?;
            let add = AddNodeRequest {
                node: settings.node.into(),
                peer_address: settings.peer,
                client_address: settings.client.unwrap_or_default(),
                zone: settings.zone,
            };
            println!("{}", client.admin_client().add_node(add).await?);
            Ok(())
        }
        MembersCommand::Remove(settings) => remove(settings).await,
        MembersCommand::MoveLeaders(settings) => {
            let client = connect(&settings.connection)?;
            let done = client
                .admin_client()
                .move_leaders_off_node(settings.node.into())
                .await?;
            println!("{done}");
            Ok(())
        }
        MembersCommand::Copies(settings) => {
            let client = connect(&settings.connection)?;
            let done = client
                .admin_client()
                .set_replication_factor(settings.factor)
                .await?;
            println!("{done}");
            Ok(())
        }
    }
}

async fn list_members(settings: settings::MembersList) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let members = client.admin_client().list_members().await?;
    if settings.output == Output::Json {
        print_json(&members_json(&members));
        return Ok(());
    }
    let rows: Vec<Vec<String>> = members.nodes.iter().map(node_row).collect();
    let heading = [
        "NODE",
        "ZONE",
        "STATE",
        "GROUPS",
        "LEADS",
        "LAST SEEN",
        "VERSION",
        "PEER ADDRESS",
        "CLIENT ADDRESS",
        "MACHINE",
        "NOTE",
    ];
    print!("{}", table(&heading, &rows));
    println!(
        "\nReplication factor {}, which applies to all {} shards and to the cluster metadata; a new \
         queue node needs an ID greater than {}",
        members.replication_factor, members.shards, members.highest_node
    );
    match members.moves_left {
        0 => println!("all replicas are on their assigned nodes"),
        left => {
            println!("{left} replica move(s) remaining; run `postroad queue groups` for details")
        }
    }
    Ok(())
}

fn node_row(node: &MemberNode) -> Vec<String> {
    let mut remarks = Vec::new();
    if node.full {
        remarks.push("disk full".to_owned());
    }
    if node.rests_ms > 0 {
        remarks.push(format!(
            "excluded from leadership for {}",
            format_time_span(node.rests_ms)
        ));
    }
    if !node.trouble.is_empty() {
        remarks.push(sanitize_for_terminal(&node.trouble));
    }
    let last_seen = match node.version.as_str() {
        "" => "never".to_owned(),
        _ => format!("{} ago", format_time_span(node.silent_ms)),
    };
    vec![
        node.node.to_string(),
        dash_if_empty(&node.zone),
        node.state.clone(),
        node.groups.to_string(),
        node.leads.to_string(),
        last_seen,
        dash_if_empty(&node.version),
        dash_if_empty(&node.peer_address),
        dash_if_empty(&node.client_address),
        dash_if_empty(&node.machine),
        remarks.join("; "),
    ]
}

fn dash_if_empty(text: &str) -> String {
    match text {
        "" => "-".to_owned(),
        text => sanitize_for_terminal(text),
    }
}

async fn remove(settings: settings::MembersRemove) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let node = u64::from(settings.node);
    println!("{}", client.admin_client().remove_node(node).await?);
    if !settings.wait {
        return Ok(());
    }
    loop {
        let members = client.admin_client().list_members().await?;
        if !members.nodes.iter().any(|known| known.node == node) {
            println!("node {node} was removed");
            return Ok(());
        }
        tokio::time::sleep(NODE_REMOVAL_POLL_INTERVAL).await;
    }
}

/// Runs `postroad queue groups`.
///
/// # Errors
/// Exit code 1 if a group has no leader.
pub async fn list_raft_groups(settings: settings::MembersList) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let members = client.admin_client().list_members().await?;
    match settings.output {
        Output::Json => print_json(&members_json(&members)),
        Output::Table => {
            let rows: Vec<Vec<String>> = members.groups.iter().map(group_row).collect();
            let heading = ["SHARD", "LEADER", "TERM", "NODES", "LAG", "STATE"];
            print!("{}", table(&heading, &rows));
        }
    }
    let leaderless = members.groups.iter().filter(|group| group.leader_node == 0);
    let leaderless: Vec<String> = leaderless.map(|group| name(group.group)).collect();
    if leaderless.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(format!(
            "Raft groups without a leader: {}; a majority of each group's nodes must be running",
            leaderless.join(", ")
        )))
    }
}

fn name(group: u32) -> String {
    match group {
        queue::control::CONTROL_GROUP => "control".to_owned(),
        group => (group - 1).to_string(),
    }
}

fn join_node_ids(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    nodes.join(",")
}

fn group_row(group: &MemberGroup) -> Vec<String> {
    vec![
        name(group.group),
        match group.leader_node {
            0 => "none".to_owned(),
            node => node.to_string(),
        },
        group.term.to_string(),
        join_node_ids(&group.voters),
        group.lag.to_string(),
        describe_group_state(group),
    ]
}

fn describe_group_state(group: &MemberGroup) -> String {
    if group.leader_node == 0 {
        return format!(
            "no leader; assigned to node(s) {}",
            join_node_ids(&group.placed)
        );
    }
    if !group.outgoing.is_empty() {
        return format!(
            "moving from node(s) {} to {}",
            join_node_ids(&group.outgoing),
            join_node_ids(&group.voters)
        );
    }
    if !group.learners.is_empty() {
        return format!(
            "node(s) {} catching up; assigned to node(s) {}",
            join_node_ids(&group.learners),
            join_node_ids(&group.placed)
        );
    }
    if group.voters == group.placed {
        "complete".to_owned()
    } else {
        format!(
            "waiting to move to node(s) {}",
            join_node_ids(&group.placed)
        )
    }
}

fn members_json(members: &MembersResponse) -> Value {
    let nodes: Vec<Value> = members
        .nodes
        .iter()
        .map(|n| {
            json!({
                "node": n.node, "peer_address": n.peer_address,
                "client_address": n.client_address, "zone": n.zone, "machine": n.machine,
                "state": n.state, "version": n.version, "groups": n.groups, "leads": n.leads,
                "silent_ms": n.silent_ms, "full": n.full, "rests_ms": n.rests_ms,
                "trouble": n.trouble,
            })
        })
        .collect();
    let groups: Vec<Value> = members
        .groups
        .iter()
        .map(|g| {
            json!({
                "group": g.group, "leader_node": g.leader_node, "term": g.term,
                "voters": g.voters, "learners": g.learners, "outgoing": g.outgoing,
                "placed": g.placed, "preferred_leader": g.preferred_leader, "lag": g.lag,
            })
        })
        .collect();
    json!({ "shards": members.shards, "replication_factor": members.replication_factor, "nodes": nodes, "groups": groups,
            "moves_left": members.moves_left, "highest_node": members.highest_node })
}
