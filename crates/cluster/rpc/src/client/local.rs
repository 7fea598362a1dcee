//! Access to queue nodes in the client's own process. Append, Lease, Settle and Fetch skip
//! encoding, TLS and sockets. All other calls use gRPC, as do these while the node is not
//! registered.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use crate::Role;
use proto::v1::{
    AppendAnswers, AppendFrame, FetchRequest, FetchResponse, LeaseEvents, LeaseFrame,
    SettleAnswers, SettleFrame,
};

/// The messages flowing in one direction of an RPC stream, over gRPC or within the process.
pub type RpcMessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// The result of opening a stream: its responses, or an error status.
pub type OpenStreamResult<T> = Result<RpcMessageStream<T>, Status>;

/// In-process access to a queue node's Append, Lease, Settle and Fetch calls. Each method checks
/// the caller's role, as the gRPC service does.
pub trait InProcessQueueNode: Send + Sync {
    /// Opens an Append stream, on which the caller adds messages to the queue.
    fn open_append_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<AppendFrame>,
    ) -> OpenStreamResult<AppendAnswers>;
    /// Opens a Lease stream, on which a delivery node receives queue items to deliver.
    fn open_lease_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<LeaseFrame>,
    ) -> OpenStreamResult<LeaseEvents>;
    /// Opens a Settle stream, on which a delivery node reports delivery results.
    fn open_settle_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<SettleFrame>,
    ) -> OpenStreamResult<SettleAnswers>;
    /// Reads a range of a message's body for a delivery node.
    fn fetch(
        &self,
        caller: Role,
        request: FetchRequest,
    ) -> BoxFuture<'_, Result<FetchResponse, Status>>;
}

/// The running queue nodes in this process, by client address. Clones share the same set.
#[derive(Clone, Default)]
pub struct InProcessNodeRegistry(Arc<Mutex<HashMap<String, Arc<dyn InProcessQueueNode>>>>);

/// Guard that keeps a node registered in [`InProcessNodeRegistry`] until dropped.
#[must_use = "the node is removed when this is dropped"]
pub struct NodeRegistrationGuard {
    nodes: InProcessNodeRegistry,
    address: String,
}

impl InProcessNodeRegistry {
    /// Adds the node that clients know by `address`.
    pub fn register(
        &self,
        address: &str,
        node: Arc<dyn InProcessQueueNode>,
    ) -> NodeRegistrationGuard {
        self.lock().insert(address.to_owned(), node);
        NodeRegistrationGuard {
            nodes: self.clone(),
            address: address.to_owned(),
        }
    }

    /// Returns the in-process queue node registered at `address`, if any.
    pub fn get(&self, address: &str) -> Option<Arc<dyn InProcessQueueNode>> {
        self.lock().get(address).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<dyn InProcessQueueNode>>> {
        self.0.lock()
    }
}

impl Drop for NodeRegistrationGuard {
    fn drop(&mut self) {
        self.nodes.lock().remove(&self.address);
    }
}
