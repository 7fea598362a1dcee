//! Admin, config and membership requests to a node.

use leader::BodyPiece;
use proto::v1;
use tokio::sync::oneshot;

/// An admin or fetch request for one shard.
pub enum ShardRequest {
    /// See `Admin.Summary`.
    Summary(v1::SummaryRequest, oneshot::Sender<v1::SummaryResponse>),
    /// See `Admin.List`.
    List(v1::ListRequest, oneshot::Sender<v1::ListResponse>),
    /// See `Admin.Show`.
    Show(v1::ShowRequest, oneshot::Sender<v1::ShowResponse>),
    /// See `Admin.Act`.
    Act(v1::ActRequest, oneshot::Sender<v1::ActResponse>),
    /// Another request, restricted to one tenant's mail.
    OfTenant(String, Box<ShardRequest>),
    /// Looks up where a range of a message body is stored. If this node does not lead the shard,
    /// the response is `Err` with the leader's address.
    Locate(
        v1::FetchRequest,
        oneshot::Sender<Result<Vec<BodyPiece>, String>>,
    ),
}

/// A config write request for the control group's leader.
pub struct PutCall {
    /// The config changes.
    pub put: queue::config::Put,
    /// Receives the response once the write is applied or rejected.
    pub answer: oneshot::Sender<v1::PutConfigResponse>,
}

/// A request about the nodes of the cluster; answered by the control group's leader.
pub enum MembersCall {
    /// See `Admin.Members`.
    List(oneshot::Sender<v1::MembersResponse>),
    /// See `Admin.AddNode`.
    Add(
        v1::AddNodeRequest,
        oneshot::Sender<v1::ChangeMembersResponse>,
    ),
    /// See `Admin.RemoveNode`.
    Remove(u64, oneshot::Sender<v1::ChangeMembersResponse>),
    /// See `Admin.MoveLeaders`.
    MoveLeaders(u64, oneshot::Sender<v1::ChangeMembersResponse>),
    /// See `Admin.SetReplicationFactor`.
    SetFactor(u32, oneshot::Sender<v1::ChangeMembersResponse>),
    /// See `Admin.Upgrade`.
    Upgrade(UpgradeCommand, oneshot::Sender<v1::ChangeMembersResponse>),
}

/// An operator's request about a storage format upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpgradeCommand {
    /// Query the upgrade status.
    Status,
    /// Set how the upgrade proceeds.
    Choose(leader::UpgradeChoice),
}
