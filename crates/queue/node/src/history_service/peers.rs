//! Connections to the History service of the other queue nodes.

use std::sync::Arc;
use std::time::Duration;

use proto::v1;
use rpc::NodeTls;
use rpc::grpc::history_client::HistoryClient;
use rpc::tls::{QueueTlsConnector, grpc_endpoint};
use tokio::sync::watch;
use tonic::transport::Channel;

/// Timeout for a History RPC to another queue node, including its wait for a query thread.
const PEER_RPC_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size in bytes of a response with exported history events. It is usually 1 MiB, but one
/// log entry's events are never split.
const EXPORT_BYTES_MAX: usize = 64 << 20;

pub type PeerHistoryClient = HistoryClient<Channel>;

pub struct HistoryPeers {
    pub own: u64,
    pub tls: Arc<NodeTls>,
    pub topology: watch::Receiver<v1::Topology>,
}

impl HistoryPeers {
    /// Returns a History client for every other node, with the node's ID. Each client connects on
    /// first use.
    pub fn clients_for_other_nodes(&self) -> Vec<(u64, PeerHistoryClient)> {
        let nodes = self.topology.borrow().nodes.clone();
        let connect = |node: v1::NodeAddress| {
            let connector =
                QueueTlsConnector::pinned_to_node(self.tls.clone(), &node.node.to_string());
            let channel = grpc_endpoint(&node.client_address)
                .ok()?
                .timeout(PEER_RPC_TIMEOUT)
                .connect_with_connector_lazy(connector);
            Some((
                node.node,
                PeerHistoryClient::new(channel).max_decoding_message_size(EXPORT_BYTES_MAX),
            ))
        };
        nodes
            .into_iter()
            .filter(|node| node.node != self.own)
            .filter_map(connect)
            .collect()
    }
}
