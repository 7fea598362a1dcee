//! A fake queue node for testing queue clients. Like the real node, it serves gRPC over mutual TLS,
//! on loopback. The test scripts its responses, except those to a used idempotency key.

mod idempotency;
mod records;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use proto::v1::{
    AppendAnswer, AppendAnswers, AppendFrame, AppendOutcome, FetchRequest, FetchResponse,
    GetRecordsRequest, GetRecordsResponse, GroupLeader, LeaseEvents, LeaseFrame, NodeAddress,
    ReserveRecipientsRequest, ReserveRecipientsResponse, SettleAnswer, SettleAnswers, SettleFrame,
    SettleRequest, Topology, WatchTopologyRequest, WriteRecordsRequest, WriteRecordsResponse,
    append_request,
};
use rpc::grpc::queue_server::{Queue, QueueServer};
use rpc::grpc::records_server::RecordsServer;
use rpc::{NodeTls, RpcPermission, accept_tls_connections, require_permission, tls};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// A gRPC response stream.
pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// How the fake node handles one request.
#[derive(Clone, Copy, Debug)]
pub enum Reaction<T> {
    /// Respond with this value.
    Answer(T),
    /// Never respond.
    Nothing,
    /// End the stream with an error, without responding.
    AbortStream,
}

/// The behaviour of a fake node. A test implements the methods it needs; the defaults fail.
pub trait FakeQueueBehaviour: Send + Sync + 'static {
    /// Handles an append request from an edge. Requests run concurrently and may complete out of
    /// order.
    fn append(
        &self,
        _: append_request::What,
    ) -> impl Future<Output = Reaction<AppendAnswer>> + Send {
        std::future::ready(Reaction::AbortStream)
    }

    /// Handles a settle request, in which a delivery node reports a delivery result. Requests are
    /// handled in order.
    fn settle(&self, _: SettleRequest) -> Reaction<SettleAnswer> {
        Reaction::AbortStream
    }

    /// Handles an entire gRPC Lease stream, over which a delivery node receives queue items to
    /// deliver.
    fn lease(
        &self,
        _: Streaming<LeaseFrame>,
    ) -> impl Future<Output = Result<ResponseStream<LeaseEvents>, Status>> + Send {
        std::future::ready(Err(Status::unimplemented("this test leases nothing")))
    }

    /// Returns part of a message body.
    ///
    /// # Errors
    /// Defined by the script.
    fn fetch_body(&self, _: FetchRequest) -> Result<FetchResponse, Status> {
        Err(Status::unimplemented("this test fetches nothing"))
    }

    /// Reserves recipient quota for a rate-limited smart host.
    ///
    /// # Errors
    /// Defined by the script.
    fn reserve(&self, _: ReserveRecipientsRequest) -> Result<ReserveRecipientsResponse, Status> {
        Err(Status::unimplemented("this test counts no recipients"))
    }

    /// Looks up replicated key-value records by key.
    ///
    /// # Errors
    /// Returns the error that the test's implementation chooses. The default returns
    /// `Unimplemented`.
    fn get_records(&self, _: GetRecordsRequest) -> Result<GetRecordsResponse, Status> {
        Err(Status::unimplemented("this test keeps no records"))
    }

    /// Writes a batch of replicated key-value records.
    ///
    /// # Errors
    /// Returns the error that the test's implementation chooses. The default returns
    /// `Unimplemented`.
    fn write_records(&self, _: WriteRecordsRequest) -> Result<WriteRecordsResponse, Status> {
        Err(Status::unimplemented("this test keeps no records"))
    }
}

/// A fake queue node that runs until the runtime shuts down.
#[derive(Debug)]
pub struct FakeQueue {
    /// The listen address.
    pub address: String,
    /// Publishes the cluster topology to clients.
    pub topology: watch::Sender<Topology>,
}

/// Binds a loopback port and returns the listener and its address.
///
/// # Panics
/// Panics if no port is available.
pub async fn bind_loopback() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound").to_string();
    (listener, address)
}

/// Returns a topology in which one node leads all shards.
pub fn single_node_topology(address: &str, shards: u32) -> Topology {
    let leader = |group| GroupLeader {
        group,
        term: 1,
        leader_node: 1,
        leader_address: address.to_owned(),
    };
    Topology {
        cluster_id: Bytes::from_static(&[9; 16]),
        shards,
        groups: (0..=shards).map(leader).collect(),
        nodes: vec![NodeAddress {
            node: 1,
            client_address: address.to_owned(),
        }],
        // Leave the time unset, so that clients do not compare it with their clock.
        ..Topology::default()
    }
}

impl FakeQueue {
    /// Starts a fake queue node on a free loopback port. `topology` is called with the node's
    /// address.
    pub async fn start(
        tls: Arc<NodeTls>,
        topology: impl FnOnce(&str) -> Topology,
        script: Arc<impl FakeQueueBehaviour>,
    ) -> FakeQueue {
        let (listener, address) = bind_loopback().await;
        FakeQueue::start_on_listener(listener, address, tls, topology, script)
    }

