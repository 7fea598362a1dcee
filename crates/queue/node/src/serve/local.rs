//! The Append, Lease, Settle and Fetch calls for clients in this process.

use futures::StreamExt;
use futures::future::BoxFuture;
use proto::v1;
use rpc::client::{InProcessQueueNode, OpenStreamResult, RpcMessageStream};
use rpc::{Role, RpcPermission};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::GrpcServices;
use super::bodies::align_fetch_to_entries;

/// Serves the Append, Lease, Settle and Fetch calls to in-process clients.
pub struct InProcessServices {
    pub(crate) services: GrpcServices,
    /// Cancelling this ends all streams, like closing connections. Their tasks would otherwise keep
    /// the store open.
    pub(crate) shutdown: CancellationToken,
}

fn check_permission(caller: Role, right: RpcPermission) -> Result<(), Status> {
    if rpc::role_has_permission(caller, right) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "the queue rejected the request: a client with role {caller} does not have the {right:?} \
         permission"
    )))
}

impl InProcessServices {
    /// Serves a stream until the client drops the responses or `shutdown` is cancelled.
    fn open<Q: 'static, A: 'static>(
        &self,
        (caller, right): (Role, RpcPermission),
        frames: RpcMessageStream<Q>,
        serve: impl FnOnce(RpcMessageStream<Q>) -> RpcMessageStream<A>,
    ) -> OpenStreamResult<A> {
        check_permission(caller, right)?;
        self.services.check_running()?;
        let over = self.shutdown.child_token();
        let guard = over.clone().drop_guard();
        let answers = serve(frames.take_until(over.cancelled_owned()).boxed());
        let guarded = answers.inspect(move |_| {
            let _held = &guard;
        });
        Ok(guarded.boxed())
    }
}

impl InProcessQueueNode for InProcessServices {
    fn open_append_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<v1::AppendFrame>,
    ) -> OpenStreamResult<v1::AppendAnswers> {
        let serve = |frames| self.services.append_stream(frames).boxed();
        self.open((caller, RpcPermission::Append), frames, serve)
    }

    fn open_lease_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<v1::LeaseFrame>,
    ) -> OpenStreamResult<v1::LeaseEvents> {
        let serve = |frames| self.services.lease_stream(frames).boxed();
        self.open((caller, RpcPermission::Lease), frames, serve)
    }

    fn open_settle_stream(
        &self,
        caller: Role,
        frames: RpcMessageStream<v1::SettleFrame>,
    ) -> OpenStreamResult<v1::SettleAnswers> {
        let serve = |frames| self.services.settle_stream(frames).boxed();
        self.open((caller, RpcPermission::Settle), frames, serve)
    }

    fn fetch(
        &self,
        caller: Role,
        request: v1::FetchRequest,
    ) -> BoxFuture<'_, Result<v1::FetchResponse, Status>> {
        Box::pin(async move {
            check_permission(caller, RpcPermission::Fetch)?;
            let read = self
                .services
                .read_body_range(request, align_fetch_to_entries);
            let result = self.shutdown.run_until_cancelled(read).await;
            result.ok_or_else(|| Status::unavailable("the queue node is shutting down"))?
        })
    }
}
