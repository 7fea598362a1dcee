//! Admin, config and membership requests to a node.

use leader::BodyExtentLocation;
use proto::v1;
use tokio::sync::oneshot;

/// An admin or fetch request for one shard.
pub enum ShardRequest {
    /// Requests queue statistics for the shard (the `Admin.Summary` RPC).
    Summary(v1::SummaryRequest, oneshot::Sender<v1::SummaryResponse>),
    /// Lists the shard's queue items (the `Admin.List` RPC).
    List(v1::ListRequest, oneshot::Sender<v1::ListResponse>),
    /// Requests the details of one message (the `Admin.Show` RPC).
    Show(v1::ShowRequest, oneshot::Sender<v1::ShowResponse>),
    /// Holds, releases, retries or drops queue items (the `Admin.Act` RPC).
    Act(v1::ActRequest, oneshot::Sender<v1::ActResponse>),
    /// Wraps a shard request so that it is restricted to the named tenant's mail.
    TenantScoped(String, Box<ShardRequest>),
    /// Looks up where a range of a message body is stored. If this node does not lead the shard,
    /// the response is `Err` with the leader's address.
    Locate(
        v1::FetchRequest,
        oneshot::Sender<Result<Vec<BodyExtentLocation>, String>>,
    ),
}

/// A config write request for the control group's leader.
pub struct ConfigWriteCall {
    /// The config changes.
    pub put: queue::config::ConfigPut,
    /// Receives the response once the write is applied or rejected.
    pub answer: oneshot::Sender<v1::PutConfigResponse>,
}

/// A request about the nodes of the cluster; answered by the control group's leader.
pub enum MembershipCall {
    /// Lists the nodes and replica placements (the `Admin.Members` RPC).
    List(oneshot::Sender<v1::MembersResponse>),
    /// Adds a node to the cluster (the `Admin.AddNode` RPC).
    Add(
        v1::AddNodeRequest,
        oneshot::Sender<v1::ChangeMembersResponse>,
    ),
    /// Removes the node with this ID (the `Admin.RemoveNode` RPC).
    Remove(u64, oneshot::Sender<v1::ChangeMembersResponse>),
    /// Moves Raft leadership away from the node with this ID (the `Admin.MoveLeaders` RPC).
    MoveLeaders(u64, oneshot::Sender<v1::ChangeMembersResponse>),
    /// Sets the number of replicas per group (the `Admin.SetReplicationFactor` RPC).
    SetFactor(u32, oneshot::Sender<v1::ChangeMembersResponse>),
    /// Queries or controls a storage format upgrade (the `Admin.Upgrade` RPC).
    Upgrade(UpgradeCommand, oneshot::Sender<v1::ChangeMembersResponse>),
}

/// An operator's request about a storage format upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpgradeCommand {
    /// Query the upgrade status.
    Status,
    /// Set how the upgrade proceeds.
    Choose(leader::UpgradeMode),
}
