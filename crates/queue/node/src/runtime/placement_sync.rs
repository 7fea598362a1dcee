//! Distributes the node list and replica placements from the control group's leader, and collects
//! each node's status. The task runs on every node but sends only while the node leads the control
//! group.
//!
//! Only committed, versioned placements are sent, so requests that are duplicated, late or from a
//! stale leader have no effect. Each Raft group's own leader then changes the membership step by
//! step through the group's log ([`replica::node::MembershipPlan`]). No intermediate state is
//! stored elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leader::GroupPlacementOrder;
use proto::v1;
use queue::control::{CONTROL_GROUP, GroupPlacement};
use rpc::grpc::peer_client::PeerClient;
use tokio::sync::{oneshot, watch};
use tonic::transport::Channel;

use super::PeerHandshake;
use super::control::PlacementOrders;
use crate::config::Config;
use crate::event::PlacementSyncError;
use crate::event::{RaftThreadEvent, StateThreadEvent, ThreadMailboxes};
use crate::peer;
use crate::peer::RaftTransport;

/// Interval at which the control group's leader sends replica placements to all nodes. Nodes learn
/// of a change within this time. Each request is a few kilobytes.
const PLACEMENT_SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a node's response to a placement request. A node that times out is retried at a
/// later interval.
const PLACEMENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles placement requests from the control group's leader.
#[derive(Clone)]
pub struct PlacementHandler {
    /// This node's identity and its known peers.
    pub handshake: PeerHandshake,
    /// Mailboxes of the node's threads.
    pub mailboxes: ThreadMailboxes,
    /// The streams to other nodes.
    pub peers: RaftTransport,
    /// This node's view of the Raft group leaders and node addresses.
    pub directory: crate::cluster_view::ClusterView,
    /// This node's message history. A node may leave the cluster only after it has handed its
    /// history over to other nodes.
    pub history: Arc<crate::history_service::History>,
}

impl PlacementHandler {
    /// Applies a request from the control group's leader and returns this node's status.
    pub async fn handle(&self, name: &str, request: &v1::SteerRequest) -> v1::SteerReport {
        let mut report = self.handshake.status_report();
        if let Err(refusal) = self.handshake.apply_placement_request(name, request) {
            report.refusal = refusal.to_string();
            return report;
        }
        let of = |f: fn(&v1::AnnounceNodeCommand) -> String| -> BTreeMap<u64, String> {
            request
                .nodes
                .iter()
                .map(|node| (node.node, f(node)))
                .collect()
        };
        self.peers
            .update_peer_addresses(&of(|node| node.peer_address.clone()));
        self.directory
            .set_nodes(&of(|node| node.client_address.clone()));
        self.directory.set_allowed_version(request.state_machine);
        let orders = request.groups.iter().map(group_order_from_wire).collect();
        let _ = self.mailboxes.state.send(StateThreadEvent::Orders(orders));
        let (to, replicas) = oneshot::channel();
        self.mailboxes
            .raft
            .send_and_process_inline(RaftThreadEvent::Report(to));
        if let Ok(Ok(replicas)) = tokio::time::timeout(PLACEMENT_RESPONSE_TIMEOUT, replicas).await {
            report.replicas = replicas;
        }
        report.has_history = !self.history.is_empty();
        report.full = self.directory.is_own_disk_full();
        report.state_machine = self.directory.own_state_machine();
        (report.clients_state_machine, report.old_clients) =
            self.directory.min_version_and_outdated_clients();
        report
    }
}

fn group_order_from_wire(wire: &v1::GroupOrder) -> GroupPlacementOrder {
    GroupPlacementOrder {
        group: wire.group,
        placement: GroupPlacement {
            version: wire.version,
            voters: wire.voters.iter().copied().collect(),
            leader: wire.leader,
            ..GroupPlacement::default()
        },
        settled: wire.settled,
        initial_voters: wire.first.clone(),
    }
}

/// Periodically sends the node list and replica placements to all nodes while this node leads the
/// control group.
pub async fn run_placement_sync(
    config: Config,
    handler: PlacementHandler,
    mut orders: watch::Receiver<Option<Arc<PlacementOrders>>>,
) {
    let mut in_flight: BTreeMap<u64, tokio::task::JoinHandle<()>> = BTreeMap::new();
    let mut channels: BTreeMap<u64, (String, Channel)> = BTreeMap::new();
    loop {
        let now = orders.borrow_and_update().clone();
        let Some(now) = now else {
            channels.clear();
            if orders.changed().await.is_err() {
                return;
            }
            continue;
        };
        in_flight.retain(|_, task| !task.is_finished());
        channels.retain(|node, (address, _)| now.addresses.get(node) == Some(address));
        for (node, address) in &now.addresses {
            if in_flight.contains_key(node) {
                continue;
            }
            let mut request = now.request.clone();
            let sender = handler.handshake.sender_identity();
            request.from_node = sender.node;
            request.from_incarnation = sender.incarnation;
            request.to_node = *node;
            let (handler, node) = (handler.clone(), *node);
            let began = Instant::now();
            let task = if node == config.node {
                tokio::spawn(async move {
                    let report = handler.handle(&node.to_string(), &request).await;
                    forward_node_report(&handler, node, began, Ok(report));
                })
            } else {
                let channel = match channels.get(&node) {
                    Some((_, channel)) => Ok(channel.clone()),
                    None => connect_to_node(&config, node, address),
                };
                if let Ok(channel) = &channel {
                    channels.insert(node, (address.clone(), channel.clone()));
                }
                tokio::spawn(async move {
                    let report = match channel {
                        Ok(channel) => send_placement_request(channel, request).await,
                        Err(error) => Err(error),
                    };
                    forward_node_report(&handler, node, began, report);
                })
            };
            in_flight.insert(node, task);
        }
        tokio::time::sleep(PLACEMENT_SYNC_INTERVAL).await;
    }
}

fn connect_to_node(
    config: &Config,
    node: u64,
    address: &str,
) -> Result<Channel, PlacementSyncError> {
    let connector =
        rpc::tls::QueueTlsConnector::pinned_to_node(config.tls.clone(), &node.to_string());
    Ok(peer::peer_endpoint(address)?.connect_with_connector_lazy(connector))
}

async fn send_placement_request(
    channel: Channel,
    request: v1::SteerRequest,
) -> Result<v1::SteerReport, PlacementSyncError> {
    let mut client = PeerClient::new(channel);
    match tokio::time::timeout(PLACEMENT_RESPONSE_TIMEOUT, client.steer(request)).await {
        Ok(Ok(report)) => Ok(report.into_inner()),
        Ok(Err(status)) => Err(PlacementSyncError::Status(Box::new(status))),
        Err(_) => Err(PlacementSyncError::Timeout(PLACEMENT_RESPONSE_TIMEOUT)),
    }
}

fn forward_node_report(
    handler: &PlacementHandler,
    node: u64,
    sent_at: Instant,
    report: Result<v1::SteerReport, PlacementSyncError>,
) {
    let mut replicas = report.iter().flat_map(|report| &report.replicas);
    if let Some(control) = replicas.find(|replica| replica.group == CONTROL_GROUP) {
        handler
            .directory
            .record_control_replica_term(node, control.term, sent_at);
    }
    let report = report.map(Box::new);
    let _ = handler
        .mailboxes
        .state
        .send(StateThreadEvent::NodeReport { node, report });
}
