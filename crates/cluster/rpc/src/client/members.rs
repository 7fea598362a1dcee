//! Lists and changes the queue's membership, through the control group's leader.

use super::{AdminClient, CallError};
use crate::grpc::admin_client::AdminClient as Stub;
use proto::v1::{
    AddNodeRequest, ChangeMembersResponse, MembersRequest, MembersResponse, MoveLeadersRequest,
    NotLeader, RemoveNodeRequest, SetReplicationFactorRequest, UpgradeAction, UpgradeRequest,
};

impl AdminClient {
    /// Returns all nodes and the placement of every Raft group.
    pub async fn list_members(&self) -> Result<MembersResponse, CallError> {
        let call = |channel| async move { Stub::new(channel).members(MembersRequest {}).await };
        self.queue_client()
            .call_control_leader(call, |answer| answer.not_leader.as_ref())
            .await
    }

    /// Adds a node, or updates the address and zone of a known one. Returns a description of what
    /// happens next.
    pub async fn add_node(&self, add: AddNodeRequest) -> Result<String, CallError> {
        let call = |channel| {
            let add = add.clone();
            async move { Stub::new(channel).add_node(add).await }
        };
        membership_change_result(
            self.queue_client()
                .call_control_leader(call, leader_redirect)
                .await?,
        )
    }

    /// Removes a node after moving its replicas elsewhere.
    pub async fn remove_node(&self, node: u64) -> Result<String, CallError> {
        let call = |channel| async move {
            Stub::new(channel)
                .remove_node(RemoveNodeRequest { node })
                .await
        };
        membership_change_result(
            self.queue_client()
                .call_control_leader(call, leader_redirect)
                .await?,
        )
    }

    /// Moves leadership away from a node, for ten minutes or until its process restarts.
    pub async fn move_leaders_off_node(&self, node: u64) -> Result<String, CallError> {
        let call = |channel| async move {
            Stub::new(channel)
                .move_leaders(MoveLeadersRequest { node })
                .await
        };
        membership_change_result(
            self.queue_client()
                .call_control_leader(call, leader_redirect)
                .await?,
        )
    }

    /// Sets the number of replicas per group (1, 3 or 5). The change is applied step by step.
    pub async fn set_replication_factor(&self, factor: u32) -> Result<String, CallError> {
        let call = |channel| async move {
            let request = SetReplicationFactorRequest {
                replication_factor: factor,
            };
            Stub::new(channel).set_replication_factor(request).await
        };
        membership_change_result(
            self.queue_client()
                .call_control_leader(call, leader_redirect)
                .await?,
        )
    }

    /// Queries or controls the upgrade to a new storage format.
    pub async fn control_format_upgrade(&self, action: UpgradeAction) -> Result<String, CallError> {
        let call = |channel| async move {
            let action = action.into();
            Stub::new(channel).upgrade(UpgradeRequest { action }).await
        };
        membership_change_result(
            self.queue_client()
                .call_control_leader(call, leader_redirect)
                .await?,
        )
    }
}

fn leader_redirect(answer: &ChangeMembersResponse) -> Option<&NotLeader> {
    answer.not_leader.as_ref()
}

fn membership_change_result(answer: ChangeMembersResponse) -> Result<String, CallError> {
    if answer.refusal.is_empty() {
        Ok(answer.done)
    } else {
        Err(CallError::Declined {
            text: answer.refusal,
        })
    }
}
