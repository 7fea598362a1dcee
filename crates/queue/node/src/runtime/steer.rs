//! Distributes the node list and replica placements from the control group's leader, and collects
//! each node's status. Runs on every node but is active only where orders are published.
//!
//! Only committed, versioned placements are sent, so duplicate, late or stale-leader requests have
//! no effect. Each group's own leader moves it step by step through the group's log
//! ([`replica::node::Plan`]). No intermediate state is stored elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leader::GroupOrder;
use proto::v1;
use queue::control::{CONTROL_GROUP, Placement};
use rpc::grpc::peer_client::PeerClient;
use tokio::sync::{oneshot, watch};
use tonic::transport::Channel;

use super::Handshake;
use super::control::Orders;
use crate::config::Config;
use crate::event::{Mailboxes, RaftEvent, StateEvent};
use crate::peer::Peers;
use crate::peer::{self, PeerError};

/// Interval between rounds. Nodes learn of a change within this time. A round costs a few kilobytes
/// per node.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Response timeout. A node that times out is retried in a later round.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles placement requests from the control group's leader.
#[derive(Clone)]
pub struct SteerHandler {
    /// This node's identity and its known peers.
    pub handshake: Handshake,
    /// Mailboxes of the node's threads.
    pub mailboxes: Mailboxes,
    /// The streams to other nodes.
    pub peers: Peers,
    /// Group leaders and node addresses.
    pub directory: crate::directory::Directory,
    /// A node may leave only after it has handed over its history.
    pub history: Arc<crate::history_service::History>,
}

impl SteerHandler {
    /// Applies a request from the control group's leader and returns this node's status.
    pub async fn handle(&self, name: &str, request: &v1::SteerRequest) -> v1::SteerReport {
        let mut report = self.handshake.report();
        if let Err(refusal) = self.handshake.apply_steer_request(name, request) {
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
        self.peers.update(&of(|node| node.peer_address.clone()));
        self.directory
            .set_nodes(&of(|node| node.client_address.clone()));
        self.directory.set_allowed_version(request.state_machine);
        let orders = request.groups.iter().map(order).collect();
        let _ = self.mailboxes.state.send(StateEvent::Orders(orders));
        let (to, replicas) = oneshot::channel();
        self.mailboxes.raft.handle(RaftEvent::Report(to));
        if let Ok(Ok(replicas)) = tokio::time::timeout(RESPONSE_TIMEOUT, replicas).await {
            report.replicas = replicas;
        }
        report.has_history = !self.history.is_empty();
        report.full = self.directory.own_full();
        report.state_machine = self.directory.own_state_machine();
        (report.clients_state_machine, report.old_clients) = self.directory.client_versions();
        report
    }
}

fn order(wire: &v1::GroupOrder) -> GroupOrder {
    GroupOrder {
        group: wire.group,
        placement: Placement {
            version: wire.version,
            voters: wire.voters.iter().copied().collect(),
            leader: wire.leader,
            ..Placement::default()
        },
        settled: wire.settled,
        first: wire.first.clone(),
    }
}

/// Periodically sends orders to all nodes while this node leads the control group.
pub async fn steer(
    config: Config,
    handler: SteerHandler,
    mut orders: watch::Receiver<Option<Arc<Orders>>>,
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
            let sender = handler.handshake.sender();
            request.from_node = sender.node;
            request.from_incarnation = sender.incarnation;
            request.to_node = *node;
            let (handler, node) = (handler.clone(), *node);
            let began = Instant::now();
            let task = if node == config.node {
                tokio::spawn(async move {
                    let report = handler.handle(&node.to_string(), &request).await;
                    forward_report(&handler, node, began, Ok(report));
                })
            } else {
                let channel = match channels.get(&node) {
                    Some((_, channel)) => Ok(channel.clone()),
                    None => connect(&config, node, address),
                };
                if let Ok(channel) = &channel {
                    channels.insert(node, (address.clone(), channel.clone()));
                }
                tokio::spawn(async move {
                    let report = match channel {
                        Ok(channel) => send_request(channel, request).await,
                        Err(error) => Err(error),
                    };
                    forward_report(&handler, node, began, report);
                })
            };
            in_flight.insert(node, task);
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// The control group's leader could not get a node's report.
#[derive(Debug, thiserror::Error)]
pub enum SteerError {
    /// No connection can be made.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The call failed.
    #[error("{}", rpc::client::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The node did not respond in time.
    #[error("no answer within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
}

fn connect(config: &Config, node: u64, address: &str) -> Result<Channel, SteerError> {
    let connector = rpc::tls::Connector::to_node(config.tls.clone(), &node.to_string());
    Ok(peer::endpoint(address)?.connect_with_connector_lazy(connector))
}

async fn send_request(
    channel: Channel,
    request: v1::SteerRequest,
) -> Result<v1::SteerReport, SteerError> {
    let mut client = PeerClient::new(channel);
    match tokio::time::timeout(RESPONSE_TIMEOUT, client.steer(request)).await {
        Ok(Ok(report)) => Ok(report.into_inner()),
        Ok(Err(status)) => Err(SteerError::Status(Box::new(status))),
        Err(_) => Err(SteerError::Timeout),
    }
}

fn forward_report(
    handler: &SteerHandler,
    node: u64,
    sent_at: Instant,
    report: Result<v1::SteerReport, SteerError>,
) {
    let mut replicas = report.iter().flat_map(|report| &report.replicas);
    if let Some(control) = replicas.find(|replica| replica.group == CONTROL_GROUP) {
        handler
            .directory
            .confirm_control(node, control.term, sent_at);
    }
    let report = report.map(Box::new);
    let _ = handler
        .mailboxes
        .state
        .send(StateEvent::NodeReport { node, report });
}
