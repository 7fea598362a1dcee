//! The Append stream. Responses carry the request ID and may be sent in any order.

use futures::TryStreamExt;
use leader::{AppendOperation, AppendRequestError};
use otel::{Span, SpanKind};
use proto::v1;
use proto::v1::append_request::What;
use rpc::client::RpcMessageStream;
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::Status;

use super::{
    AppendResponseStream, BatchedResponseStream, GrpcServices, IN_FLIGHT_APPEND_BYTES_MAX,
};
use crate::event::{AppendCall, AppendResponder, AppendWork, SpaceHints, StateThreadEvent};

/// Bytes charged to each request for admission control, in addition to its body. Covers its pending
/// rows and tasks.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

impl GrpcServices {
    pub(super) fn append_stream(
        &self,
        frames: RpcMessageStream<v1::AppendFrame>,
    ) -> AppendResponseStream {
        let (to, answers) = mpsc::unbounded_channel();
        let services = self.clone();
        tokio::spawn(async move {
            if let Err(status) = services.read_append_requests(frames, to).await {
                tracing::debug!(%status, "the connection on which a client adds mail to the queue \
                 ended with an error");
            }
        });
        BatchedResponseStream {
            answers,
            frame: |answers| v1::AppendAnswers { answers },
        }
    }

    async fn read_append_requests(
        self,
        mut frames: RpcMessageStream<v1::AppendFrame>,
        to: UnboundedSender<v1::AppendAnswer>,
    ) -> Result<(), Status> {
        while let Some(frame) = frames.try_next().await? {
            let mut calls = Vec::with_capacity(frame.requests.len());
            for request in frame.requests {
                let span = start_append_span(&request);
                let size = (REQUEST_OVERHEAD_BYTES + request_body_len(&request))
                    .min(IN_FLIGHT_APPEND_BYTES_MAX) as u32;
                let permit = match self.append_permits.clone().try_acquire_many_owned(size) {
                    Ok(permit) => permit,
                    // Stop reading until capacity is available, but forward the requests parsed so
                    // far.
                    Err(_) => {
                        self.forward_appends(&mut calls);
                        let acquired = self.append_permits.clone().acquire_many_owned(size).await;
                        acquired
                            .map_err(|_| Status::unavailable("the queue node is shutting down"))?
                    }
                };
                let reply = AppendResponder {
                    request: request.request,
                    to: to.clone(),
                    permit: Some(permit),
                    span,
                };
                match parse_work(request.what) {
                    Ok(work) => calls.push(AppendCall {
                        shard: request.shard,
                        work,
                        reply,
                    }),
                    Err(error) => reply.send_with_details(
                        v1::AppendOutcome::Invalid,
                        String::new(),
                        error.to_string(),
                    ),
                }
            }
            self.forward_appends(&mut calls);
        }
        Ok(())
    }

    fn forward_appends(&self, calls: &mut Vec<AppendCall>) {
        if !calls.is_empty() {
            let _ = self
                .mailboxes
                .state
                .send(StateThreadEvent::Appends(std::mem::take(calls)));
        }
    }
}

fn parse_work(mut what: Option<What>) -> Result<AppendWork, AppendRequestError> {
    let mut hints = SpaceHints::default();
    match &mut what {
        Some(What::Reserve(reserve)) => {
            let id = replica::wire::log::parse_message_id(&reserve.reservation)?;
            return Ok(AppendWork::Reserve(id, std::mem::take(&mut reserve.claims)));
        }
        Some(What::Append(append)) => hints.is_reserved = append.is_reserved,
        Some(What::Chunk(chunk)) => {
            let key = <[u8; 32]>::try_from(&chunk.idempotency_key[..]);
            hints = SpaceHints {
                is_reserved: chunk.is_reserved,
                claims: std::mem::take(&mut chunk.claims),
                key: key.ok().map(queue::IdempotencyKey),
            };
        }
        Some(What::Abandon(_)) | None => {}
    }
    Ok(AppendWork::Store(AppendOperation::from_wire(what)?, hints))
}

/// Starts the OpenTelemetry span of a request that completes a traced message.
fn start_append_span(request: &v1::AppendRequest) -> Span {
    let Some(What::Append(v1::AppendMessage {
        facts: Some(facts), ..
    })) = &request.what
    else {
        return Span::default();
    };
    let mut span = Span::for_stored_message("append", SpanKind::Server, &facts.trace_context);
    span.set_number("postroad.shard", request.shard.into());
    span
}

fn request_body_len(request: &v1::AppendRequest) -> usize {
    match &request.what {
        Some(What::Append(append)) => append.body.len(),
        Some(What::Chunk(chunk)) => chunk.data.len(),
        Some(What::Abandon(_) | What::Reserve(_)) | None => 0,
    }
}
