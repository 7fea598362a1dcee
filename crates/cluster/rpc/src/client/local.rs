//! Access to queue nodes in the client's own process. Append, Lease and Settle streams skip
//! encoding, TLS and sockets. All other calls use gRPC, as do these streams while the node is not
//! registered.

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use crate::Role;
use proto::v1::{AppendAnswers, AppendFrame, LeaseEvents, LeaseFrame, SettleAnswers, SettleFrame};

/// One direction of a stream, over gRPC or within the process.
pub type FrameStream<T> = BoxStream<'static, Result<T, Status>>;

/// The result of opening a stream: its responses, or an error status.
pub type OpenStreamResult<T> = Result<FrameStream<T>, Status>;

/// In-process access to a queue node's Append, Lease and Settle streams. Each method checks the
/// caller's role, as the gRPC service does.
pub trait LocalNode: Send + Sync {
    /// Opens an Append stream.
    fn append(
        &self,
        caller: Role,
        frames: FrameStream<AppendFrame>,
    ) -> OpenStreamResult<AppendAnswers>;
    /// Opens a Lease stream.
    fn lease(&self, caller: Role, frames: FrameStream<LeaseFrame>)
    -> OpenStreamResult<LeaseEvents>;
    /// Opens a Settle stream.
    fn settle(
        &self,
        caller: Role,
        frames: FrameStream<SettleFrame>,
    ) -> OpenStreamResult<SettleAnswers>;
}

/// The running queue nodes in this process, by client address. Clones share the same set.
#[derive(Clone, Default)]
pub struct LocalNodes(Arc<Mutex<HashMap<String, Arc<dyn LocalNode>>>>);

/// Guard that keeps a node registered in [`LocalNodes`] until dropped.
#[must_use = "the node is removed when this is dropped"]
pub struct Registration {
    nodes: LocalNodes,
    address: String,
}

impl LocalNodes {
    /// Adds the node that clients know by `address`.
    pub fn register(&self, address: &str, node: Arc<dyn LocalNode>) -> Registration {
        self.lock().insert(address.to_owned(), node);
        Registration {
            nodes: self.clone(),
            address: address.to_owned(),
        }
    }

    /// Returns the in-process queue node registered at `address`, if any.
    pub fn get(&self, address: &str) -> Option<Arc<dyn LocalNode>> {
        self.lock().get(address).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<dyn LocalNode>>> {
        self.0.lock()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.nodes.lock().remove(&self.address);
    }
}
