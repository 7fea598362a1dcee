//! The Append, Lease and Settle streams for clients in this process.

use futures::StreamExt;
use proto::v1;
use rpc::client::{FrameStream, LocalNode, OpenStreamResult};
use rpc::{Permission, Role};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Services;

/// Serves the Append, Lease and Settle streams to in-process clients.
pub struct LocalServices {
    pub(crate) services: Services,
    /// Cancelling this ends all streams, like closing connections. Their tasks would otherwise keep
    /// the store open.
    pub(crate) shutdown: CancellationToken,
}

impl LocalServices {
    /// Serves a stream until the client drops the responses or `shutdown` is cancelled.
    fn open<Q: 'static, A: 'static>(
        &self,
        (caller, right): (Role, Permission),
        frames: FrameStream<Q>,
        serve: impl FnOnce(FrameStream<Q>) -> FrameStream<A>,
    ) -> OpenStreamResult<A> {
        if !rpc::role_has_permission(caller, right) {
            let text = format!("a node of role {caller} may not {right:?}");
            return Err(Status::permission_denied(text));
        }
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

impl LocalNode for LocalServices {
    fn append(
        &self,
        caller: Role,
        frames: FrameStream<v1::AppendFrame>,
    ) -> OpenStreamResult<v1::AppendAnswers> {
        let serve = |frames| self.services.append_stream(frames).boxed();
        self.open((caller, Permission::Append), frames, serve)
    }

    fn lease(
        &self,
        caller: Role,
        frames: FrameStream<v1::LeaseFrame>,
    ) -> OpenStreamResult<v1::LeaseEvents> {
        let serve = |frames| self.services.lease_stream(frames).boxed();
        self.open((caller, Permission::Lease), frames, serve)
    }

    fn settle(
        &self,
        caller: Role,
        frames: FrameStream<v1::SettleFrame>,
    ) -> OpenStreamResult<v1::SettleAnswers> {
        let serve = |frames| self.services.settle_stream(frames).boxed();
        self.open((caller, Permission::Settle), frames, serve)
    }
}
