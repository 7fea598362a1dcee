//! The Queue and Admin gRPC services. Each call is authorized before it opens a stream or runs a
//! query.

use futures::StreamExt;
use leader::UpgradeChoice;
use proto::v1;
use queue::control::shard_group;
use rpc::grpc::admin_server::Admin;
use rpc::grpc::queue_server::Queue;
use rpc::identity::tenant_scope;
use rpc::{Permission, Role, require};
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::{AppendAnswers, ResponseStream, Services, SettleAnswers};
use crate::event::{MembersCall, RaftEvent, ShardRequest, StateEvent, UpgradeCommand};

/// Maximum bytes returned by one Fetch call.
const FETCH_BYTES_MAX: u32 = 1 << 20;

/// Maximum number of characters of the actor name that are logged. The name is limited because the
/// caller chooses it.
const ACTOR_CHARS_MAX: usize = 512;

/// Timeout for a thread to answer an admin request. Exceeding it means the node is overloaded or
/// stopping.
const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

#[tonic::async_trait]
impl Queue for Services {
    type AppendStream = AppendAnswers;
    type LeaseStream = ResponseStream<v1::LeaseEvents>;
    type SettleStream = SettleAnswers;
    type WatchTopologyStream = ResponseStream<v1::Topology>;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendFrame>>,
    ) -> Result<Response<AppendAnswers>, Status> {
        require(&request, Permission::Append)?;
        self.check_running()?;
        Ok(Response::new(
            self.append_stream(request.into_inner().boxed()),
        ))
    }

    async fn lease(
        &self,
        request: Request<Streaming<v1::LeaseFrame>>,
    ) -> Result<Response<Self::LeaseStream>, Status> {
        require(&request, Permission::Lease)?;
        self.check_running()?;
        Ok(Response::new(
            self.lease_stream(request.into_inner().boxed()),
        ))
    }

    async fn settle(
        &self,
        request: Request<Streaming<v1::SettleFrame>>,
    ) -> Result<Response<Self::SettleStream>, Status> {
        require(&request, Permission::Settle)?;
        self.check_running()?;
        Ok(Response::new(
            self.settle_stream(request.into_inner().boxed()),
        ))
    }

    async fn fetch(
        &self,
        request: Request<v1::FetchRequest>,
    ) -> Result<Response<v1::FetchResponse>, Status> {
        require(&request, Permission::Fetch)?;
        self.read_range(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn reserve_recipients(
        &self,
        request: Request<v1::ReserveRecipientsRequest>,
    ) -> Result<Response<v1::ReserveRecipientsResponse>, Status> {
        require(&request, Permission::Lease)?;
        self.check_running()?;
        self.reserve_smart_host_quota(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn watch_topology(
        &self,
        request: Request<v1::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let peer = require(&request, Permission::WatchTopology)?;
        let counts = matches!(peer.role, Role::Edge | Role::Delivery);
        let params = request.into_inner();
        let client = counts.then(|| {
            let name = format!("{} {}", peer.role.as_str(), params.name);
            let knows = proto::version::state_machine(params.state_machine);
            self.directory.register_client(name, knows)
        });
        let mut watch = self.directory.watch();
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
impl Admin for Services {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::NodeStatus>, Status> {
        require(&request, Permission::Admin)?;
        let (to, groups) = oneshot::channel();
        self.mailboxes.raft.send(RaftEvent::Status(to));
        let groups = tokio::time::timeout(ANSWER_TIMEOUT, groups).await;
        // A stopped node has no groups to report, but still returns why it stopped.
        let groups = groups.ok().and_then(Result::ok).unwrap_or_default();
        let topology = self.directory.watch().borrow().clone();
        let (disk, space) = (self.health.disk(), self.health.space());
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
                stopped: self.health.stopped().unwrap_or_default(),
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
        self.query_mail(request, ShardRequest::Summary).await
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, Status> {
        self.query_mail(request, ShardRequest::List).await
    }

    async fn show(
        &self,
        request: Request<v1::ShowRequest>,
    ) -> Result<Response<v1::ShowResponse>, Status> {
        self.query_mail(request, ShardRequest::Show).await
    }

    async fn read_content(
        &self,
        request: Request<v1::ReadContentRequest>,
    ) -> Result<Response<v1::ReadContentResponse>, Status> {
        let reader = require(&request, Permission::ReadContent)?;
        let params = request.get_ref().clone();
        // A tenant may read exactly the messages in which `Show` finds an item of its own.
        let show = request.map(|params| v1::ShowRequest {
            shard: params.shard,
            message: params.message,
        });
        let shown = self
            .query_mail(show, ShardRequest::Show)
            .await?
            .into_inner();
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
        let v1::FetchResponse { data, not_leader } = self.read_range(range).await?;
        // Every range is logged, or a reader could stay unseen by skipping the first byte.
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
        self.query_mail(request, ShardRequest::Act).await
    }

    async fn members(
        &self,
        request: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        self.members_call(MembersCall::List).await
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        let request = request.into_inner();
        rpc::tls::endpoint(&request.peer_address)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.members_call(|to| MembersCall::Add(request, to)).await
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        let node = request.into_inner().node;
        self.members_call(|to| MembersCall::Remove(node, to)).await
    }

    async fn move_leaders(
        &self,
        request: Request<v1::MoveLeadersRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        let node = request.into_inner().node;
        self.members_call(|to| MembersCall::MoveLeaders(node, to))
            .await
    }

    async fn upgrade(
        &self,
        request: Request<v1::UpgradeRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        let params = match request.into_inner().action() {
            v1::UpgradeAction::Unspecified => UpgradeCommand::Status,
            v1::UpgradeAction::Hold => UpgradeCommand::Choose(UpgradeChoice::Hold),
            v1::UpgradeAction::Finish => UpgradeCommand::Choose(UpgradeChoice::Finish),
            v1::UpgradeAction::Resume => UpgradeCommand::Choose(UpgradeChoice::Wait),
        };
        self.members_call(|to| MembersCall::Upgrade(params, to))
            .await
    }

    async fn set_replication_factor(
        &self,
        request: Request<v1::SetReplicationFactorRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        require(&request, Permission::Admin)?;
        let factor = request.into_inner().replication_factor;
        self.members_call(|to| MembersCall::SetFactor(factor, to))
            .await
    }
}

impl Services {
    /// Reads a range of a body. The caller must have authorized the request.
    async fn read_range(&self, mut request: v1::FetchRequest) -> Result<v1::FetchResponse, Status> {
        request.length = request.length.min(FETCH_BYTES_MAX);
        let group = shard_group(request.shard);
        let pieces = match self
            .query(|to| ShardRequest::Locate(request.clone(), to))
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

    /// Runs a query about queued mail. Authorizes the caller and scopes the query to the caller's
    /// tenant, if any.
    async fn query_mail<R, T>(
        &self,
        request: Request<R>,
        make_query: fn(R, oneshot::Sender<T>) -> ShardRequest,
    ) -> Result<Response<T>, Status> {
        require(&request, Permission::QueuedMail)?;
        let tenant = tenant_scope(&request);
        let scoped = move |to| {
            let make_query = make_query(request.into_inner(), to);
            match tenant {
                Some(tenant) => ShardRequest::TenantScoped(tenant, Box::new(make_query)),
                None => make_query,
            }
        };
        self.query(scoped).await.map(Response::new)
    }

    async fn query<T>(
        &self,
        make_query: impl FnOnce(oneshot::Sender<T>) -> ShardRequest,
    ) -> Result<T, Status> {
        self.check_running()?;
        let (to, answer) = oneshot::channel();
        let make_query = make_query(to);
        if make_query.shard() >= self.shards {
            let text = format!(
                "shard {} does not exist; this cluster has {}",
                make_query.shard(),
                self.shards
            );
            return Err(Status::invalid_argument(text));
        }
        let _ = self
            .mailboxes
            .state
            .send(StateEvent::ShardRequest(make_query));
        await_response(answer).await
    }

    async fn members_call<T>(
        &self,
        call: impl FnOnce(oneshot::Sender<T>) -> MembersCall,
    ) -> Result<Response<T>, Status> {
        self.check_running()?;
        let (to, answer) = oneshot::channel();
        let _ = self.mailboxes.state.send(StateEvent::Members(call(to)));
        await_response(answer).await.map(Response::new)
    }
}

pub(super) async fn await_response<T>(answer: oneshot::Receiver<T>) -> Result<T, Status> {
    match tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(Status::unavailable("this node is stopping; ask again")),
        Err(_) => Err(Status::deadline_exceeded(
            "this node did not answer within 10 s; look at its load and disk",
        )),
    }
}
