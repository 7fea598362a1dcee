//! What people, programs and the control group ask of a node.

use leader::BodyPiece;
use proto::v1;
use tokio::sync::oneshot;

/// What a person or a program asks of one shard.
pub enum ShardRequest {
    /// See `Admin.Summary`.
    Summary(v1::SummaryRequest, oneshot::Sender<v1::SummaryResponse>),
    /// See `Admin.List`.
    List(v1::ListRequest, oneshot::Sender<v1::ListResponse>),
    /// See `Admin.Show`.
    Show(v1::ShowRequest, oneshot::Sender<v1::ShowResponse>),
    /// See `Admin.Act`.
    Act(v1::ActRequest, oneshot::Sender<v1::ActResponse>),
    /// One of the above, limited to a tenant's mail.
    OfTenant(String, Box<ShardRequest>),
    /// Where a range of a body lies; an error text when there is none.
    Locate(
        v1::FetchRequest,
        oneshot::Sender<Result<Vec<BodyPiece>, String>>,
    ),
}

/// A Put to the control group's leader.
pub struct PutCall {
    /// What.
    pub put: queue::config::Put,
    /// Once it has taken effect, or why not.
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

/// What a person wants of a new version of the stored format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpgradeCommand {
    /// To know how it stands.
    Status,
    /// This is to become of it.
    Choose(leader::UpgradeChoice),
}