    /// Starts a fake queue node on a listener that is already bound to `address`. `topology` is
    /// called with that address.
    pub fn start_on_listener(
        listener: TcpListener,
        address: String,
        tls: Arc<NodeTls>,
        topology: impl FnOnce(&str) -> Topology,
        script: Arc<impl FakeQueueBehaviour>,
    ) -> FakeQueue {
        let (publish, topology) = watch::channel(topology(&address));
        let records = RecordsServer::new(records::FakeRecordsService(script.clone()));
        let service = QueueServer::new(FakeQueueService {
            script,
            topology,
            keys: Arc::default(),
        });
        let service = service.max_decoding_message_size(tls::MESSAGE_BYTES_MAX);
        let server = tls::grpc_server_builder()
            .add_service(service)
            .add_service(records);
        tokio::spawn(server.serve_with_incoming(accept_tls_connections(listener, tls)));
        FakeQueue {
            address,
            topology: publish,
        }
    }
}

struct FakeQueueService<S> {
    script: Arc<S>,
    topology: watch::Receiver<Topology>,
    keys: Arc<idempotency::UsedKeys>,
}

/// Returns the error with which a script aborts a stream.
fn aborted_status() -> Status {
    Status::aborted("the test breaks the stream")
}

#[tonic::async_trait]
impl<S: FakeQueueBehaviour> Queue for FakeQueueService<S> {
    type AppendStream = ResponseStream<AppendAnswers>;
    type LeaseStream = ResponseStream<LeaseEvents>;
    type SettleStream = ResponseStream<SettleAnswers>;
    type WatchTopologyStream = ResponseStream<Topology>;

    async fn append(
        &self,
        request: Request<Streaming<AppendFrame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        require_permission(&request, RpcPermission::Append)?;
        let (out, answers) = mpsc::channel(64);
        let (script, mut frames) = (self.script.clone(), request.into_inner());
        let keys = self.keys.clone();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                for request in frame.requests {
                    let (script, keys, out) = (script.clone(), keys.clone(), out.clone());
                    tokio::spawn(async move {
                        let Some(what) = request.what else { return };
                        let answer = match keys.append(&*script, what).await {
                            Reaction::Nothing => return,
                            Reaction::AbortStream => Err(aborted_status()),
                            Reaction::Answer(answer) => Ok(AppendAnswers {
                                answers: vec![AppendAnswer {
                                    request: request.request,
                                    ..answer
                                }],
                            }),
                        };
                        let _ = out.send(answer).await;
                    });
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn lease(
        &self,
        request: Request<Streaming<LeaseFrame>>,
    ) -> Result<Response<Self::LeaseStream>, Status> {
        require_permission(&request, RpcPermission::Lease)?;
        let events = self.script.lease(request.into_inner()).await?;
        Ok(Response::new(events))
    }

    async fn settle(
        &self,
        request: Request<Streaming<SettleFrame>>,
    ) -> Result<Response<Self::SettleStream>, Status> {
        require_permission(&request, RpcPermission::Settle)?;
        let script = self.script.clone();
        let frames = request.into_inner();
        let answers = futures::StreamExt::map(frames, move |frame| {
            let mut answers = Vec::new();
            for request in frame?.requests {
                let number = request.request;
                match script.settle(request) {
                    Reaction::Nothing => {}
                    Reaction::AbortStream => return Err(aborted_status()),
                    Reaction::Answer(answer) => answers.push(SettleAnswer {
                        request: number,
                        ..answer
                    }),
                }
            }
            Ok(SettleAnswers { answers })
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<FetchResponse>, Status> {
        require_permission(&request, RpcPermission::Fetch)?;
        self.script
            .fetch_body(request.into_inner())
            .map(Response::new)
    }

    async fn reserve_recipients(
        &self,
        request: Request<ReserveRecipientsRequest>,
    ) -> Result<Response<ReserveRecipientsResponse>, Status> {
        require_permission(&request, RpcPermission::Lease)?;
        self.script.reserve(request.into_inner()).map(Response::new)
    }

    async fn watch_topology(
        &self,
        request: Request<WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        require_permission(&request, RpcPermission::WatchTopology)?;
        let mut topology = self.topology.clone();
        topology.mark_changed();
        let topology = futures::stream::unfold(topology, |mut topology| async {
            topology.changed().await.ok()?;
            let now = topology.borrow_and_update().clone();
            Some((Ok(now), topology))
        });
        Ok(Response::new(Box::pin(topology)))
    }
}

/// Returns an append response with `outcome`.
pub fn append_answer(outcome: AppendOutcome) -> AppendAnswer {
    let mut answer = AppendAnswer::default();
    answer.set_outcome(outcome);
    answer
}

/// Returns a settle response with `outcome`.
pub fn settle_answer(outcome: proto::v1::SettleOutcome) -> SettleAnswer {
    let mut answer = SettleAnswer::default();
    answer.set_outcome(outcome);
    answer
}
