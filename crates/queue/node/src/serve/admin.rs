//! The Queue and Admin gRPC services. Each call is authorized before it opens a stream or runs a
//! query.

use futures::StreamExt;
use leader::{BodyExtentLocation, UpgradeMode};
use proto::v1;
use queue::control::raft_group_of_shard;
use rpc::grpc::admin_server::Admin;
use rpc::grpc::queue_server::Queue;
use rpc::identity::request_tenant_scope;
use rpc::{Role, RpcPermission, require_permission};
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::bodies::align_fetch_to_entries;
use super::{AppendResponseStream, GrpcServices, ResponseStream, SettleResponseStream};
use crate::event::{
    MembershipCall, RaftThreadEvent, ShardRequest, StateThreadEvent, UpgradeCommand,
};

/// Maximum bytes returned by one Fetch call.
const FETCH_BYTES_MAX: u32 = 1 << 20;

/// Maximum number of characters of the actor name that are logged. The name is limited because the
/// caller chooses it.
const ACTOR_CHARS_MAX: usize = 512;

/// Timeout for a thread to answer an admin request. Exceeding it means the node is overloaded or
/// stopping.
const ADMIN_RESPONSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

#[tonic::async_trait]
impl Queue for GrpcServices {
    type AppendStream = AppendResponseStream;
    type LeaseStream = ResponseStream<v1::LeaseEvents>;
    type SettleStream = SettleResponseStream;
    type WatchTopologyStream = ResponseStream<v1::Topology>;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendFrame>>,
    ) -> Result<Response<AppendResponseStream>, Status> {
        require_permission(&request, RpcPermission::Append)?;
        self.check_running()?;
        Ok(Response::new(
            self.append_stream(request.into_inner().boxed()),
        ))
    }

    async fn lease(
        &self,
        request: Request<Streaming<v1::LeaseFrame>>,
    ) -> Result<Response<Self::LeaseStream>, Status> {
        require_permission(&request, RpcPermission::Lease)?;
        self.check_running()?;
        Ok(Response::new(
            self.lease_stream(request.into_inner().boxed()),
        ))
    }

    async fn settle(
        &self,
        request: Request<Streaming<v1::SettleFrame>>,
    ) -> Result<Response<Self::SettleStream>, Status> {
        require_permission(&request, RpcPermission::Settle)?;
        self.check_running()?;
        Ok(Response::new(
            self.settle_stream(request.into_inner().boxed()),
        ))
    }

    async fn fetch(
        &self,
        request: Request<v1::FetchRequest>,
    ) -> Result<Response<v1::FetchResponse>, Status> {
        require_permission(&request, RpcPermission::Fetch)?;
        self.read_body_range(request.into_inner(), align_fetch_to_entries)
            .await
            .map(Response::new)
    }

    async fn reserve_recipients(
        &self,
        request: Request<v1::ReserveRecipientsRequest>,
    ) -> Result<Response<v1::ReserveRecipientsResponse>, Status> {
        require_permission(&request, RpcPermission::Lease)?;
        self.check_running()?;
        self.reserve_daily_quota(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn watch_topology(
        &self,
        request: Request<v1::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let peer = require_permission(&request, RpcPermission::WatchTopology)?;
        let counts = matches!(peer.role, Role::Edge | Role::Delivery);
        let params = request.into_inner();
        let client = counts.then(|| {
            let name = format!("{} {}", peer.role.as_str(), params.name);
            let knows = proto::version::state_machine(params.state_machine);
            self.directory.register_client(name, knows)
        });
        let mut watch = self.directory.watch_topology();
        let (to, stream) = mpsc::channel(1);
        tokio::spawn(async move {
            let _client = client;
            loop {
                let topology = watch.borrow_and_update().clone();
                if to.send(Ok(topology)).await.is_err() || watch.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(tokio_stream::wrappers::ReceiverStream::new(
            stream,
        )))
    }
}

#[tonic::async_trait]
impl Admin for GrpcServices {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::NodeStatus>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let (to, groups) = oneshot::channel();
        self.mailboxes.raft.send(RaftThreadEvent::Status(to));
        let groups = tokio::time::timeout(ADMIN_RESPONSE_TIMEOUT, groups).await;
        // A stopped node has no groups to report, but still returns why it stopped.
        let groups = groups.ok().and_then(Result::ok).unwrap_or_default();
        let topology = self.directory.watch_topology().borrow().clone();
        let (disk, space) = (self.health.disk_usage(), self.health.log_space_usage());
        Ok(Response::new(v1::NodeStatus {
            cluster_id: topology.cluster_id,
            node: self.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shards: self.shards,
            groups,
            nodes: topology.nodes,
            disk: Some(v1::DiskStatus {
                limit_bytes: disk.limit,
                used_bytes: disk.used,
                free_segments: disk.free_segments,
                full: disk.full,
                stopped: self.health.stop_reason().unwrap_or_default(),
                live_bytes: space.live,
                dead_bytes: space.dead,
                collecting_bytes: space.collecting,
            }),
        }))
    }

    async fn summary(
        &self,
        request: Request<v1::SummaryRequest>,
    ) -> Result<Response<v1::SummaryResponse>, Status> {
        let page = match authorize_mail_query(request)? {
            (Some(tenant), request) => self.summary_in_slices(&tenant, request).await,
            (None, request) => {
                self.query_shard_as(None, request, ShardRequest::Summary)
                    .await
            }
        };
        page.map(Response::new)
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, Status> {
        let page = match authorize_mail_query(request)? {
            (Some(tenant), request) => self.list_in_slices(&tenant, request).await,
            (None, request) => self.query_shard_as(None, request, ShardRequest::List).await,
        };
        page.map(Response::new)
    }

    async fn show(
        &self,
        request: Request<v1::ShowRequest>,
    ) -> Result<Response<v1::ShowResponse>, Status> {
        let (tenant, request) = authorize_mail_query(request)?;
        let shown = self.query_shard_as(tenant.as_deref(), request, ShardRequest::Show);
        shown.await.map(Response::new)
    }

    async fn read_content(
        &self,
        request: Request<v1::ReadContentRequest>,
    ) -> Result<Response<v1::ReadContentResponse>, Status> {
        let reader = require_permission(&request, RpcPermission::ReadContent)?;
        let params = request.get_ref().clone();
        // A tenant may read exactly the messages in which `Show` finds an item of its own.
        let show = request.map(|params| v1::ShowRequest {
            shard: params.shard,
            message: params.message,
        });
        let shown = self.show(show).await?.into_inner();
        let size = shown.items.first().map(|item| item.size);
        let (Some(size), Some(id)) = (size, proto::ulid(&params.message)) else {
            return Ok(Response::new(v1::ReadContentResponse {
                not_leader: shown.not_leader,
                ..Default::default()
            }));
        };
        let range = v1::FetchRequest {
            shard: params.shard,
            message: params.message,
            offset: params.offset,
            length: FETCH_BYTES_MAX,
        };
        let v1::FetchResponse { data, not_leader } = self.read_body_range(range, |_, _| {}).await?;
        // Audit-log every byte range. If only the first were logged, a reader could avoid the log
        // by skipping the first byte.
        if !data.is_empty() {
            let actor: String = params.actor.chars().take(ACTOR_CHARS_MAX).collect();
            tracing::info!(
                %id,
                certificate = %reader,
                actor = actor.as_str(),
                offset = params.offset,
                bytes = data.len(),
                "the content of a message was read"
            );
        }
        Ok(Response::new(v1::ReadContentResponse {
            not_leader,
            data,
            size,
        }))
    }

    async fn act(
        &self,
        request: Request<v1::ActRequest>,
    ) -> Result<Response<v1::ActResponse>, Status> {
        let caller = require_permission(&request, RpcPermission::QueuedMail)?;
        // Releasing would let an edge node send mail that a filter or a person has held.
        if caller.role == Role::Edge && request.get_ref().action() != v1::AdminAction::Drop {
            return Err(Status::permission_denied(
                "an edge node may only cancel queued mail; use an administrator's certificate",
            ));
        }
        let (tenant, request) = authorize_mail_query(request)?;
        let counts = self.act_in_slices(tenant.as_deref(), request).await;
        counts.map(Response::new)
    }

    async fn members(
        &self,
        request: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        self.send_membership_call(MembershipCall::List).await
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let request = request.into_inner();
        rpc::tls::grpc_endpoint(&request.peer_address)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.send_membership_call(|to| MembershipCall::Add(request, to))
            .await
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let node = request.into_inner().node;
        self.send_membership_call(|to| MembershipCall::Remove(node, to))
            .await
    }

    async fn move_leaders(
        &self,
        request: Request<v1::MoveLeadersRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let node = request.into_inner().node;
        self.send_membership_call(|to| MembershipCall::MoveLeaders(node, to))
            .await
    }

    async fn upgrade(
        &self,
        request: Request<v1::UpgradeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let params = match request.into_inner().action() {
            v1::UpgradeAction::Unspecified => UpgradeCommand::Status,
            v1::UpgradeAction::Hold => UpgradeCommand::Choose(UpgradeMode::Hold),
            v1::UpgradeAction::Finish => UpgradeCommand::Choose(UpgradeMode::Finish),
            v1::UpgradeAction::Resume => UpgradeCommand::Choose(UpgradeMode::Wait),
        };
        self.send_membership_call(|to| MembershipCall::Upgrade(params, to))
            .await
    }

    async fn set_replication_factor(
        &self,
        request: Request<v1::SetReplicationFactorRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require_permission(&request, RpcPermission::Admin)?;
        let factor = request.into_inner().replication_factor;
        self.send_membership_call(|to| MembershipCall::SetFactor(factor, to))
            .await
    }
}

impl GrpcServices {
    /// Reads a byte range of a message body. `shorten` receives the requested offset and the
    /// locations of the range's pieces in the log, and may remove pieces before they are read. The
    /// caller must have authorized the request.
    pub(super) async fn read_body_range(
        &self,
        mut request: v1::FetchRequest,
        shorten: fn(u64, &mut Vec<BodyExtentLocation>),
    ) -> Result<v1::FetchResponse, Status> {
        request.length = request.length.min(FETCH_BYTES_MAX);
        let group = raft_group_of_shard(request.shard);
        let mut pieces = match self
            .query_shard_as(None, request.clone(), ShardRequest::Locate)
            .await?
        {
            Ok(pieces) => pieces,
            Err(leader_address) => {
                return Ok(v1::FetchResponse {
                    not_leader: Some(v1::NotLeader { leader_address }),
                    ..Default::default()
                });
            }
        };
        shorten(request.offset, &mut pieces);
        // The data is empty if the message has left the queue or the range is past the end of its
        // body.
        let data = self
            .read_body(group, pieces)
            .await
            .map_err(|error| Status::data_loss(error.to_string()))?;
        Ok(v1::FetchResponse {
            data,
            not_leader: None,
        })
    }

    /// Passes a query to the state thread.
    pub(super) fn send_query(&self, query: ShardRequest) -> Result<(), Status> {
        self.check_running()?;
        if query.shard() >= self.shards {
            let text = format!(
                "shard {} does not exist; this cluster has {} shard(s)",
                query.shard(),
                self.shards
            );
            return Err(Status::invalid_argument(text));
        }
        let _ = (self.mailboxes.state).send(StateThreadEvent::ShardRequest(query));
        Ok(())
    }

    async fn send_membership_call<T>(
        &self,
        call: impl FnOnce(oneshot::Sender<T>) -> MembershipCall,
    ) -> Result<Response<T>, Status> {
        self.check_running()?;
        let (to, answer) = oneshot::channel();
        let _ = self
            .mailboxes
            .state
            .send(StateThreadEvent::Members(call(to)));
        await_response(answer).await.map(Response::new)
    }
}

/// Authorizes a call about queued mail. Returns the tenant that it is limited to, if any.
fn authorize_mail_query<R>(request: Request<R>) -> Result<(Option<String>, R), Status> {
    require_permission(&request, RpcPermission::QueuedMail)?;
    Ok((request_tenant_scope(&request), request.into_inner()))
}

pub(super) async fn await_response<T>(answer: oneshot::Receiver<T>) -> Result<T, Status> {
    match tokio::time::timeout(ADMIN_RESPONSE_TIMEOUT, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(Status::unavailable(
            "the queue node is shutting down; try again",
        )),
        Err(_) => Err(Status::deadline_exceeded(
            "the queue node did not respond within 10 s; check its load and disk",
        )),
    }
}
