//! Connections to the History service of the other queue nodes.

use std::sync::Arc;
use std::time::Duration;

use proto::v1;
use rpc::NodeTls;
use rpc::grpc::history_client::HistoryClient;
use rpc::tls::{Connector, endpoint};
use tokio::sync::watch;
use tonic::transport::Channel;

/// How long a peer has for a call, including its wait for a thread.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of an export in bytes. It is usually 1 MiB, but one entry's events are never split.
const EXPORT_BYTES_MAX: usize = 64 << 20;

pub type Peer = HistoryClient<Channel>;

pub struct Peers {
    pub own: u64,
    pub tls: Arc<NodeTls>,
    pub topology: watch::Receiver<v1::Topology>,
}

impl Peers {
    /// Returns a History client for every other node, with the node's ID. Each client connects on
    /// first use.
    pub fn all(&self) -> Vec<(u64, Peer)> {
        let nodes = self.topology.borrow().nodes.clone();
        let connect = |node: v1::NodeAddress| {
            let connector = Connector::to_node(self.tls.clone(), &node.node.to_string());
            let channel = endpoint(&node.client_address)
                .ok()?
                .timeout(CALL_TIMEOUT)
                .connect_with_connector_lazy(connector);
            Some((
                node.node,
                Peer::new(channel).max_decoding_message_size(EXPORT_BYTES_MAX),
            ))
        };
        nodes
            .into_iter()
            .filter(|node| node.node != self.own)
            .filter_map(connect)
            .collect()
    }
}
